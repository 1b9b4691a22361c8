"""Sessions and rollups have an event within their early interval, although no later event closes its window."""

import random
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from fluvial import Count, Declaration, Distinct, Hopping, Increase, Mean, Pipeline, Session, Sum, Top, Tumbling
from fluvial.base.formats.durations import DAY_MS, HOUR_MS, MINUTE_MS, SECOND_MS
from fluvial.base.formats.parsing.timestamps import ms_from_datetime
from fluvial.pipelines.plan.fingerprints import pipeline_fingerprint
from fluvial.pipelines.plan.previews import previews_in
from fluvial.stream_apps.declare.topics import READINGS
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.worker.operators.flush import Flush, FlushReason
from support.aggregates import MEASURES, measures, write_schema
from support.engine import rows_of
from support.repairs import SteppedWorker, assert_same_tables, in_order
from support.stages import fetch

VISITS = Pipeline(READINGS, key="sensor_id", window=Session(10 * MINUTE_MS), lateness_ms=HOUR_MS, table="visits")
HOURS = Pipeline(READINGS, key=("site", "sensor_id"), window=Tumbling(HOUR_MS), table="hours")
TOTAL = {"count": Sum("count")}
DAYS = Pipeline(HOURS, key="site", window=Tumbling(DAY_MS), aggregates=TOTAL, early_ms=MINUTE_MS, table="days")
FLEET = Pipeline(DAYS, key=(), window=Tumbling(7 * DAY_MS), aggregates=TOTAL, early_ms=90 * SECOND_MS, table="fleet")


def readings(*minutes: int) -> list[dict[str, Any]]:
    fixed = {"sensor_id": "a", "site": "north", "metric": "m", "value": 1.0}
    return [fixed | {"event_time": minute * MINUTE_MS} for minute in minutes]


def counts(worker: SteppedWorker, table: str) -> dict[int, int]:
    """Return the counts by the minute at which the window starts."""
    return {ms_from_datetime(row["window_start"]) // MINUTE_MS: row["count"] for row in worker.tables()[table]}


def test_the_last_reading_of_a_session_is_in_its_row_after_the_early_interval() -> None:
    worker = SteppedWorker(Declaration(VISITS), is_live=True)
    worker.wait(1)
    worker.send(readings(0, 1))
    worker.wait(9)
    assert counts(worker, "visits") == {}
    worker.wait(1)
    assert counts(worker, "visits") == {0: 2}


def test_a_session_that_starts_earlier_or_is_merged_has_one_row_a_second_later() -> None:
    worker = SteppedWorker(Declaration(VISITS), is_live=True)
    worker.send(readings(20, 40))
    worker.wait(1)
    assert counts(worker, "visits") == {20: 1, 40: 1}
    for minute, expected in ((15, {15: 2, 40: 1}), (30, {15: 4})):
        worker.send(readings(minute))
        worker.wait(1)
        assert counts(worker, "visits") == expected


def test_a_session_that_has_moved_before_the_first_flush_is_published_once() -> None:
    worker = SteppedWorker(Declaration(VISITS), is_live=True)
    worker.send(readings(20, 15))
    (stage,) = (stage for stage in worker.stages.values() if stage.records)
    assert [second for second in range(30) if stage.flush(Flush(FlushReason.TIMER, second)).rows] == [0]


def test_a_session_that_a_repair_has_merged_into_an_earlier_one_gets_no_rows_of_its_own_again() -> None:
    worker = SteppedWorker(Declaration(replace(VISITS, lateness_ms=0)), is_live=True)
    worker.send(readings(0, 18, 27))
    worker.send(readings(9))
    worker.wait(1)
    assert counts(worker, "visits") == {0: 4}

    worker.send(readings(30))
    worker.seconds += 20
    assert not any(
        len(rows["final"])
        for s in worker.stages.values()
        for _, rows in s.flush(Flush(FlushReason.TIMER, worker.seconds)).rows
    )
    worker.repair()
    assert counts(worker, "visits") == {0: 5}


def test_the_early_interval_of_sessions_can_change_without_a_rebuild() -> None:
    assert pipeline_fingerprint(VISITS, 0) == pipeline_fingerprint(replace(VISITS, early_ms=0), 0)


@pytest.mark.extended
@pytest.mark.parametrize("pause", [1, 30, 59])
def test_each_level_of_rollups_has_a_reading_within_its_early_interval_and_counts_it_once(pause: int) -> None:
    worker = SteppedWorker(Declaration(FLEET), is_live=True)
    worker.send(readings(0))
    worker.wait(pause)
    worker.send(readings(1))
    worker.wait(60 + 2)
    assert counts(worker, "days") == {0: 2}
    worker.wait(30 + 1)
    assert counts(worker, "fleet") == {0: 2}

    # The first hour becomes final, and then gets a late reading.
    for minute, total in ((70, 3), (2, 4), (71, 5)):
        worker.send(readings(minute))
        worker.wait(90 + 3)
        assert (counts(worker, "days"), counts(worker, "fleet")) == ({0: total}, {0: total})


def test_a_bounded_run_ends_with_the_open_rows_of_a_rollup_whose_previews_no_longer_count() -> None:
    worker = SteppedWorker(Declaration(replace(DAYS, source=replace(HOURS, lateness_ms=0))), is_live=True)
    worker.send(readings(0))
    worker.wait(1)
    worker.send(readings(70, 130))
    (place,) = (place for place, stage in worker.stages.items() if stage.ledger().get("days", {}).get("aggregated"))
    worker.restart(place)
    stage = worker.stages[place]
    log = worker.log_of(stage)
    stage.process(fetch(stage, log), len(log) + 1)

    outputs = [stage.flush(Flush(reason)) for reason in (FlushReason.END_OF_BACKLOG, FlushReason.END_OF_RUN)]

    assert [row["count"] for output in outputs for _, rows in output.rows for row in rows_of(rows)] == [2]


def test_a_preview_that_follows_its_final_row_is_ignored() -> None:
    worker = SteppedWorker(Declaration(DAYS), is_live=True)
    worker.send(readings(0))
    (place,) = (place for place, stage in worker.stages.items() if stage.records and place[0] == worker.topic)
    worker.checkpoint(place)
    worker.send(readings(70))
    worker.wait(2)

    worker.restart(place)
    worker.wait(63)

    assert counts(worker, "days") == {0: 2}


@pytest.mark.parametrize(
    "rollup",
    [
        replace(DAYS, where=lambda rows: rows["count"] == 1),
        replace(DAYS, key="count", aggregates={"rows": Count()}),
        replace(DAYS, early_ms=0),
        replace(DAYS, late="drop"),
        replace(DAYS, window=Session(DAY_MS)),
        replace(DAYS, source=replace(HOURS, early_ms=0)),
        replace(DAYS, source=VISITS, key="sensor_id"),
        replace(FLEET, source=replace(DAYS, where=lambda rows: rows["count"] == 1)),
    ],
)
def test_rollups_get_no_previews_whose_rows_could_stay_without_a_final_one(rollup: Pipeline) -> None:
    assert not any(map(previews_in, Catalog([Declaration(rollup)]).engine.pipelines))


@pytest.mark.extended
@pytest.mark.parametrize("seed", range(3))
def test_open_rows_have_all_events_despite_disorder_and_failures(seed: int, tmp_path: Path) -> None:
    aggregates = {"n": Count(), "mean": Mean("temperature"), "levels": Distinct("humidity"), "used": Increase("total")}
    minutes = Pipeline(
        MEASURES,
        key=("region", "station"),
        window=Tumbling(5 * MINUTE_MS),
        time="partition",
        aggregates=aggregates,
        table="minutes",
    )
    merged = {"n": Sum("n"), "mean": Mean("mean"), "levels": Distinct("levels"), "used": Sum("used")}
    regions = Pipeline(minutes, key="region", window=Tumbling(HOUR_MS), aggregates=merged, table="regions")
    pipelines = [
        Pipeline(regions, key=(), window=Hopping(4 * HOUR_MS, 2 * HOUR_MS), aggregates=merged, table="fleet"),
        Pipeline(
            minutes, key=(), window=Tumbling(HOUR_MS), aggregates={"top": Top("station", 9, by=Sum("n"))}, table="top"
        ),
        Pipeline(
            MEASURES,
            key="station",
            window=Session(2 * MINUTE_MS),
            lateness_ms=5 * MINUTE_MS,
            aggregates=aggregates,
            table="visits",
        ),
    ]
    declaration = Declaration(pipelines, write_schema(tmp_path))
    events, rng = measures(seed, 160, step_ms=30_000, disorder=20), random.Random(seed)
    worker = SteppedWorker(declaration, is_live=True)
    for first in range(0, len(events), 20):
        worker.publish_events(worker.topic, events[first : first + 20])
        worker.disturb(rng)

    worker.repair()
    worker.wait(10 + 5)

    def by_window(row: dict[str, Any]) -> tuple[Any, ...]:
        return row.get("region", ""), row.get("station", ""), row["window_start"]

    tables = {name: sorted(rows, key=by_window) for name, rows in worker.tables().items()}
    assert not any(row["final"] for row in tables["fleet"][-2:])
    assert_same_tables(tables, in_order(declaration, events, 400 * DAY_MS), ignored=("final",))
