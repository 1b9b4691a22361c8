"""INSERT and DELETE of `fluvial sql` change tables as in DuckDB. Kafka is replaced by tables in memory."""

import io
import json
import random
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractAsyncContextManager, nullcontext
from unittest import mock

import numpy as np
import pyarrow as pa
import pymysql
import pytest

from fluvial.base.formats.duckdb_connections import connect_duckdb
from fluvial.base.transport.row_headers import RESET_HEADER
from fluvial.base.web.keys import Grant
from fluvial.errors import CheckpointError, PublishError
from fluvial.operations.writing import table_writer
from fluvial.serving.api.app import api_app
from fluvial.serving.sql import Database
from fluvial.serving.sql.views.tables import StoredTableSource
from fluvial.settings import Settings, WorkerSettings
from fluvial.stream_apps.plan.loading import load_catalog, read_files
from fluvial.stream_apps.views.deployment.table_reader import PendingRead, TablePartition
from fluvial.stream_apps.views.runtime.table_updates import open_table
from fluvial.stream_apps.views.tables.completeness import TableLacks
from fluvial.stream_apps.views.tables.decoding import events_to_arrow
from fluvial.stream_apps.views.tables.sender_columns import RESETS_VERSION
from support import mysql
from support.api import api_client
from support.commands import Commands, environment
from support.sql_tables import sql_api
from support.table_rows import COLUMNS, ROWS, decode, rows_of, workspace

LINES = 'lines ("order" INTEGER, item VARCHAR, price DECIMAL(6, 2), PRIMARY KEY ("order", item))'
ORDERS = """orders (
    id INTEGER PRIMARY KEY, stage stage NOT NULL DEFAULT 'new', price DECIMAL(6, 2) DEFAULT 1.5 CHECK (price > 0),
    note VARCHAR DEFAULT 'it''s', tags VARCHAR[] DEFAULT ['a, b', 'NULL', ''], term INTERVAL DEFAULT INTERVAL 1 MONTH,
    due TIMESTAMPTZ DEFAULT '2026-03-01 12:00:00.000001+00', code BLOB DEFAULT '\\x00', extra JSON DEFAULT '{"a":1}',
    CHECK (stage = 'new' OR price IS NOT NULL)
)"""
ALL_TYPES = ", ".join(f"{column.name} {column.type}" for column in COLUMNS)
DECLARATIONS = f"""
CREATE TABLE readings (meter VARCHAR NOT NULL, seen TIMESTAMPTZ NOT NULL, power DOUBLE)
WITH (key = 'meter', time = 'seen', identity = 'meter, seen');
CREATE TABLE {LINES};
CREATE TABLE Meters (meter VARCHAR PRIMARY KEY, revision INTEGER NOT NULL, building VARCHAR NOT NULL, gone BOOLEAN)
WITH (version = 'revision', deleted = 'gone');
CREATE TABLE accounts (id HUGEINT PRIMARY KEY, revision DATE) WITH (version = 'id, revision');
CREATE TABLE places (id INTEGER PRIMARY KEY, changed TIMESTAMPTZ NOT NULL, turn INTEGER NOT NULL)
WITH (version = 'changed, turn');
CREATE TABLE series (id INTEGER PRIMARY KEY);
CREATE TABLE typed (id INTEGER PRIMARY KEY, {ALL_TYPES});
CREATE TABLE uplinks (id INTEGER PRIMARY KEY, hotspots STRUCT(rssi INTEGER)[]);
CREATE TABLE lenient (id INTEGER PRIMARY KEY, hotspots STRUCT(rssi INTEGER)[]) WITH (unknown_fields = 'ignore');
CREATE TYPE stage AS ENUM ('new', 'paid');
CREATE TABLE {ORDERS};
CREATE TABLE copied (id INTEGER PRIMARY KEY) WITH (external = 'shop.items');
CREATE MACRO gross(net) AS net * 1.2;
CREATE VIEW dear AS FROM lines WHERE price > 10;
CREATE MATERIALIZED VIEW peaks AS SELECT meter, max(power) AS peak FROM readings GROUP BY meter;
"""


class MemoryPublisher(AbstractAsyncContextManager):
    """Applies records to the tables at once. ``records`` has all, decoded."""

    fatal = None

    def __init__(self, catalog):
        shared = workspace()
        self.tables = {name: open_table(table, shared, 0) for name, table in catalog.tables.items()}
        self.records = []

    async def __aexit__(self, *_):
        pass

    async def publish(self, topic, keys, values, headers):
        stored = self.tables[topic]
        events = decode(stored.declared, values.tolist(), keys.tolist())
        rows = np.arange(len(values))
        records = events_to_arrow(stored.declared, events, rows, stored.schema)
        if headers:
            records = records.append_column(RESETS_VERSION, [headers[RESET_HEADER].length >= 0])
        stored.apply(records, len(self.records) + rows)
        self.records += rows_of(stored.declared, events)

    async def flush(self):
        pass


class MemoryReader:
    """Stands for the `StoredTableReader` of a table with one partition."""

    def __init__(self, table):
        self._table = table

    def read(self):
        return {0: TablePartition(self._table.fork(), 0)}

    def begin_read(self):
        partitions = self.read()
        return PendingRead(self._table.declared.name == "readings", 0, lambda: partitions)


@pytest.fixture(scope="module")
def settings(tmp_path_factory):
    path = tmp_path_factory.mktemp("declarations") / "views.sql"
    path.write_text(DECLARATIONS)
    return Settings(worker=WorkerSettings(declarations=str(path), shipped=False))


@pytest.fixture(scope="module")
def catalog(settings):
    return load_catalog(settings)


@pytest.fixture(scope="module")
def database(shared_store, settings, catalog):
    with Database(None, settings, catalog, store=shared_store) as database:
        yield database


@pytest.fixture
def kafka(catalog, monkeypatch):
    publisher = MemoryPublisher(catalog)
    registry = mock.Mock(**{"schema_id.return_value": 1})
    monkeypatch.setattr(table_writer, "open_publisher", lambda *_, **__: publisher)
    monkeypatch.setattr(table_writer, "open_registry", lambda _: nullcontext(registry))
    monkeypatch.setattr(
        table_writer, "StoredTableReader", lambda *args: nullcontext(MemoryReader(publisher.tables[args[-1]]))
    )
    monkeypatch.setattr(table_writer, "partition_counts", lambda *_: {})
    monkeypatch.setattr(table_writer, "claim_pseudonym_keys", lambda *_: None)
    monkeypatch.setattr(table_writer, "event_clock", lambda *_: lambda: 1_800_000_000_000)
    monkeypatch.setattr(
        StoredTableSource, "_read", lambda source, _: ([publisher.tables[source._name]], TableLacks(source._name))
    )
    return publisher


@pytest.fixture
def commands(kafka, database, settings, catalog, tmp_path, monkeypatch):
    monkeypatch.setattr("fluvial.serving.sql.connect", lambda *_: nullcontext(database))
    # That database has its sandbox, so another one would only be started and killed.
    monkeypatch.setattr("fluvial.serving.sandbox_start.starting_sandbox_early", nullcontext)
    monkeypatch.setattr("fluvial.cli.sql_catalog.read_applied_declarations", read_files)
    monkeypatch.setattr("fluvial.cli.sql_catalog.plan_declarations", lambda *_: catalog)
    return Commands(environment(settings), tmp_path)


@pytest.fixture
def select(database):
    return lambda statement: [tuple(row.values()) for row in database.query(statement).to_pylist()]


def random_statement(rng):
    order = rng.randrange(4)
    item = rng.choice(["tea", "rum", "it''s; --"])
    price = rng.choice(["NULL", "DEFAULT", "1.005", "'7'", f"{order} * 2.5"])
    return rng.choice(
        [
            f"INSERT OR REPLACE INTO lines VALUES ({order}, '{item}', {price}), ({order + 1}, 17, 1e2)",
            f"insert or replace into main.LINES (price, item, \"order\") values ({price}, '{item}', '{order}')",
            f"INSERT OR REPLACE INTO lines BY NAME SELECT 3 AS price, '{item}' AS item, {order} AS \"order\"",
            "INSERT OR REPLACE INTO lines (SELECT * REPLACE (price / 3 AS price) FROM lines WHERE item = 'tea')",
            f"INSERT OR REPLACE INTO lines VALUES ({order}, 'sum', (SELECT count(*) FROM lines))",
            f"WITH delete AS (SELECT {order} AS n) INSERT OR REPLACE INTO lines SELECT n, 'cte', n FROM delete",
            f"DELETE FROM lines WHERE \"order\" = {order} AND item = '{item}'",
            "DELETE FROM lines AS l WHERE l.price > (SELECT avg(price) FROM lines) -- dear ones",
            f'DELETE FROM lines USING range({order}) AS r(item), range(2) WHERE lines."order" = r.item',
            f'WITH chosen AS (SELECT {order} AS n) DELETE FROM lines l WHERE "order" IN (FROM chosen) AND price IS NULL',
        ]
    )


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(2))
def test_statements_change_a_table_as_in_duckdb(commands, select, seed):
    rng = random.Random(seed)
    reference = connect_duckdb(setup=f"CREATE TABLE {LINES}")
    for _ in range(5):
        statements = [random_statement(rng) for _ in range(5)]
        counts = [reference.execute(statement).fetchall()[0][0] for statement in statements]
        printed = commands.run("sql", "--accept-data-loss", "\n;".join(statements)).out
        assert [int(line.split()[0]) for line in printed.splitlines()] == counts, statements
        assert select("FROM lines ORDER BY ALL") == reference.sql("FROM lines ORDER BY ALL").fetchall(), statements


def test_values_of_all_types_stay_exact(commands, kafka, database):
    rows = [{"id": number, **row} for number, row in enumerate(ROWS)]
    names = [column.name for column in COLUMNS if column.type != "HUGEINT"]
    source = pa.Table.from_pylist(rows, kafka.tables["typed"].schema).select(list(rows[0]))
    with mock.patch.object(database, "collect", return_value=(source, "UTC")):
        commands.run("sql", "INSERT INTO typed FROM somewhere")
    assert [{name: record[name] for name in rows[0]} for record in kafka.records] == rows
    commands.run("sql", f"INSERT INTO typed BY NAME SELECT id + 3 AS id, {', '.join(names)} FROM typed ORDER BY id")
    assert [[record[name] for name in names] for record in kafka.records[3:]] == [
        [row[name] for name in names] for row in rows
    ]


def test_defaults_apply_as_in_duckdb_and_checks_spare_deletions(commands, select):
    script = """
    INSERT INTO orders (id) VALUES (1), (2);
    INSERT INTO orders (id, stage, price, note) VALUES (3, DEFAULT, NULL, NULL), (4, 'paid', DEFAULT, DEFAULT);
    INSERT INTO orders BY NAME SELECT id + 10 AS id, stage, term * 2 AS term FROM orders;
    DELETE FROM orders WHERE id IN (2, 14);
    """
    commands.run("sql", "--accept-data-loss", script, "--zone", "Asia/Tokyo")
    reference = connect_duckdb(setup=f"CREATE TYPE stage AS ENUM ('new', 'paid'); CREATE TABLE {ORDERS}; {script}")
    as_texts = "SELECT COLUMNS(*)::VARCHAR FROM orders ORDER BY ALL"
    assert select(as_texts) == reference.sql(as_texts).fetchall()


def test_events_count_once_and_have_the_zone_of_the_statement(commands, select):
    insert = "INSERT INTO readings VALUES ('m1', '2026-03-01 13:00', 2), ('', '1970-01-01T00:00:00Z', 'nan');"
    printed = commands.run("sql", insert * 2, "--zone", "Europe/Berlin")
    assert printed.out == "2 rows inserted into readings\n0 rows inserted into readings\n"
    assert "2 rows ignored by readings (row 1, row 2): an earlier event has the same identity" in printed.err
    assert select("SELECT meter, seen::VARCHAR, power::VARCHAR FROM readings ORDER BY seen") == [
        ("", "1970-01-01 00:00:00+00", "nan"),
        ("m1", "2026-03-01 12:00:00+00", "2.0"),
    ]


def test_count_leaves_out_the_outdated_versions_of_random_statements(commands, monkeypatch):
    monkeypatch.setattr(table_writer, "CHUNK_ROWS", 4)
    rng = random.Random(1)
    newest_revisions = {}
    for step in range(6):
        rows = [(rng.choice("abc"), rng.randrange(step + 3), "north") for _ in range(6)]
        effective_rows = 0
        for meter, revision, _ in rows:
            if revision >= newest_revisions.get(meter, 0):
                newest_revisions[meter] = revision
                effective_rows += 1
        insert = f"INSERT INTO meters (meter, revision, building) VALUES {', '.join(map(str, rows))}"
        printed = commands.run(
            "sql", "--accept-data-loss", f"{insert}; DELETE FROM meters WHERE meter = '{rng.choice('abc')}'"
        )
        assert int(printed.out.split()[0]) == effective_rows
        assert ("greater version (revision)" in printed.err) == (effective_rows < len(rows))


def test_insert_warns_if_it_cannot_read_the_table(commands, kafka, monkeypatch):
    monkeypatch.setattr(MemoryReader, "read", mock.Mock(side_effect=CheckpointError("no permission")))
    printed = commands.run("sql", "INSERT INTO readings VALUES ('m1', '2026-03-01', 2)")
    assert "cannot check whether readings ignores any of the rows: no permission" in printed.err
    assert len(kafka.records) == 1


def test_insert_of_values_needs_no_cassandra(commands, kafka, monkeypatch):
    monkeypatch.setattr("fluvial.serving.sql.connect", mock.Mock(side_effect=AssertionError))
    commands.run("sql", "INSERT INTO readings VALUES ('m1', '2026-03-01', 2)")
    assert len(kafka.records) == 1


def test_a_deletion_wins_over_the_current_version_and_older_ones(commands, select):
    commands.run(
        "sql", "INSERT INTO meters VALUES ('a', 9, 'north', NULL), ('b', 9, 'south', false), ('c', 1, 'x', true)"
    )
    assert (
        commands.run("sql", "--accept-data-loss", "DELETE FROM meters WHERE building = 'north'").out
        == "1 row deleted from Meters\n"
    )
    commands.run("sql", "INSERT INTO meters (meter, revision, building) VALUES ('a', 8, 'late')")
    assert select("SELECT meter FROM meters") == [("b",)]
    commands.run("sql", "INSERT INTO meters (meter, revision, building) VALUES ('a', 9, 'back')")
    assert commands.run("sql", "--accept-data-loss", "DELETE FROM meters; DELETE FROM meters").out.split()[::5] == [
        "2",
        "0",
    ]


def test_rows_with_wide_keys_and_null_versions_are_deleted(commands, select):
    commands.run(
        "sql",
        "--accept-data-loss",
        f"INSERT INTO accounts VALUES ({10**30}, '2999-01-01'), (1, NULL); DELETE FROM accounts",
    )
    assert select("FROM accounts") == []


def test_a_table_that_another_hides_is_the_one_that_is_read(commands, select):
    commands.run(
        "sql", "--accept-data-loss", "INSERT INTO series VALUES (1), (2); DELETE FROM series WHERE series.id = 1"
    )
    assert select('FROM "raw:series"') == [(2,)]


def test_a_pseudonym_is_not_replaced_again_by_a_deletion(commands, select, tmp_path):
    commands.environment |= {
        "FLUVIAL_GATEWAY__PSEUDONYMS": "Meters:meter",
        "FLUVIAL_GATEWAY__PSEUDONYM_KEYS": str(tmp_path / "keys"),
    }
    commands.run("sql", "INSERT INTO meters VALUES ('ada', 1, 'north', NULL)")
    [(pseudonym,)] = select("SELECT meter FROM meters")
    assert pseudonym != "ada"
    commands.run("sql", "--accept-data-loss", "DELETE FROM meters")
    assert select("FROM meters") == []


def test_statements_can_use_macros_and_saved_queries(commands, select):
    commands.run("sql", "INSERT INTO lines VALUES (1, 'tea', gross(5)), (2, 'rum', gross(10))")
    commands.run("sql", "--accept-data-loss", "DELETE FROM lines WHERE item IN (SELECT item FROM dear)")
    assert select("SELECT item, price::INTEGER FROM lines") == [("tea", 6)]


def test_a_table_can_ignore_further_members(commands, select):
    commands.run("sql", "INSERT INTO lenient VALUES (1, [{'rssi': 1, 'snr': 2}])")
    commands.run("sql", "INSERT INTO uplinks VALUES (1, [{'RSSI': 1}]), (2, [row(2)]), (3, NULL)")
    commands.run("sql", "INSERT INTO uplinks VALUES (4, '[{rssi: 4}]')")
    assert select("SELECT sum(hotspots[1].rssi) FROM (FROM lenient UNION ALL FROM uplinks)") == [(8,)]


VALID = "INSERT INTO readings VALUES ('m1', '2026-03-01', 1)"


@pytest.mark.extended
@pytest.mark.parametrize(
    ("statement", "message"),
    [
        (f"{VALID}, (NULL, '2026-03-01', 2)", "row 2: meter: missing"),
        (f"{VALID}, ('m2', '2099-01-01', 2)", "row 2: seen: more than"),
        (f"{VALID}, ('m2', 'infinity', 2)", "row 2: seen: "),
        (f"{VALID}, (repeat('x', 1000000), '2026-03-01', 2)", "row 2: larger than"),
        (f"{VALID}, ('m2', '2026-03-01', 'high')", "Could not convert string 'high' to DOUBLE"),
        ("INSERT INTO lines SELECT nullif(range, 69999), 'tea', 1 FROM range(70000)", "row 70000: order: missing"),
        ("INSERT INTO orders (id, price) VALUES (1, 1), (2, 0)", "row 2: price: fails CHECK"),
        ("INSERT INTO orders (id, stage, price) SELECT 1, 'paid', NULL", "row 1: stage: fails CHECK"),
        ("INSERT INTO orders (id, stage) VALUES (1, NULL)", "row 1: stage: missing"),
        ("INSERT INTO orders (id, stage) VALUES (1, 'lost')", "Could not convert string 'lost'"),
        ("INSERT INTO lines DEFAULT VALUES", "row 1: order: missing"),
        ("INSERT INTO readings VALUES (1)", "the columns of readings are meter VARCHAR, seen"),
        ("INSERT INTO readings (metre) VALUES (1)", 'Did you mean: "meter"'),
        ("INSERT INTO readings BY NAME SELECT 1 AS watts", 'does not have a column with name "watts"'),
        ("INSERT INTO uplinks VALUES (1, [{'rssi': 1, 'snr': 2}])", "row 1: unknown field hotspots[].snr (declare it"),
        ("INSERT INTO uplinks SELECT 1, [{'rssi': 1, 'snr': 2}]", "unknown_fields = 'ignore'"),
        ("INSERT INTO series FROM read_csv('rows.csv')", "is not allowed"),
        ("INSERT INTO series VALUES ((FROM read_csv('rows.csv')))", "disabled"),
        ("INSERT INTO series VALUES ((FROM nowhere))", "there is no table or view nowhere"),
        ("DELETE FROM lines WHERE prize > 1", 'Error: Referenced column "prize"'),
        # The form of all statements is checked before the first runs.
        (f"{VALID};\nINSERT INTO lines VALUSE (1)", 'line 2, column 19: syntax error at or near "VALUSE"'),
        (f"{VALID}; INSERT INTO reading VALUES (1)", "did you mean readings?"),
        (f"{VALID}; INSERT INTO peaks VALUES ('a', 1)", "write to what it reads: readings"),
        (f"{VALID}; DELETE FROM dear", "dear is a view"),
        (f"{VALID}; DELETE FROM copied", "a copy of the external topic shop.items"),
        (f"{VALID}; UPDATE lines SET price = 1", "SELECT * REPLACE"),
        (f"{VALID}; WITH a AS (SELECT 1) UPDATE lines SET price = 1", "SELECT * REPLACE"),
        (f"{VALID} RETURNING *", "RETURNING is not supported"),
        (f"{VALID}; DELETE FROM lines RETURNING *", "RETURNING is not supported"),
        (f"{VALID} ON CONFLICT DO NOTHING", "ON CONFLICT is not supported"),
        ("INSERT OR IGNORE INTO series VALUES (1)", "OR IGNORE is not supported"),
        (f"BEGIN; {VALID}; ROLLBACK", "there are no transactions"),
        (f"{VALID}; DROP TABLE lines", "`fluvial apply`"),
        (f"{VALID}; SELECT '\udcff'", "not valid UTF-8"),
    ],
)
def test_a_mistake_writes_nothing(commands, kafka, statement, message):
    printed = commands.run("sql", statement, code=1)
    assert message in printed.err
    assert "Try: " in printed.err
    assert (printed.out, kafka.records) == ("", [])


def test_a_script_stops_at_the_first_failure(commands, select, monkeypatch):
    script = "INSERT INTO series VALUES (1);\n\nINSERT INTO series VALUES (NULL);\nINSERT INTO series VALUES (3);"
    monkeypatch.setattr("sys.stdin", io.StringIO(script))
    printed = commands.run("sql", code=1)
    assert printed.out == "1 row inserted into series\n"
    assert "statement 2, from line 3: row 1: id: missing" in printed.err
    assert select('FROM "raw:series"') == [(1,)]


def test_counts_stay_out_of_the_output_for_programs(commands, kafka):
    printed = commands.run("sql", f'{VALID}; SELECT meter AS "delete" FROM readings', "--format", "json")
    assert json.loads(printed.out) == {"delete": "m1"}
    assert printed.err == "1 row inserted into readings\n"
    for script in (VALID, f"{VALID}; SELECT 1; SELECT 2"):
        assert "one query" in commands.run("sql", script, "--output", "rows.csv", code=1).err
    assert len(kafka.records) == 1


def test_the_prompt_writes_again_after_kafka_has_failed(commands, kafka, monkeypatch):
    terminal = io.StringIO(f"{VALID};\n{VALID}\n;\nSELECT count(*) AS n FROM readings;\n")
    monkeypatch.setattr(terminal, "isatty", lambda: True)
    monkeypatch.setattr("sys.stdin", terminal)
    monkeypatch.setattr(kafka, "flush", mock.AsyncMock(side_effect=[PublishError("no broker answers"), None]))
    printed = commands.run("sql")
    assert "some rows may have been written" in printed.err
    assert printed.out.count("0 rows inserted") == 1  # the first attempt has reached the table
    assert printed.out.endswith("n\n1\nsql> ")


@pytest.mark.extended
@pytest.mark.parametrize("statement", [VALID, "DELETE FROM readings", "WITH a AS (SELECT 1) INSERT INTO series FROM a"])
async def test_the_api_and_the_mysql_protocol_only_read(database, store, kafka, statement):
    grant = Grant("admins", tables=("all-tables",))
    with (
        mysql.serving(database, store, {mysql.KEY: grant}) as port,
        mysql.connect(port) as connection,
        pytest.raises(pymysql.Error, match=r"can only read.*`fluvial sql`"),
    ):
        mysql.fetch(connection, statement)
    with ThreadPoolExecutor(2) as pool:
        async with api_client(api_app(sql_api(database, store, {"key": grant}, pool))) as client:
            answer = await client.post("/v1/sql", json={"sql": statement}, headers={"Authorization": "Bearer key"})
    assert answer.status_code == 400
    assert "`fluvial sql`" in answer.text
    assert kafka.records == []


def test_deletion_frees_only_the_keys_with_versions_in_the_future(commands, select):
    commands.run(
        "sql",
        "--accept-data-loss",
        "INSERT INTO places VALUES (1, '2962-01-01', 1), (2, '2020-01-01', 1); DELETE FROM places",
    )

    commands.run("sql", "INSERT INTO places VALUES (1, '2019-01-01', 2), (2, '2019-01-01', 2), (1, '2018-01-01', 3)")

    assert select("SELECT id, turn FROM places") == [(1, 2)]
