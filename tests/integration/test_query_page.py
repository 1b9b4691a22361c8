"""The program in docs/reference/results.md and the commands that read pipelines work, with a real Cassandra."""

import asyncio
import os
import sys
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path

import numpy as np
import pytest

from fluvial.base.cassandra import connected
from fluvial.base.formats.columnar.columns import longs, repeat_text
from fluvial.base.formats.columnar.records import Column
from fluvial.base.query import series
from fluvial.pipelines.shipped import SENSOR_HOUR, SENSOR_MINUTE, SITE_DAY
from fluvial.settings import CassandraSettings
from fluvial.sinks.rows import row_batches
from fluvial.sinks.series_catalogue import rebuild_series
from fluvial.sinks.tables import prepare_insert, result_target
from fluvial.sinks.writer import CassandraWriter
from support.commands import Commands
from support.markdown import File, steps
from support.running_sink import minute_columns, shipped_tables

PAGE = Path(__file__).parents[2] / "docs" / "reference" / "results.md"
NOON = int(datetime(2026, 3, 1, 12, tzinfo=UTC).timestamp() * 1000)
MINUTE, HOUR, DAY = 60_000, 3_600_000, 86_400_000
SENSORS = [f"sensor-{i:04}" for i in range(10)]

pytestmark = [pytest.mark.extended, pytest.mark.integration]


@pytest.fixture(scope="module")
def tables(cassandra: CassandraSettings) -> Iterator[CassandraSettings]:
    """Provide a keyspace with one hour of ten sensors in the tables that the page queries."""
    with shipped_tables(cassandra) as settings:
        with connected(settings, "write") as session:
            minutes = minute_columns([(s, NOON + i * MINUTE, 17.5, 0, i) for s in SENSORS for i in range(60)])
            hours = minute_columns([(s, NOON, 17.5, 0, 60) for s in SENSORS])
            days = minute_columns([(s, NOON // DAY * DAY, 17.5, 0, 60) for s in SENSORS])
            days["site"] = repeat_text("site-00", len(SENSORS))
            for pipeline, window_ms, count, columns in (
                (SENSOR_MINUTE, MINUTE, 6, minutes),
                (SENSOR_HOUR, HOUR, 360, hours),
                (SITE_DAY, DAY, 360, days),
            ):
                write(session, settings.keyspace, pipeline, window_ms, count, columns)
        list(rebuild_series(settings))
        yield settings


def write(session, keyspace: str, pipeline, window_ms: int, count: int, columns: dict[str, Column]) -> None:
    start = columns["window_start"].values
    columns |= {"window_end": longs(start + window_ms), "count": longs(np.full(len(start), count))}
    rows, timestamps = result_target(pipeline.table).rows(columns)
    batches = row_batches(
        prepare_insert(session, keyspace, pipeline.table),
        rows,
        np.arange(len(start)),
        timestamps,
        now_ms=0,
        rows_per_batch=100,
    )

    async def send() -> None:
        await CassandraWriter(session).write(batches)

    asyncio.run(send())


@pytest.fixture
def environment(tables: CassandraSettings) -> dict[str, str]:
    return {k: v for k, v in os.environ.items() if not k.startswith("FLUVIAL_")} | {
        "PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}",
        "FLUVIAL_CASSANDRA__CONTACT_POINTS": tables.contact_points,
        "FLUVIAL_CASSANDRA__PORT": str(tables.port),
        "FLUVIAL_CASSANDRA__LOCAL_DATACENTER": tables.local_datacenter,
        "FLUVIAL_CASSANDRA__KEYSPACE": tables.keyspace,
        "COLUMNS": "100",
        "LINES": "24",
    }


def test_commands_in_the_docs(environment: dict[str, str], tmp_path: Path) -> None:
    lines = []
    for step in steps(PAGE):
        if isinstance(step, File):
            step.write(tmp_path)
        elif not step.line.startswith("curl"):  # the API is tested in test_api.py
            step.run(tmp_path, environment)
            lines.append(step.line)
    assert "python ask.py" in lines


def test_pipelines_are_filled_plotted_and_limited(environment: dict[str, str], tmp_path: Path) -> None:
    commands = Commands(environment, tmp_path)
    filled = commands.run(
        "sql",
        "SELECT mean IS NULL AS unknown FROM fill_gaps('sensor_hour', 'previous', max_age := '2h') "
        "WHERE sensor_id = 'sensor-0007' AND window_start BETWEEN '2026-03-01 14:00' AND '2026-03-01 15:00'",
    )
    assert filled.out.split() == ["unknown", "no", "yes"]

    commands.run(
        "plot", "sensor_minute", "sensor-0007", "temperature", "--from=2026-03-01", "--to=2026-03-02", "-ohour.png"
    )
    assert (tmp_path / "hour.png").read_bytes()[:4] == b"\x89PNG"

    refused = commands.run("sql", "--max-read=100", "SELECT max(max) FROM sensor_minute", code=1)
    assert "the limit is 100" in refused.err


def test_rebuilt_catalogue_has_all_keys_and_hours(tables: CassandraSettings) -> None:
    noon = datetime(2026, 3, 1, 12, tzinfo=UTC)

    with connected(tables, "read") as session:
        found = series(session, tables.keyspace, table="sensor_minute")
        assert found["key"].to_pylist() == [[s, "temperature"] for s in SENSORS]
        assert set(found["first_seen"].to_pylist()) == set(found["last_seen"].to_pylist()) == {noon}
        page = series(session, tables.keyspace, table="sensor_minute", limit=4)
        rest = series(session, tables.keyspace, table="sensor_minute", after="sensor-0003,temperature")
        assert len(page) + len(rest) == len(SENSORS)
        assert rest["key"][0].as_py() == ["sensor-0004", "temperature"]
        one = series(session, tables.keyspace, table="sensor_minute", prefix="sensor-0005,t")
        assert one["key"].to_pylist() == [["sensor-0005", "temperature"]]
        assert len(series(session, tables.keyspace, table="nothing")) == 0
