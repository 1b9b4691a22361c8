"""The repair of a long session deletes the rows that may have existed, and not one for each event."""

import random
from collections.abc import Iterable
from dataclasses import replace
from typing import Any

import pytest

from fluvial import Pipeline, Session, Tumbling
from fluvial.base.formats.durations import DAY_MS, MINUTE_MS
from support.lookups import METERS, READINGS, LookupWorker, declare

SECONDS = 1_500
RUNS = Pipeline(READINGS, key="meter", window=Session(10 * MINUTE_MS), table="runs")
BY_LOOKUP = replace(RUNS, join=METERS, key=("meter", "building"))
MOMENTS = Pipeline(READINGS, key="meter", window=Tumbling(1_000), table="moments")
OF_ROWS = Pipeline(MOMENTS, key="meter", window=RUNS.window, table="runs")
NORTH = {"meter": "m", "building": "north"}


def readings(seconds: Iterable[int], meter: str = "m") -> list[dict[str, Any]]:
    return [{"meter": meter, "event_time": 1_000 * second, "number": second, "used": 1.0} for second in seconds]


def finish(worker: LookupWorker) -> list[int]:
    """Close and repair all sessions, and return their counts."""
    worker.publish_ticks(DAY_MS)
    return [row["count"] for row in worker.run().tables["runs"]]


@pytest.mark.parametrize("pipeline", [RUNS, BY_LOOKUP, OF_ROWS], ids=["plain", "lookup", "rollup"])
@pytest.mark.parametrize("disorder", [0, 20])
def test_late_events_inside_a_session_delete_nothing(pipeline: Pipeline, disorder: int) -> None:
    worker = LookupWorker(declare(pipeline), {"meters": [NORTH]})
    rng = random.Random(0)
    late = [100, SECONDS - 100]
    others = sorted(set(range(1, SECONDS)) - set(late), key=lambda second: second + disorder * rng.random())
    worker.send(readings([0, *others]))
    finish(worker)

    worker.send(readings(late))

    assert finish(worker) == [SECONDS]
    assert len(worker._tombstones) == 0


@pytest.mark.parametrize(("second", "counts", "deleted"), [(0, [SECONDS], 1), (1_000, [1_000, SECONDS - 1_000], 0)])
def test_backdated_version_deletes_only_a_row_that_it_empties(second: int, counts: list[int], deleted: int) -> None:
    worker = LookupWorker(declare(BY_LOOKUP), {"meters": [NORTH]})
    worker.send(readings(range(SECONDS)))
    finish(worker)

    worker.store("meters", [NORTH | {"building": "south", "valid_from": 1_000 * second}])
    worker.mark()

    assert finish(worker) == counts
    assert len(worker._tombstones) == deleted


def test_corrections_of_all_upstream_rows_delete_nothing() -> None:
    worker = LookupWorker(declare(OF_ROWS))
    worker.send(readings(range(SECONDS)))
    finish(worker)

    worker.send(readings(range(SECONDS)))

    assert finish(worker) == [SECONDS]
    assert len(worker._tombstones) == 0


def test_upload_behind_the_partition_deletes_only_the_live_session() -> None:
    worker = LookupWorker(declare(replace(RUNS, time="partition")))
    worker.publish_ticks(1_000 * SECONDS)

    worker.send(readings(range(SECONDS)))

    assert finish(worker) == [SECONDS]
    assert len(worker._tombstones) == 1


def test_duplicate_with_another_time_does_not_hide_a_start() -> None:
    worker = LookupWorker(declare(replace(RUNS, identity="number", identity_has_time=False)))
    first, repeated, last = readings([0, 500, 900])
    worker.send([first, repeated | {"number": 0}, last])
    assert finish(worker) == [1, 1]

    worker.send(readings([400]))

    assert finish(worker) == [3]
