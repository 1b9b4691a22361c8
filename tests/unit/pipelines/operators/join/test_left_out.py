"""What a join leaves out is counted and explained, and another interval or exchanged sides bring it into the rows."""

import random
from dataclasses import replace

import pytest

from fluvial import Join, Sum
from fluvial.cli.audit import _table
from fluvial.cli.explain import _topic_lines, describe_graph
from fluvial.deployment.ledger.balance import LedgerLine
from fluvial.stream_apps.plan.graph import Catalog
from support import joins
from support.joins import HOUR, MINUTE, ORDERS, PAID, PAYMENTS, START, STORE_HOUR, WITHIN_MS, declare, order, payment
from support.repairs import SteppedWorker

# Orders have milliseconds, payments whole seconds.
TEN_ORDERS = [order(n, n * MINUTE + 200) for n in range(10)]
ROUNDED_PAYMENTS = [payment(n, n * MINUTE + (n >= 6) * 1_000, f"o{n}") for n in range(10)]
PARTS = [("o0", 5), ("o0", 45), ("o1", 5), ("o1", 45), ("o2", 50), ("o3", 50)]
PART_PAYMENTS = [payment(n, 5 * MINUTE + n, name) | {"paid": paid} for n, (name, paid) in enumerate(PARTS)]


def send(worker, orders, payments, until=9 * HOUR):
    worker.publish_events(ORDERS.name, orders)
    worker.publish_events(PAYMENTS.name, payments)
    worker.publish_ticks(START + until)
    worker.process()


def run_join(pipeline, orders, payments):
    worker = SteppedWorker(declare(pipeline))
    send(worker, orders, payments)
    return worker


def left_out(worker):
    ledger = worker.ledger("store_hour")
    return ledger["unmatched_right"], ledger["further_matches"]


def test_payments_a_moment_before_their_orders_are_counted_as_unmatched():
    assert left_out(run_join(STORE_HOUR, TEN_ORDERS, ROUNDED_PAYMENTS * 2)) == (6, 0)


def test_they_match_if_the_interval_reaches_backwards():
    worker = run_join(replace(STORE_HOUR, source=replace(PAID, before=1_000)), TEN_ORDERS, ROUNDED_PAYMENTS)
    assert [(row["orders"], row["unpaid"]) for row in worker.run().rows] == [(10, 0)]
    assert left_out(worker) == (0, 0)


def test_further_payments_are_counted():
    worker = run_join(STORE_HOUR, TEN_ORDERS, PART_PAYMENTS)
    assert worker.run().rows[0]["paid"] == 110
    assert left_out(worker) == (0, 2)


def test_exchanged_sides_add_all_payments():
    join = Join(PAYMENTS, ORDERS, on={"reference": "order_id"}, within=0, before=WITHIN_MS)
    pipeline = joins.over_join(
        "t", source=join, key="right_store", where=lambda e: e["matched"] == 1, aggregates={"paid": Sum("paid")}
    )
    assert [row["paid"] for row in run_join(pipeline, TEN_ORDERS, PART_PAYMENTS).run().rows] == [200]


def test_a_late_payment_is_not_called_unmatched():
    worker = SteppedWorker(declare(STORE_HOUR))
    send(worker, [order(1, 0)], [], until=20 * MINUTE)
    send(worker, [], [payment(1, 10 * MINUTE, "o1")])
    assert worker.run().rows[0]["unpaid"] == 0
    assert left_out(worker) == (0, 0)


@pytest.mark.extended
@pytest.mark.parametrize("before_ms", [0, 20 * MINUTE])
def test_counts_equal_a_comparison_of_all_pairs_despite_restarts(before_ms):
    orders, payments = joins.random_events(random.Random(before_ms), 80, HOUR)
    worker = SteppedWorker(declare(replace(STORE_HOUR, source=replace(PAID, before=before_ms))))
    for step in range(-1, 12):
        times = range(START + step * 10 * MINUTE, START + (step + 1) * 10 * MINUTE)
        send(
            worker,
            sorted((o for o in orders if o["event_time"] in times), key=lambda o: o["event_time"]),
            sorted((p for p in payments if p["paid_at"] in times), key=lambda p: p["paid_at"]),
            until=times.stop - START,
        )
        for place in worker.stages:
            worker.checkpoint(place)
            worker.restart(place)
    payments = [p for p in payments if p["reference"] is not None]
    matches = [
        {
            p["payment_id"]
            for p in payments
            if p["reference"] == o["order_id"] and -before_ms <= p["paid_at"] - o["event_time"] <= WITHIN_MS
        }
        for o in orders
    ]
    unmatched = {p["payment_id"] for p in payments}.difference(*matches)
    assert left_out(worker) == (len(unmatched), sum(len(ids) - 1 for ids in matches if ids))


def test_a_checkpoint_without_these_counts_is_continued():
    worker = SteppedWorker(declare(STORE_HOUR))
    send(worker, TEN_ORDERS, PART_PAYMENTS, until=17 * MINUTE)
    for place in worker.stages:
        worker.checkpoint(place)
        for part in worker.checkpoints[place]["components"].values():
            part["arrays"] = {name: array for name, array in part["arrays"].items() if "left_out" not in name}
        worker.restart(place)
    send(worker, [], [])
    assert worker.run().rows[0]["paid"] == 110
    assert left_out(worker) == (0, 1)


def test_the_ledger_says_what_is_left_out(capsys):
    worker = run_join(STORE_HOUR, TEN_ORDERS, [*PART_PAYMENTS, payment(9, 6 * MINUTE, "unknown")])
    lines = [
        LedgerLine(*place, name, end=stage.next_offset, **counts)
        for place, stage in worker.stages.items()
        for name, counts in stage.ledger().items()
    ]
    _table(lines, by_partition=False)
    printed = capsys.readouterr()
    assert all(line.adds_up for line in lines)
    assert "UNMATCHED-RIGHT  FURTHER-MATCHES" in printed.out
    assert "before=" in printed.err
    assert "further matches are left out" in printed.err


def test_explain_says_what_is_left_out():
    catalog = Catalog([declare(STORE_HOUR)])
    [line] = [line for line in _topic_lines(describe_graph(catalog, catalog.engine.pipelines)[0]) if "left out" in line]
    assert "further matches" in line
    assert "unmatched events of trade.payments" in line
