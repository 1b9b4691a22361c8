"""At the end of each epoch, a view has exactly the rows of its query for that prefix, however its partitions take turns."""

import random
from contextlib import closing
from dataclasses import replace
from unittest.mock import Mock

import pytest

from fluvial import Declaration
from fluvial.base.formats.avro.table_decoding import TableBatch
from fluvial.base.formats.division import Division
from fluvial.operations.audit.views.reference import compare_rows
from fluvial.settings.services import WorkerSettings
from fluvial.stream_apps.plan.views.nodes import SHUFFLE
from fluvial.stream_apps.views.messages.marks import REFRESH_HEADER, ErasureMark
from fluvial.stream_apps.views.runtime.progress import list_progress
from fluvial.stream_apps.views.runtime.view_operator import ViewOperator
from fluvial.stream_apps.views.scheduling import pacing
from fluvial.stream_apps.views.scheduling.rounds import Round
from fluvial.stream_apps.worker.operators.flush import Flush, FlushReason
from fluvial.stream_apps.worker.operators.protocol import EncodedRecords
from fluvial.stream_apps.worker.partition_state import PartitionState
from fluvial.testing.memory import PARTITIONS
from fluvial.testing.view_epochs import PrefixQuery
from support.dataflows import START, assert_same_rows, declare, plan, random_records, rows_by_sql, use_tiny_thresholds
from support.epoch_cluster import Cluster
from support.random_views import draw_view
from support.seeds import split_seeds

BOOKS = """
CREATE TABLE payments (id BIGINT PRIMARY KEY);
CREATE TABLE orders (id BIGINT NOT NULL, t TIMESTAMPTZ NOT NULL) WITH (key = 'id', time = 't');
CREATE MATERIALIZED VIEW unpaid WITH (alert = true) AS SELECT id FROM orders ANTI JOIN payments USING (id);
CREATE MATERIALIZED VIEW total AS SELECT count(*) AS orders FROM orders;
CREATE MATERIALIZED VIEW odd AS SELECT id FROM orders WHERE id % 2 = 1;
CREATE MATERIALIZED VIEW even AS SELECT id FROM orders WHERE id % 2 = 0;
"""
# Paths of one and of two exchanges meet.
SHARES = """
WITH totals AS (SELECT meter, sum(amount) AS total, count(*) AS orders FROM orders GROUP BY meter)
SELECT meter, total, orders - (SELECT sum(orders) FROM totals) + (SELECT count(*) FROM readings) AS rest FROM totals
"""
RANKS = "SELECT t, site, rank() OVER (PARTITION BY site ORDER BY t DESC) AS place FROM readings"
METERS = {"meters": "SELECT meter, count(*) AS readings, max(t) AS seen FROM readings GROUP BY meter"}
SITES = {"sites": "SELECT site, count(*) AS readings FROM readings GROUP BY site"}
FIXED_VIEWS = {
    0: (SHARES, {}),
    1: (RANKS, {}),
    6: ("SELECT (SELECT sum(readings) FROM meters) - (SELECT sum(readings) FROM sites) AS zero", METERS | SITES),
    7: ("SELECT site, rank() OVER (ORDER BY readings) AS place FROM sites", SITES),
    8: ("SELECT meter, readings, power FROM meters JOIN readings USING (meter) WHERE t = seen", METERS),
}


class Books(Cluster):
    def order(self, number):
        self.publish_events("payments", [{"id": number}])
        self.publish_events("orders", [{"id": number, "t": START}])


def draw_view_with_barriers(seed):
    views = (draw_view(100 * seed + attempt, depth=1 + seed % 2) for attempt in range(100))
    return next(one for one in views if (view := plan(one[0], **one[1])).has_barriers and view.has_transient_rows)


@pytest.mark.parametrize("tasks", [1, PARTITIONS])
@pytest.mark.parametrize("seed", split_seeds(range(9), default=2, unit=0, ci=4))
def test_each_finished_epoch_equals_sql(seed, tasks, monkeypatch):
    """Barriers are late, lost and repeated, and overtake each other."""
    if seed % 3:
        use_tiny_thresholds(monkeypatch)
    rng = random.Random(seed)
    select, earlier = FIXED_VIEWS.get(seed) or draw_view_with_barriers(seed)
    cluster = Cluster(declare(select, **earlier), tasks)
    by_topic, _ = cluster.deployment.read_inputs(random_records(rng, 45), tasks)
    events = [(topic, event) for topic, own in by_topic.items() for event in own]
    rng.shuffle(events)
    on_their_way = []
    for number, (topic, event) in enumerate(events):
        cluster.publish_records(topic, [event])
        if number % 25 == 5 or rng.random() < 0.05:
            barrier = cluster.prepare_barrier("v")
            on_their_way += barrier if number % 25 == 5 else rng.choices(barrier, k=8)
        if earlier and rng.random() < 0.03:
            on_their_way += cluster.prepare_barrier(rng.choice(list(earlier)))
        rng.shuffle(on_their_way)
        cluster._append_copies(on_their_way[:2])
        del on_their_way[:2]
        for _ in range(rng.choice([0, 0, 3, 20])):
            if places := cluster.list_unread():
                cluster._process(rng.choice(places))
        cluster.write_own_marks()
        if rng.random() < 0.3:
            cluster.restart(rng.choice(list(cluster._stages)))
    cluster.run()

    [view] = cluster.deployment.catalog.select_views("v")
    with closing(PrefixQuery(view, cluster._logs, cluster._new_stage)) as query:
        prefixes = query.list_epochs(0)
        for epoch, partitions in cluster.finished.items():
            if SHUFFLE not in view.topics and len(partitions) < tasks:
                continue  # its barrier may be missing in the others
            rows = [row for own in partitions.values() for row in own]
            difference = compare_rows(query.compute(prefixes[epoch]), rows)
            assert not (difference if len(partitions) == tasks else difference.unexpected), (select, epoch)
        assert query.compute(prefixes[max(cluster.finished)]) == query.compute(query.whole_logs)
    assert len(cluster.finished[max(cluster.finished)]) == tasks
    assert len(cluster.finished) > 1


def test_single_task_passes_through_the_shuffle_topic_once():
    cluster = Cluster(declare(SHARES), partitions=1)
    [view] = cluster.deployment.catalog.views
    for name, records in random_records(random.Random(0), 45).items():
        if name in view.tables:
            cluster.publish_events(name, records)
    cluster.read_logs()
    cluster._append_copies(cluster.prepare_barrier("v"))
    for topic in view.table_topics.values():
        cluster._process((topic, 0))
    shuffled = cluster._logs[view.shuffle_topic, 0]
    sent_by_tables = len(shuffled)

    cluster.read_logs()

    assert view.route.count(view.shuffle_topic) > 1
    assert len(shuffled) == sent_by_tables
    [rows_by_task] = cluster.finished.values()
    assert rows_by_task[0]


def test_erasure_follows_the_rows_that_a_single_task_hands_to_itself():
    select = "SELECT site, readings, rank() OVER (ORDER BY readings, site) AS place FROM ({})".format(SITES["sites"])
    cluster = Cluster(declare(select), partitions=1)
    [view] = cluster.deployment.catalog.views
    readings = random_records(random.Random(0), 45)["readings"]
    cluster.publish_events("readings", readings)
    cluster.run()
    assert "north" in [site for site, *_ in cluster.finished[max(cluster.finished)][0]]

    mark = ErasureMark.of("site", ["north"]).as_record(cluster.deployment.plans["readings"], 0)
    cluster._append_copies([EncodedRecords("readings", [mark])])
    cluster.run()

    assert any(exchange.can_be_local for exchange in view.exchanges.values())
    remaining = {"readings": [row for row in readings if row["site"] != "north"]}
    assert_same_rows(cluster.finished[max(cluster.finished)][0], rows_by_sql(view, remaining))
    components = [one for stage in cluster._stages.values() for one in stage.state()["components"].values()]
    assert not [name for one in components for name, array in one["arrays"].items() if b"north" in array.tobytes()]


def test_marks_of_an_unchanged_table_are_not_decoded(books, monkeypatch):
    books._append_copies(books.prepare_barrier("unpaid"))
    books.read_logs()
    monkeypatch.setattr(TableBatch, "finish", Mock())
    finished_epoch = max(progress.finished_epoch for progress in list_progress(books._stages.values()))

    books._append_copies(books.prepare_barrier("unpaid"))
    books.read_logs()

    TableBatch.finish.assert_not_called()
    assert max(progress.finished_epoch for progress in list_progress(books._stages.values())) > finished_epoch


@pytest.fixture
def books():
    cluster = Books(Declaration.from_sql(BOOKS))
    cluster.order(1)
    cluster.read_logs()
    return cluster


def test_order_never_precedes_its_payment_although_the_barrier_does(books):
    barrier = books.prepare_barrier("unpaid")
    books._append_copies(part for part in barrier if part.topic == "payments")
    books.order(2)
    books._append_copies(part for part in barrier if part.topic == "orders")

    assert books.run().alerts == []
    assert "unpaid" not in books.changed_views

    books.publish_events("orders", [{"id": 3, "t": START}])
    assert [alert["state"] for alert in books.run().alerts] == ["firing"]


def test_views_share_barriers_and_marks(books):
    barriers = {part.topic: part.records for part in books.ask_pacer(0.0)}
    marks = [mark for stage in books._stages.values() for mark in stage.flush(Flush(FlushReason.END_OF_RUN)).marks]

    def list_views(mark):
        return {name.removeprefix(REFRESH_HEADER) for name, _ in mark.headers if name.startswith(REFRESH_HEADER)}

    assert list(map(list_views, barriers["orders"])) == [{"unpaid", "total"}] * PARTITIONS
    assert list(map(list_views, barriers["payments"])) == [{"unpaid"}] * PARTITIONS
    assert list(map(list_views, marks)) == [{"odd", "even"}]


def test_lost_barrier_is_replaced_ever_less_often(books):
    assert [second for second in range(200) if books.ask_pacer(second)] == [0, 4, 12, 28, 60, 120, 180]


def test_new_tasks_do_not_wait_for_a_barrier_that_a_resize_has_left_behind(books):
    assert books.ask_pacer(0.0)
    assert not books.ask_pacer(1.0)

    for operator in (one for stage in books._stages.values() for one in stage.operators_of(ViewOperator)):
        operator.progress = replace(operator.progress, view=replace(operator.view, division=Division(1, PARTITIONS)))
    books.pacer._encode = Mock()
    assert books.ask_pacer(1.0)


def test_barrier_behind_a_backlog_is_rarely_replaced(books):
    books._stages["orders", 0].unread_offsets = 1_000
    assert [second for second in range(100) if books.ask_pacer(second)] == [0, 60]

    books._stages["orders", 0].unread_offsets = 0
    assert [second for second in range(100, 110) if books.ask_pacer(second)] == [103]


@pytest.mark.parametrize(("partitions", "pause"), [([0, 1, 2], 0.0), ([1, 2], pacing.FOLLOWER_SECONDS)])
def test_next_barrier_follows_the_end_of_an_epoch_if_there_are_changes(books, partitions, pause):
    books._append_copies(books.ask_pacer(0.0))
    books.read_logs()
    assert not books.ask_pacer(0.5)
    for number in range(2, 9):
        books.order(number)
    books.read_logs()
    assert [now for now in (0.5, 1.0, 1.5, 2.0) if books.ask_pacer(now, partitions)] == [0.5 + pause]


def test_view_that_waits_for_a_stalled_table_holds_back_no_other(books):
    books._append_copies(part for part in books.ask_pacer(0.0) if part.topic == "orders")
    books.order(2)
    books.read_logs()
    books._append_copies(books.ask_pacer(1.0))
    books.read_logs()
    assert books._views["total"].list_rows() == [{"orders": 2}]


def test_memory_limit_reaches_partitions_that_otherwise_only_read_barriers(monkeypatch):
    monkeypatch.setattr("fluvial.stream_apps.worker.stage.WorkerSettings", lambda: WorkerSettings(view_memory_mb=256))
    cluster = Books(Declaration.from_sql(BOOKS))
    cluster.order(1)
    cluster.run()
    operators = [one for stage in cluster._stages.values() for one in stage.operators_of(ViewOperator)]
    assert {one.runners[-1].dataflow.memory_mb for one in operators if one.name == "total"} == {256}


def begin_round(books):
    books._append_copies(books.ask_pacer(0.0))
    return Round(0.0, books.pacer.list_started(0.0)), [PartitionState(stage, "") for stage in books._stages.values()]


def test_round_ends_with_the_epochs_of_all_its_views(books):
    current, states = begin_round(books)
    while places := books.list_unread():
        assert not current.has_ended(states, 0.1)
        books._process(places[0])
    assert current.has_ended(states, 0.1)


async def test_round_does_not_wait_for_other_workers(books):
    current, states = begin_round(books)
    async with states[0].lock:
        assert not current.has_ended(states, 2.0)
    assert current.has_ended(states, 2.0)
