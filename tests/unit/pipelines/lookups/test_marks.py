"""What a partition does at the mark of new versions."""

from dataclasses import replace
from typing import Any

import pytest

from fluvial import Computed, Count, Pipeline, Sum, Tumbling, testing
from fluvial.base.formats.durations import DAY_MS, MINUTE_MS
from fluvial.errors import CheckpointError
from support import joins
from support.lookups import METERS, READINGS, LookupWorker, declare

USAGE = Pipeline(
    READINGS,
    join=METERS,
    key=("meter", "building"),
    window=Tumbling(MINUTE_MS),
    aggregates={"used": Sum("used")},
    table="usage",
)
NORTH = {"meters": [{"meter": "a", "building": "north", "valid_from": 0}]}


def readings(minutes: range, meter: str = "a") -> list[dict[str, Any]]:
    return [{"meter": meter, "event_time": m * MINUTE_MS, "number": m, "used": 1.0} for m in minutes]


def move(worker: LookupWorker, building: str, minute: int) -> None:
    worker.store("meters", [{"meter": "a", "building": building, "valid_from": minute * MINUTE_MS}])
    worker.mark()


def buildings(worker: LookupWorker) -> list[str]:
    worker.publish_ticks(DAY_MS)
    return [row["building"] for row in sorted(worker.run().rows, key=lambda row: row["window_start"])]


def test_events_without_a_key_are_counted_and_get_their_rows_with_the_version() -> None:
    worker = LookupWorker(declare(USAGE))
    worker.send(readings(range(3)))
    counts = worker.ledger("usage")
    assert (counts["filtered"], counts["unmatched"], counts["dead_lettered"]) == (3, 3, 0)

    move(worker, "north", 1)

    assert buildings(worker) == ["north", "north"]
    assert worker.ledger("usage")["repaired"] == 1


def test_a_version_from_now_on_needs_no_repair() -> None:
    worker = LookupWorker(declare(USAGE), NORTH)
    worker.send(readings(range(3)))
    move(worker, "south", 3)
    worker.process()
    worker.send(readings(range(3, 5)))

    assert buildings(worker) == ["north"] * 3 + ["south"] * 2
    assert worker.read_offsets == 0


def test_without_repairs_a_version_applies_to_the_events_after_its_mark() -> None:
    worker = LookupWorker(declare(replace(USAGE, late="drop")), NORTH)
    worker.publish_events(worker.topic, readings(range(2)))
    move(worker, "south", 0)
    worker.publish_events(worker.topic, readings(range(2, 4)))

    assert buildings(worker) == ["north", "north", "south", "south"]


def test_rows_whose_events_are_gone_stay_and_are_counted() -> None:
    worker = LookupWorker(declare(USAGE), NORTH)
    worker.send(readings(range(3)))
    worker.send(readings(range(10, 13)))
    worker.first_offset = 3

    move(worker, "south", 0)

    assert buildings(worker) == ["north"] * 3 + ["south"] * 3
    assert worker.ledger("usage")["unrepairable"] == 1


def test_former_positions_are_forgotten_when_their_windows_are_settled() -> None:
    worker = LookupWorker(declare(USAGE), NORTH)
    for minute in range(0, 100, 10):
        worker.send(readings(range(minute, minute + 10)))
        move(worker, f"house {minute}", minute + 5)
        worker.repair()

    counts = [
        len(s.state()["components"]["usage"]["arrays"]["repairs.former_positions"]) for s in worker.stages.values()
    ]
    assert 1 <= max(counts) <= 2


@pytest.mark.parametrize(
    ("damage", "message"), [("log_id", "was deleted and created again"), ("end", "ends at offset 0")]
)
def test_a_checkpoint_is_refused_if_its_versions_are_lost(damage: str, message: str) -> None:
    worker = LookupWorker(declare(USAGE), NORTH)
    worker.send(readings(range(3)))
    place = next(iter(worker.stages))
    worker.checkpoint(place)
    setattr(worker._lookups.tables["meters"], damage, "another" if damage == "log_id" else 0)

    with pytest.raises(CheckpointError, match=f"lookup meters {message}.*fluvial apply --rebuild usage"):
        worker.restart(place)


def test_unmatched_events_can_be_a_group_of_their_own() -> None:
    place = Computed("place", "string", lambda events: events.get("building", "unknown"))
    pipeline = replace(USAGE, computed=place, key="place")

    result = testing.run(declare(pipeline), readings(range(1)) + readings(range(1), "b"), until=DAY_MS, lookups=NORTH)

    assert [row["place"] for row in result.rows] == ["north", "unknown"]


def test_the_events_of_a_stream_join_can_be_joined_with_a_lookup() -> None:
    methods = replace(METERS, name="methods", key="method", event_field="right_method")
    pipeline = joins.over_join("paid", join=methods, key="building", aggregates={"orders": Count()})
    order = {"store": "s", "event_time": joins.START, "amount": 1.0, "items": []}
    orders = [order | {"number": number, "order_id": str(number)} for number in range(3)]
    payment = {"paid_at": joins.START + 1, "method": "card", "paid": 1.0}
    payments = [payment | {"payment_id": str(number), "reference": str(number)} for number in range(2)]

    result = testing.run(
        joins.declare(pipeline),
        {joins.ORDERS.name: orders, joins.PAYMENTS.name: payments},
        until=joins.START + DAY_MS,
        lookups={"methods": [{"method": "card", "building": "bank"}]},
    )

    assert [(row["building"], row["orders"]) for row in result.rows] == [("bank", 2)]
