"""What repairs cost, what they leave alone, and how they continue from earlier states."""

import re
from collections.abc import Iterable
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from fluvial import (
    Count,
    Declaration,
    Increase,
    Last,
    Max,
    Pipeline,
    Rekey,
    Session,
    Sum,
    Surprise,
    Top,
    Tumbling,
    testing,
)
from fluvial.base.diagnostics.metrics import REPAIR_PENDING, REPAIRS
from fluvial.base.formats.durations import DAY_MS, HOUR_MS, MINUTE_MS
from fluvial.base.formats.parsing.timestamps import ms_from_datetime
from fluvial.deployment.provision.topics import topic_specs
from fluvial.errors import PipelineError
from fluvial.pipelines.operators.copy import repartition
from fluvial.pipelines.operators.windows.repair import pending, recompute
from fluvial.pipelines.operators.windows.repair.reach import has_long_memory
from fluvial.pipelines.repair import index
from fluvial.pipelines.repair.slices import StartRange
from fluvial.settings import KafkaSettings
from fluvial.stream_apps.declare.topics import READINGS
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.worker.metrics import WorkerMetrics
from fluvial.stream_apps.worker.operators.flush import Flush, FlushReason
from fluvial.stream_apps.worker.operators.protocol import StageOutput
from support.aggregates import Rises
from support.repairs import SteppedWorker, assert_same_tables, in_order

ROOT = Path(__file__).parents[4]
HOURS = Pipeline(READINGS, key="sensor_id", window=Tumbling(HOUR_MS), aggregates={"n": Count()}, table="hours")
USAGE = replace(HOURS, aggregates={"n": Increase("value")})
DAYS = Pipeline(HOURS, key="sensor_id", window=Tumbling(DAY_MS), aggregates={"n": Sum("n")}, table="days")


def readings(minutes: Iterable[float], sensor: str = "a") -> list[dict[str, Any]]:
    """Return readings of a meter that counts the minutes."""
    fixed = {"sensor_id": sensor, "site": "", "metric": "m"}
    return [fixed | {"event_time": int(minute * MINUTE_MS), "value": float(minute)} for minute in minutes]


def send_hours(worker: SteppedWorker, hours: int) -> None:
    """Send a reading every ten minutes, in a batch per hour."""
    for hour in range(hours):
        worker.send(readings(range(60 * hour, 60 * hour + 60, 10)))


def rows(worker: SteppedWorker, table: str = "hours", column: str = "n", sensor: str = "a") -> dict[float, Any]:
    """Return a column by the hour at which the window starts."""
    own = (row for row in worker.tables()[table] if row["sensor_id"] == sensor)
    return {ms_from_datetime(row["window_start"]) / HOUR_MS: row[column] for row in own}


@pytest.fixture(autouse=True)
def small_logs(monkeypatch: pytest.MonkeyPatch) -> None:
    """Read no more than needed, although the logs are short."""
    monkeypatch.setattr("fluvial.pipelines.repair.slices.BRIDGED_OFFSETS", 0)


def test_the_documented_example_holds() -> None:
    page = (ROOT / "docs/pipelines.md").read_text(encoding="utf-8")
    names: dict[str, Any] = {}
    exec(re.findall(r"## Time and lateness.*?```python\n(.*?)```", page, re.DOTALL)[0], names)
    assert names["result"].rows[0]["final"]


def test_pipelines_that_drop_late_events_keep_their_rows() -> None:
    events = readings([0, 70, 5, 3_000])
    for declaration, hour, day in (
        (Declaration(DAYS), 2, 3),
        (Declaration(replace(DAYS, late="drop")), 2, 2),
        (Declaration(replace(DAYS, source=replace(HOURS, late="drop"))), 1, 2),
    ):
        result = testing.run(declaration, events, until=10 * DAY_MS)
        assert (result.tables["hours"][0]["n"], result.tables["days"][0]["n"], len(result.late)) == (hour, day, 1)
    with pytest.raises(PipelineError, match='late is \'keep\'; known are "repair" and "drop"'):
        replace(HOURS, late="keep")


@pytest.mark.parametrize("pipeline", [HOURS, USAGE, replace(HOURS, window=Session(5 * MINUTE_MS), early_ms=0)])
def test_a_repair_reads_no_more_of_a_log_that_is_ten_times_longer(pipeline: Pipeline) -> None:
    read_offsets = []
    for hours in (8, 80):
        worker = SteppedWorker(Declaration(pipeline))
        send_hours(worker, hours)
        worker.send(readings([60 * hours // 2 + 5]))
        worker.repair()
        read_offsets.append(worker.read_offsets)
        assert worker.ledger("hours")["repaired"] == 1
    assert 0 < read_offsets[0] == read_offsets[1] < 40


LONG_MEMORIES = {"rate": Increase("value", max_rate=100), "surprise": Surprise("value"), "own": Rises("value")}


@pytest.mark.trial
@pytest.mark.parametrize("window", [Tumbling(HOUR_MS), Session(5 * MINUTE_MS)])
@pytest.mark.parametrize("name", LONG_MEMORIES)
def test_a_repair_of_a_long_memory_reads_no_more_of_a_log_that_is_ten_times_longer(name: str, window: Any) -> None:
    declaration, read_offsets = Declaration(replace(HOURS, window=window, aggregates={"n": LONG_MEMORIES[name]})), []
    for hours in (16, 160):
        worker = SteppedWorker(declaration)
        send_hours(worker, hours)
        for place in list(worker.stages):
            worker.checkpoint(place)
            worker.restart(place)
        worker.send(late := readings([60 * (hours - 3) + 53]))
        worker.repair()
        read_offsets.append(worker.read_offsets)
        events = [*readings(range(0, 60 * hours, 10)), *late]
        worker.publish_ticks(400 * DAY_MS)
        expected = in_order(declaration, events, 400 * DAY_MS)["hours"]
        assert [row["n"] for row in worker.run().rows] == [row["n"] for row in expected]
    assert 0 < read_offsets[1] <= 2 * read_offsets[0] < 120


def test_a_repair_of_a_long_memory_skips_the_time_in_which_its_key_was_silent() -> None:
    hours = replace(HOURS, key=("sensor_id", "metric"), time="partition", aggregates={"n": Surprise("value")})
    worker = SteppedWorker(Declaration(hours))
    rare = [reading | {"metric": "rare"} for reading in readings([0, 60 * 97])]
    new = readings([60 * 97])[0] | {"metric": "new"}
    worker.send(rare[:1])
    send_hours(worker, 100)

    worker.send([rare[1], new])
    worker.repair()

    assert 0 < worker.read_offsets < 30
    worker.publish_ticks(400 * DAY_MS)
    events = [*rare, new, *readings(range(0, 6_000, 10))]
    assert_same_tables(worker.run().tables, in_order(Declaration(hours), events, 400 * DAY_MS))


def test_baselines_grow_with_the_logarithm_of_a_key_s_age() -> None:
    worker = SteppedWorker(Declaration(replace(HOURS, aggregates={"n": Surprise("value")})))
    for hour in range(300):
        worker.send(readings([60 * hour]))
    (stage,) = (stage for stage in worker.stages.values() if stage.records)
    assert 8 <= len(stage.state()["components"]["hours"]["arrays"]["repairs.baselines"]) <= 20


class Consumption(Increase):
    pass


class ShortConsumption(Increase):
    def has_long_memory(self) -> bool:
        return False


@pytest.mark.parametrize(("kind", "is_long"), [(Increase, False), (Consumption, True), (ShortConsumption, False)])
def test_an_aggregate_says_whether_its_repair_needs_baselines(kind: type[Increase], is_long: bool) -> None:
    (pipeline,) = Catalog([Declaration(replace(HOURS, aggregates={"n": kind("value")}))]).engine.pipelines
    assert has_long_memory(pipeline) == is_long


@pytest.mark.parametrize("lost", ["baselines", "records"])
def test_without_a_usable_baseline_a_repair_reads_what_remains_of_the_history(
    lost: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(index, "SLICE_EVENTS", 6)
    worker = SteppedWorker(Declaration(replace(HOURS, aggregates={"n": LONG_MEMORIES["rate"]})))
    worker.send(readings(range(0, 600, 10)))
    if lost == "baselines":
        restart_without_index(worker)
    else:
        worker.first_offset = 12
    worker.send(readings([355]))
    worker.repair()
    assert [rows(worker)[hour] for hour in (5, 6, 7)] == [65, 55, 60]


def test_a_broken_clock_does_not_make_other_repairs_read_its_batches() -> None:
    worker = SteppedWorker(Declaration(replace(HOURS, key=("sensor_id", "metric"))))
    for hour in range(1_000, 1_040):
        worker.send([*readings(range(60 * hour, 60 * hour + 60, 30)), readings([0])[0] | {"metric": "broken"}])
    worker.send(readings([60 * 1_002 + 5]))
    worker.repair()
    assert 0 < worker.read_offsets < 10


def test_a_flood_keeps_the_pending_list_and_the_index_short_and_is_repaired_in_parts(monkeypatch) -> None:
    monkeypatch.setattr(pending, "MOST_ENTRIES", 20)
    monkeypatch.setattr(index, "MOST_SLICES", 64)
    worker = SteppedWorker(Declaration(HOURS))
    worker.send(readings([60 * 600]))
    minutes = np.random.default_rng(1).permutation(60 * 500)[:1_500]
    for some in minutes.reshape(50, -1).tolist():
        worker.send(readings(some))
        assert worker.ledger("hours")["repair_due"] <= 2 * 20 + len(some)
    (stage,) = (stage for stage in worker.stages.values() if stage.records)
    assert len(stage.state()["components"]["hours"]["arrays"]["repairs.index.slices"]) <= 64
    jobs = []
    monkeypatch.setattr(recompute, "MOST_STATE_BYTES", 30_000)
    monkeypatch.setattr(recompute.WindowRecomputation, "_divide", noting(recompute.WindowRecomputation._divide, jobs))

    worker.repair()

    assert jobs
    assert rows(worker) == dict(zip(*np.unique(minutes // 60, return_counts=True), strict=True))
    assert worker.ledger("hours")["repaired"] == len(minutes)


def noting(method: Any, calls: list[Any]) -> Any:
    def noted(self: Any) -> Any:
        calls.append(self)
        return method(self)

    return noted


def test_an_open_rollup_has_the_correction_in_its_early_rows_and_in_its_final_row() -> None:
    worker = SteppedWorker(Declaration(DAYS))
    send_hours(worker, 3)
    worker.send(readings([5]))
    worker.repair()
    assert (rows(worker, "days"), rows(worker, "days", "final")) == ({0: 7 + 6}, {0: False})

    worker.send(readings([200]))
    assert rows(worker, "days") == {0: 7 + 6}  # not the live row, which lacks the late reading
    worker.repair()
    assert rows(worker, "days") == {0: 7 + 6 + 6}

    worker.publish_ticks(2 * DAY_MS)
    worker.process()
    assert (rows(worker, "days"), rows(worker, "days", "final")) == ({0: 7 + 6 + 6}, {0: False})
    worker.repair()
    assert (rows(worker, "days"), rows(worker, "days", "final")) == ({0: 7 + 6 + 6 + 1}, {0: True})
    assert "repair_due" not in worker.ledger("days")


def test_a_late_reading_changes_the_next_window_even_if_that_comes_much_later() -> None:
    worker = SteppedWorker(Declaration(USAGE))
    worker.send(readings([0, 10]))
    worker.publish_ticks(DAY_MS)
    worker.send(readings([50]))
    worker.repair()
    worker.send(readings([3_000, 3_100, 3_200]))
    worker.repair()
    assert rows(worker) == {0: 50, 50: 2_950, 51: 100}


def test_repairs_of_a_long_memory_end_when_the_live_rows_are_right_again() -> None:
    worker = SteppedWorker(Declaration(replace(HOURS, aggregates={"n": Increase("value", max_rate=100)})))
    send_hours(worker, 3)
    read_offsets = []
    for minutes in ([115], *([hour * 60 + 5] for hour in range(3, 8))):
        worker.send(readings(minutes))
        worker.repair()
        read_offsets.append(worker.read_offsets)
    assert read_offsets[0] < read_offsets[-3] == read_offsets[-1]
    assert [rows(worker)[hour] for hour in range(4)] == [50, 65, 55, 15]


def test_a_row_is_kept_if_events_of_its_window_or_its_baseline_are_deleted() -> None:
    worker = SteppedWorker(Declaration([HOURS, replace(USAGE, table="usage")]))
    send_hours(worker, 6)
    worker.first_offset = 12
    usage = rows(worker, "usage")

    worker.send(readings([65, 125, 185]))
    worker.repair()

    assert [rows(worker)[hour] for hour in (1, 2, 3)] == [6, 7, 7]
    assert (worker.ledger("hours")["repaired"], worker.ledger("hours")["unrepairable"]) == (2, 1)
    assert (worker.ledger("usage")["repaired"], worker.ledger("usage")["unrepairable"]) == (1, 2)
    assert rows(worker, "usage") == usage
    assert rows(worker, "usage", "source_offset")[2] < 36 < rows(worker, "usage", "source_offset")[3]


def test_metrics_show_pending_repaired_and_unrepairable_events() -> None:
    def samples(name: Any) -> Any:
        return next(family.samples for family in meter.collect() if family.name == name)

    worker, meter = SteppedWorker(Declaration(HOURS)), WorkerMetrics()
    send_hours(worker, 6)
    (stage,) = (stage for stage in worker.stages.values() if stage.records)
    meter.assigned(stage)
    worker.first_offset = 12

    worker.send(readings([65, 125, 185]))
    meter.batch(stage, StageOutput(records=3), 0.0)
    assert samples(REPAIR_PENDING) == {("hours",): 3}

    worker.repair()
    meter.repair(stage, [])
    assert samples(REPAIR_PENDING) == {("hours",): 0}
    assert samples(REPAIRS) == {("hours", "repaired"): 2, ("hours", "unrepairable"): 1}


def test_a_corrected_open_window_gets_its_live_row_if_its_events_are_deleted_before_it_closes() -> None:
    aggregates = {"n": Count(), "peak": Max("value"), "unit": Last("unit"), "top": Top("metric", 2)}
    worker = SteppedWorker(
        Declaration(replace(HOURS, window=Tumbling(DAY_MS), identity_ms=HOUR_MS, aggregates=aggregates))
    )
    send_hours(worker, 6)
    worker.send(readings([5]))
    worker.repair()
    assert rows(worker) == {0: 37}

    worker.first_offset = 6
    worker.publish_ticks(2 * DAY_MS)
    worker.process()
    assert rows(worker) == {0: 37}
    for place in list(worker.stages):
        worker.checkpoint(place)
        worker.restart(place)
    worker.repair()

    (row,) = worker.tables()["hours"]
    assert [row[name] for name in (*aggregates, "final")] == [36, 350.0, None, ["m"], True]
    assert worker.ledger("hours")["unrepairable"] == 1


def test_rows_get_the_generation_of_a_replay_and_combined_ones_are_kept() -> None:
    worker = SteppedWorker(Declaration(HOURS))
    send_hours(worker, 5)
    worker.ranges = [
        StartRange(0, HOUR_MS, 2),
        StartRange(0, 2 * HOUR_MS, 1),
        StartRange(2 * HOUR_MS, 3 * HOUR_MS, 3, True),
    ]

    worker.send(readings([5, 65, 125, 185]))
    worker.repair()

    assert [rows(worker, column="generation")[hour] for hour in range(4)] == [2, 1, 0, 0]
    assert [rows(worker)[hour] for hour in range(4)] == [7, 7, 6, 7]


def test_a_corrected_row_has_the_offset_after_the_last_record() -> None:
    worker = SteppedWorker(Declaration(replace(HOURS, key=("sensor_id", "metric"))))
    worker.send([*readings([0]), readings([2_000])[0] | {"metric": "other"}, *readings([5])])
    (late,) = (stage.ledger()["hours"]["late"] for stage in worker.stages.values() if stage.records)
    worker.repair()
    assert (late, rows(worker)[0], rows(worker, column="source_offset")[0]) == (1, 2, 3)


def restart_without_index(worker: SteppedWorker) -> None:
    """Continue from checkpoints as earlier versions wrote them."""
    for place in (place for place in worker.stages if place[0] == worker.topic):
        worker.checkpoint(place)
        component = worker.checkpoints[place]["components"]["hours"]
        component["arrays"] = {name: a for name, a in component["arrays"].items() if not name.startswith("repairs.")}
        worker.restart(place)


def test_the_log_before_a_checkpoint_without_an_index_is_indexed_once(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(index, "SLICE_EVENTS", 6)
    worker = SteppedWorker(Declaration(HOURS))
    send_hours(worker, 40)
    restart_without_index(worker)

    for minute in (65, 185):
        worker.read_offsets = 0
        worker.send(readings([minute]))
        worker.repair()

    assert (rows(worker)[1], rows(worker)[3], worker.ledger("hours")["repaired"]) == (7, 7, 2)
    assert worker.read_offsets < 20


def test_events_that_the_pipeline_has_never_read_count_if_the_archive_has_them() -> None:
    worker = SteppedWorker(Declaration(HOURS))
    worker.publish_events(worker.topic, readings(range(30)))
    for stage in worker.stages.values():
        stage.skip(0, len(worker.log_of(stage)))

    worker.send(readings([200, 30]))
    worker.repair()

    assert rows(worker) == {0: 31}


def test_a_rollup_that_is_added_at_an_upgrade_gets_the_earlier_late_events() -> None:
    before, worker = SteppedWorker(Declaration(HOURS)), SteppedWorker(Declaration([HOURS, DAYS]))
    events = readings([0, 70, 5, 3_000])
    before.send(events)
    restart_without_index(before)
    worker.publish_events(worker.topic, events)
    worker.checkpoints = before.checkpoints
    for place in before.checkpoints:
        worker.restart(place)

    worker.repair()

    assert rows(worker, "days")[0] == 3


def test_a_backlog_behind_the_ticker_is_complete_in_all_tables() -> None:
    worker = SteppedWorker(Declaration(replace(DAYS, source=replace(HOURS, time="partition"))))
    worker.publish_ticks(30 * DAY_MS)
    send_hours(worker, 30)
    assert (worker.ledger("hours")["late"], worker.ledger("hours")["repair_pending"], rows(worker)) == (180, 180, {})

    worker.repair()

    assert (rows(worker), rows(worker, "days")) == (dict.fromkeys(range(30), 6), {0: 144, 24: 36})
    assert set(rows(worker, "days", "final").values()) == {True}


@pytest.mark.parametrize(
    ("fields", "total", "unrepairable"), [(("sensor_id", "metric"), 13, 0), (("sensor_id",), 12, 1)]
)
def test_copies_of_version_0_1_are_replaced_if_they_have_the_key_of_their_row(
    fields: tuple[str, ...], total: int, unrepairable: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    hours = replace(HOURS, key=("sensor_id", "metric"))
    rekey = Rekey(hours, "copies", "test.Copy", (*fields, "window_start", "n"), key="sensor_id")
    days = Pipeline(
        "copies", key="sensor_id", upstream=rekey, window=Tumbling(DAY_MS), aggregates={"n": Sum("n")}, table="days"
    )
    worker, copy_events = SteppedWorker(Declaration(days)), repartition.copy_events

    def without_row(*arguments: Any) -> Any:
        columns, times = copy_events(*arguments)
        return columns | {"upstream_row": columns["upstream_version"]}, times

    monkeypatch.setattr(repartition, "copy_events", without_row)
    send_hours(worker, 2)
    worker.publish_ticks(2 * DAY_MS)
    worker.send(readings([5]))
    worker.repair()

    assert (rows(worker, "days"), worker.ledger("days")["unrepairable"]) == ({0: total}, unrepairable)


def test_the_topic_of_a_rollup_keeps_its_rows_one_window_longer() -> None:
    kafka = KafkaSettings(retention_hours=168)
    specs = {spec.name: spec for spec in topic_specs(Catalog([Declaration(DAYS)]), kafka, "workers")}
    hours = [
        int(specs[name].config["retention.ms"]) // HOUR_MS for name in ("iot.readings", "fluvial.days.repartition")
    ]
    assert hours == [168, 192]


def test_an_open_window_is_only_repaired_again_after_new_records() -> None:
    day = replace(HOURS, window=Tumbling(DAY_MS), identity=("value",), identity_ms=HOUR_MS, early_ms=0)
    worker = SteppedWorker(Declaration((day,)))
    worker.send(readings([0, 300, 5]))
    worker.repair()
    (stage,) = (stage for stage in worker.stages.values() if stage.records)

    assert not stage.flush(Flush(FlushReason.END_OF_RUN)).rows
    worker.repair()
    assert (rows(worker), worker.read_offsets) == ({0: 3}, 3)

    worker.send(readings([301]))
    assert not stage.flush(Flush(FlushReason.END_OF_RUN)).rows
    worker.repair()
    assert (rows(worker), worker.read_offsets) == ({0: 4}, 7)
