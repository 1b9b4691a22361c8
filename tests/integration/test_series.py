"""The series catalogue on real servers: the sink writes it, repeated rows do not change it, and it can be rebuilt."""

import asyncio
import time
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path
from zlib import crc32

import numpy as np
import pytest
from typer.testing import CliRunner

from fluvial.base.cassandra import connected
from fluvial.base.formats.columnar.columns import longs, spans_from_strings
from fluvial.base.formats.parsing.timestamps import ms_from_datetime, parse_time
from fluvial.base.query import TimeRange, describe_table, plan, series
from fluvial.base.query.reader import read, read_latest, read_pages
from fluvial.base.query.tables import SHARDS, all_series
from fluvial.cli import build_app
from fluvial.settings import CassandraSettings, KafkaSettings, Settings
from fluvial.sinks.bulk.loader import SMALL_STREAM_ROWS, BulkLoader
from fluvial.sinks.rows import InsertPlan
from fluvial.sinks.series_catalogue import delete_series, open_catalogue, rebuild_series
from support.commands import Commands, environment
from support.running_sink import (
    MINUTE_TARGET,
    SENSOR_MINUTE,
    encoded,
    minute_columns,
    publish,
    running_sink,
    shipped_tables,
)
from support.transport import fresh_topic

pytestmark = pytest.mark.integration

PATIENT = {"request_timeout_seconds": 60}

HOUR, DAY = 3_600_000, 86_400_000
TODAY = int(time.time() * 1000) // DAY * DAY
MINUTES = SENSOR_MINUTE.result_topic


@pytest.fixture(scope="module")
def tables(cassandra: CassandraSettings) -> Iterator[CassandraSettings]:
    with shipped_tables(cassandra) as settings:
        yield settings


def catalogue(tables: CassandraSettings) -> dict[tuple[str, ...], tuple[datetime, datetime]]:
    with connected(tables, "read") as session:
        found = series(session, tables.keyspace, table="sensor_minute").to_pylist()
    return {tuple(row["key"]): (row["first_seen"], row["last_seen"]) for row in found}


async def test_sink_writes_first_and_last_hours_and_repeats_change_nothing(
    kafka: KafkaSettings, tables: CassandraSettings
) -> None:
    rows = [("b", TODAY - 30 * HOUR, 1.0, 0, 1), ("a,b", TODAY + 5, 1.0, 0, 2), ("b", TODAY + HOUR, 1.0, 0, 3)]
    rows += [("b", TODAY - 2 * DAY, 1.0, 0, 4), ("a,b", TODAY + 60_000, 1.0, 0, 5)]
    values = encoded(MINUTES, minute_columns(rows))
    today = datetime.fromtimestamp(TODAY / 1000, UTC)
    expected = {
        ("a,b", "temperature"): (today, today),
        ("b", "temperature"): (today - timedelta(days=2), today + timedelta(hours=1)),
    }
    with fresh_topic(kafka) as topic:
        publish(kafka, topic, values)
        for _ in range(2):
            async with running_sink(kafka, tables, topic, MINUTES, MINUTE_TARGET) as running:
                await running.catch_up()
                assert running.sink.writer.counts.rows == len(rows)
            assert catalogue(tables) == expected
    with connected(tables, "write", keyspace=tables.keyspace) as session:
        session.execute("TRUNCATE series_catalogue", timeout=60)
    [rebuilt] = await asyncio.to_thread(lambda: list(rebuild_series(tables, "sensor_minute")))
    assert (rebuilt.series, rebuilt.partitions) == (2, 3)
    assert catalogue(tables) == expected


async def test_listed_row_before_1970_can_be_queried(kafka: KafkaSettings, tables: CassandraSettings) -> None:
    moon = datetime(1969, 7, 20, 20, tzinfo=UTC)
    with fresh_topic(kafka) as topic:
        publish(kafka, topic, encoded(MINUTES, minute_columns([("eagle", ms_from_datetime(moon), 1.0, 0, 1)])))
        async with running_sink(kafka, tables, topic, MINUTES, MINUTE_TARGET) as running:
            await running.catch_up()
    assert catalogue(tables)["eagle", "temperature"] == (moon, moon)
    span = TimeRange(parse_time("1969-07-01", moon), parse_time("1969-08-01", moon))
    with connected(tables, "read") as session:
        query = plan(describe_table(session, tables.keyspace, "sensor_minute"), [("eagle", "temperature")], span)
        for rows in (read(session, query), read_latest(session, query, 5)):
            assert rows["window_start"].to_pylist() == [moon]


async def test_newest_rows_are_found_at_any_age(kafka: KafkaSettings, tables: CassandraSettings) -> None:
    times = [datetime(year, 1, 1, tzinfo=UTC) for year in (2001, 1970, 1969)]
    rows = [("ancient", ms_from_datetime(start), 1.0, 0, 1) for start in times]
    with fresh_topic(kafka) as topic:
        publish(kafka, topic, encoded(MINUTES, minute_columns(rows)))
        async with running_sink(kafka, tables, topic, MINUTES, MINUTE_TARGET) as running:
            await running.catch_up()
    now = datetime.now(UTC)
    keys = [("ancient", "temperature")]
    with connected(tables, "read") as session:
        table = describe_table(session, tables.keyspace, "sensor_minute")
        until_now = plan(table, keys, TimeRange(now - timedelta(hours=1), now))
        assert read_latest(session, until_now, 5)["window_start"].to_pylist() == times
        [first] = read_pages(session, plan(table, keys, limit=1))
        after_first = plan(table, keys, limit=1, after=first.last)
        assert read(session, after_first)["window_start"].to_pylist() == [times[1]]
        assert not len(read(session, plan(table, [("ancient", "temp")], limit=1)))


async def test_series_of_earlier_versions_are_listed_and_new_ones_can_be_deleted(tables: CassandraSettings) -> None:
    """The former table has write timestamps in the year 2540, so that nothing could delete its rows."""
    day = datetime(2024, 5, 1, tzinfo=UTC)
    hours = [np.array([int(t.timestamp() * 1000)]) for t in (day, day + timedelta(hours=5))]
    keys = crc32(b"old,m") % SHARDS, crc32(b"both,m") % SHARDS
    with connected(tables, "write", keyspace=tables.keyspace) as session:
        for shard, text in zip(keys, ("old,m", "both,m"), strict=True):
            for column, written in (("first_seen", (1 << 54) - 1), ("last_seen", (1 << 54) + 1)):
                session.execute(
                    f"INSERT INTO series (table_name, shard, series, {column}) VALUES (%s, %s, %s, %s) USING TIMESTAMP %s",
                    ("hashtag_minute", shard, text, day + timedelta(hours=2), written),
                )
        new = open_catalogue(session, tables.model_copy(update=PATIENT), None, max_in_flight=4)
        assert new is not None
        assert (
            await new.write_all("hashtag_minute", [("both", "m"), ("new", "m")], *(np.repeat(h, 2) for h in hours)) == 0
        )

        def listed() -> list[tuple[str, int, int]]:
            found = all_series(session, tables.keyspace, table="hashtag_minute")
            return [(text, first.hour, last.hour) for text, first, last in found if first and last]

        assert listed() == [("both,m", 0, 5), ("new,m", 0, 5), ("old,m", 2, 2)]
        one = ("hashtag_minute", crc32(b"new,m") % SHARDS, "new,m")
        session.execute("DELETE FROM series_catalogue WHERE table_name = %s AND shard = %s AND series = %s", one)
        assert listed() == [("both,m", 0, 5), ("old,m", 2, 2)]


def test_rebuild_writes_several_batches_and_tables_and_reports_rejected_series(
    tables: CassandraSettings, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # With these limits, the writer has to wait in every batch.
    monkeypatch.setattr("fluvial.sinks.series_catalogue.WRITTEN_AT_ONCE", 5)
    monkeypatch.setattr("fluvial.sinks.series_catalogue.AHEAD", 1)
    sensors = [f"rebuilt-{number}" for number in range(12)]
    too_long = "," * 40_000  # when its commas are escaped in the catalogue
    day = datetime(2024, 5, 1, tzinfo=UTC)
    with connected(tables, "write", keyspace=tables.keyspace) as session:
        minute = "sensor_minute (sensor_id, metric, day, window_start, fluvial_partition, fluvial_id, fluvial_exact)"
        for sensor in sensors:
            session.execute(f"INSERT INTO {minute} VALUES (%s, 'm', %s, %s, 0, 0, '{{}}')", (sensor, day.date(), day))
        for rule in (*sensors, too_long):
            session.execute(
                "INSERT INTO alerts (rule, day, window_start, key) VALUES (%s, %s, %s, 'k')", (rule, day.date(), day)
            )
        output = Commands(environment(Settings(cassandra=tables)), tmp_path).run("series", "--rebuild", code=1)
        for table, rest in (("sensor_minute", ",m"), ("alerts", "")):
            listed = {text for text, _, _ in all_series(session, tables.keyspace, table=table)}
            assert listed >= {sensor + rest for sensor in sensors}
    (rejected,) = [line for line in output.err.splitlines() if "Cassandra rejects 1 more" in line]
    assert rejected.startswith("alerts: ")


def test_series_errors_name_the_next_step(tables: CassandraSettings, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("FLUVIAL_CASSANDRA__CONTACT_POINTS", tables.contact_points)
    monkeypatch.setenv("FLUVIAL_CASSANDRA__PORT", str(tables.port))
    monkeypatch.setenv("FLUVIAL_CASSANDRA__KEYSPACE", tables.keyspace)
    monkeypatch.setenv("FLUVIAL_CASSANDRA__LOCAL_DATACENTER", tables.local_datacenter)

    def run(*arguments: str) -> str:
        result = CliRunner().invoke(build_app(), list(arguments))
        return f"{result.stdout}{result.exception or ''}"

    assert "sensor_minute" in run("series")
    assert "has no view nothing" in run("series", "nothing")
    assert "takes no view" in run("series", "site_day", "--site", "x")
    with connected(tables, "write", keyspace=tables.keyspace) as session:
        for table in ("series", "series_catalogue"):
            session.execute(f"DROP TABLE {table}", timeout=60)
    assert "`fluvial init` creates it" in run("series", "sensor_minute")
    assert "`fluvial init` creates it" in run("series", "--rebuild")


async def test_streamed_series_merge_with_written_ones(cassandra: CassandraSettings) -> None:
    keys = [f"ü{number}" for number in range(SMALL_STREAM_ROWS)] + ["", "x" * 40_000]
    with shipped_tables(cassandra) as tables, connected(tables, "write", keyspace=tables.keyspace) as session:
        insert = InsertPlan(tables.keyspace, "streamed", b"", (("key", "text"),), ("key",), (), expires=False)
        catalogue = open_catalogue(session, tables.model_copy(update=PATIENT), None, max_in_flight=4)
        catalogue.enable_bulk_loads(lambda plan: BulkLoader(session, plan, 30, time.monotonic))
        await catalogue.write_all("streamed", [keys[:1]], np.array([TODAY - DAY]), np.array([TODAY - DAY]))
        columns = {"key": spans_from_strings(keys), "time": longs([TODAY] * len(keys))}
        parts = [catalogue.find_new(insert, "time", columns, np.arange(len(keys)), ("key",))]
        for row, time_ms in ((1, TODAY + HOUR), (2, -HOUR)):
            other_columns = columns | {"time": longs([time_ms] * len(keys))}
            parts.append(catalogue.find_new(insert, "time", other_columns, np.array([row]), ("key",)))
        assert await catalogue.try_load(parts, TODAY)
        assert catalogue.find_new(insert, "time", columns, np.arange(len(keys)), ("key",)) is None
        await catalogue.write_all("streamed", [keys[1:2]], np.array([TODAY - HOUR]), np.array([TODAY]))
        delete_series(session, tables.keyspace, "streamed", keys.pop(3), TODAY)
        partitions = f"series_catalogue WHERE table_name = 'streamed' AND shard IN {tuple(range(SHARDS))}"
        rows = list(session.execute(f"SELECT series, first_seen, last_seen FROM {partitions}"))
    hours = {row.series: (ms_from_datetime(row.first_seen), ms_from_datetime(row.last_seen)) for row in rows}
    extended = {keys[0]: (TODAY - DAY, TODAY), keys[1]: (TODAY - HOUR, TODAY + HOUR), keys[2]: (-HOUR, TODAY)}
    assert hours == dict.fromkeys(keys, (TODAY, TODAY)) | extended
