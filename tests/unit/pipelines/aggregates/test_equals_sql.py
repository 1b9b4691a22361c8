"""Every aggregate equals plain SQL over all events, in every kind of window, with disorder, duplicates, nulls and restarts."""

import random
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest

from fluvial import (
    Calendar,
    Count,
    Declaration,
    Distinct,
    First,
    Hopping,
    Increase,
    Last,
    Max,
    MaxBy,
    Mean,
    Min,
    MinBy,
    Pipeline,
    Quantile,
    Session,
    StdDev,
    Sum,
    Table,
    TimeWeightedMean,
    Top,
    Tumbling,
    testing,
)
from fluvial.pipelines.plan.planned import PlannedPipeline
from fluvial.pipelines.shipped import SENSOR_MINUTE
from support.aggregates import FIELDS, MEASURES, Rises, WeightedMean, measures, records_of, write_schema
from support.engine import run_batches
from support.seeds import split_seeds
from support.sql import query

HOLD_MS = 150
# Ten days before the clocks go back in Berlin.
OCTOBER_MS = 1_729_123_200_000
# `e` has the events of a window, `w` its station, start and end; `readings` has those with a total, and their neighbours.
_OWN = "FROM readings r WHERE r.station = w.station"
_INSIDE = f"{_OWN} AND r.event_time >= w.start AND r.event_time < w.stop"
_HELD = f"greatest(0, least(next_time, w.stop, r.event_time + {HOLD_MS}) - greatest(r.event_time, w.start))"
_SKIES = (
    "FROM events x WHERE x.station = w.station AND x.event_time >= w.start AND x.event_time < w.stop AND sky NOT NULL"
)
_RANKS = f"SELECT sky, max(temperature) AS score {_SKIES} AND temperature NOT NULL GROUP BY sky"
CASES: dict[str, tuple[Any, str]] = {
    "events": (Count(), "count(*)"),
    "skies": (Count("sky"), "count(sky)"),
    "frosts": (Count(where=lambda events: events["temperature"] < 0), "count(*) FILTER (temperature < 0)"),
    "total": (Sum("humidity"), "sum(humidity)::DOUBLE"),
    "mean": (Mean("temperature"), "avg(temperature)"),
    "foggy": (Mean("humidity", where=lambda events: events["sky"] == "fog"), "avg(humidity) FILTER (sky = 'fog')"),
    "low": (Min("temperature"), "min(temperature)"),
    "high": (Max("humidity"), "max(humidity)"),
    "spread": (StdDev("temperature"), "stddev_pop(temperature)"),
    "first_sky": (First("sky"), "arg_min(sky, event_time)"),
    "last_humidity": (Last("humidity"), "arg_max(humidity, event_time)"),
    "last_temperature": (Last("temperature"), "arg_max(temperature, event_time)"),
    "warmest_sky": (
        MaxBy("sky", by="temperature"),
        "first(sky ORDER BY temperature DESC, event_time) FILTER (sky NOT NULL AND temperature NOT NULL)",
    ),
    "driest_at": (
        MinBy("event_time", by="humidity"),
        "first(event_time ORDER BY humidity, event_time) FILTER (humidity NOT NULL)",
    ),
    "quartile": (
        Quantile("temperature", 0.25),
        "list_sort(list(temperature) FILTER (temperature NOT NULL))[1 + floor(0.25 * (count(temperature) - 1))::INT]",
    ),
    "kinds": (Distinct("sky"), "count(DISTINCT sky)"),
    "levels": (Distinct("humidity"), "count(DISTINCT humidity)"),
    "usual": (
        Top("sky", 2),
        f"(SELECT coalesce(list(sky ORDER BY n DESC, sky)[:2], []) FROM (SELECT sky, count(*) n {_SKIES} GROUP BY sky))",
    ),
    "warm": (
        Top("sky", 3, by=Max("temperature")),
        f"(SELECT coalesce(list(sky ORDER BY score DESC, sky)[:3], []) FROM ({_RANKS}))",
    ),
    "used": (
        Increase("total"),
        "(SELECT sum(CASE WHEN previous > 0 AND total < 0.9 * previous THEN total ELSE coalesce(total - previous, 0) END)"
        f" {_INSIDE})",
    ),
    "held": (
        TimeWeightedMean("total", hold=HOLD_MS),
        f"(SELECT sum(total * {_HELD}) / nullif(sum({_HELD}), 0) {_OWN})",
    ),
    "weighted": (
        WeightedMean("temperature", "humidity"),
        "sum(temperature * humidity) / nullif(sum(humidity) FILTER (temperature NOT NULL), 0)",
    ),
    "rises": (Rises("total"), f"(SELECT sum(coalesce(total > previous, false)::INT) {_INSIDE})"),
}
# The relative errors of the sketches; all other results agree like sums in another order.
ERRORS = {"quartile": 0.0101, "levels": 0.05}
WINDOWS = {
    "tumbling": (
        Tumbling(500),
        "SELECT DISTINCT station, event_time // 500 * 500 AS start, start + 500 AS stop FROM events",
    ),
    "hopping": (
        Hopping(600, 200),
        "SELECT DISTINCT station, (event_time // 200 - back) * 200 AS start, start + 600 AS stop"
        " FROM events, range(3) AS hops(back)",
    ),
    "calendar": (
        Calendar("day", "Europe/Berlin"),
        """SELECT DISTINCT station, epoch_ms(timezone('Europe/Berlin', day)) AS start,
            epoch_ms(timezone('Europe/Berlin', day + INTERVAL 1 DAY)) AS stop
        FROM (SELECT *, timezone('Europe/Berlin', timezone('UTC', epoch_ms(event_time)))::DATE::TIMESTAMP AS day FROM events)""",
    ),
    "session": (
        Session(200),
        """SELECT station, min(event_time) AS start, max(event_time) + 200 AS stop FROM (
            SELECT *, sum(opens) OVER (PARTITION BY station ORDER BY event_time) AS number FROM (
                SELECT *, coalesce(event_time - lag(event_time) OVER (PARTITION BY station ORDER BY event_time) > 200, true)::INT
                AS opens FROM events))
        GROUP BY station, number""",
    ),
}


def assert_equal(rows: list[dict[str, Any]], expected: list[dict[str, Any]], errors: dict[str, float]) -> None:
    assert len(rows) == len(expected) > 0
    for row, expected_row in zip(rows, expected, strict=True):
        for name, value in expected_row.items():
            is_approximate = isinstance(value, float) or (name in errors and value is not None)
            close = pytest.approx(value, rel=errors.get(name, 1e-9), abs=1e-9) if is_approximate else value
            assert row[name] == close, (name, expected_row)


@pytest.mark.parametrize("seed", split_seeds(range(3), default=1, ci=1))
@pytest.mark.parametrize("kind", WINDOWS)
@pytest.mark.slow
def test_rows_equal_sql(kind: str, seed: int) -> None:
    window, windows_sql = WINDOWS[kind]
    step_ms = 5_000_000 if kind == "calendar" else 30
    pipeline = PlannedPipeline(
        source=MEASURES,
        key="station",
        window=window,
        aggregates={name: aggregate for name, (aggregate, _) in CASES.items()},
        table=Table("measures", ("station",)),
        time="partition" if seed == 1 else "key",
        lateness_ms=100 * step_ms,
        identity=("sequence",),
    )
    events = measures(seed, 500, step_ms=step_ms, begin_ms=OCTOBER_MS)
    log, cuts = records_of(events), sorted(random.Random(seed).sample(range(len(events)), 12))

    batches = [log[first:end] for first, end in pairwise([0, *cuts, len(log)])]
    written, late, counts = run_batches(pipeline, batches, FIELDS, restart=True, exhausted=True)

    assert (late, counts["duplicates"]) == ([], len(events) - 500)
    table = {(row["station"], row["window_start"]): row for row in written}
    columns = ", ".join(f"{sql} AS {name}_" for name, (_, sql) in CASES.items())
    expected = query(
        f"""WITH events AS (SELECT DISTINCT * FROM sent), windows AS ({windows_sql}), readings AS (
            SELECT *, lag(total) OVER ordered AS previous, lead(event_time) OVER ordered AS next_time
            FROM events WHERE total NOT NULL WINDOW ordered AS (PARTITION BY station ORDER BY event_time))
        SELECT w.station, w.start AS window_start, w.stop AS window_end, {columns}
        FROM windows w JOIN events e ON e.station = w.station AND event_time >= w.start AND event_time < w.stop
        GROUP BY w.station, w.start, w.stop ORDER BY 1, 2""",
        sent=events,
    )
    expected = [{name.removesuffix("_"): value for name, value in row.items()} for row in expected]
    assert any(row["foggy"] is None for row in expected)
    assert_equal([table[key] for key in sorted(table)], expected, ERRORS)


def test_rollups_over_two_levels_and_across_keys_equal_sql_over_the_events(tmp_path: Path) -> None:
    seconds = Pipeline(
        source=MEASURES,
        key=("region", "station"),
        window=Tumbling(1_000),
        aggregates={
            "events": Count(),
            "mean": Mean("temperature"),
            "spread": StdDev("temperature"),
            "median": Quantile("temperature", 0.5),
            "levels": Distinct("humidity"),
            "weighted": WeightedMean("temperature", "humidity"),
        },
        table="seconds",
    )
    merged = {
        "events": Sum("events"),
        "mean": Mean("mean"),
        "spread": StdDev("spread"),
        "median": Quantile("median", 0.5),
        "levels": Distinct("levels"),
        "weighted": WeightedMean("weighted", "events"),
    }
    warmest = {"warmest": Top("station", 1, by=Mean("mean")), "peak": Max("mean")}
    regions = Pipeline(
        source=seconds, key="region", window=Tumbling(10_000), aggregates=merged | warmest, table="regions"
    )
    quartile = {"quartile": Quantile("median", 0.25)}
    fleet = Pipeline(source=regions, key=(), window=Tumbling(60_000), aggregates=merged | quartile, table="fleet")
    events = measures(5, 3_000, step_ms=30)

    declaration = Declaration((seconds, regions, fleet), schema_dir=write_schema(tmp_path))
    tables = testing.run(declaration, events, until="1970-01-02T00:00:00Z").tables

    median = CASES["quartile"][1].replace("0.25", "0.5")
    columns = f"""count(*) AS events, avg(temperature) AS mean, stddev_pop(temperature) AS spread, {median} AS median,
        count(DISTINCT humidity) AS levels, {CASES["weighted"][1]} AS weighted"""
    errors, unique = ERRORS | {"median": ERRORS["quartile"]}, "(SELECT DISTINCT * FROM sent)"
    by_region = f"SELECT region, {columns} FROM {unique} GROUP BY region, event_time // 10000"
    assert_equal(tables["regions"], query(f"{by_region} ORDER BY region, event_time // 10000", sent=events), errors)
    overall = f"SELECT {columns}, {CASES['quartile'][1]} AS quartile FROM {unique} GROUP BY event_time // 60000"
    assert_equal(tables["fleet"], query(f"{overall} ORDER BY event_time // 60000", sent=events), errors)
    means = (
        f"SELECT region, station, event_time // {{0}} * {{0}} AS t, avg(temperature) AS mean FROM {unique} GROUP BY ALL"
    )
    ranked = f"SELECT [arg_max(station, mean)] AS warmest FROM ({means.format(10_000)}) GROUP BY region, t ORDER BY region, t"
    assert_equal(tables["regions"], query(ranked, sent=events), {})
    peaks = (
        f"SELECT max(mean) AS peak FROM ({means.format(1_000)}) GROUP BY region, t // 10000 ORDER BY region, t // 10000"
    )
    assert_equal(tables["regions"], query(peaks, sent=events), {})
    assert not any("__" in name for rows in tables.values() for name in rows[0])


def test_rollup_of_the_short_form_counts_every_event_once() -> None:
    aggregates = {"mean": Mean("mean"), "median": Quantile("p95", 0.5)}
    hours = Pipeline(
        source=SENSOR_MINUTE, key="metric", window=Tumbling(3_600_000), aggregates=aggregates, table="hours"
    )
    # 300 equal values overflow a counter of the sketch.
    values = [("a", 0, 10.0)] * 300 + [("a", 60_000, 1_000.0)] * 200 + [("b", 0, 10.0)] * 100
    events = [
        {
            "sensor_id": sensor,
            "metric": "m",
            "site": "",
            "event_time": time,
            "value": value,
            "unit": None,
            "sequence": i,
        }
        for i, (sensor, time, value) in enumerate(values)
    ]

    [row] = testing.run(Declaration((hours,)), events, until="1970-01-02T00:00:00Z").tables["hours"]

    assert (row["mean"], row["median"]) == (340.0, pytest.approx(10, rel=0.01))
