"""Keys that never return leave the state, and no row shows it (R39)."""

import random
from dataclasses import replace
from typing import Any

import pytest

from fluvial import Count, Declaration, Hopping, Increase, Latest, Pipeline, Quantile, Session, Sum, Top, Tumbling
from fluvial.declare.alert_rules import AlertRule, Threshold
from fluvial.declare.durations import HOUR_MS, MINUTE_MS
from fluvial.declare.topics import READINGS
from fluvial.engine import windows as engine
from fluvial.engine.snapshots import arrays_of
from fluvial.stream_apps.operators.windows import operator as operators
from fluvial.stream_apps.operators.windows.in_stage import aggregations_of
from fluvial.stream_apps.stage import PartitionStage
from fluvial.testing.memory import _rows
from fluvial.transport.messages import PlainRecord
from support.repairs import SteppedWorker, assert_same_tables, in_order
from support.stages import Stages, fetch, tick

AGGREGATES = {"n": Count(), "total": Sum("value"), "median": Quantile("value", 0.5), "sites": Top("site", 2)}
MINUTES = Pipeline(
    READINGS,
    key="sensor_id",
    window=Tumbling(MINUTE_MS),
    time="partition",
    lateness_ms=10_000,
    aggregates=AGGREGATES,
    table="minutes",
)
WINDOWS = [Tumbling(MINUTE_MS), Hopping(MINUTE_MS, 20_000), Session(20_000)]
TOTALS = Pipeline(MINUTES, key=(), window=Tumbling(HOUR_MS), aggregates={"n": Sum("n")}, table="totals")


@pytest.fixture(autouse=True)
def forget_soon(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(operators, "FORGET_EVERY_OFFSETS", 16)
    monkeypatch.setattr(engine, "TOLERATED_KEYS", 4)


def reading(sensor: int, time_ms: int, value: float = 1.0) -> dict[str, Any]:
    return {"sensor_id": f"s{sensor}", "site": f"site{value:.0f}", "metric": "m", "event_time": time_ms, "value": value}


def churn(seed: int, count: int = 600) -> list[dict[str, Any]]:
    """Return readings of short-lived keys, of a hot key and of keys that return, with disorder and duplicates."""
    rng, events = random.Random(seed), []
    for number in range(count):
        sensor = rng.choice([0, number // 2, number // 2, rng.randrange(number // 2 + 1)])
        event = reading(sensor, HOUR_MS + number * 10_000 - rng.choice([0, 0, 9_000, 90_000]), rng.uniform(0, 4))
        events += [event] * rng.choice([1, 1, 2])
    return events


def state_bytes(stage: PartitionStage) -> int:
    """Return the size of a checkpoint without the index of the log, which has a limit of its own."""
    arrays = arrays_of(stage.state()["components"]["minutes"]["arrays"])
    return sum(array.nbytes for name, array in arrays.items() if not name.startswith("repairs.index"))


def process(stages: Stages, log: list[PlainRecord], rng: random.Random | None) -> tuple[list[Any], list[Any], int]:
    """Return the final rows, the copies and the number of keys after a log; with ``rng``, in random batches with restarts."""
    stage, rows, copies = stages.new(READINGS.name), [], []
    while stage.next_offset < len(log):
        output = stage.process(fetch(stage, log, stage.next_offset, rng and stage.next_offset + rng.randint(1, 60)))
        for pipeline, columns in output.rows:
            rows += [row for row in _rows(columns, stages.deployment.schemas[pipeline.result_topic]) if row["final"]]
        copies += [copy.value for copy in stages.copies_in(stage, output) if copy.value]
        if rng and rng.random() < 0.3:
            stage = stages.restart(stage)
    rows.sort(key=lambda row: (row["sensor_id"], row["window_start"]))
    return rows, copies, aggregations_of(stage)["minutes"].key_count


@pytest.mark.parametrize("window", WINDOWS, ids=str)
@pytest.mark.slow
def test_the_state_does_not_grow_with_keys_that_never_return(window):
    stages = Stages(Declaration((replace(MINUTES, window=window, early_ms=0),)))
    log = stages.log_of(READINGS.name, [reading(10_000 + number, number * 10_000) for number in range(2_400)])
    stage, sizes = stages.new(READINGS.name), []
    for end in range(48, len(log) + 1, 48):
        stage.process(fetch(stage, log, end - 48, end))
        sizes.append(state_bytes(stage))
    assert max(sizes[-10:]) <= max(sizes[:10])
    assert aggregations_of(stage)["minutes"].key_count < 100


def test_the_record_keys_of_ticks_are_forgotten_too():
    stages = Stages(Declaration((MINUTES,)))
    stage, log = stages.new(READINGS.name), [tick(0, b"%d" % number) for number in range(1_000, 2_600)]
    stage.process(fetch(stage, log, 0, 160))
    size = state_bytes(stage)
    stage.process(fetch(stage, log, 160))
    assert state_bytes(stage) == size


@pytest.mark.parametrize("window", WINDOWS, ids=str)
@pytest.mark.parametrize("seed", range(2))
@pytest.mark.slow
def test_rows_are_those_of_a_worker_that_forgets_nothing(window, seed, monkeypatch):
    stages = Stages(Declaration((replace(MINUTES, window=window, early_ms=0),)))
    log = stages.log_of(READINGS.name, churn(seed))
    rows, _, keys = process(stages, log, random.Random(seed))
    monkeypatch.setattr(engine, "TOLERATED_KEYS", len(log))
    all_rows, _, all_keys = process(stages, log, None)
    assert rows == all_rows
    assert keys < all_keys / 3


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.slow
def test_the_copies_for_a_rollup_do_not_depend_on_batches_and_restarts(seed):
    stages = Stages(Declaration((MINUTES, TOTALS)))
    log = stages.log_of(READINGS.name, churn(seed))
    copies = process(stages, log, None)[1]
    assert len(copies) > 100
    assert process(stages, log, random.Random(seed))[1] == copies


@pytest.mark.parametrize("window", WINDOWS, ids=str)
@pytest.mark.slow
def test_repairs_find_the_events_of_forgotten_keys(window):
    declaration = Declaration((replace(MINUTES, window=window, early_ms=0),))
    worker, rng = SteppedWorker(declaration), random.Random(1)
    events = [reading(number, number * 30_000) for number in range(400)]
    events += [reading(number, number * 30_000 + 1, 2.0) for number in range(0, 300, 7)]
    events += [reading(number, 10 * HOUR_MS) for number in range(1_000, 1_030)]
    for first in range(0, len(events), 25):
        worker.send(events[first : first + 25])
        worker.disturb(rng)
    worker.repair()

    def old_rows(rows: Any) -> dict[str, list[Any]]:
        closed = [row for row in rows if row["final"] and len(row["sensor_id"]) < 5]
        return {"minutes": sorted(closed, key=lambda row: (row["sensor_id"], row["window_start"]))}

    expected = in_order(declaration, events, until=None)["minutes"]
    assert_same_tables(old_rows(worker.tables()["minutes"]), old_rows(expected))
    assert worker.ledger("minutes")["repaired"] == len(range(0, 300, 7))
    assert sum(aggregations_of(stage)["minutes"].key_count for stage in worker.stages.values()) < 200


@pytest.mark.parametrize(
    "declaration",
    [
        Declaration((replace(MINUTES, time="key", idle_timeout_ms=5 * MINUTE_MS),)),
        Declaration((replace(MINUTES, aggregates={"used": Increase("value")}),)),
        Declaration((Pipeline(READINGS, key="sensor_id", window=Latest(), time="partition", table="minutes"),)),
        Declaration((MINUTES,), alerts=(AlertRule("high", "minutes", Threshold(above=5), "total"),)),
    ],
    ids=["clock", "baseline", "newest event", "alert"],
)
def test_keys_with_a_state_of_their_own_stay(declaration):
    stages = Stages(declaration)
    stage = stages.new(READINGS.name)
    stage.process(fetch(stage, stages.log_of(READINGS.name, [reading(n, n * MINUTE_MS) for n in range(200)])))
    assert aggregations_of(stage)["minutes"].key_count == 200
