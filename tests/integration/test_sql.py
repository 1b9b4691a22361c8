"""SQL reads from a real Cassandra what DuckDB has in complete tables."""

from datetime import timedelta
from zlib import crc32

import duckdb
import pyarrow as pa
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from fluvial.base.cassandra import connected
from fluvial.base.query import QueryError
from fluvial.base.query.tables import SHARDS
from fluvial.serving.sql import Database, TooMuchToReadError
from fluvial.serving.sql.results import table_schema
from fluvial.settings import Settings
from support.servers import unique_keyspace
from support.sql_tables import (
    TABLES,
    CompleteTables,
    MemoryStore,
    bucket_of,
    catalogue_of,
    memory_database,
    random_rows,
    sensor_catalog,
    statements,
    unordered,
)
from support.stored_views import store_view

ROWS = random_rows(2)
# Its rows are older than the catalogue.
UNLISTED = "site_day"

pytestmark = pytest.mark.integration


def create_view(session, table):
    with duckdb.connect() as reference:
        reference.register(table.name, pa.Table.from_pylist(ROWS[table.name], table_schema(table)))
        store_view(session, reference, table.layout, table.hints.comment)


def create_table(session, table):
    columns = ", ".join(f'"{name}" {kind}' for name, kind in table.columns)
    key = ", ".join([f"({', '.join(table.partition_columns)})", *(f'"{name}"' for name in table.clustering_columns)])
    session.execute(f"CREATE TABLE {table.name} ({columns}, PRIMARY KEY ({key}))", timeout=60)
    names = [name for name, _ in table.columns]
    marks, quoted = ", ".join("?" * len(names)), ", ".join(f'"{name}"' for name in names)
    insert = session.prepare(f"INSERT INTO {table.name} ({quoted}) VALUES ({marks})")
    rows = [row | {table.bucket: bucket_of(table, row)} for row in ROWS[table.name]]
    for future in [session.execute_async(insert, [row.get(name) for name in names]) for row in rows]:
        future.result()


def fill_catalogues(session):
    """Write each series' first hour into the former catalogue, and its last one into the current one."""
    for catalogue, seen in (("series", "first_seen"), ("series_catalogue", "last_seen")):
        session.execute(
            f"CREATE TABLE {catalogue} (table_name text, shard int, series text, first_seen timestamp, "
            "last_seen timestamp, PRIMARY KEY ((table_name, shard), series))",
            timeout=60,
        )
        insert = session.prepare(
            f"INSERT INTO {catalogue} (table_name, shard, series, first_seen, last_seen) VALUES (?, ?, ?, ?, ?)"
        )
        futures = [
            session.execute_async(insert, (name, crc32(e["key"].encode()) % SHARDS, e["key"], e[seen], e[seen]))
            for name in TABLES.keys() - {UNLISTED}
            for e in catalogue_of(TABLES[name], ROWS[name])
        ]
        for future in futures:
            future.result()


@pytest.fixture(scope="module")
def database(cassandra):
    keyspace = unique_keyspace("sql")
    with connected(cassandra, "write") as session:
        replication = "{'class': 'NetworkTopologyStrategy', 'replication_factor': 1}"
        session.execute(f"CREATE KEYSPACE {keyspace} WITH replication = {replication}", timeout=60)
        try:
            session.set_keyspace(keyspace)
            for table in TABLES.values():
                (create_table if table.name == "alerts" else create_view)(session, table)
            fill_catalogues(session)
            own = Settings(cassandra=cassandra.model_copy(update={"keyspace": keyspace}))
            with Database(session, own, sensor_catalog()) as database:
                yield database
        finally:
            session.execute(f"DROP KEYSPACE {keyspace}", timeout=60)


@pytest.fixture(scope="module")
def complete():
    return CompleteTables(ROWS)


def assert_same(database, complete, statement, zone="UTC"):
    actual, expected = database.query(statement, zone=zone), complete.query(statement, zone)
    if set(actual.column_names) == set(expected.column_names):  # Cassandra orders columns by name
        actual = actual.select(expected.column_names)
    assert unordered(actual) == unordered(expected)


@pytest.mark.parametrize("table", TABLES)
def test_whole_tables_in_small_pages_and_combined_requests(database, complete, monkeypatch, table):
    monkeypatch.setattr("fluvial.serving.sql.store.PAGE_ROWS", 7)
    monkeypatch.setattr("fluvial.serving.sql.store.BATCH_ROWS", 20)
    monkeypatch.setattr("fluvial.serving.sql.store.AHEAD", 2)
    assert_same(database, complete, f"FROM {table}")
    assert_same(database, complete, f"FROM {table} WHERE window_start > '2026-01-01'")
    assert_same(database, complete, f"SELECT count(*) FROM {table}")


@settings(deadline=None)
@given(
    statement=statements().filter(lambda s: "SELECT a FROM" not in s), zone=st.sampled_from(["UTC", "Europe/Berlin"])
)
def test_random_statements(database, complete, statement, zone):
    assert_same(database, complete, statement, zone)


@pytest.mark.parametrize("method", ["zero", "previous", "linear"])
def test_gaps_are_filled_as_from_memory(database, method):
    statement = (
        f"SELECT sensor_id, metric, window_start, mean, filled FROM fill_gaps('sensor_minute', '{method}') "
        "WHERE window_start >= '2026-03-30 23:58' AND window_start < '2026-03-31 00:02'"
    )
    with memory_database(MemoryStore(ROWS)) as in_memory:
        assert unordered(database.query(statement)) == unordered(in_memory.query(statement))


def test_the_list_of_series_merges_both_catalogues(database):
    listed = database.query(
        "SELECT key, first_seen, last_seen FROM series WHERE table_name = 'sensor_hour' ORDER BY key"
    )
    assert listed.to_pylist() == sorted(
        catalogue_of(TABLES["sensor_hour"], ROWS["sensor_hour"]), key=lambda e: e["key"]
    )
    assert listed["last_seen"][0].as_py() - listed["first_seen"][0].as_py() > timedelta(hours=1)


def test_the_estimate_counts_a_sample(database):
    with pytest.raises(TooMuchToReadError, match=r"about \d\d0 rows"):
        database.query("SELECT max(mean) FROM sensor_minute WHERE window_start > '2026-01-01'", max_read=50)


def test_a_large_table_without_a_catalogue_is_an_error(database, monkeypatch):
    monkeypatch.setattr("fluvial.serving.sql.store.MAX_UNLISTED_PARTITIONS", 3)
    with pytest.raises(QueryError, match=f"fluvial series {UNLISTED} --rebuild"):
        database.query(f"FROM {UNLISTED} WHERE site LIKE 's%'")
