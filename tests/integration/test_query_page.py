"""The program in docs/reference/results.md and the commands that read the shipped views work, with a real Cassandra."""

import json
import os
import sys
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from fluvial.base.cassandra import connected
from fluvial.base.query import series
from fluvial.settings import CassandraSettings
from support.commands import Commands
from support.markdown import File, steps
from support.sensor_views import stored_sensor_views

PAGE = Path(__file__).parents[2] / "docs" / "reference" / "results.md"
NOON = datetime(2026, 3, 1, 12, tzinfo=UTC)
SENSORS = [f"sensor-{i:04}" for i in range(10)]

pytestmark = [pytest.mark.extended, pytest.mark.integration]


@pytest.fixture(scope="module")
def tables(cassandra: CassandraSettings) -> Iterator[CassandraSettings]:
    """Provide a keyspace with one hour of ten sensors in the tables that the page queries."""
    minutes = [NOON + timedelta(minutes=i) for i in range(60)]
    starts = {
        "sensor_minute": minutes,
        "sensor_hour": [NOON],
        "site_day": [NOON.replace(hour=0)],
        "sensor_latest": minutes[-1:],
    }
    rows = {view: [(sensor, start, 17.5) for sensor in SENSORS for start in times] for view, times in starts.items()}
    with stored_sensor_views(cassandra, rows) as settings:
        yield settings


@pytest.fixture
def environment(tables: CassandraSettings) -> dict[str, str]:
    return {k: v for k, v in os.environ.items() if not k.startswith("FLUVIAL_")} | {
        "PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}",
        "FLUVIAL_CASSANDRA__CONTACT_POINTS": tables.contact_points,
        "FLUVIAL_CASSANDRA__PORT": str(tables.port),
        "FLUVIAL_CASSANDRA__LOCAL_DATACENTER": tables.local_datacenter,
        "FLUVIAL_CASSANDRA__KEYSPACE": tables.keyspace,
        "FLUVIAL_WORKER__SHIPPED": "iot",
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


def test_views_are_filled_plotted_and_limited(environment: dict[str, str], tmp_path: Path) -> None:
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

    refused = commands.run("sql", "--max-read=100", "FROM sensor_minute WHERE window_start > '2026-01-01'", code=1)
    assert "the limit is 100" in refused.err


def test_sites_and_latest_readings_are_read(environment: dict[str, str], tmp_path: Path) -> None:
    commands = Commands(environment, tmp_path)
    listed = commands.run("series", "--site", "site-00", "--format", "json").out
    assert [json.loads(line)["sensor_id"] for line in listed.splitlines()] == SENSORS
    assert "site nowhere has no rows" in commands.run("series", "--site", "nowhere", code=1).err
    assert "10 series drawn" in commands.run("plot", "site_day", "site-00", "-osite.png").err
    latest = commands.run("query", "sensor_latest", "sensor-0007", "temperature", "--format", "json").out
    assert json.loads(latest)["value"] == 17.5


def test_rebuilt_catalogue_has_all_keys_and_hours(tables: CassandraSettings) -> None:
    with connected(tables, "read") as session:
        found = series(session, tables.keyspace, table="sensor_minute")
        assert found["key"].to_pylist() == [[s, "temperature"] for s in SENSORS]
        assert set(found["first_seen"].to_pylist()) == set(found["last_seen"].to_pylist()) == {NOON}
        page = series(session, tables.keyspace, table="sensor_minute", limit=4)
        rest = series(session, tables.keyspace, table="sensor_minute", after="sensor-0003,temperature")
        assert len(page) + len(rest) == len(SENSORS)
        assert rest["key"][0].as_py() == ["sensor-0004", "temperature"]
        one = series(session, tables.keyspace, table="sensor_minute", prefix="sensor-0005,t")
        assert one["key"].to_pylist() == [["sensor-0005", "temperature"]]
        assert len(series(session, tables.keyspace, table="nothing")) == 0
