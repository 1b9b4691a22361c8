"""Keys that never return leave the state, and no row shows it (R39, R120, R121)."""

import random
from dataclasses import replace
from typing import Any

import numpy as np
import pytest

from fluvial import Count, Declaration, Hopping, Increase, Latest, Pipeline, Quantile, Session, Sum, Top, Tumbling
from fluvial.base.formats.durations import HOUR_MS, MINUTE_MS
from fluvial.base.query.table_scan import WindowRange
from fluvial.base.transport.messages import PlainRecord
from fluvial.pipelines.declare.alert_rules import AlertRule, RateOfChange, Silence, Threshold, ZScore
from fluvial.pipelines.operators.windows import forgetting
from fluvial.pipelines.operators.windows.in_stage import aggregations_of
from fluvial.pipelines.operators.windows.repair import forgotten_keys
from fluvial.pipelines.oracle import oracle
from fluvial.pipelines.oracle.recompute import Recompute
from fluvial.pipelines.repair.ranges import ENDLESS
from fluvial.pipelines.replay.drivers.choice import new_driver
from fluvial.pipelines.replay.drivers.task import ReplayTask
from fluvial.pipelines.replay.ranges import ALL_PARTITIONS
from fluvial.stream_apps.checkpoints.snapshots import SnapshotBuffer, arrays_of
from fluvial.stream_apps.declare.topics import READINGS
from fluvial.stream_apps.worker.stage import PartitionStage
from fluvial.testing.memory import ANY_TIME_MS, _rows
from support.engine import rows_of
from support.pipeline_sql import table_sql
from support.repairs import SteppedWorker, assert_same_tables, in_order
from support.seeds import split_seeds
from support.sql import differences, query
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
BY_KEY = replace(MINUTES, time="key", idle_timeout_ms=2 * MINUTE_MS, early_ms=0)
COUNTS = Pipeline(
    READINGS,
    key=("sensor_id", "metric"),
    window=Tumbling(MINUTE_MS),
    lateness_ms=10_000,
    idle_timeout_ms=2 * MINUTE_MS,
    early_ms=0,
    value="value",
    aggregates=("count", "sum"),
    table="minutes",
)
WINDOWS = [Tumbling(MINUTE_MS), Hopping(MINUTE_MS, 20_000), Session(20_000)]
TOTALS = Pipeline(MINUTES, key=(), window=Tumbling(HOUR_MS), aggregates={"n": Sum("n")}, table="totals")


@pytest.fixture(autouse=True)
def forget_soon(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(forgetting, "FORGET_EVERY_OFFSETS", 16)
    monkeypatch.setattr(forgetting, "TOLERATED_KEYS", 4)
    monkeypatch.setattr(oracle, "FORGET_EVERY_OFFSETS", 16)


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


@pytest.mark.extended
@pytest.mark.parametrize("window", WINDOWS, ids=str)
@pytest.mark.parametrize("pipeline", [MINUTES, BY_KEY], ids=["partition time", "key time"])
def test_keys_that_never_return_leave_at_most_an_extent(pipeline, window):
    stages = Stages(Declaration((replace(pipeline, window=window, early_ms=0),)))
    log = stages.log_of(READINGS.name, [reading(10_000 + number, number * 10_000) for number in range(2_400)])
    stage, sizes = stages.new(READINGS.name), []
    for end in range(48, len(log) + 1, 48):
        stage.process(fetch(stage, log, end - 48, end))
        sizes.append(state_bytes(stage))
    extent_bytes = 24 if pipeline.time == "key" else 0
    assert max(sizes[-10:]) <= max(sizes[:10]) + 40 * 48 * extent_bytes
    assert aggregations_of(stage)["minutes"].key_count < 100


def test_the_record_keys_of_ticks_are_forgotten_too():
    stages = Stages(Declaration((MINUTES,)))
    stage, log = stages.new(READINGS.name), [tick(0, b"%d" % number) for number in range(1_000, 2_600)]
    stage.process(fetch(stage, log, 0, 160))
    size = state_bytes(stage)
    stage.process(fetch(stage, log, 160))
    assert state_bytes(stage) == size


@pytest.mark.extended
@pytest.mark.parametrize("window", WINDOWS, ids=str)
@pytest.mark.parametrize("seed", range(2))
def test_rows_are_those_of_a_worker_that_forgets_nothing(window, seed, monkeypatch):
    stages = Stages(Declaration((replace(MINUTES, window=window, early_ms=0),)))
    log = stages.log_of(READINGS.name, churn(seed))
    rows, _, keys = process(stages, log, random.Random(seed))
    monkeypatch.setattr(forgetting, "TOLERATED_KEYS", len(log))
    all_rows, _, all_keys = process(stages, log, None)
    assert rows == all_rows
    assert keys < all_keys / 3


@pytest.mark.extended
@pytest.mark.parametrize("seed", range(3))
def test_the_copies_for_a_rollup_do_not_depend_on_batches_and_restarts(seed):
    stages = Stages(Declaration((MINUTES, TOTALS)))
    log = stages.log_of(READINGS.name, churn(seed))
    copies = process(stages, log, None)[1]
    assert len(copies) > 100
    assert process(stages, log, random.Random(seed))[1] == copies


@pytest.mark.parametrize("seed", range(2))
@pytest.mark.slow
def test_the_copies_for_a_rollup_do_not_depend_on_alert_rules(seed):
    """Otherwise, a worker that crashes amid the copies of a record and restarts with other rules would lose one (R47)."""
    pipelines = BY_KEY, replace(TOTALS, source=BY_KEY)
    copies = []
    for rules in ((), (AlertRule("high", "minutes", Threshold(above=2), "total"),)):
        stages = Stages(Declaration(pipelines, alerts=rules))
        copies.append(process(stages, stages.log_of(READINGS.name, churn(seed)), None)[1])
    assert len(copies[0]) > 100
    assert copies[0] == copies[1]


@pytest.mark.extended
@pytest.mark.parametrize("window", WINDOWS, ids=str)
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
        Declaration((replace(BY_KEY, late="drop"),)),
        Declaration((replace(MINUTES, aggregates={"used": Increase("value")}),)),
        Declaration((Pipeline(READINGS, key="sensor_id", window=Latest(), time="partition", table="minutes"),)),
        Declaration((MINUTES,), alerts=(AlertRule("high", "minutes", Threshold(above=0), "total"),)),
    ],
    ids=["no repairs", "baseline", "newest event", "firing alert"],
)
def test_keys_with_a_state_of_their_own_stay(declaration):
    stages = Stages(declaration)
    stage = stages.new(READINGS.name)
    stage.process(fetch(stage, stages.log_of(READINGS.name, [reading(n, n * MINUTE_MS) for n in range(200)])))
    assert aggregations_of(stage)["minutes"].key_count == 200


def unruly_events(rng: random.Random, count: int = 300) -> list[dict[str, Any]]:
    """Return readings of short-lived sensors with two metrics. Some return with old or repeated readings, or bring a history."""
    events: list[dict[str, Any]] = []
    for number in range(count):
        now_ms = 10 * HOUR_MS + number * 10_000
        sensor = rng.choice([0, number // 2, number // 2, rng.randrange(number // 2 + 1), max(number // 2 - 12, 0)])
        age_ms = rng.choice([0, 0, 9_000, rng.randrange(6 * MINUTE_MS)])
        times = range(now_ms - age_ms, now_ms + 1, 19_000) if rng.random() < 0.1 else [now_ms - age_ms]
        metric = rng.choice("mn")
        events += [reading(sensor, time_ms, rng.uniform(0, 4)) | {"metric": metric} for time_ms in times]
        if rng.random() < 0.1:
            events.append(rng.choice(events))
    return events


def process_with_restarts(
    stages: Stages, log: list[PlainRecord], rng: random.Random
) -> tuple[PartitionStage, list[Any]]:
    """Return the last stage and all outputs."""
    stage = stages.new(READINGS.name)
    outputs = []
    while stage.next_offset < len(log):
        outputs.append(stage.process(fetch(stage, log, stage.next_offset, stage.next_offset + rng.randint(1, 60))))
        if rng.random() < 0.3:
            stage = stages.restart(stage)
    return stage, outputs


def by_window(rows: Any) -> list[Any]:
    return sorted(rows, key=lambda row: (row["sensor_id"], row["metric"], row["window_start"], row["source_offset"]))


@pytest.mark.parametrize("window", WINDOWS, ids=str)
@pytest.mark.parametrize("seed", split_seeds(range(12), default=2, ci=2))
def test_live_rows_are_the_oracles_whatever_the_batches_restarts_and_alerts(window, seed):
    rng = random.Random(seed)
    rules = [AlertRule("high", "minutes", Threshold(above=2), "sum")] * (seed % 2)
    stages = Stages(Declaration((replace(COUNTS, window=window),), alerts=tuple(rules)))
    events = unruly_events(rng)
    log = []
    records = []
    for event, record in zip(events, stages.log_of(READINGS.name, events), strict=True):
        records.append(oracle.Record(len(log), ANY_TIME_MS, "event", record.key, event | {"sequence": None}))
        log.append(record)
        if rng.random() < 0.2:
            record_key = rng.choice(log[-rng.choice([3, 60]) :]).key
            time_ms = event["event_time"] + MINUTE_MS
            records.append(oracle.Record(len(log), ANY_TIME_MS, "keyed_tick", record_key, time=time_ms))
            log.append(tick(time_ms, record_key))
    stage, outputs = process_with_restarts(stages, log, rng)
    ledger = stage.ledger()["minutes"]
    rows = [row for output in outputs for _, columns in output.rows for row in rows_of(columns)]

    everything = oracle.Oracle(stage.plan.pipelines[0], 0, 0, 0, 0)
    sample = Recompute(stage.plan.pipelines[0], partition=0, wants=lambda key: key[1] == "m")
    for reference in (everything, sample):
        reference.forgets_from = ledger["forgets_from"]
        for record in records:
            reference.handle(record)
    assert by_window(rows) == by_window(everything.result.rows)
    assert by_window(row for row in rows if row["metric"] == "m") == by_window(sample.final_rows())
    assert ledger["late"] == everything.result.ledger.late
    at_once = stages.new(READINGS.name)
    at_once.process(fetch(at_once, log))
    assert at_once.ledger()["minutes"]["forgets_from"] == ledger["forgets_from"]


@pytest.mark.parametrize("window", WINDOWS, ids=str)
@pytest.mark.parametrize("seed", split_seeds(range(6), default=1, unit=0, ci=1))
def test_a_table_and_its_rollup_equal_sql(window, seed):
    rng = random.Random(seed)
    pipeline = replace(COUNTS, window=window)
    totals = Pipeline(pipeline, key=(), window=Tumbling(HOUR_MS), aggregates={"n": Sum("count")}, table="totals")
    has_rollup = isinstance(window, Tumbling)
    worker = SteppedWorker(Declaration((pipeline, totals) if has_rollup else (pipeline,)))
    events = unruly_events(rng)
    for first in range(0, len(events), 40):
        worker.send(events[first : first + 40])
        worker.disturb(rng)
    worker.publish_ticks(20 * HOUR_MS)
    worker.repair()
    expected = query(table_sql(pipeline, "SELECT DISTINCT * FROM events"), events=events)
    tables = worker.tables()
    assert differences(pipeline.key, tables["minutes"], [row | {"final": True} for row in expected]) == []
    assert worker.ledger("minutes")["forgets_from"]
    if has_rollup:
        assert sum(row["n"] for row in tables["totals"]) == sum(row["count"] for row in expected)


def test_a_backfill_of_one_device_after_another_is_not_late():
    stages = Stages(Declaration((BY_KEY,)))
    stage = stages.new(READINGS.name)
    events = [reading(sensor, hour * HOUR_MS) for sensor in range(30) for hour in range(10)]
    stage.process(fetch(stage, stages.log_of(READINGS.name, events)))
    assert stage.ledger()["minutes"]["aggregated"] == len(events)


@pytest.mark.parametrize(
    ("sensor", "minute", "outcome"),
    [(3, 5, "repaired"), (999, 5, "repaired"), (3, 3, "unrepairable")],
    ids=["buffered readings", "new device", "its own window"],
)
def test_after_retention_only_windows_without_deleted_events_are_written(sensor, minute, outcome):
    worker = SteppedWorker(Declaration((COUNTS,)))
    worker.send([reading(number, (3 + number // 4) * MINUTE_MS) for number in range(200)])
    for place in list(worker.stages):
        worker.checkpoint(place)
        worker.restart(place)
    worker.first_offset = 20
    worker.send([reading(sensor, minute * MINUTE_MS, 2.0)])
    worker.repair()
    assert worker.ledger("minutes")[outcome] == 1
    assert sum(row["sum"] == 2.0 for row in worker.tables()["minutes"]) == (outcome == "repaired")


@pytest.mark.parametrize(
    ("seconds", "outcome"),
    [([300], "repaired"), ([190], "unrepairable"), (range(195, 400, 15), "unrepairable")],
    ids=["a later session", "its own session", "a chain of events from its own session"],
)
def test_after_retention_only_sessions_without_deleted_events_are_written(seconds, outcome):
    worker = SteppedWorker(Declaration((replace(COUNTS, window=Session(20_000)),)))
    worker.send([reading(number, (3 + number // 4) * MINUTE_MS) for number in range(200)])
    worker.first_offset = 20
    worker.send([reading(3, second * 1_000, 2.0) for second in seconds])
    worker.repair()
    assert worker.ledger("minutes")[outcome] == len(seconds)
    assert sum(row["sum"] > 1.0 for row in worker.tables()["minutes"]) == (outcome == "repaired")


@pytest.mark.parametrize("time", ["key", "partition"])
def test_a_row_keeps_the_events_of_a_forgotten_key_after_repairs_were_off(time):
    worker = SteppedWorker(Declaration((replace(COUNTS, time=time),)))
    worker.send([reading(number, (3 + number // 4) * MINUTE_MS) for number in range(200)])
    without_repairs = SteppedWorker(Declaration((replace(COUNTS, time=time, late="drop"),)))
    without_repairs.checkpoints = worker.checkpoints
    for place in list(worker.stages):
        worker.checkpoint(place)
        for successor in (without_repairs, worker, worker):
            successor.restart(place)
            successor.checkpoint(place)
    worker.send([reading(3, 3 * MINUTE_MS + 1, 2.0)])
    worker.repair()
    assert [row["sum"] for row in worker.tables()["minutes"] if row["sensor_id"] == "s3"] == [3.0]


RULES = [
    AlertRule("high", "minutes", Threshold(above=3.5), "total", raise_after=2, clear_after=2),
    AlertRule("rising", "minutes", RateOfChange(above=0.0, within_ms=40 * HOUR_MS), "total"),
    AlertRule("unusual", "minutes", ZScore(beyond=0.5, days=2, at_least=2), "total"),
    AlertRule("silent", "minutes", Silence(50 * HOUR_MS), where=(("sensor_id", "s*3"),)),
]


@pytest.mark.trial
@pytest.mark.parametrize("rule", RULES, ids=lambda rule: rule.name)
@pytest.mark.parametrize("pipeline", [MINUTES, BY_KEY], ids=["partition time", "key time"])
@pytest.mark.parametrize("seed", range(3))
def test_alerts_are_those_of_a_worker_that_forgets_nothing(rule, pipeline, seed, monkeypatch):
    rng = random.Random(seed)
    stages = Stages(Declaration((pipeline,), alerts=(rule,)))
    events = [
        reading(
            number // 4 + rng.choice([0, 1, 2, 3, 20]),
            number // 8 * 24 * HOUR_MS + number % 8 * MINUTE_MS,
            rng.uniform(0, 5),
        )
        for number in range(500)
    ]
    log = stages.log_of(READINGS.name, events)

    def run() -> tuple[list[Any], int]:
        stage, outputs = process_with_restarts(stages, log, rng)
        alerts = [
            row
            for output in outputs
            for part in output.alerts
            for row in rows_of({**part, "final": part["generation"]})
        ]
        return sorted(alerts, key=str), aggregations_of(stage)["minutes"].key_count

    alerts, keys = run()
    monkeypatch.setattr(forgetting, "TOLERATED_KEYS", len(log))
    all_alerts, all_keys = run()
    assert alerts
    assert alerts == all_alerts
    assert keys < all_keys


def test_a_checkpoint_with_all_keys_shrinks_and_a_new_rollup_gets_the_rows_of_that_history(monkeypatch):
    events = unruly_events(random.Random(1), count=450)
    stages = Stages(Declaration((BY_KEY,)))
    log = stages.log_of(READINGS.name, events)
    stage = stages.new(READINGS.name)
    with monkeypatch.context() as before_upgrade:
        before_upgrade.setattr(forgetting, "TOLERATED_KEYS", len(log))
        outputs = [stage.process(fetch(stage, log, end=400))]
    former_keys = aggregations_of(stage)["minutes"].key_count
    stage = stages.restart(stage)
    outputs.append(stage.process(fetch(stage, log, 400)))
    assert aggregations_of(stage)["minutes"].key_count < former_keys / 3

    totals = Pipeline(BY_KEY, key=(), window=Tumbling(HOUR_MS), aggregates={"n": Count()}, table="totals")
    stages = Stages(Declaration((BY_KEY, totals)))
    stage = stages.restart(stage)
    copies = [copy for copy in stages.copies_in(stage, stage.catch_up(fetch(stage, log))) if copy.value]
    assert len(copies) == sum(len(columns["final"]) for output in outputs for _, columns in output.rows)


@pytest.mark.extended
@pytest.mark.parametrize("window", WINDOWS, ids=str)
@pytest.mark.parametrize("first_minute", [0, 24], ids=["known device", "new device"])
def test_a_clock_that_is_behind_by_more_than_the_retention_loses_no_rows(window, first_minute):
    pipeline = replace(COUNTS, window=window)
    worker = SteppedWorker(Declaration((pipeline,)))
    slow_events = []
    for minute in range(60):
        events = [reading(minute * 8 + number, HOUR_MS + minute * MINUTE_MS) for number in range(8)]
        if minute >= first_minute and minute not in range(30, 40):
            slow_events.append(reading(99_999, HOUR_MS + (minute - 20) * MINUTE_MS))
            events.append(slow_events[-1])
        worker.send(events)
        worker.first_offset = max(0, min(len(worker.log_of(stage)) for stage in worker.stages.values()) - 20)
        if minute % 7 == 0:
            for place in list(worker.stages):
                worker.checkpoint(place)
                worker.restart(place)
        worker.repair()
    worker.publish_ticks(3 * HOUR_MS)
    worker.repair()
    rows = [row for row in worker.tables()["minutes"] if row["sensor_id"] == "s99999"]
    expected = query(table_sql(pipeline, "SELECT * FROM events"), events=slow_events)
    assert differences(pipeline.key, rows, [row | {"final": True} for row in expected]) == []
    assert worker.ledger("minutes")["late"]


def test_a_row_of_late_events_is_not_replaced_after_these_were_deleted():
    worker = SteppedWorker(Declaration((COUNTS,)))
    for first in (0, 200):
        worker.send([reading(number, number * 15_000) for number in range(first, first + 200)])
        worker.first_offset = min(len(worker.log_of(stage)) for stage in worker.stages.values()) - 5
        worker.send([reading(999, 5 * MINUTE_MS + first, first + 2.0)])
        worker.repair()
    assert [row["sum"] for row in worker.tables()["minutes"] if row["sensor_id"] == "s999"] == [2.0]
    assert worker.ledger("minutes")["unrepairable"] == 1


def test_a_new_key_is_told_from_many_forgotten_ones():
    keys = forgotten_keys.ForgottenKeys()
    keys.add(np.arange(300_000), np.full(300_000, 10), 7)
    hashes = np.array([0, 0, 300_000])
    assert keys.find_offsets(hashes).least_after(hashes, np.array([9, 10, 9])).tolist() == [7, ENDLESS, ENDLESS]


@pytest.mark.parametrize("seed", range(3))
def test_beyond_the_most_extents_every_event_is_still_covered(seed, monkeypatch):
    monkeypatch.setattr(forgotten_keys, "MOST_EXTENTS", 2_000)
    offsets = np.arange(20_000)
    times = offsets + np.random.default_rng(seed).integers(-500, 500, len(offsets))
    keys = forgotten_keys.ForgottenKeys()
    for number, part in enumerate(np.split(offsets, 40)):
        keys.add(part, times[part] + 1, part)
        state = arrays_of(keys.state(SnapshotBuffer(0)))
        assert len(state["keys"]) <= 2_000 + forgotten_keys.FEWEST_UNSORTED
        if number % 7 == 4:
            keys = forgotten_keys.ForgottenKeys()
            keys.restore(state)
    first_offsets = keys.find_offsets(offsets).least_after(offsets, times)
    assert (first_offsets <= offsets).all()
    assert (first_offsets[-1_000:] == offsets[-1_000:]).all()


@pytest.mark.parametrize(
    ("first_offset", "sensor", "minute", "expected_sums"),
    [(0, 3, 3, [3.0]), (50, 3, 3, [1.0]), (50, 999, 34, [2.0]), (50, 999, 5, [])],
    ids=["in the log", "after retention", "a new key in the time of the extents", "a new key before it"],
)
def test_beyond_the_most_extents_no_row_is_partial(first_offset, sensor, minute, expected_sums, monkeypatch):
    monkeypatch.setattr(forgotten_keys, "MOST_EXTENTS", 30)
    monkeypatch.setattr(forgotten_keys, "FEWEST_UNSORTED", 0)
    worker = SteppedWorker(Declaration((COUNTS,)))
    worker.send([reading(number, (3 + number // 4) * MINUTE_MS) for number in range(200)])
    worker.first_offset = first_offset
    worker.send([reading(sensor, minute * MINUTE_MS + 1, 2.0)])
    worker.repair()
    assert [row["sum"] for row in worker.tables()["minutes"] if row["sensor_id"] == f"s{sensor}"] == expected_sums
    assert worker.ledger("minutes")["unrepairable"] == (sum(expected_sums) < 2.0)


def test_a_key_that_stays_behind_has_few_extents_which_cover_its_events():
    keys = forgotten_keys.ForgottenKeys()
    offsets = np.arange(20_000)
    hashes = np.ones_like(offsets)
    for part in np.split(offsets, 10):
        keys.add(hashes[part], part + 1, part)
    excess = offsets - keys.find_offsets(hashes).least_after(hashes, offsets)
    assert ((excess >= 0) & (excess <= (len(offsets) - offsets) / 2)).all()
    assert len(arrays_of(keys.state(SnapshotBuffer(0)))["keys"]) < 100


@pytest.mark.parametrize(
    ("lateness", "partition"), [("unlimited", 0), (HOUR_MS, 0), ("unlimited", ALL_PARTITIONS)], ids=str
)
def test_a_replay_leaves_a_window_open_whose_key_was_forgotten_at_a_tick(lateness, partition):
    stages = Stages(Declaration((COUNTS,)))
    stage = stages.new(READINGS.name)
    log = stages.log_of(READINGS.name, [reading(number, number * MINUTE_MS) for number in range(50)])
    log += [tick(50 * MINUTE_MS, log[3].key), *stages.log_of(READINGS.name, [reading(3, 48 * MINUTE_MS)])]
    records = fetch(stage, log)
    live_rows = [row for _, columns in stage.process(records).rows for row in rows_of(columns)]
    offsets = forgetting.ForgettingOffsets(stage.ledger()["minutes"]["forgets_from"])
    task = ReplayTask(stage.plan.pipelines[0], WindowRange(0, HOUR_MS), lateness, {0: len(log)}, partition)

    def replay(task: ReplayTask) -> set[tuple[str, int]]:
        driver = new_driver(task)
        driver.process(0, stage.validate(records)[0])
        if driver.offsets_to_repeat():
            driver.process_again(stage.validate(records)[0])
        return {(row["sensor_id"], row["window_start"]) for row in rows_of(driver.finish(1).columns)}

    closed_windows = {(row["sensor_id"], row["window_start"]) for row in live_rows}
    assert replay(replace(task, forgetting={0: offsets})) == closed_windows
    assert replay(task) == closed_windows | {("s3", 48 * MINUTE_MS)}


def test_the_ledger_tells_an_audit_where_forgetting_ended_without_repairs():
    events = unruly_events(random.Random(0))
    stages = Stages(Declaration((COUNTS,)))
    log = stages.log_of(READINGS.name, events)
    stage = stages.new(READINGS.name)
    rows = []
    for late, end in (("repair", len(log) // 2), ("drop", len(log) * 3 // 4), ("repair", len(log))):
        stage = Stages(Declaration((replace(COUNTS, late=late),))).restart(stage)
        output = stage.process(fetch(stage, log, stage.next_offset, end))
        rows += [row for _, columns in output.rows for row in rows_of(columns)]
    ledger = stage.ledger()["minutes"]
    reference = oracle.Oracle(stage.plan.pipelines[0], 0, 0, 0, 0)
    reference.forgets_from = ledger["forgets_from"]
    reference.forgets_until = ledger.get("forgets_until", 0)
    for offset, event in enumerate(events):
        reference.handle(oracle.Record(offset, ANY_TIME_MS, "event", log[offset].key, event | {"sequence": None}))
    assert by_window(rows) == by_window(reference.result.rows)
