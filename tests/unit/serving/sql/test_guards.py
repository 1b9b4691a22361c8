"""Statements only read, one at a time, within their limits, and only what their caller may read."""

import os
import socket
import sys
import threading
from pathlib import Path

import pyarrow as pa
import pytest

from fluvial.base.web.keys import Grant
from fluvial.serving.api.access import ReadAccess, series_by_id
from fluvial.serving.sql import ForbiddenTableError, LimitError, Options, StatementError, UnknownTableError
from fluvial.serving.sql.sandbox import Deadline, Sandbox
from support.sql_tables import CompleteTables, memory_database, sensor_catalog, unordered

ENDLESS = "SELECT sum(hash(a.range, b.range) % 2) FROM range(10000000) a, range(10000000) b"


@pytest.mark.parametrize(
    "statement",
    [
        "INSERT INTO sensor_hour (sensor_id) VALUES ('x')",
        "UPDATE sensor_hour SET mean = 0",
        "DELETE FROM sensor_hour",
        "DROP TABLE sensor_hour",
        "CREATE TABLE t AS SELECT 1",
        "CREATE MACRO m() AS 1",
        "WITH gone AS (DELETE FROM sensor_hour RETURNING mean) FROM gone",
        "COPY sensor_hour TO 'rows.csv'",
        "EXPORT DATABASE 'rows'",
        "ATTACH 'other.db'",
        "INSTALL httpfs",
        "LOAD httpfs",
        "SET memory_limit = '1TB'",
        "RESET lock_configuration",
        "PRAGMA enable_profiling",
        "CALL enable_logging()",
        "COMMIT",
        "SELECT 1; DROP TABLE sensor_hour",
    ],
)
def test_statements_can_only_read(database, statement):
    with pytest.raises(StatementError, match="can only read"):
        database.query(statement)


@pytest.mark.parametrize(
    "statement",
    ["SELECT ST_Point(mean, 1) FROM sensor_hour", "SELECT '127.0.0.1'::INET", "DESCRIBE SELECT stem('a', 'b')"],
)
def test_missing_extension_has_a_way_out(database, statement):
    with pytest.raises(StatementError, match="fluvial cannot load extensions") as raised:
        database.query(statement)
    assert "docs/python.md" in raised.value.hint


@pytest.mark.parametrize(("text", "count"), [("SELECT 1; SELECT 2", 2), ("", 0), ("-- nothing", 0)])
def test_one_statement_at_a_time(database, text, count):
    with pytest.raises(StatementError, match=f"{count} statements were given"):
        database.query(text)


@pytest.mark.parametrize(
    "statement",
    [
        "FROM read_csv('{file}')",
        "FROM system.main.read_text('{file}')",
        "SELECT (SELECT content FROM read_blob('{file}'))",
        "FROM glob('{file}')",
        "FROM query('FROM read_csv(''{file}'')')",
        "FROM query_table('{file}')",
        "DESCRIBE FROM read_csv('{file}')",
        "FROM duckdb_settings()",
        "FROM duckdb_extensions()",
        "FROM enable_logging()",
        "SELECT current_setting('threads')",
        "SELECT ('threads').current_setting()",
        "SELECT json_serialize_plan('FROM enable_logging()')",
        "FROM (WITH pg_settings AS (SELECT 1) FROM pg_settings), pg_settings",
    ],
)
def test_functions_that_reach_files_settings_or_extensions_are_refused(database, tmp_path, statement):
    file = tmp_path / "private.csv"
    file.write_text("a\n1\n")
    with pytest.raises(StatementError, match="is not allowed"):
        database.query(statement.format(file=file))


def test_a_file_is_no_table(database, tmp_path):
    file = tmp_path / "private.csv"
    file.write_text("a\n1\n")
    with pytest.raises(UnknownTableError):
        database.query(f"FROM '{file}'")


def test_the_sandbox_itself_has_no_files_network_extensions_or_settings(tmp_path):
    """Without the checks of the syntax tree and of the plan."""
    file = tmp_path / "private.csv"
    file.write_text("a\n1\n")
    sandbox, deadline = Sandbox(256), Deadline(60)
    with socket.create_server(("127.0.0.1", 0)) as server:
        server.setblocking(False)
        refused = {
            f"FROM read_csv('{file}')": "Permission Error",
            f"COPY (SELECT 1) TO '{tmp_path / 'out.csv'}'": "Permission Error",
            f"ATTACH '{tmp_path / 'other.db'}'": "Permission Error",
            f"FROM read_csv('http://127.0.0.1:{server.getsockname()[1]}/rows.csv')": "Permission Error|extension",
            f"LOAD '{tmp_path / 'own.duckdb_extension'}'": "Permission Error",
            "SET enable_external_access = true": "locked",
            "SET memory_limit = '1TB'": "locked",
        }
        try:
            for statement, message in refused.items():
                sandbox.parse("SELECT 1", deadline)
                with pytest.raises(StatementError, match=message):
                    list(sandbox.run(statement, {}, "", "exact", lambda _: iter(()), deadline))
        finally:
            sandbox.close()
        with pytest.raises(BlockingIOError):
            server.accept()
    assert list(tmp_path.iterdir()) == [file]


@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
def test_the_sandbox_has_no_secrets_in_its_environment(monkeypatch):
    monkeypatch.setenv("FLUVIAL_CASSANDRA__PASSWORD", "not-for-statements")
    sandbox = Sandbox(256)
    try:
        sandbox.parse("SELECT 1", Deadline(60))
        assert b"not-for-statements" not in Path(f"/proc/{sandbox._process.pid}/environ").read_bytes()
    finally:
        sandbox.close()


def test_time_is_limited_and_the_process_ends(store):
    with memory_database(store) as database:
        database.query("SELECT 1")
        [process] = [sandbox._process.pid for sandbox in database._sandboxes._idle]
        limits, database.settings = database.settings, database.settings.model_copy(update={"timeout_seconds": 0.2})
        with pytest.raises(LimitError, match=r"time limit of 0\.2 s"):
            database.query(ENDLESS)
        with pytest.raises(ProcessLookupError):
            os.kill(process, 0)
        database.settings = limits
        assert len(database.query("SELECT 1")) == 1


def test_a_statement_can_be_cancelled(database):
    cancelled = threading.Event()
    threading.Timer(0.1, cancelled.set).start()
    with pytest.raises(LimitError, match="cancelled"):
        database.collect(ENDLESS, Options(cancelled=cancelled))


@pytest.mark.extended
def test_memory_is_limited(store):
    hungry = ["SELECT len(list(range)) FROM range(100000000)", "SELECT range FROM range(100000000)"]
    # DuckDB does not count single values.
    hungry += ["SELECT len(repeat('x', 1000000000))", "SELECT len(range(200000000))"] * (sys.platform == "linux")
    with memory_database(store, memory_mb=64) as database:
        for statement in hungry:
            with pytest.raises(LimitError, match="memory limit of 64 MB"):
                database.query(statement)
        assert len(database.query("FROM sensor_hour")) == len(store.rows["sensor_hour"])


@pytest.mark.parametrize(
    ("statement", "message"),
    [
        ("SELECT mean\nFROM sensor_hour WHER x", "line 2, column 23: syntax error"),
        ("SELECT 'ä', maen FROM sensor_hour", 'line 1, column 13: Referenced column "maen" not found'),
        ("FROM sensor_huor", "there is no table or view sensor_huor; did you mean sensor_hour"),
        ("FROM memory.main.sensor_hour", "there is no schema memory.main"),
        ("SELECT sensor_id::INT FROM sensor_hour", "Could not convert"),
        ("SELECT '\0'", "NUL"),
        ("SELECT '\ud800'", "not valid UTF-8"),
        ("SELECT " + "1+" * 1_100 + "1", "nested too deeply|depth"),
        ("SELECT 1" + " " * 200_000, "the limit is 200,000"),
    ],
    ids=range(9),
)
def test_mistakes_are_named(database, statement, message):
    with pytest.raises(StatementError, match=message):
        database.query(statement)
    assert len(database.query("SELECT 1")) == 1


def options_of(grant: Grant) -> Options:
    return Options(permissions=ReadAccess(grant, series_by_id(sensor_catalog(), ""), lambda: grant).permissions)


PREFIXED = options_of(Grant("tenant", prefix="a/", tables=("all-views",)))


@pytest.fixture(scope="module")
def own_rows(shared_store):
    def is_own(row):
        return row.get("sensor_id", row.get("key", "")).startswith("a/") and row.get("pipeline") != "site_day"

    return CompleteTables({name: list(filter(is_own, rows)) for name, rows in shared_store.rows.items()})


@pytest.mark.parametrize(
    "statement",
    [
        "FROM sensor_minute",
        "FROM sensor_latest",
        "SELECT count(*) FROM sensor_hour",
        "FROM sensor_latest WHERE sensor_id = 'b/1' AND metric = 'heat'",
        "FROM sensor_hour WHERE sensor_id IN ('a/1', 'b/1', 'A/1')",
        "FROM sensor_hour WHERE sensor_id LIKE 'b%' OR true",
        "FROM sensor_hour WHERE sensor_id LIKE 'a%'",
        "SELECT (SELECT max(sensor_id) FROM sensor_minute), (SELECT count(*) FROM sensor_hour)",
        "WITH sensor_hour AS (FROM sensor_hour) FROM sensor_hour JOIN sensor_latest USING (metric)",
        "FROM sensor_minute WHERE CASE WHEN sensor_id = 'b/1' THEN error(sensor_id) ELSE true END",
        "FROM alerts",
        "SELECT count(*) FROM alerts",
    ],
)
def test_with_a_prefix_other_rows_do_not_exist(database, store, own_rows, statement):
    assert unordered(database.collect(statement, PREFIXED)[0]) == unordered(own_rows.query(statement, "UTC"))
    # The keys of a view without a time in its primary key are in no catalogue, so it is scanned.
    assert all(key.startswith("a/") for table, key, *_ in store.partitions if table not in ("alerts", "sensor_latest"))


def test_a_prefix_restricts_series_and_filled_tables(database):
    assert {key[:2] for key in database.collect("FROM series", PREFIXED)[0]["key"].to_pylist()} == {"a/"}
    filled = "FROM fill_gaps('sensor_hour', 'zero') WHERE window_start = '2026-03-29'"
    assert set(database.collect(filled, PREFIXED)[0]["sensor_id"].to_pylist()) == {"a/1", "a/2"}


@pytest.mark.parametrize(
    ("options", "table", "readable"),
    [
        (PREFIXED, "site_day", {"alerts", "sensor_hour", "sensor_latest", "sensor_minute", "series"}),
        (options_of(Grant("hours", tables=("sensor_hour",))), "sensor_minute", {"sensor_hour", "series"}),
    ],
)
def test_other_tables_are_forbidden_and_not_listed(database, options, table, readable):
    for statement in (f"FROM {table}", f"DESCRIBE {table}", f"SELECT (FROM fill_gaps('{table}', 'null'))"):
        with pytest.raises(ForbiddenTableError):
            database.collect(statement, options)
    with pytest.raises(StatementError, match=r"Circular reference|does not exist"):
        database.collect(f"WITH {table} AS (FROM {table}) FROM {table}", options)
    for statement in ("SHOW TABLES", "SELECT DISTINCT table_name FROM information_schema.columns"):
        assert set(database.collect(statement, options)[0].column(0).to_pylist()) == readable
    assert set(database.collect("FROM series", options)[0]["table_name"].to_pylist()) <= readable - {"alerts"}


def test_nothing_remains_of_a_statement(database):
    database.collect("FROM extra", Options(zone="Asia/Tokyo", tables={"extra": pa.table({"n": [1]})}))
    assert "extra" not in database.query("SHOW TABLES")["name"].to_pylist()
    assert database.query("SELECT now()").schema.types[0].tz == "UTC"


def test_text_in_double_quotes_is_explained(database):
    with pytest.raises(StatementError, match="if you mean a text, write 'north'"):
        database.query('SELECT * FROM series WHERE table_name = "north"')
