"""Views leave the graph and are added to it at random moments. In the end, each plan runs once and all rows equal SQL."""

import gc
import random
import weakref
from collections import Counter

import numpy as np
import pytest

from fluvial.base.transport.gaps import Gap
from fluvial.base.transport.messages import columns_of
from fluvial.errors import ViewMemoryError
from fluvial.settings import Clients
from fluvial.stream_apps.views.runtime.table_operator import TableOperator
from fluvial.stream_apps.views.runtime.view_operator import ViewOperator, split_runners
from fluvial.stream_apps.views.runtime.view_runner import ViewRunner
from fluvial.stream_apps.worker.gap_hint import GapAdvisor
from fluvial.stream_apps.worker.isolation.stopwatch import Stopwatch
from fluvial.stream_apps.worker.isolation.suspending import resume, suspend
from support.dataflows import assert_same_rows, random_records, rows_by_sql, use_tiny_thresholds
from support.view_runs import ViewRun, plan_catalog

pytestmark = pytest.mark.slow

METERS = "SELECT meter, site, count(*) AS n FROM readings GROUP BY ALL"
READER = "SELECT n, count(*) AS size FROM base GROUP BY n"
BASES = {
    "repartition": "SELECT site, sum(n)::BIGINT AS n FROM meters GROUP BY site",
    "join": "SELECT meter, n, amount FROM meters JOIN orders USING (meter)",
    "outer join": "SELECT meter, n, amount FROM meters LEFT JOIN orders USING (meter)",
    "union": "SELECT meter, max(n) AS n FROM meters GROUP BY ALL UNION ALL SELECT meter, n FROM meters",
    "events": "SELECT meter, max(n) AS n FROM meters GROUP BY ALL UNION ALL SELECT meter, 1 FROM readings",
    "window": "SELECT meter, rank() OVER (PARTITION BY site ORDER BY t) AS n FROM readings",
    "top": "SELECT meter, site, n FROM meters ORDER BY n DESC, meter, site LIMIT 4",
}
CASES = [
    pytest.param(base, seed, marks=() if base == "repartition" else pytest.mark.extended)
    for seed, base in enumerate(BASES)
]


class GraphRun(ViewRun):
    """Its partitions read a few records at a time. The view `added` is missing until `add_reader`."""

    def __init__(self, base, seed=0):
        self.catalog = plan_catalog({"meters": METERS, "base": BASES[base], "reader": READER, "added": READER})
        self.rng = random.Random(seed)
        self.missing_view = "added"
        super().__init__(self.catalog)

    def _new_stage(self, topic, partition):
        stage = super()._new_stage(topic, partition)
        stage.branches = [branch for branch in stage.branches if branch.step.name != self.missing_view]
        return stage

    def _process(self, place):
        stage = self._stages[place]
        if records := self._logs[place][stage.catch_up_offset :][: self.rng.randint(1, 40)]:
            process = stage.catch_up if stage.is_catching_up else stage.process
            output = process(columns_of(*place, records, records[-1].offset + 1))
            for changes in output.changes:
                self._apply(changes.view, changes.rows)
            self._append_output(stage, output)

    def work_a_little(self):
        for _ in range(2):
            self._mark_views()
            for place in self.rng.choices(sorted(self._stages), k=len(self._stages)):
                self._process(place)

    def suspend_random_views(self):
        for stage in self._stages.values():
            views = [branch for branch in stage.branches if branch.step.can_be_isolated]
            suspend(stage, self.rng.sample(views, self.rng.randrange(len(views))) if views else [])

    def resume_views(self):
        for stage in self._stages.values():
            resume(stage, [branch for branch in stage.branches if branch.is_suspended])

    def add_reader(self):
        self.missing_view = None
        [base] = self.catalog.select_views("base")
        for (topic, _), stage in self._stages.items():
            for step in (step for step in stage.plan.steps if step.name == "added"):
                branch = stage.new_branch(step)
                if component := stage.state()["components"].get("base"):
                    table = next((operator.table for operator in stage.operators_of(TableOperator)), None)
                    branch.operator.begin_with(table, split_runners(base, topic, 0, component["arrays"]))
                    branch.next_offset = component["next_offset"]
                    assert not any(runner.dataflow.is_backfilling for runner in branch.operator.runners)
                stage.branches.append(branch)

    def count_copies(self):
        """Return how many runners the most repeated plan has in one partition."""
        runners = {
            (place, runner)
            for place, stage in self._stages.items()
            for operator in stage.operators_of(ViewOperator)
            for runner in operator.runners
        }
        return max(Counter((place, runner.vertex) for place, runner in runners).values())


@pytest.mark.parametrize(("base", "seed"), CASES)
def test_added_and_suspended_views_share_their_work_again(base, seed, monkeypatch):
    use_tiny_thresholds(monkeypatch)
    run = GraphRun(base, seed)
    records = random_records(run.rng)
    run.publish(records, 0, 15)
    run.catch_up()
    run.publish(records, 15, 50)
    run.work_a_little()
    run.add_reader()
    for begin, end in ((50, 60), (60, None)):
        run.suspend_random_views()
        run.publish(records, begin, end)
        run.work_a_little()
        run.rng.choice([run.restart, run.resume_views])()
    run.catch_up()

    for view in run.catalog.views:
        assert_same_rows(list(run.rows[view.name].values()), rows_by_sql(view, records))
    assert run.count_copies() == 1


def test_view_without_input_is_skipped(monkeypatch):
    run = ViewRun(
        plan_catalog({"sites": "SELECT DISTINCT site FROM readings", "sums": "SELECT count(*) n FROM orders"})
    )
    records = random_records(random.Random(1))
    run.publish(records, 0, 10)
    run.catch_up()
    names = set()
    process = ViewRunner.process_shuffled
    monkeypatch.setattr(
        ViewRunner, "process_shuffled", lambda one, *batch: names.add(one.view.name) or process(one, *batch)
    )
    run.publish_events("readings", records["readings"][10:])
    run.catch_up()
    assert names == {"sites"}


def test_reader_cannot_skip_records_that_the_view_which_it_reads_has_processed():
    run = GraphRun("repartition")
    place = ("readings", 0)
    advisor = GapAdvisor(lambda: run._stages)
    gap = Gap(*place, 0, 1000, 2000)
    run._stages[place].join_views()
    assert advisor.can_skip(gap)

    suspend(run._stages[place], run._stages[place].branches[-1:])
    assert not advisor.can_skip(gap)
    assert "--from-available" not in advisor.describe_choices([gap])


def run_first_records():
    """Return a run that has processed the first readings, all records, and the stage that has most of them."""
    run = GraphRun("repartition")
    records = random_records(run.rng)
    run.publish(records, 0, 15)
    run.catch_up()
    tables = [stage for stage in run._stages.values() if stage.plan.topic == "readings"]
    return run, records, max(tables, key=lambda stage: stage.next_offset)


def find_branches(stage, *names):
    return [branch for branch in stage.branches if branch.step.name in names]


def test_view_cannot_skip_records_that_a_reader_has_sent_in_its_name():
    run = GraphRun("repartition")
    place = ("readings", 0)
    stage = run._stages[place]
    base = find_branches(stage, "base")
    before_join = stage.save(base)
    stage.join_views()
    stage.replace_branches(base, before_join)
    assert not GapAdvisor(lambda: run._stages).can_skip(Gap(*place, 0, 1000, 2000))


def test_reader_that_an_erasure_does_not_list_reads_the_same_events_as_its_recipients():
    run, records, stage = run_first_records()
    restarted = run._stages["readings", stage.partition] = run._new_stage("readings", stage.partition)
    restarted.rebuilds._skipped_by_views["reader"] = stage.next_offset + np.arange(10)
    restarted.restore(stage.state())
    run.publish(records, 15, None)
    run.catch_up()
    assert run.count_copies() == 1


def test_views_that_return_together_copy_no_runner(monkeypatch):
    _, _, stage = run_first_records()
    suspend(stage, find_branches(stage, "base", "reader"))
    returned = resume(stage, find_branches(stage, "base", "reader"))
    stage.with_branches(returned).join_views()
    monkeypatch.delattr(ViewRunner, "copy_for")
    stage.join_views()
    assert all(branch.operator.shares for branch in returned)


@pytest.mark.parametrize("error_type", [MemoryError, ViewMemoryError])
def test_failed_view_frees_its_state_at_once(error_type, monkeypatch):
    run, records, stage = run_first_records()
    stage.stopwatch = Stopwatch(Clients())
    # `ViewRun` has wrapped the methods of the first operator, which makes cycles.
    suspend(stage, find_branches(stage, "reader"))
    operator = weakref.ref(resume(stage, find_branches(stage, "reader"))[0].operator)

    def fail(*_):
        raise error_type("out of memory")

    monkeypatch.setattr(ViewRunner, "process_updates", fail)
    run.publish(records, 15, None)
    gc.disable()
    try:
        run._process(("readings", stage.partition))
        assert operator() is None
    finally:
        gc.enable()
