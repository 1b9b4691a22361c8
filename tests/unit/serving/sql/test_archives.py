"""Archived results and events as tables."""

from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta

import numpy as np
import pyarrow as pa
import pytest

from fluvial.base.archive.reader import ArchiveError
from fluvial.base.archive.writer import PartitionWriter, RowFormat
from fluvial.base.formats.columnar.arrow import UTC_MS
from fluvial.base.formats.columnar.records import RecordColumns, Spans
from fluvial.base.query.tables import describe_view
from fluvial.base.web.keys import Grant
from fluvial.serving.api.access import ReadAccess, series_by_id
from fluvial.serving.api.app import api_app
from fluvial.serving.sql import Database, ForbiddenTableError, Options, TooMuchToReadError
from fluvial.settings import CassandraSettings, Settings, SqlSettings
from fluvial.stream_apps.declare.declaration import Declaration
from fluvial.stream_apps.plan.graph import Catalog
from support.api import api_client
from support.sql_tables import DECLARATIONS, START, MemoryStore, row_of, sql_api

HOUR = timedelta(hours=1)
READING = pa.schema({"meter": pa.string(), "event_time": pa.timestamp("us", "UTC"), "total": pa.float64()})
METER_READINGS = """
CREATE TABLE meter_readings (meter VARCHAR NOT NULL, event_time TIMESTAMPTZ NOT NULL, total DOUBLE, power DOUBLE)
WITH (key = 'meter', time = 'event_time');
"""
CATALOG = Catalog([Declaration.from_sql(DECLARATIONS + METER_READINGS)])


def archive(folder, topic, content, schema, files):
    """Write a file for each list of rows."""
    schema = pa.schema([("offset", pa.int64()), ("timestamp", UTC_MS), *schema, ("decode_error", pa.string())])
    rows = [row | {"offset": n, "timestamp": START} for n, row in enumerate(row for file in files for row in file)]
    row_format = RowFormat(
        content, schema, lambda r, _: pa.RecordBatch.from_pylist([rows[n] for n in r.offset], schema)
    )
    writer, first = PartitionWriter(folder, topic, 2, rows=row_format), 0
    writer.begin(0)
    for file in files:
        offsets, zeros = np.arange(first, first := first + len(file)), np.zeros(len(file), np.int64)
        empty = Spans(np.zeros(0, np.uint8), zeros, zeros)
        writer.write(RecordColumns(topic, 2, offsets, zeros, empty, empty, zeros, first), zeros > 0)
        writer.finish_file()


def version(sensor, hour, mean, **origin):
    identity = {"fluvial_id": 0, "source_partition": 0, "fluvial_exact": "{}", "fluvial_deleted": False}
    row = row_of(START + hour * HOUR, sensor_id=sensor, metric="heat", mean=mean, generation=0, source_offset=1)
    return row | identity | origin


@pytest.fixture(scope="module")
def database(tmp_path_factory):
    folder = tmp_path_factory.mktemp("archive")
    first = [version("a/1", 0, 1.0), version("a/1", 1, 2.0), version("a/1", 2, 3.0), version("b/1", 0, 4.0)]
    corrections = [
        version("a/1", 0, 10.0, source_offset=5),
        version("a/1", 0, 10.0, source_offset=5),
        version("a/1", 1, 20.0, source_offset=6),
        version("a/1", 2, None, fluvial_deleted=True),
    ]
    archive(folder, "fluvial.sensor_hour", "results", pa.Table.from_pylist(first).schema, [first, corrections])
    days = [
        [{"meter": f"m{n % 2}", "event_time": START + (24 * d + n) * HOUR, "total": 1.0} for n in range(24)]
        for d in range(4)
    ]
    days[3].append({"decode_error": "unknown schema"})
    archive(folder, "meter_readings", "events", READING, days)
    archive(folder, "readings", "records", pa.schema([]), [[{}]])
    settings = Settings(
        cassandra=CassandraSettings(results_archive=str(folder)), sql=SqlSettings(events_archive=str(folder))
    )
    with Database(None, settings, CATALOG, store=MemoryStore({})) as database:
        yield database


@pytest.mark.parametrize(
    ("condition", "means"),
    [("true", [4, 10, 20]), ("mean < 5", [4]), ("sensor_id = 'a/1' AND window_start >= '2026-03-28 01:00'", [20])],
)
def test_only_the_valid_version_of_a_row_counts(database, condition, means):
    rows = database.query(f"SELECT mean FROM archived_sensor_hour WHERE {condition} ORDER BY mean")
    assert rows["mean"].to_pylist() == means


def test_events_have_their_place_and_null_in_newer_fields(database):
    assert database.query("SELECT count(*) AS n FROM events_meter_readings").to_pylist() == [{"n": 96}]
    rows = database.query("FROM events_meter_readings WHERE event_time = '2026-03-29 01:00' AND meter = 'm1'")
    reading = {"meter": "m1", "event_time": START + 25 * HOUR, "total": 1.0, "power": None}
    assert rows.to_pylist() == [reading | {"partition": 2, "offset": 25, "timestamp": START}]


def test_files_outside_of_the_conditions_do_not_count_as_read(database):
    counting = "SELECT count(*) AS n FROM events_meter_readings WHERE "
    assert (
        database.query(counting + "event_time >= '2026-03-29' AND event_time < '2026-03-30'", max_read=24)["n"][
            0
        ].as_py()
        == 24
    )
    assert database.query(counting + "meter = 'm2'", max_read=1)["n"][0].as_py() == 0
    with pytest.raises(TooMuchToReadError, match="about 73 rows"):
        database.query(counting + "event_time >= '2026-03-29'", max_read=24)


def test_a_prefix_restricts_results_and_excludes_events_and_tables(database):
    grant = Grant("tenant", prefix="b/", tables=("all-views",))
    options = Options(permissions=ReadAccess(grant, series_by_id(CATALOG, ""), lambda: grant).permissions)
    assert database.collect("SELECT mean FROM archived_sensor_hour", options)[0].to_pylist() == [{"mean": 4}]
    for table in ("events_meter_readings", "meters"):
        with pytest.raises(ForbiddenTableError):
            database.collect(f"FROM {table}", options)


def test_archived_events_and_tables_need_the_permission_for_a_table(database):
    table, permission = "events_meter_readings", "table:meter_readings"

    def count_rows(name, *permissions):
        grant = Grant("reader", tables=permissions)
        access = ReadAccess(grant, series_by_id(CATALOG, ""), lambda: grant)
        return len(database.collect(f"FROM {name}", Options(permissions=access.permissions))[0])

    assert count_rows(table, permission) == count_rows(table, "all-tables") > 0
    for name, needed in ((table, permission), ("meters", "table:meters")):
        with pytest.raises(ForbiddenTableError, match=f"--read {needed}"):
            count_rows(name, "all-views")


@pytest.mark.parametrize(
    ("table", "message"),
    [
        ("archived_sensor_minute", "has no archive of fluvial.sensor_minute"),
        ("events_readings", "not decoded events"),
    ],
)
def test_a_missing_or_undecoded_archive_is_an_error(database, table, message):
    with pytest.raises(ArchiveError, match=message):
        database.query(f"FROM {table}")


def test_only_what_has_been_archived_is_listed(database):
    for names in (database.query("SHOW TABLES")["name"].to_pylist(), database.schemas()):
        archived = [name for name in names if name.startswith(("archived_", "events_"))]
        assert archived == ["archived_sensor_hour", "events_meter_readings", "events_readings"]


@pytest.mark.parametrize(
    ("table", "status"), [("archived_sensor_minute", 404), ("events_meters", 404), ("events_readings", 503)]
)
async def test_clients_do_not_see_the_folder_of_an_archive(database, table, status):
    with ThreadPoolExecutor(1) as pool:
        async with api_client(api_app(sql_api(database, MemoryStore({}), None, pool))) as http:
            response = await http.post("/v1/sql", json={"sql": f"FROM {table}"})
    assert response.status_code == status
    assert database.settings.events_archive not in response.text


def test_a_view_has_the_newest_rows_of_its_newest_generation(tmp_path):
    declarations = """
        CREATE TABLE orders (id BIGINT PRIMARY KEY, amount DECIMAL(5, 2), parts STRUCT(name VARCHAR)[]);
        CREATE MATERIALIZED VIEW amounts AS SELECT id, amount FROM orders;
    """
    catalog = Catalog([Declaration.from_sql(declarations)])
    names = ("id", "amount", "fluvial_id", "generation", "source_offset", "fluvial_deleted")
    records = [
        (1, "9.00", 1, 0, 9, False),
        (2, "1.00", 2, 1, 1, False),
        (2, "2.00", 2, 1, 2, False),
        (2, "2.00", 3, 1, 2, False),
        (3, None, 4, 1, 3, True),
        (3, "3.00", 4, 1, 2, False),
    ]
    rows = [dict(zip(names, record, strict=True), source_partition=0, fluvial_exact="{}") for record in records]
    archive(tmp_path, "fluvial.amounts", "results", pa.Table.from_pylist(rows).schema, [rows[:1], rows])
    store = MemoryStore({}, {"amounts": describe_view("k", "amounts", catalog.views[0].layout)})
    settings = Settings(
        cassandra=CassandraSettings(results_archive=str(tmp_path)), sql=SqlSettings(events_archive=str(tmp_path))
    )

    with Database(None, settings, catalog, store=store) as database:
        assert database.query("FROM archived_amounts").to_pylist() == [{"id": 2, "amount": 2}] * 2
        assert not database.query("FROM archived_amounts WHERE id = 1")
        types = database.query("DESCRIBE events_orders")["column_type"].to_pylist()
        assert types[:4] == ["BIGINT", "DECIMAL(5,2)", 'STRUCT("name" VARCHAR)[]', "BOOLEAN"]
