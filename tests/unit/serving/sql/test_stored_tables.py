"""Statements over stored tables return what DuckDB does, read few files, and need a grant of their own."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from datetime import timedelta
from decimal import Decimal

import numpy as np
import pyarrow as pa
import pytest

from fluvial import Declaration
from fluvial.base.formats.columnar.columns import spans_from_strings
from fluvial.base.transport.partitioner import partition_for
from fluvial.base.web.keys import Grant
from fluvial.errors import LostFileError
from fluvial.serving.api.access import ReadAccess, series_by_id
from fluvial.serving.api.app import api_app
from fluvial.serving.api.declaration import describe_declaration
from fluvial.serving.sql import Database, ForbiddenTableError, Options, StatementError, TooMuchToReadError
from fluvial.serving.sql.views.tables import StoredTableSource
from fluvial.settings import Settings, SqlSettings
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.views.database import open_database
from fluvial.stream_apps.plan.views.time_series import expand_series
from fluvial.stream_apps.views.runtime.table_updates import open_table
from fluvial.stream_apps.views.storage.runs import Page
from fluvial.stream_apps.views.tables import events
from fluvial.stream_apps.views.tables.completeness import TableLacks
from support import mysql
from support.api import api_client
from support.commands import Commands, environment
from support.sql_tables import sql_api
from support.table_rows import AN_UUID, COLUMNS, MOMENT, ROWS, workspace
from support.waiting import until

SAVED = """
CREATE MACRO scaled(x, factor := 2) AS x * factor;
CREATE VIEW doubled (meter, seen, twice) AS SELECT device, seen, scaled(power) FROM readings;
CREATE VIEW old AS SELECT meter, max(seen) < now() AS is_old, sum(1) AS n FROM doubled GROUP BY ALL;
CREATE MACRO price_of(wanted) AS (SELECT max(price) FROM parts WHERE number = wanted);
CREATE MACRO halves(source) AS TABLE FROM tumble(source, seen, INTERVAL 30 MINUTE);
CREATE MACRO lines(source) AS TABLE FROM resample(source, meter, seen, twice, INTERVAL 1 HOUR, method := 'linear');
CREATE VIEW rises AS FROM increase(doubled, meter, seen, twice, INTERVAL 1 HOUR);
CREATE MACRO of_meter(wanted) AS TABLE FROM doubled WHERE meter = wanted;
CREATE MACRO part(parts) AS TABLE SELECT parts.price FROM parts WHERE parts.number = parts;
CREATE MACRO first_of(source) AS TABLE FROM query_table(source) ORDER BY ALL LIMIT 1;
"""
DECLARATIONS = f"""
CREATE TABLE readings (device VARCHAR NOT NULL, seen TIMESTAMPTZ NOT NULL, power DOUBLE, note VARCHAR)
WITH (key = 'device', time = 'seen', identity = 'device, seen');
CREATE TABLE Parts (maker UUID, made DATE, number SMALLINT, price INTEGER, PRIMARY KEY (maker, made, number));
CREATE TABLE typed (id INTEGER PRIMARY KEY, {", ".join(f"{column.name} {column.type}" for column in COLUMNS)});
CREATE TABLE invoices (id INTEGER PRIMARY KEY, total DECIMAL(12, 2), serial DECIMAL(38, 0), items HUGEINT);
CREATE TABLE events_readings (id INTEGER PRIMARY KEY);
{SAVED}
CREATE VIEW broken AS SELECT no_such_column FROM series;
CREATE VIEW all_types AS FROM typed;
"""
PARTITIONS = 3
HOURS = 6
DEVICES = [f"{tenant}/{number}" for tenant in "ab" for number in range(6)]
READINGS = [
    {"device": device, "seen": MOMENT + timedelta(hours=hour), "power": float(hour), "note": None}
    for hour in range(HOURS)
    for device in DEVICES
]
PARTS = [{"maker": AN_UUID, "made": MOMENT.date(), "number": number, "price": number} for number in range(4)]
HOUR = "seen >= '2026-03-01 14:00' AND seen < '2026-03-01 15:00'"


def store_rows(table, rows):
    records = pa.Table.from_pylist([{"__deleted": False, **row} for row in rows], table.schema)
    table.apply(records, table.store.count_rows() + np.arange(len(rows)))


def partition_of(device):
    return int(partition_for(spans_from_strings([device]), PARTITIONS)[0])


@pytest.fixture(scope="module")
def catalog():
    return Catalog([Declaration.from_sql(DECLARATIONS)])


@pytest.fixture(scope="module")
def database(shared_store, catalog, tmp_path_factory):
    settings = Settings(sql=SqlSettings(events_archive=str(tmp_path_factory.mktemp("archive"))))
    with Database(None, settings, catalog, store=shared_store) as database:
        yield database


@pytest.fixture(scope="module")
def reference():
    reference = open_database(1 << 28)
    reference.register("readings", pa.Table.from_pylist(READINGS))
    reference.register("parts", pa.Table.from_pylist(PARTS[:3]))
    reference.execute(expand_series(SAVED, table_parameters=["source"]))
    return reference


@pytest.fixture
def tables(catalog, monkeypatch):
    """The partitions by table. Those of readings have a file for each hour."""
    monkeypatch.setattr(events, "SEALED_BYTES", 1)
    tables = {
        name: [open_table(table, workspace(), number) for number in range(PARTITIONS)]
        for name, table in catalog.tables.items()
    }
    for table in tables["readings"]:
        own = [row for row in READINGS if partition_of(row["device"]) == table.partition]
        for hour in range(HOURS):
            store_rows(table, [row for row in own if row["power"] <= hour])
        table.restore(table.state())
    store_rows(tables["Parts"][1], [{**part, "price": -1} for part in PARTS])
    store_rows(tables["Parts"][1], [*PARTS, {**PARTS[3], "__deleted": True}])
    lacks = TableLacks("readings", complete_after={"note": 0})
    monkeypatch.setattr(StoredTableSource, "_read", lambda source, _: (tables[source._name], lacks))
    return tables


@pytest.fixture
def opened_files(tables, monkeypatch):
    opened = []
    open_page = Page.open
    monkeypatch.setattr(Page, "open", lambda page, *columns: opened.append(page) or open_page(page, *columns))
    return opened


@pytest.mark.parametrize(
    ("statement", "max_files"),
    [
        ("SELECT count(*) FROM readings", 0),
        ("SELECT device, sum(power) FROM readings GROUP BY ALL", PARTITIONS * HOURS),
        (f"SELECT count(*) FROM readings WHERE {HOUR}", PARTITIONS),
        ("SELECT seen FROM readings WHERE device = 'a/1'", HOURS),
        (f"SELECT power FROM readings WHERE device = 'a/1' AND {HOUR}", 1),
        (f"SELECT power FROM readings WHERE device IN ('a/1', 'b/2', 'none') OR {HOUR}", PARTITIONS * HOURS),
        ("SELECT power FROM readings WHERE device COLLATE NOCASE = 'A/1'", PARTITIONS * HOURS),
        ("SELECT device FROM readings WHERE seen <= '2026-03-01 12:00:00.123456'", PARTITIONS),
        ("SELECT count(*) FROM session(readings, device, seen, INTERVAL 1 HOUR)", PARTITIONS * HOURS),
        ("SELECT count(*) FROM tumble(readings, seen, INTERVAL 1 DAY) WHERE device = 'a/1'", HOURS),
        (f"SELECT twice FROM Doubled WHERE meter = 'a/1' AND {HOUR}", 1),
        ("SELECT meter, is_old FROM old", PARTITIONS * HOURS),
        ("SELECT scaled(price_of(2), factor := 5)", 1),
        ("SELECT twice FROM of_meter('a/1')", HOURS),
        ("SELECT count(DISTINCT window_start) FROM halves(doubled)", PARTITIONS * HOURS),
        ("SELECT price FROM first_of('parts')", 1),
        ("SELECT count(*), max(twice) FROM lines(doubled)", PARTITIONS * HOURS),
        ("SELECT meter, sum(seconds)::BIGINT FROM rises WHERE meter = 'a/1' GROUP BY ALL", HOURS),
        (
            "SELECT sum(seconds)::BIGINT FROM parts, hold(readings, device, seen, INTERVAL 1 DAY) WHERE device = 'a/1'",
            HOURS + 1,
        ),
        ("SELECT count(price) FROM part(1)", 1),
        (
            "WITH readings AS (SELECT 1), old AS (SELECT 7 AS n) SELECT sum(twice * n) FROM doubled, old",
            PARTITIONS * HOURS,
        ),
        ("SELECT count(*) FROM parts", 1),
        (f"SELECT price FROM parts WHERE maker = '{AN_UUID}' AND made = '2026-03-01' AND number IN (1, 3, 9)", 1),
        (f"SELECT device, price FROM readings JOIN parts ON number = power WHERE {HOUR}", PARTITIONS + 1),
    ],
)
def test_results_equal_duckdb_and_skip_files(database, reference, opened_files, statement, max_files):
    statement += " ORDER BY ALL"
    assert (
        database.query(statement).to_pylist()
        == reference.sql(expand_series(statement)).to_arrow_table().to_pylist()
        != []
    )
    assert len(opened_files) <= max_files


def test_a_key_is_found_in_a_wrong_partition(database, tables):
    store_rows(tables["readings"][partition_of("a/1") - 1], [{"device": "a/1", "seen": MOMENT + timedelta(hours=2)}])
    assert len(database.query(f"FROM readings WHERE device = 'a/1' AND {HOUR}")) == 2


def test_every_type_is_kept(database, tables):
    store_rows(tables["typed"][0], [{"id": number, **row} for number, row in enumerate(ROWS)])
    types = database.query("SELECT typeof(COLUMNS(* EXCLUDE id)) FROM typed WHERE id = 1").to_pylist()
    assert types == [{column.name: column.type for column in COLUMNS}]
    [huge] = [column.name for column in COLUMNS if column.type == "HUGEINT"]
    statement = f"SELECT * EXCLUDE id REPLACE ({huge}::DECIMAL(38) AS {huge}) FROM typed ORDER BY id"
    assert database.query(statement).to_pylist(maps_as_pydicts="strict") == ROWS


def test_limits_count_the_rows_of_the_files_that_are_read(database, opened_files):
    with pytest.raises(TooMuchToReadError, match=r"about 72 rows.*restrict seen or device"):
        database.query("FROM readings", max_read=20)
    assert not opened_files
    assert len(database.query("FROM readings LIMIT 2", max_read=20)) == 2
    assert len(opened_files) < HOURS


def test_a_statement_begins_again_if_an_erasure_has_replaced_its_files(database, tables, monkeypatch):
    open_page = Page.open

    def fail_once(*_):
        monkeypatch.setattr(Page, "open", open_page)
        raise LostFileError("a file is missing")

    monkeypatch.setattr(Page, "open", fail_once)
    assert len(database.query("SELECT power FROM readings")) == len(READINGS)


def test_a_paused_result_keeps_its_files(database, tables, monkeypatch):
    leases = []

    @contextmanager
    def lease_files(settings):
        leases.append(settings)
        yield
        leases.clear()

    monkeypatch.setattr("fluvial.stream_apps.checkpoints.opening.lease_files", lease_files)
    monkeypatch.setattr("fluvial.serving.sql.views.tables.LEASE_AFTER_SECONDS", 0)
    with database.stream("SELECT power FROM readings"):
        until(lambda: leases, 30)
    assert not leases


def test_catalogues_need_no_kafka_and_archives_keep_their_names(database, caplog):
    assert {"readings", "parts"} <= set(database.query("SHOW TABLES")["name"].to_pylist())
    assert "power" in database.query("DESCRIBE events_readings")["column_name"].to_pylist()
    assert '"raw:events_readings"' in caplog.text
    assert database.query('DESCRIBE "raw:events_readings"')["column_name"].to_pylist() == ["id"]


@pytest.mark.parametrize(
    ("grant", "readable", "rows"),
    [
        (Grant("views", tables=("all-views", "readings", "parts", "deployment-status")), set(), None),
        (Grant("other", tables=("table:Parts",)), {"parts"}, None),
        (Grant("any", tables=("all-tables",)), {"readings", "parts"}, len(READINGS)),
        (Grant("tenant", prefix="a/", tables=("all-tables",)), {"readings"}, len(READINGS) // 2),
    ],
)
def test_raw_rows_need_their_own_grant(database, catalog, tables, grant, readable, rows):
    access = ReadAccess(grant, series_by_id(catalog, ""), lambda: grant)
    options = Options(permissions=access.permissions)
    declared = describe_declaration(Settings(), catalog).visible_to(access).stored_tables
    shown = database.collect("SHOW TABLES", options)[0]["name"].to_pylist()
    for names in (shown, database.schemas(access.permissions), [table.name.lower() for table in declared]):
        assert {"readings", "parts"}.intersection(names) == readable
    if rows is None:
        with pytest.raises(ForbiddenTableError, match="--read table:readings"):
            database.collect("SELECT count(*) FROM readings", options)
    else:
        assert database.collect("SELECT count(*) AS n FROM readings", options)[0].to_pylist() == [{"n": rows}]


def test_saved_queries_and_macros_read_with_the_grants_of_their_caller(database, catalog, tables):
    def options_for(grant):
        return Options(permissions=ReadAccess(grant, series_by_id(catalog, ""), lambda: grant).permissions)

    tenant = options_for(Grant("tenant", prefix="a/", tables=("all-tables",)))
    assert len(database.collect("FROM old", tenant)[0]) == len(DEVICES) // 2
    other = options_for(Grant("other", tables=("all-views", "old", "doubled")))
    for statement in ("FROM old", "DESCRIBE old", "FROM of_meter('a/1')", "SELECT price_of(1)"):
        with pytest.raises(ForbiddenTableError, match="--read table:"):
            database.collect(statement, other)
    with pytest.raises(StatementError, match="readings does not exist"):
        database.collect("FROM first_of(readings)", other)
    assert "old" not in database.collect("SHOW TABLES", other)[0]["name"].to_pylist()
    assert "old" not in database.schemas(other.permissions)
    assert database.collect("WITH old AS (SELECT 1 AS n) FROM old", other)[0].to_pylist() == [{"n": 1}]


def test_saved_queries_are_listed_and_described_unless_they_fail(database, store, tables):
    shown = database.query("SHOW TABLES")["name"].to_pylist()
    assert {"old", "doubled", "all_types", "broken"}.intersection(shown) == {"old", "doubled", "all_types"}
    assert database.query("DESCRIBE doubled")["column_name"].to_pylist() == ["meter", "seen", "twice"]
    assert database.query("FROM all_types").schema == database.query("FROM typed").schema
    with pytest.raises(StatementError, match="no_such_column"):
        database.query("FROM broken")
    with pytest.raises(StatementError, match="did you mean doubled"):
        database.query("FROM doubld")
    grants = {mysql.KEY: Grant("engineers", tables=("all-tables",))}
    with mysql.serving(database, store, grants) as port, mysql.connect(port) as connection:
        assert ("old",) in mysql.fetch(connection, "SHOW TABLES")
        columns = [column[:2] for column in mysql.fetch(connection, "SHOW COLUMNS FROM old")]
        assert columns[1:] == [("is_old", "tinyint(1)"), ("n", "bigint")]
        assert list(mysql.fetch(connection, "SELECT scaled(`n`) FROM `old` LIMIT 1")) == [(2 * HOURS,)]
        assert len(mysql.fetch(connection, "SELECT twice FROM of_meter('a/1')")) == HOURS


def test_a_key_with_a_prefix_gets_only_the_raw_tables_that_it_names(tmp_path):
    (tmp_path / "tables.sql").write_text(DECLARATIONS)
    commands = Commands(environment(Settings(), FLUVIAL_WORKER__DECLARATIONS="tables.sql"), tmp_path)
    add = ("keys", "add", "--prefix", "a/", "--read")
    assert "table:" not in commands.run(*add, "all-views", "results").out
    assert "table:readings" in commands.run(*add, "all-tables", "rows").out
    assert "cannot restrict table:parts" in commands.run(*add, "table:parts", "parts", code=1).err


def test_money_is_a_decimal_over_the_mysql_protocol(database, store, tables):
    store_rows(tables["invoices"][0], [{"id": 1, "total": Decimal("19.90"), "serial": 10**30, "items": 3}])
    grants = {mysql.KEY: Grant("accountants", tables=("all-tables",))}
    digits = (
        "SELECT data_type, numeric_precision, numeric_scale FROM information_schema.columns WHERE column_name = 'total'"
    )
    with mysql.serving(database, store, grants) as port, mysql.connect(port) as connection:
        columns = [column[:2] for column in mysql.fetch(connection, "SHOW COLUMNS FROM invoices")]
        assert columns[1:] == [("total", "decimal(12,2)"), ("serial", "decimal(38,0)"), ("items", "bigint")]
        assert mysql.fetch(connection, digits) == [("decimal", 12, 2)]
        assert "`total` decimal(12,2)" in mysql.fetch(connection, "SHOW CREATE TABLE invoices")[0][1]
        [row] = mysql.fetch(connection, "SELECT sum(total), max(serial), sum(items) FROM invoices")
    assert list(map(repr, row)) == ["Decimal('19.90')", f"Decimal('{10**30}')", "3"]


@pytest.mark.extended
async def test_an_incomplete_column_is_a_warning(database, store, tables, caplog):
    database.query("SELECT power FROM readings")
    assert not caplog.messages
    database.query("SELECT note FROM readings")
    [warning] = caplog.messages
    assert "readings.note, which is complete after 1970" in warning

    grants = {mysql.KEY: Grant("engineers", tables=("all-tables",))}
    with ThreadPoolExecutor(2) as pool:
        async with api_client(api_app(sql_api(database, store, grants, pool))) as http:
            headers = {"Authorization": f"Bearer {mysql.KEY}"}
            response = await http.post("/v1/sql", json={"sql": "FROM readings"}, headers=headers)
    assert response.json()["warnings"] == [response.headers["Fluvial-Warning"]] == [warning]
    with mysql.serving(database, store, grants) as port, mysql.connect(port) as connection:
        mysql.fetch(connection, "SELECT note FROM readings")
        assert [message for *_, message in mysql.fetch(connection, "SHOW WARNINGS")] == [warning]
