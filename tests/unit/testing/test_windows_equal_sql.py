"""Tables of calendar windows, offsets and their rollups equal SQL, for events that are repeated and out of order."""

import random
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest

from fluvial import Calendar, Declaration, Pipeline, Tumbling, testing
from fluvial.base.formats.durations import DAY_MS, HOUR_MS, MINUTE_MS
from fluvial.base.formats.parsing.timestamps import ms_from_datetime
from fluvial.stream_apps.declare.pipelines.windows import Window
from fluvial.stream_apps.declare.topics import READINGS
from support import sql
from support.pipeline_sql import table_sql

DISTINCT_READINGS = "SELECT DISTINCT * FROM readings"


def readings(around: datetime, days: int, seed: int) -> list[dict[str, Any]]:
    """Return readings at and just before half hours, of which a tenth is repeated. Each arrives up to a day late."""
    generator, middle = random.Random(seed), ms_from_datetime(around)
    events = [
        {
            "sensor_id": generator.choice("abc"),
            "site": "north",
            "metric": "power",
            "unit": "W",
            "value": generator.uniform(-5, 5),
            "sequence": number,
            "event_time": middle + int(generator.triangular(-48, 48) * days) * 30 * MINUTE_MS - generator.randrange(2),
        }
        for number in range(1_500)
    ]
    events += generator.sample(events, 150)
    return sorted(events, key=lambda event: event["event_time"] + generator.randrange(DAY_MS))


def sums(name: str, window: Window, key: str = "sensor_id") -> Pipeline:
    aggregates = ("count", "sum", "min")
    return Pipeline(READINGS, key=key, window=window, value="value", aggregates=aggregates, table=name)


@pytest.mark.parametrize(
    ("zone", "around"),
    [
        ("America/Sao_Paulo", "2017-10-15"),
        ("Asia/Beirut", "2021-10-31"),
        ("Australia/Lord_Howe", "2022-04-03"),
        ("Pacific/Apia", "2011-12-30"),
        ("America/New_York", "1960-10-30"),
    ],
)
@pytest.mark.slow
def test_calendar_tables_equal_sql(zone: str, around: str) -> None:
    middle = datetime.fromisoformat(around).replace(tzinfo=UTC)
    events = readings(middle, days=10, seed=len(zone))
    pipelines = [
        *(sums(f"per_{unit}", Calendar(unit, zone)) for unit in ("day", "week", "month", "year")),
        sums("site_week", Calendar("week", zone), key="site"),
        sums("shift", Tumbling(8 * HOUR_MS, offset=6 * HOUR_MS)),
    ]
    result = testing.run(Declaration(pipelines), events, until=middle + timedelta(days=400))
    for pipeline in pipelines:
        expected = sql.query(table_sql(pipeline, DISTINCT_READINGS), readings=events)
        assert sql.differences(pipeline.key, result.tables[pipeline.name], expected) == []
        assert all(row["final"] for row in result.tables[pipeline.name])


def test_hours_roll_up_to_local_days_and_months() -> None:
    middle = datetime(2024, 3, 31, tzinfo=UTC)
    events = readings(middle, days=40, seed=1)
    source, rollups = sums("per_hour", Tumbling(HOUR_MS)), []
    for unit in ("day", "month"):
        window = Calendar(unit, "Europe/Berlin")
        source = Pipeline(source, key="sensor_id", window=window, value="sum", aggregates="sum", table=f"per_{unit}")
        rollups.append(source)
    result = testing.run(Declaration(rollups), events, until=middle + timedelta(days=100))
    for rollup in rollups:
        direct = table_sql(sums("direct", rollup.window), DISTINCT_READINGS)
        expected = sql.query(f"SELECT * EXCLUDE (count, min) FROM ({direct})", readings=events)
        assert sql.differences(rollup.key, result.tables[rollup.name], expected) == []
