"""Defaults, checks, enums, intervals and precisions give the rows that DuckDB's INSERT gives, on every way in."""

import json
import random
from datetime import timedelta
from functools import cache

import duckdb
import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from fluvial import Declaration, External
from fluvial.base.archive.events import event_row_format
from fluvial.base.formats.avro.intervals import format_interval, parse_interval
from fluvial.base.formats.avro.schema import StaticSchemas
from fluvial.base.formats.avro.sql_types import TOMBSTONE, parse_sql_type
from fluvial.base.formats.duckdb_connections import connect_duckdb
from fluvial.base.formats.quoting import quote_text
from fluvial.client.outbox import _json
from fluvial.deployment.changes.views.rewriting import copy_versions
from fluvial.errors import SettingsError
from fluvial.library.events import InvalidEventsError, encode_table_rows
from fluvial.producers.convert.privacy import topic_privacy_rules
from fluvial.settings import GatewaySettings
from fluvial.stream_apps.plan.views.table_schemas import table_schema
from fluvial.stream_apps.views.runtime.table_updates import open_table
from fluvial.stream_apps.views.tables.widening import can_widen
from fluvial.testing import run
from support.table_producers import NOW_MS, converter_of, import_file, read_back, validator_of
from support.table_rows import decode, records_of, rows_of, workspace, write

TYPE = "CREATE TYPE size AS ENUM ('small', 'it''s, (big)', 'NA');"
ORDERS = """CREATE TABLE t (
    id INT {key}, placed TIMESTAMP(3) NOT NULL, day DATE NOT NULL DEFAULT DATE '2026-01-01' + 1,
    size size DEFAULT 'NA', quantity INT NOT NULL DEFAULT 2 * 3 CHECK (quantity BETWEEN 1 AND 9),
    price DECIMAL(6, 2) DEFAULT -1.5, code TEXT DEFAULT '7' CHECK (code::INT < 10), wait INTERVAL DEFAULT '1 month 2 hours',
    CHECK (size < 'NA'::size OR price < 5), CHECK (wait < INTERVAL 60 DAY AND millisecond(placed) <> 0)
)"""
CHOICES = {
    "day": ["2026-03-01", "2026-03-02", None],
    "size": ["small", "it's, (big)", "NA", "huge", None],
    "quantity": [1, 5, 9, 10, None],
    "price": ["4.99", "5.00", None],
    "code": ["3", "9", "12", "x", None],
    "wait": ["3 days", "1 month -1 day 00:00:00.5", "90 minutes", "1 year", "soon", None],
}
TIMES = ["2026-03-01 10:00:01.2345", "2026-03-02 10:00:01.2344", "2026-03-01 10:00:59.9996", "1980-01-01 00:00:01"]
KINDS = {
    "changing": ORDERS.format(key="PRIMARY KEY"),
    "timestamp": ORDERS.format(key="") + " WITH (time = 'placed')",
    "date": ORDERS.format(key="") + " WITH (time = 'day', identity = 'id, day')",
    "neither": ORDERS.format(key=""),
}
all_kinds = pytest.mark.parametrize("kind", KINDS)


def read_table(text):
    [table] = Declaration.from_sql(text).tables
    return table


def generate_rows(seed):
    chance = random.Random(seed)
    return [
        {"id": number, "placed": chance.choice(TIMES)}
        | {name: chance.choice(values) for name, values in CHOICES.items() if chance.random() < 0.4}
        for number in range(150)
    ]


@cache
def insert_rows(seed):
    """Return a database with those of some random rows that it accepts, and these. Tests only read it."""
    rows = generate_rows(seed)
    database = connect_duckdb()
    database.execute(TYPE + KINDS["neither"])
    accepted = []
    for row in rows:
        values = ", ".join("NULL" if value is None else quote_text(str(value)) for value in row.values())
        try:
            database.execute(f"INSERT INTO t ({', '.join(row)}) VALUES ({values})")
        except duckdb.ConstraintException, duckdb.ConversionException:
            continue
        accepted.append(row)
    assert 30 < len(accepted) < len(rows) - 30
    return database, accepted


@all_kinds
def test_every_way_in_stores_what_duckdb_inserts(kind, tmp_path):
    table = read_table(KINDS[kind] + ";" + TYPE)
    rows = generate_rows(len(kind))
    database, accepted = insert_rows(len(kind))
    expected = database.sql("FROM t ORDER BY id").to_arrow_table().to_pylist()
    lines = [json.dumps(row).encode() for row in rows]
    (tmp_path / "rows.ndjson").write_bytes(b"\n".join(lines))
    validator = validator_of(table)
    validator.warm_up()
    for batch in (
        validator.from_objects(rows, NOW_MS),
        encode_table_rows(accepted, table_schema(table), 1),
        import_file(table, tmp_path / "rows.ndjson"),
        converter_of(table, External("s")).convert(records_of(lines)).events,
    ):
        assert len(batch.values) == len(expected)
        assert read_back(table, batch) == expected
    without_null = {row["id"]: line for row, line in zip(rows, lines, strict=True) if None not in row.values()}
    batch = validator.from_json_lines(b"\n".join(without_null.values()), NOW_MS)
    assert read_back(table, batch) == [row for row in expected if row["id"] in without_null]
    assert validator.from_json_lines(b"\n".join(lines), NOW_MS) is None


@all_kinds
def test_views_equal_duckdb(kind):
    selects = [
        "SELECT day, count(*) AS n, min(size) AS least, max(wait) AS longest, max(placed + wait) AS due FROM t GROUP BY ALL",
        "SELECT time_bucket(INTERVAL 1 DAY, day) AS start, count(*) AS n, sum(quantity) AS total FROM t GROUP BY ALL",
        "SELECT id, rank() OVER (ORDER BY size) AS place FROM t WHERE size <> 'small'::size",
        "SELECT size, count(DISTINCT wait) AS waits FROM t GROUP BY size",
    ]
    database, accepted = insert_rows(7)
    views = "".join(f"; CREATE MATERIALIZED VIEW v{number} AS {select}" for number, select in enumerate(selects))
    tables = run(Declaration.from_sql(TYPE + KINDS[kind] + views), {"t": accepted}).tables
    for number, select in enumerate(selects):
        expected = database.sql(select).to_arrow_table().to_pylist()
        assert sorted(tables[f"v{number}"], key=str) == sorted(expected, key=str)


def test_equal_rows_of_a_table_without_key_and_time_all_count():
    declaration = Declaration.from_sql(
        "CREATE TABLE t (a TEXT); CREATE MATERIALIZED VIEW v AS SELECT count(*) AS n FROM t"
    )
    assert run(declaration, {"t": [{"a": "x"}, {"a": "x"}, {}]}).tables["v"] == [{"n": 3}]


@pytest.mark.extended
@pytest.mark.parametrize(
    ("sql_type", "default", "in_duckdb"),
    [
        ("BOOLEAN", "false", None),
        ("UBIGINT", "18446744073709551615", None),
        ("DECIMAL(38, 10)", "-1234567890123456789012345678.0123456789", None),
        ("FLOAT", "0.1", None),
        ("TEXT", "''", None),
        ("TEXT", "upper('ä') || '{}::jsonb'", None),
        ("UUID", "'00000000-0000-0000-0000-00000000000A'", None),
        ("TIME", "'10:00:00.5'", None),
        ("TIMESTAMP", "'1960-01-01 10:00'", None),
        ("TIMESTAMPTZ", "'2026-01-01 10:00:00+02'::timestamp with time zone", None),
        ("JSON", """'{"a": 1}'::jsonb""", """'{"a": 1}'"""),
        ("BLOB", r"'\x00ff'::bytea", r"'\x00\xFF'"),
        ("TEXT[]", "'{}'::text[]", "[]"),
        ("TEXT[]", """'{a,"b, c",NULL}'""", "['a', 'b, c', NULL]"),
        ("DATE[]", "[]", None),
        ("STRUCT(a INT, b DOUBLE[])", "{a: 1, b: [0.5]}", None),
        ("MAP(TEXT, INT)", "MAP {'a': 1}", None),
    ],
)
def test_default_replaces_an_absent_column_but_not_null(sql_type, default, in_duckdb, tmp_path):
    table = read_table(f"CREATE TABLE t (id INT, a {sql_type} DEFAULT {default})")
    schema = table_schema(table)
    query = f"SELECT 1 AS id, ({in_duckdb or default})::{sql_type} AS a"
    [row] = connect_duckdb().sql(query).to_arrow_table().to_pylist(maps_as_pydicts="strict")
    null_row = {"id": 2, "a": None}
    lines = [b'{"id": 1}', b'{"id": 2, "a": null}']
    (tmp_path / "rows.csv").write_text("id,other\n1,x\n")
    (tmp_path / "rows.ndjson").write_bytes(b"\n".join(lines))
    older = table_schema(read_table("CREATE TABLE t (id INT)"))
    assert rows_of(table, decode(table, write(older, [{"id": 1}]), writer=older)) == [row]
    assert read_back(table, encode_table_rows(pa.table({"id": [1]}), schema, 1)) == [row]
    assert read_back(table, import_file(table, tmp_path / "rows.csv")) == [row]
    for batch in (
        encode_table_rows([{"id": 1}, null_row], schema, 1),
        import_file(table, tmp_path / "rows.ndjson"),
        converter_of(table, External("s")).convert(records_of(lines)).events,
    ):
        assert read_back(table, batch) == [row, null_row]


def test_records_of_another_producer_are_checked_and_rounded():
    table = read_table(
        """CREATE TABLE t (id INT CHECK (id > 0), size ENUM('a'), wait INTERVAL, seen TIMESTAMPTZ(0))
        WITH (time = 'seen')"""
    )
    types = {
        "id": "int",
        "size": "string",
        "wait": "string",
        "seen": {"type": "long", "logicalType": "timestamp-micros"},
    }
    writer = {"type": "record", "name": "t", "fields": [{"name": name, "type": one} for name, one in types.items()]}
    row = {"id": 1, "size": "a", "wait": "PT1H", "seen": 1_500_000}
    events = decode(
        table, write(writer, [row, row | {"id": 0}, row | {"size": "b"}, row | {"wait": "1"}]), writer=writer
    )
    assert [error.error_type for error in events.errors] == ["FailedCheck", "InvalidField", "InvalidField"]
    assert events.errors[0].message == "the row fails CHECK (id > 0)"
    [stored] = rows_of(table, events)
    assert stored["seen"].timestamp() == 2


def test_deletions_pass_checks_and_take_no_default_version():
    table = read_table(
        """CREATE TABLE t (id INT PRIMARY KEY, v INT DEFAULT 1, gone BOOLEAN DEFAULT false, a INT CHECK (a IS NOT NULL))
        WITH (version = 'v', deleted = 'gone')"""
    )
    schema = table_schema(table)
    values = encode_table_rows([{"id": 1, TOMBSTONE: True}, {"id": 1, "gone": True}], schema, 1).values.tolist()
    assert [row["v"] for row in rows_of(table, decode(table, [*values, None], [b"1"] * 3))] == [None] * 3
    assert "needs its own version" in table.warnings[0].text
    with pytest.raises(InvalidEventsError, match=r"a: fails CHECK \(a IS NOT NULL\)"):
        encode_table_rows([{"id": 1}], schema, 1)


def test_value_that_a_database_leaves_out_of_a_change_passes():
    table = read_table(
        "CREATE TABLE t (id INT PRIMARY KEY, a TEXT CHECK (a IS NOT NULL)) WITH (external = 's', format = 'debezium')"
    )
    changes = [
        {"op": "u", "after": {"id": 1, "a": value}, "source": {"connector": "postgresql", "lsn": 5, "ts_ms": 1}}
        for value in ("__debezium_unavailable_value", None)
    ]
    conversion = converter_of(table, table.source).convert(records_of([json.dumps(one).encode() for one in changes]))
    assert [(error.row, error.message) for error in conversion.errors] == [(1, "field a: fails CHECK (a IS NOT NULL)")]
    assert decode(table, conversion.events.values.tolist()).ok.tolist() == [True]


def test_change_from_before_a_column_was_added_gets_its_default():
    table = read_table(
        "CREATE TABLE t (id INT PRIMARY KEY, a INT DEFAULT 3) WITH (external = 's', format = 'debezium')"
    )
    changes = [
        {"op": "c", "after": row, "source": {"connector": "postgresql", "lsn": 5, "ts_ms": 1}}
        for row in ({"id": 1}, {"id": 2, "a": None})
    ]
    conversion = converter_of(table, table.source).convert(records_of([json.dumps(one).encode() for one in changes]))
    assert read_back(table, conversion.events) == [{"id": 1, "a": 3}, {"id": 2, "a": None}]


def test_rebuild_drops_the_stored_rows_that_fail_a_new_check():
    source, target = (
        open_table(read_table(f"CREATE TABLE t (id INT PRIMARY KEY, a INT {check})"), workspace(), 0)
        for check in ("", "CHECK (a > 0 AND a IS NOT NULL)")
    )
    rows = [{"id": 1, "a": 1}, {"id": 2, "a": -1}, {"id": 3, TOMBSTONE: True}]
    source.apply(pa.Table.from_pylist(rows, source.schema), np.arange(3))
    copy_versions(source, target)
    assert sorted(key for part in target.store.scan() for key in part["id"].to_pylist()) == [1, 3]


@pytest.mark.parametrize(("dropped", "problem"), [("t:a", "to its replacement"), ("t:b", "is NOT NULL")])
def test_private_field_cannot_have_a_constraint_that_its_replacement_breaks(dropped, problem):
    schema = table_schema(read_table("CREATE TABLE t (a TEXT CHECK (a ~ '@'), b TEXT NOT NULL DEFAULT '')"))
    with pytest.raises(SettingsError, match=problem):
        topic_privacy_rules(GatewaySettings(dropped_fields=dropped), "t", schema, "")


def test_enum_can_get_further_labels():
    two, three = map(parse_sql_type, ["ENUM('a', 'c')", "ENUM('a', 'b', 'c')"])
    assert can_widen(two, three)
    assert not can_widen(three, two)


def test_intervals_and_enums_survive_an_archive(tmp_path):
    table = read_table("CREATE TABLE t (size ENUM('NA', ''), wait INTERVAL)")
    schema = table_schema(table)
    waits = pa.array([pa.MonthDayNano([1, -2, 3_000]), None])
    batch = encode_table_rows(pa.table({"size": ["NA", ""], "wait": waits}), schema, 1)
    archived = event_row_format(schema, StaticSchemas({1: schema})).make(
        records_of(batch.values.tolist()), np.ones(2, bool)
    )
    pq.write_table(pa.table(archived).select(["size", "wait"]), tmp_path / "rows.parquet")
    rows = read_back(table, import_file(table, tmp_path / "rows.parquet"))
    assert rows == [{"size": "NA", "wait": waits[0].as_py()}, {"size": "", "wait": None}]
    row = {"wait": timedelta(days=2, microseconds=5)}
    rows = read_back(table, encode_table_rows([row, json.loads(_json(row))], schema, 1))
    assert [tuple(row["wait"]) for row in rows] == [(0, 2, 5_000)] * 2


@pytest.mark.parametrize(
    ("text", "parts"),
    [
        ("1 year 2 mons -3 days +04:05:06.5", (14, -3, 14_706_500_000)),
        ("-00:30:00", (0, 0, -1_800_000_000)),
        ("P1Y2M3DT4H5M6.78S", (14, 3, 14_706_780_000)),
        ("-P2W", (0, -14, 0)),
        ("PT0S", (0, 0, 0)),
        ("1.5 Hours", (0, 0, 5_400_000_000)),
    ],
)
def test_interval_is_read_in_each_notation(text, parts):
    assert parse_interval(text) == parts
    assert parse_interval(format_interval(parse_interval(text))) == parts


@pytest.mark.parametrize(
    "text", ["", "P", "PT", "60", "1.5 days", "1 day ago", "1:99", "PT0.0000001S", "9999999 hours"]
)
def test_unclear_interval_is_refused(text):
    with pytest.raises(ValueError, match=f"(?i)^{text}$"):
        parse_interval(text)
