"""Whenever versions, events, repairs and restarts come, tables end as SQL with ASOF JOIN has them."""

import random
from dataclasses import replace
from itertools import product
from typing import Any

import pytest

from fluvial import Calendar, Computed, Count, Hopping, Increase, Pipeline, Session, Sum, Tumbling, testing
from fluvial.base.formats.durations import DAY_MS, MINUTE_MS
from support import sql
from support.lookups import (
    METERS,
    PRICES,
    READINGS,
    ZONES,
    LookupWorker,
    declare,
    joined_sql,
    random_readings,
    random_version,
)
from support.pipeline_sql import table_sql
from support.repairs import assert_same_tables

UNTIL_MS = 400 * DAY_MS
EVENTS = "SELECT DISTINCT * FROM readings"
TUMBLING = Tumbling(5 * MINUTE_MS)
WINDOWS = {
    "tumbling": TUMBLING,
    "hopping": Hopping(6 * MINUTE_MS, 2 * MINUTE_MS),
    "session": Session(2 * MINUTE_MS),
    "calendar": Calendar("day", "Asia/Kolkata"),
}
COST = Computed("cost", "double", lambda events: events["used"] * events["price"])
SEEDS = range(2)


def totals(table: str, **options: Any) -> Pipeline:
    defaults = {"source": READINGS, "window": TUMBLING, "value": "used", "aggregates": ("count", "sum", "max")}
    return Pipeline(table=table, **(defaults | options))


def run_interleaved(pipelines: list[Pipeline], seed: int) -> tuple[LookupWorker, list[dict[str, Any]], Any]:
    """Return the worker, the readings and the tables after a run in which each partition gets its marks at other times."""
    rng, declaration = random.Random(seed), declare(*pipelines)
    lookups = list(LookupWorker(declaration).lookups.values())
    known = {lookup.name: [random_version(rng, lookup) for _ in range(rng.choice((0, 6)))] for lookup in lookups}
    worker, readings, sent = LookupWorker(declaration, known), random_readings(rng, 120), 0
    while sent < len(readings):
        size = rng.choice((1, 5, 30))
        worker.publish_events(worker.topic, readings[sent : sent + size])
        sent += size
        if sent >= len(readings) and rng.random() < 0.5:
            worker.publish_ticks(UNTIL_MS)
        for lookup in rng.sample(lookups, rng.randint(0, len(lookups))):
            worker.store(lookup.name, [random_version(rng, lookup) for _ in range(rng.choice((1, 4)))])
            worker.mark([place for place in worker.stages if rng.random() < 0.6])
        worker.disturb(rng)
    worker.publish_ticks(UNTIL_MS)
    worker.mark()
    tables = worker.run().tables
    for name, rows in tables.items():
        assert not worker.ledger(name).keys() & {"repair_pending", "repair_due", "unrepairable"}
        assert all(row["final"] for row in rows)
    return worker, readings, tables


def assert_equal_to_sql(pipeline: Pipeline, rows: Any, statement: str, **tables: Any) -> None:
    assert sql.differences(pipeline.key, rows, sql.query(statement, **tables)) == [], pipeline.name


# In the last two, a live session stays open after the repair of the event that has started it.
@pytest.mark.extended
@pytest.mark.parametrize(("window", "seed"), [*product(WINDOWS, SEEDS), ("session", 4), ("session", 10)])
def test_keys_from_a_lookup(window: str, seed: int) -> None:
    pipelines = [
        totals("by_building", join=METERS, key="building", window=WINDOWS[window]),
        totals("by_meter_and_tariff", join=METERS, key=("meter", "tariff"), window=WINDOWS[window]),
    ]

    worker, readings, tables = run_interleaved(pipelines, seed)

    for pipeline in pipelines:
        statement = table_sql(pipeline, joined_sql(EVENTS, [METERS]))
        assert_equal_to_sql(pipeline, tables[pipeline.name], statement, readings=readings, **worker.lookup_tables())


@pytest.mark.extended
@pytest.mark.parametrize("seed", SEEDS)
def test_filters_computed_fields_and_several_lookups_on_any_field(seed: int) -> None:
    zones = ZONES.on("zone")
    pipelines = [
        totals("active", join=METERS, key="meter", where=lambda events: events["is_active"] == 1),
        totals("by_region", join=zones, key="region"),
        totals("costs", join=(METERS, PRICES), key="building", computed=COST, value="cost"),
    ]
    selected = {
        "active": f"SELECT * FROM ({joined_sql(EVENTS, [METERS])}) WHERE is_active",
        "by_region": joined_sql(EVENTS, [zones]),
        "costs": f"SELECT *, used * price AS cost FROM ({joined_sql(EVENTS, [METERS, PRICES])})",
    }

    worker, readings, tables = run_interleaved(pipelines, seed)

    for pipeline in pipelines:
        statement = table_sql(pipeline, selected[pipeline.name])
        assert_equal_to_sql(pipeline, tables[pipeline.name], statement, readings=readings, **worker.lookup_tables())


@pytest.mark.parametrize("seed", SEEDS)
def test_lookup_that_only_changes_values_keeps_the_time_of_each_key(seed: int) -> None:
    aggregates = {"cost": Sum("cost"), "expensive": Count(where=lambda events: events["price"] > 1)}
    bills = Pipeline(
        READINGS,
        join=(METERS, PRICES),
        key="meter",
        window=TUMBLING,
        computed=COST,
        aggregates=aggregates,
        table="bills",
    )

    worker, readings, tables = run_interleaved([bills], seed)

    statement = f"""
        SELECT meter, event_time // 300000 * 300000 AS window_start,
               sum(used * price) AS cost, count(*) FILTER (price > 1) AS expensive
        FROM ({joined_sql(EVENTS, [METERS, PRICES])}) GROUP BY ALL"""
    assert bills.time == "key"
    assert_equal_to_sql(bills, tables["bills"], statement, readings=readings, **worker.lookup_tables())


@pytest.mark.extended
@pytest.mark.parametrize("seed", SEEDS)
def test_rows_are_joined_and_everything_downstream_is_corrected(seed: int) -> None:
    by_meter = totals("by_meter", key="meter")
    rollup = {"value": "sum", "aggregates": ("count", "sum")}
    by_building = totals(
        "by_building", source=by_meter, join=METERS, key="building", window=Tumbling(600_000), **rollup
    )
    overall = totals("overall", source=by_building, key=(), window=Tumbling(1_800_000), **rollup)

    worker, readings, tables = run_interleaved([by_meter, by_building, overall], seed)

    joined = joined_sql(table_sql(by_meter, EVENTS), [METERS], "window_start")
    buildings = table_sql(by_building, f"SELECT * EXCLUDE (window_end) FROM ({joined})", "window_start")
    total = table_sql(overall, f"SELECT * EXCLUDE (window_end) FROM ({buildings})", "window_start")
    for pipeline, statement in ((by_building, buildings), (overall, total)):
        assert_equal_to_sql(pipeline, tables[pipeline.name], statement, readings=readings, **worker.lookup_tables())


@pytest.mark.parametrize("seed", range(6))
@pytest.mark.trial
def test_no_former_session_remains_after_versions_of_rows_and_lookups(seed: int) -> None:
    window = Session((1, 3, 8)[seed % 3] * MINUTE_MS)
    minutes = totals("minutes", key="meter", window=Tumbling(MINUTE_MS))
    rollup = {"source": minutes, "value": "sum", "window": window}
    pipelines = [
        totals("plain", key="meter", window=window),
        totals("buildings", join=METERS, key="building", window=window),
        totals("cheap", join=(METERS, PRICES), key="meter", window=window, where=lambda events: events["price"] < 1),
        totals("singles", key=(), where=lambda rows: rows["count"] == 1, **rollup),
        totals("tariffs", join=METERS, key="tariff", **rollup),
    ]

    worker, readings, tables = run_interleaved(pipelines, seed)

    in_order = sorted(readings, key=lambda reading: reading["event_time"])
    expected = testing.run(declare(*pipelines), in_order, until=UNTIL_MS, lookups=worker.versions)
    assert_same_tables(tables, expected.tables)


@pytest.mark.parametrize("seed", SEEDS)
def test_ordered_aggregates_end_as_if_all_versions_had_been_known(seed: int) -> None:
    steps = replace(
        totals("steps", join=METERS, key=("meter", "tariff")),
        value=None,
        aggregates={"up": Increase("used", series_fields="tariff")},
    )

    worker, readings, tables = run_interleaved([steps], seed)

    in_order = sorted(readings, key=lambda reading: reading["event_time"])
    assert_same_tables(tables, testing.run(declare(steps), in_order, until=UNTIL_MS, lookups=worker.versions).tables)
