"""The planner keeps its results apart from declarations, and its passes produce the steps of each topic."""

import inspect
import pkgutil
from dataclasses import replace

import pytest

from fluvial import AlertRule, Pipeline, Rekey, Silence, Tumbling, testing
from fluvial.errors import PipelineError
from fluvial.pipelines.plan import graph
from fluvial.pipelines.plan import passes as pipeline_passes
from fluvial.pipelines.plan import planner as pipeline_planner
from fluvial.pipelines.plan.fingerprints import rekey_fingerprint
from fluvial.pipelines.plan.planned import PlannedPipeline, PlannedRekey
from fluvial.pipelines.plan.steps import (
    AlertStep,
    CopyEventsStep,
    CopyRowsStep,
    JoinInputStep,
    JoinStep,
    WindowStep,
)
from fluvial.stream_apps.plan import planner, plans
from fluvial.stream_apps.plan.drafts import Placement
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.steps import Step
from fluvial.stream_apps.plan.views import passes as view_passes
from support.joins import HOUR, ORDERS, PAYMENTS, START, STORE_HOUR, UNPAID, declare

STORES = Pipeline(ORDERS, key="store", window=Tumbling(HOUR), table="stores")
TOTAL = replace(STORES, key=(), table="total")
COPIES = Rekey(ORDERS, "copies", "trade.Copy", ("store", "event_time"), "store")
LARGE = replace(STORES, where=lambda events: events["amount"] > 10, table="reader")
PREVIEWS = Rekey(STORES, "copies", "trade.Copy", ("store", "window_start"), "store", preview_ms=5_000)


def test_only_planned_types_have_what_the_planner_derives():
    [planned] = Catalog([declare(TOTAL)]).engine.pipelines
    assert (type(planned), type(planned.rekey)) == (PlannedPipeline, PlannedRekey)
    assert (planned.source, planned.identity) == ("fluvial.total.repartition", ("number",))
    assert (TOTAL.source, TOTAL.identity) == (ORDERS.name, ())
    assert not hasattr(TOTAL, "rekey")


def test_released_arguments_are_accepted():
    assert replace(STORES, topic_prefix="", identity_scope=(), integer_keys=("store",)) == STORES
    assert replace(COPIES, selection=None, row_key=(), join=None, preview_ms=0) == COPIES


def read_copies(rekey):
    return declare(Pipeline("copies", key="store", window=Tumbling(HOUR), table="reader", upstream=rekey))


def test_rekey_with_selection_or_join_has_the_fingerprint_of_version_0_2():
    join = Catalog([declare(UNPAID)]).engine.pipelines[0].rekey.join
    rekeys = [replace(COPIES, selection=LARGE), replace(COPIES, join=join)]
    digests = [rekey_fingerprint(Catalog([read_copies(rekey)]).engine.pipelines[0].rekey).digest for rekey in rekeys]
    assert digests == ["431d279a0c46326f", "3b4ea414373efac6"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("rekey", "count"),
    [
        (replace(COPIES, selection=LARGE), 2),
        (replace(COPIES, preview_ms=5_000), 4),
        (PREVIEWS, 1),
        (replace(PREVIEWS, selection=Pipeline(STORES, key="store", window=Tumbling(HOUR), table="reader")), 1),
    ],
)
def test_rekey_with_selection_or_previews_runs(rekey, count):
    orders = [
        {"number": n, "order_id": None, "store": "a", "event_time": START, "amount": 6.0 * n, "items": []}
        for n in range(4)
    ]
    [row] = testing.run(read_copies(rekey), orders, until=START + 9 * HOUR).tables["reader"]
    assert row["count"] == count


def test_each_topic_gets_its_steps_in_order():
    rollup = Pipeline(STORES, key=(), window=Tumbling(HOUR), table="rollup")
    rule = AlertRule("quiet", "stores", Silence(HOUR))
    by_topic = Catalog([declare(rollup, STORE_HOUR, TOTAL, alerts=rule)]).plans()
    steps = by_topic[ORDERS.name].steps
    assert [type(step) for step in steps] == [CopyEventsStep, JoinInputStep, WindowStep]
    assert [type(step) for step in steps[-1].followers] == [CopyRowsStep, AlertStep]
    both_sides = by_topic["fluvial.store_hour.join"]
    assert [type(step) for step in both_sides.steps] == [JoinStep]
    assert both_sides.upstream_topics == (ORDERS.name, PAYMENTS.name)


def test_a_new_kind_of_step_needs_only_a_pass(monkeypatch):
    class SampleStep(Step):
        name = "sample"
        output_topics = ("samples",)

    def place_samples(_workload):
        yield Placement(ORDERS.name, ORDERS.event_time, SampleStep())

    monkeypatch.setattr(plans, "STEP_PASSES", (*planner.STEP_PASSES, place_samples))
    assert Catalog([declare(STORES)]).plans()[ORDERS.name].output_topics == ("fluvial.stores", "samples")


def test_copies_of_copies_are_refused():
    again = replace(COPIES, source="copies", topic="again")
    with pytest.raises(PipelineError, match="again is rekeyed from copies, which is rekeyed itself"):
        Catalog([declare(Pipeline("again", key="store", window=Tumbling(HOUR), upstream=(COPIES, again), table="t"))])


def test_each_file_is_a_listed_pass_that_shows_its_input_and_output():
    listed = {*planner.GRAPH_PASSES, *planner.STEP_PASSES, *graph.STEP_PASSES} - {planner.place_pipelines}
    listed |= {*pipeline_planner.GRAPH_PASSES, *pipeline_planner.PIPELINE_PASSES} - {pipeline_planner.plan_pipelines}
    assert set(planner.GRAPH_PASSES) < set(pipeline_planner.GRAPH_PASSES)
    folders = [*pipeline_passes.__path__, *view_passes.__path__]
    names = {module.name for module in pkgutil.iter_modules(folders)}
    assert {run.__name__ for run in listed} == names | {"collect_tables"}  # it serves both engines
    for run in listed:
        assert "\nInput: " in inspect.getmodule(run).__doc__
        assert "\nOutput: " in inspect.getmodule(run).__doc__
