"""Whatever the order of the events, and whenever repairs and restarts happen, tables end as a batch query has them."""

import random
from datetime import timedelta
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from fluvial import (
    Computed,
    Count,
    Declaration,
    Distinct,
    Hopping,
    Increase,
    Last,
    Latest,
    Max,
    Mean,
    Pipeline,
    Quantile,
    Session,
    Sum,
    Surprise,
    TimeWeightedMean,
    Top,
    Tumbling,
    testing,
)
from fluvial.base.formats.durations import DAY_MS, HOUR_MS, MINUTE_MS
from fluvial.pipelines import shipped
from fluvial.pipelines.declare.windows import Calendar
from fluvial.stream_apps.declare.topics import POSTS, READINGS
from support import sql
from support.aggregates import MEASURES, Rises, measures, write_schema
from support.pipeline_sql import table_sql
from support.repairs import SteppedWorker, assert_same_tables, in_order
from support.seeds import mark_as_trials, split_seeds

UNTIL_MS = 400 * DAY_MS
WINDOWS = {
    "tumbling": Tumbling(5 * MINUTE_MS),
    "hopping": Hopping(6 * MINUTE_MS, 2 * MINUTE_MS),
    "session": Session(2 * MINUTE_MS),
}
PLAIN = {"events": Count(), "mean": Mean("temperature"), "median": Quantile("temperature", 0.5), "sky": Last("sky")}
NEIGHBOURS = {
    "used": Increase("total"),
    "held": TimeWeightedMean("temperature", hold=3 * MINUTE_MS, where=lambda events: events["humidity"] > 30),
}
HISTORY = {"used": Increase("total", max_rate=900), "surprise": Surprise("humidity", half_life=timedelta(days=1))}


def disordered(seed: int, count: int = 240) -> list[dict[str, Any]]:
    """Return events of about two hours: a little out of order, very much so, or with some stragglers."""
    events, rng = measures(seed, count, step_ms=30_000, disorder=(20, 10_000, 1)[seed % 3]), random.Random(seed)
    for _ in range(15 if seed % 3 == 2 else 0):
        events.insert(rng.randrange(len(events)), events.pop(rng.randrange(len(events))))
    return events


def run_with_failures(declaration: Declaration, events: list[dict[str, Any]], seed: int, until_ms: int | None) -> Any:
    worker, rng, sent = SteppedWorker(declaration, is_live=True), random.Random(seed), 0
    while sent < len(events):
        size = rng.choice((1, 5, 60))
        worker.publish_events(worker.topic, events[sent : sent + size])
        sent += size
        worker.disturb(rng)
    if until_ms is not None:
        worker.publish_ticks(until_ms)
    tables = worker.run().tables
    for name in tables:
        assert not worker.ledger(name).keys() & {"repair_pending", "repair_due", "unrepairable"}
    return tables


@pytest.mark.parametrize("seed", range(2))
def test_tables_equal_sql_for_events_in_any_order_with_duplicates(seed: int) -> None:
    rng = random.Random(seed)
    events = [
        {
            "sensor_id": rng.choice("abcd"),
            "site": rng.choice(("north", "south")),
            "metric": "power",
            "unit": "W",
            "value": rng.uniform(-5, 5),
            "sequence": number,
            "event_time": rng.randrange(3 * DAY_MS) if number % 2 else rng.randrange(HOUR_MS),
        }
        for number in range(600)
    ]
    events += rng.sample(events, 100)
    rng.shuffle(events)
    pipelines = [
        Pipeline(
            READINGS, key=key, window=window, value="value", aggregates=("count", "sum", "min"), table=f"{name}_{key}"
        )
        for name, window in (WINDOWS | {"day": Calendar("day", "Asia/Kolkata")}).items()
        for key in ("sensor_id", "site")
    ]

    result = testing.run(Declaration(pipelines), events, until=UNTIL_MS)

    assert {late.pipeline for late in result.late} >= {f"{name}_sensor_id" for name in WINDOWS}
    for pipeline in pipelines:
        expected = sql.query(table_sql(pipeline, "SELECT DISTINCT * FROM readings"), readings=events)
        rows = result.tables[pipeline.name]
        assert sql.differences(pipeline.key, rows, expected) == []
        assert all(row["final"] for row in rows)
        assert sum(row["duplicates"] for row in rows) == 100 * len(list(pipeline.window.all_starts(0)))


@pytest.mark.extended
@pytest.mark.parametrize("seed", [0, *mark_as_trials(1, 2)])
@pytest.mark.parametrize("window", WINDOWS)
def test_windows_converge_despite_failures(window: str, seed: int, tmp_path: Path) -> None:
    pipelines = [
        Pipeline(
            MEASURES, key=key, window=WINDOWS[window], aggregates=aggregates, time=time, table=f"{name}_{key}_{time}"
        )
        for name, aggregates in {"plain": PLAIN, "neighbours": NEIGHBOURS, "history": HISTORY}.items()
        for key, time in (("station", "key"), ("station", "partition"), ("region", "partition"))
    ]
    declaration, events = Declaration(pipelines, write_schema(tmp_path)), disordered(seed)

    assert_same_tables(run_with_failures(declaration, events, seed, UNTIL_MS), in_order(declaration, events, UNTIL_MS))


def rollups() -> list[Pipeline]:
    minutes = Pipeline(
        MEASURES,
        key=("region", "station"),
        window=Tumbling(2 * MINUTE_MS),
        aggregates={
            "events": Count(),
            "mean": Mean("temperature"),
            "levels": Distinct("humidity"),
            "used": Increase("total"),
            "skies": Top("sky", 2),
        },
        table="minutes",
    )
    visits = Pipeline(
        MEASURES, key="station", window=WINDOWS["session"], aggregates={"events": Count()}, table="visits"
    )
    merged = {"events": Sum("events"), "mean": Mean("mean"), "levels": Distinct("levels"), "used": Sum("used")}
    regions = Pipeline(minutes, key="region", window=Tumbling(20 * MINUTE_MS), aggregates=merged, table="regions")
    rows, quarter = {"rows": Count(), "events": Sum("events")}, Tumbling(10 * MINUTE_MS)
    size = Computed("size", "string", lambda rows: np.where(rows["events"] > 1, "many", "one"))
    return [
        Pipeline(regions, key=(), window=Tumbling(HOUR_MS), aggregates=merged, table="fleet"),
        Pipeline(minutes, key=(), window=quarter, aggregates={"top": Top("station", 4, by=Max("used"))}, table="top"),
        # A correction moves a row to another key, or removes it.
        Pipeline(minutes, key="size", computed=size, window=quarter, aggregates=rows, table="by_size"),
        Pipeline(minutes, key="skies", explode="skies", window=quarter, aggregates=rows, table="by_sky"),
        Pipeline(minutes, key="station", where=is_single, window=quarter, aggregates=rows, table="singles"),
        Pipeline(minutes, key="region", where=is_single, window=Session(4 * MINUTE_MS), aggregates=rows, table="lulls"),
        Pipeline(minutes, key="station", window=quarter, aggregates={"rises": Rises("events")}, table="rises"),
        Pipeline(minutes, key="station", window=Latest(), aggregates={"events": Last("events")}, table="newest"),
        Pipeline(visits, key="station", window=Tumbling(HOUR_MS), aggregates=rows, table="visit_hours"),
    ]


def is_single(rows: Any) -> Any:
    return rows["events"] == 1


@pytest.mark.parametrize("seed", split_seeds([3, 1, 2], default=1, unit=0, ci=1))
def test_corrections_reach_all_pipelines_downstream(seed: int, tmp_path: Path) -> None:
    declaration, events = Declaration(rollups(), write_schema(tmp_path)), disordered(seed)

    assert_same_tables(run_with_failures(declaration, events, seed, UNTIL_MS), in_order(declaration, events, UNTIL_MS))


@pytest.mark.trial
@pytest.mark.parametrize("seed", range(2))
def test_shipped_tables_of_posts_converge(seed: int) -> None:
    rng = random.Random(seed)
    posts = [
        {
            "post_id": f"p{number}",
            "network": rng.choice(("a", "b")),
            "author_id": f"author{rng.randrange(12)}",
            "text": "",
            "hashtags": rng.sample(("x", "y", "z", "w"), rng.randrange(3)),
            "event_time": number * MINUTE_MS // 2 + rng.randrange(1_000),
        }
        for number in range(400)
    ]
    posts += rng.sample(posts, 40)
    posts.sort(key=lambda post: post["event_time"] + (rng.random() < 0.2) * rng.randrange(3 * HOUR_MS))
    pipelines = [p for p in shipped.DECLARATION.pipelines if p.source != READINGS.name]
    assert POSTS.name in {p.source for p in pipelines}
    declaration = Declaration(pipelines)

    tables = run_with_failures(declaration, posts, seed, UNTIL_MS)

    # In declared rekeyed topics, the copies that a restart repeats count as duplicates.
    assert_same_tables(tables, in_order(declaration, posts, UNTIL_MS), ignored=("duplicates",))
    assert tables["trending_surprise"]
