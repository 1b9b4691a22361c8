"""When joined events are published, and what a join keeps in memory."""

import random
from dataclasses import replace
from unittest.mock import Mock

import numpy as np
import pytest
from faust.types import TP

from fluvial import Count, Declaration, Join, Sum, testing
from fluvial.base.formats.avro.schema import read_datum
from fluvial.base.formats.columnar.columns import spans_from_strings
from fluvial.base.transport.messages import columns_of
from fluvial.base.transport.partitioner import partition_for
from fluvial.pipelines.operators.copy import repartition
from fluvial.pipelines.operators.join import pacing, pending
from fluvial.pipelines.operators.join.operator import JoinOperator
from fluvial.pipelines.repair import versions
from fluvial.pipelines.tasks.completion import closing_instant
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.worker.encoding import encode_output
from fluvial.testing.memory import PARTITIONS
from support.joins import (
    HOUR,
    MINUTE,
    ORDERS,
    PAID,
    PAYMENTS,
    SCHEMAS,
    START,
    STORE_HOUR,
    WITHIN_MS,
    declare,
    order,
    over_join,
    payment,
    random_events,
)
from support.repairs import SteppedWorker

BOTH, JOINED = "fluvial.store_hour.join", "fluvial.store_hour.repartition"


def send(worker, orders=(), payments=(), until=None):
    worker.publish_events(ORDERS.name, orders)
    worker.publish_events(PAYMENTS.name, payments)
    if until is not None:
        worker.publish_ticks(START + until)
    worker.process()


def joined_events(worker):
    values = [
        record.value for p in range(PARTITIONS) for record in worker.log_of(worker.stages[JOINED, p]) if record.value
    ]
    return [read_datum(value, worker._deployment.schemas[JOINED]) for value in values]


def test_absence_is_published_when_the_interval_and_the_lateness_are_over_although_the_right_topic_is_silent():
    worker = SteppedWorker(declare(STORE_HOUR))
    send(worker, [order(1, 0)], until=WITHIN_MS + MINUTE)
    assert joined_events(worker) == []
    send(worker, until=WITHIN_MS + MINUTE + 1)
    assert [event["matches"] for event in joined_events(worker)] == [0]


def test_the_ticks_that_complete_an_import_are_the_first_that_close_its_window():
    catalog = Catalog([declare(STORE_HOUR)])
    instant = int(closing_instant(np.array([START]), catalog.engine.pipelines)[0])
    rows = [
        testing.run(declare(STORE_HOUR), {ORDERS.name: [order(1, 0)]}, until=at).rows for at in (instant - 1, instant)
    ]
    assert [row["final"] for (row,) in rows] == [False, True]


def test_a_late_payment_of_an_order_that_still_waits_is_in_its_first_version():
    worker = SteppedWorker(declare(STORE_HOUR))
    send(worker, [order(1, 0)], until=10 * MINUTE)
    send(worker, payments=[payment(1, MINUTE, "o1")], until=HOUR)
    worker.repair()
    assert [(event["matches"], event["upstream_version"]) for event in joined_events(worker)] == [(1, None)]


@pytest.mark.parametrize(("late", "unpaid"), [("repair", 0), ("drop", 1)])
def test_a_payment_after_the_row_is_final_corrects_it_unless_late_events_are_dropped(late, unpaid):
    worker = SteppedWorker(declare(replace(STORE_HOUR, late=late)))
    send(worker, [order(1, 0)], until=2 * HOUR)
    send(worker, payments=[paid := payment(1, MINUTE, "o1")])
    result = worker.run()
    assert [(row["unpaid"], row["final"]) for row in result.rows] == [(unpaid, True)]
    assert [late.event for late in result.late] == [paid]


def test_of_right_events_at_the_same_time_the_first_does_not_depend_on_which_partition_is_read_first():
    methods = dict(zip(partition_for(spans_from_strings(list("abcdefgh")), PARTITIONS), "abcdefgh", strict=True))
    payments = [payment(n, MINUTE, "o1") | {"method": method, "paid": n} for n, method in enumerate(methods.values())]
    assert len(payments) == PARTITIONS
    paid = set()
    for some in (payments, payments[::-1]):
        worker = SteppedWorker(declare(STORE_HOUR))
        for one in some:
            send(worker, payments=[one])
        send(worker, [order(1, 0)], until=2 * HOUR)
        paid.add(worker.run().rows[0]["paid"])
    assert len(paid) == 1


def test_a_repetition_at_another_time_counts_once_in_each_interval():
    join = replace(PAID, right=replace(PAYMENTS, identity_has_time=False))
    pipeline = over_join("t", source=join, key="number", aggregates={"matches": Sum("matches")})
    orders = [order(number, minute * MINUTE, "o") for number, minute in enumerate((0, 8, 11, 30))]
    payments = [payment(1, minute * MINUTE, "o") for minute in (10, 20, 21)]
    result = testing.run(declare(pipeline), {ORDERS.name: orders, PAYMENTS.name: payments}, until=START + 9 * HOUR)
    assert [row["matches"] for row in result.rows] == [1, 1, 1, 0]


def test_several_fields_and_integers_are_compared_and_a_null_equals_nothing():
    payment_schema = SCHEMAS[1] | {"fields": [*SCHEMAS[1]["fields"], {"name": "position", "type": "int"}]}
    join = Join(ORDERS, PAYMENTS, on={"number": "position", "order_id": "reference"}, within=0)
    pipeline = over_join("t", source=join, key="number", aggregates={"paid": Count("right_position")})
    orders = [order(1, 0, "a"), order(2, 0, "a"), order(3, 0, None), order(4, 0, "")]
    payments = [payment(n, 0, reference) | {"position": n} for n, reference in ((1, "a"), (3, ""), (4, None))]
    declaration = Declaration(pipeline, schemas=[SCHEMAS[0], payment_schema])
    result = testing.run(declaration, {ORDERS.name: orders, PAYMENTS.name: payments}, until=START + 9 * HOUR)
    assert [row["paid"] for row in result.rows] == [1, 0, 0, 0]


@pytest.mark.extended
@pytest.mark.parametrize("seed", range(3))
def test_the_joined_events_do_not_depend_on_how_the_log_is_fetched(seed):
    """Otherwise, a worker that has lost its partition could publish other values under the same number."""
    rng, worker = random.Random(seed), SteppedWorker(declare(STORE_HOUR))
    for minute in range(0, 120, 4):
        orders = [order(100 * minute + n, (minute - rng.randrange(20)) * MINUTE, "o") for n in range(2)]
        send(worker, orders, [payment(minute, (minute - rng.randrange(20)) * MINUTE, "o")], until=minute * MINUTE)
    counts = dict.fromkeys(worker._deployment.plans, PARTITIONS)

    def publish(place, size):
        stage, log, values = worker._new_stage(*place), worker._logs[place], []
        for at in range(0, len(log), size):
            output = stage.process(columns_of(*place, log[at : at + size], min(at + size, len(log))))
            for part in encode_output(output, stage.plan, worker._deployment.writers, counts):
                values += part.values.tolist() if part.topic == JOINED and hasattr(part, "values") else []
        return values

    place = max(((BOTH, p) for p in range(PARTITIONS)), key=lambda place: len(worker._logs[place]))
    assert len(whole := publish(place, 10_000)) > 30
    assert publish(place, 3) == whole


def test_memory_does_not_grow_with_new_keys():
    worker, waiting = SteppedWorker(declare(STORE_HOUR)), []
    for step in range(12):
        minutes = range(10 * step, 10 * step + 10)
        orders, payments = [order(m, m * MINUTE) for m in minutes], [payment(m, m * MINUTE, f"o{m}") for m in minutes]
        send(worker, orders, payments, until=minutes.stop * MINUTE)
        waiting.append(
            sum(join.waiting_events for stage in worker.stages.values() for join in stage.operators_of(JoinOperator))
        )
    assert waiting[2:] == [2 * 16] * 10


def test_what_is_pending_after_a_flood_of_late_events_does_not_grow_with_their_keys(monkeypatch):
    monkeypatch.setattr(pending, "MOST_ENTRIES", 20)
    monkeypatch.setattr(pending, "MERGED_ENTRIES", 5)
    monkeypatch.setattr(versions, "JOINED_ROW_GROUPS", 4)
    worker = SteppedWorker(declare(STORE_HOUR))
    send(worker, until=9 * HOUR)
    send(worker, [order(number, number * 1_000) for number in range(600)])

    def entries(topic):
        states = [worker.stages[topic, p].state()["components"] for p in range(PARTITIONS)]
        return sum(len(part["arrays"]["repairs.pending"]) for state in states for part in state.values())

    assert entries(BOTH) <= 5 * PARTITIONS
    worker._repair()
    worker.process()
    assert 0 < entries(JOINED) <= 4
    assert [row["unpaid"] for row in worker.run().rows] == [600]


def test_a_checkpoint_is_continued_after_the_schemas_have_gained_a_field():
    rng = random.Random(1)
    orders, payments = random_events(rng, 30, HOUR)
    worker = SteppedWorker(declare(STORE_HOUR))
    send(worker, orders[:20], payments[:20])
    wider = [s | {"fields": [*s["fields"], {"name": "note", "type": "string", "default": ""}]} for s in SCHEMAS]
    upgraded = SteppedWorker(Declaration(STORE_HOUR, schemas=wider))
    for place in worker.stages:
        worker.checkpoint(place)
        upgraded.checkpoints[place], upgraded._logs[place] = worker.checkpoints[place], list(worker._logs[place])
        upgraded.restart(place)
    for one in (worker, upgraded):
        one.publish_events(ORDERS.name, [order(1000, 5 * HOUR)])
        one.publish_ticks(START + 9 * HOUR)
        one.process()
    assert len(joined := [(e["number"], e["matches"]) for e in joined_events_after(worker, worker)]) > 10
    assert [(e["number"], e["matches"]) for e in joined_events_after(upgraded, worker)] == joined


def joined_events_after(worker, earlier):
    logs = [worker._logs[JOINED, p][earlier.checkpoints[JOINED, p]["records"] :] for p in range(PARTITIONS)]
    return [read_datum(r.value, worker._deployment.schemas[JOINED]) for log in logs for r in log if r.value]


class Backfill:
    """A worker that reads ten records of each partition in turn, unless the pacer has paused it."""

    def __init__(self, orders, payments):
        self.worker, self.now, self.paused = SteppedWorker(declare(STORE_HOUR)), 0.0, set()
        self.pacer = pacing.JoinPacer(lambda: self.now)
        self.consumer = Mock(pause_partitions=self.paused.update, resume_partitions=self.paused.difference_update)
        self.worker.publish_events(ORDERS.name, orders)
        self.worker.publish_events(PAYMENTS.name, payments)

    def step(self, without=()):
        worker, counts = self.worker, dict.fromkeys(self.worker._deployment.plans, PARTITIONS)
        for place, stage in worker.stages.items():
            log = worker._logs[place]
            size = 10 if stage.plan.upstream is None else len(log)
            records = log[stage.next_offset : stage.next_offset + size]
            if records and TP(*place) not in self.paused and place[0] not in without:
                output = stage.process(columns_of(*place, records, records[-1].offset + 1), len(log))
                worker._append_copies(
                    p
                    for p in encode_output(output, stage.plan, worker._deployment.writers, counts)
                    if p.topic in (BOTH, JOINED)
                )
        self.pacer.pace({TP(*place): stage for place, stage in worker.stages.items()}, self.consumer)

    def unread(self, topic):
        return sum(
            len(self.worker._logs[at]) - stage.next_offset for at, stage in self.worker.stages.items() if at[0] == topic
        )

    def waiting_events(self):
        return sum(
            join.waiting_events for stage in self.worker.stages.values() for join in stage.operators_of(JoinOperator)
        )


@pytest.fixture
def backfill(monkeypatch):
    """Payments are ten times as dense as orders, so orders would be hours ahead."""
    monkeypatch.setattr(pacing, "MOST_LEAD_EVENTS", 10)
    monkeypatch.setattr(repartition, "LOOKAHEAD_RECORDS", 10)
    orders = [order(n, n * 10 * MINUTE) for n in range(300)]
    backfill = Backfill(orders, [payment(n, n * MINUTE, "o") | {"method": "card"} for n in range(600)])
    for partition in range(PARTITIONS):  # partitions without events
        for topic in (ORDERS.name, PAYMENTS.name):
            if not backfill.worker._logs[topic, partition]:
                backfill.worker._append(
                    (topic, partition), None, None, (("fluvial-tick", b"%d" % (START + 99 * HOUR)),)
                )
    return backfill


def test_the_side_of_a_backfill_that_is_ahead_waits_for_the_other(backfill):
    most = 0
    while backfill.unread(PAYMENTS.name):
        backfill.step()
        most = max(most, backfill.waiting_events())
    assert most < 100
    assert backfill.unread(ORDERS.name) > 150


def test_a_side_does_not_wait_for_ever_for_one_that_stands_still(backfill):
    for _ in range(8):
        backfill.step(without=[PAYMENTS.name])
    unread = backfill.unread(ORDERS.name)
    assert unread > 200
    backfill.now += pacing.PATIENCE_SECONDS
    for _ in range(3):
        backfill.step(without=[PAYMENTS.name])
    assert backfill.unread(ORDERS.name) == unread - 20
