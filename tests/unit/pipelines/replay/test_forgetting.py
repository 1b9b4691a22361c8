"""A replay writes no window that a worker has open because it has forgotten keys, whatever the age of its checkpoint (R120)."""

from dataclasses import replace

import pytest

from fluvial import Declaration, Pipeline, Tumbling
from fluvial.base.formats.durations import DAY_MS, MINUTE_MS
from fluvial.base.query.table_scan import WindowRange
from fluvial.base.transport.messages import PlainRecord
from fluvial.pipelines.operators.windows import forgetting
from fluvial.pipelines.replay import forgetting as replay_forgetting
from fluvial.pipelines.replay.groups import new_drivers
from fluvial.pipelines.replay.plan import ReplayPlan
from fluvial.settings import Settings
from fluvial.stream_apps.checkpoints.format import Manifest
from fluvial.stream_apps.declare.topics import READINGS
from fluvial.stream_apps.worker.stage import PartitionStage
from support.engine import rows_of
from support.stages import Stages, fetch, tick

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


@pytest.fixture(autouse=True)
def checkpoints(monkeypatch: pytest.MonkeyPatch) -> dict[int, Manifest]:
    """The checkpoints that a replay finds, by partition."""
    manifests: dict[int, Manifest] = {}
    monkeypatch.setattr(forgetting, "TOLERATED_KEYS", 4)
    monkeypatch.setattr(forgetting, "FORGET_EVERY_OFFSETS", 16)
    monkeypatch.setattr(replay_forgetting, "FORGET_EVERY_OFFSETS", 16)
    monkeypatch.setattr(
        replay_forgetting,
        "_read_manifests",
        lambda _, places: {place: manifests[place.partition] for place in places if place.partition in manifests},
    )
    return manifests


def log_of(stages: Stages, sensors_and_minutes: list[tuple[int, int]]) -> list[PlainRecord]:
    events = [
        {"sensor_id": f"s{sensor}", "site": "a", "metric": "m", "event_time": minute * MINUTE_MS, "value": 1.0}
        for sensor, minute in sensors_and_minutes
    ]
    return stages.log_of(READINGS.name, events)


def log_with_returning_key(stages: Stages, keys: int, minute: int) -> list[PlainRecord]:
    """Return a new key for each minute, then a tick for the first key, and its reading of an earlier minute."""
    log = log_of(stages, [(number, number) for number in range(keys)])
    return [*log, tick(keys * MINUTE_MS, log[0].key), *log_of(stages, [(0, minute)])]


def process(stage: PartitionStage, log: list[PlainRecord]) -> set[tuple[str, int]]:
    """Process the rest of a log, and return the windows that it closes."""
    output = stage.process(fetch(stage, log, stage.next_offset))
    return {(row["sensor_id"], row["window_start"]) for _, columns in output.rows for row in rows_of(columns)}


def manifest_of(stage: PartitionStage) -> Manifest:
    return Manifest(stage.next_offset, stage.state(), {})


def plan_of(stage: PartitionStage, end: int) -> ReplayPlan:
    return ReplayPlan(stage.plan.pipelines[0], stage.plan, WindowRange(0, DAY_MS), "unlimited", {0: (0, end)}, ())


def replay(stage: PartitionStage, log: list[PlainRecord]) -> set[tuple[str, int]]:
    """Return the windows that a replay writes."""
    plan = plan_of(stage, len(log))
    driver = new_drivers(plan, frozenset([0]), 0, replay_forgetting.read_forgetting(Settings(), plan, 0))[0]
    batch, _ = stage.validate(fetch(stage, log))
    driver.process(0, batch)
    if driver.offsets_to_repeat():
        driver.process_again(batch)
    return {(row["sensor_id"], row["window_start"]) for row in rows_of(driver.finish(1).columns)}


@pytest.mark.parametrize("covered", [0, 10, 16, 17])
def test_a_window_stays_open_wherever_the_checkpoint_is(covered, checkpoints):
    stages = Stages(Declaration((COUNTS,)))
    stage = stages.new(READINGS.name)
    log = log_with_returning_key(stages, keys=20, minute=18)
    closed_windows = set()
    if covered:
        closed_windows = process(stage, log[:covered])
        checkpoints[0] = manifest_of(stage)
    closed_windows |= process(stage, log)
    assert ("s0", 18 * MINUTE_MS) not in closed_windows
    assert replay(stage, log) == closed_windows


def test_a_window_stays_open_if_forgetting_has_ended_since_the_checkpoint(checkpoints):
    stages = Stages(Declaration((COUNTS,)))
    stage = stages.new(READINGS.name)
    log = log_with_returning_key(stages, keys=40, minute=20)
    closed_windows = process(stage, log[:20])
    checkpoints[0] = manifest_of(stage)
    stage = Stages(Declaration((replace(COUNTS, late="drop"),))).restart(stage)
    closed_windows |= process(stage, log)
    assert ("s0", 20 * MINUTE_MS) not in closed_windows
    assert replay(stage, log) == closed_windows


@pytest.mark.parametrize(
    ("late", "valid_records", "generation", "end", "expected"),
    [
        pytest.param("repair", 33, 0, 48, {}, id="no decision since the checkpoint"),
        pytest.param("repair", 33, 0, 49, {0: (48, 0)}, id="a decision since the checkpoint"),
        pytest.param("repair", 32, 0, 48, {0: (32, 0)}, id="no valid record in the period"),
        pytest.param("repair", 33, 1, 48, {0: (16, 0)}, id="a rebuild since the checkpoint"),
        pytest.param("drop", 33, 0, 49, {}, id="no repairs"),
    ],
)
def test_forgetting_is_only_assumed_where_it_is_possible(late, valid_records, generation, end, expected, checkpoints):
    stages = Stages(Declaration((replace(COUNTS, late=late),)))
    stage = stages.new(READINGS.name)
    records = fetch(stage, log_of(stages, [(0, minute) for minute in range(valid_records)]))
    stage.process(replace(records, next_offset=33))
    checkpoints[0] = manifest_of(stage)
    assert replay_forgetting.read_forgetting(Settings(), plan_of(stage, end), generation) == expected
