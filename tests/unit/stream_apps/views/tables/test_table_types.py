"""What other producers write to a SQL table reaches its views without loss, or is an error of that record alone."""

import math
from dataclasses import replace
from datetime import date, datetime, time
from decimal import Decimal

import numpy as np
import pyarrow as pa
import pytest

from fluvial.base.formats.avro.decoder import Decoder
from fluvial.base.formats.avro.encoder import Encoder
from fluvial.base.formats.avro.schema import StaticSchemas
from fluvial.base.formats.avro.sql_types import TOMBSTONE, parse_sql_type
from fluvial.base.formats.avro.tables import TableRules
from fluvial.errors import SchemaError
from fluvial.stream_apps.declare.sql.definitions import SqlColumn
from fluvial.stream_apps.declare.topic_tables import schema_columns
from fluvial.stream_apps.plan.views.nodes import SIGN
from fluvial.stream_apps.plan.views.table_schemas import table_schema
from fluvial.stream_apps.views.runtime.table_updates import open_table
from fluvial.stream_apps.views.tables.decoding import events_to_arrow
from support.table_rows import (
    AN_UUID,
    COLUMNS,
    EVENT_TIME,
    MOMENT,
    ROWS,
    SCALARS,
    decode,
    records_of,
    rows_of,
    table_of,
    workspace,
    write,
)


def writer_of(avro_type, name="v"):
    return {"type": "record", "name": "t", "fields": [{"name": name, "type": avro_type}]}


def decimal_of(scale):
    return {"type": "bytes", "logicalType": "decimal", "precision": 60, "scale": scale}


def test_every_type_is_kept():
    table = table_of(*COLUMNS)
    values = write(table_schema(table), ROWS)
    events = decode(table, values)
    assert rows_of(table, events) == ROWS
    assert Encoder(table_schema(table), 1).encode(events.columns).tolist() == values
    assert rows_of(table, decode(table, [None, b"damaged"])) == []
    assert len(events_to_arrow(table, events, np.arange(2), pa.schema([]))) == 2


@pytest.mark.parametrize(
    ("sql_type", "avro_type", "written", "expected", "misfit"),
    [
        ("TINYINT", "int", 5, 5, 128),
        ("UBIGINT", decimal_of(0), Decimal(1), 1, Decimal(-1)),
        ("DECIMAL(4,2)", decimal_of(3), Decimal("1.230"), Decimal("1.23"), Decimal("1.234")),
        ("DECIMAL(4,2)", decimal_of(0), Decimal(-99), -99, Decimal(100)),
        ("HUGEINT", decimal_of(0), Decimal(1), 1, Decimal(2**128)),
        ("DATE", "int", 0, date(1970, 1, 1), 2**31 - 1),
        ("TIME", {"type": "int", "logicalType": "time-millis"}, 1_000, time(0, 0, 1), -1),
        ("TIMESTAMP", {"type": "long", "logicalType": "timestamp-millis"}, 1_000, datetime(1970, 1, 1, 0, 0, 1), 2**61),
        ("UUID", "string", AN_UUID.upper(), AN_UUID, AN_UUID.replace("f", "g")),
        ("JSON", "string", "{}", "{}", '"\\ud800"'),
        ("VARCHAR", "bytes", b"", "", b"\xff"),
        ("TINYINT[]", {"type": "array", "items": ["null", "int"]}, [1], [1], [1, 300]),
        ("INTEGER[]", {"type": "array", "items": "long"}, [1], [1], [2**40]),
        ("DOUBLE[]", ["null", {"type": "array", "items": "string"}], [], [], ["1"]),
    ],
)
def test_other_writers_are_converted_or_rejected(sql_type, avro_type, written, expected, misfit):
    table = table_of(SqlColumn("v", sql_type))
    writer = writer_of(avro_type)
    events = decode(table, write(writer, [{"v": misfit}, {"v": written}]), writer=writer)
    assert [error.row for error in events.errors] == [0]
    assert rows_of(table, events) == [{"v": expected}]


def test_damaged_records_never_raise():
    table = table_of(*COLUMNS)
    [value] = write(table_schema(table), ROWS[:1])
    damaged = [value[:at] + bytes([byte]) + value[at + 1 :] for at in range(5, len(value)) for byte in (0x7E, 0xFF)]
    events = decode(table, damaged)
    assert len(rows_of(table, events)) + len(events.errors) == len(damaged)


def test_the_event_time_keeps_its_microseconds():
    table = table_of(EVENT_TIME, time="moment")
    writer = writer_of({"type": "long", "logicalType": "timestamp-micros"}, "moment")
    events = decode(table, write(writer, [{"moment": MOMENT}]), writer=writer)
    assert events.longs("moment").values.tolist() == [int(MOMENT.timestamp() * 1_000)]
    assert rows_of(table, events) == [{"moment": MOMENT}]


def test_python_topics_are_tables():
    fields = {
        "millis": ({"type": "long", "logicalType": "timestamp-millis"}, MOMENT.replace(microsecond=5_000)),
        "micros": ({"type": "long", "logicalType": "timestamp-micros"}, MOMENT),
        "tags": ({"type": "array", "items": "string"}, ["a"]),
        "numbers": ({"type": "array", "items": "float"}, [math.inf]),
        "price": (decimal_of(1), Decimal("1.5")),
        "state": ({"type": "enum", "name": "State", "symbols": ["on"]}, "on"),
    }
    schema = writer_of("int") | {"fields": [{"name": name, "type": kind} for name, (kind, _) in fields.items()]}
    row = {name: value for name, (_, value) in fields.items()}
    events = Decoder(schema, StaticSchemas({1: schema})).decode(records_of(write(schema, [row])))
    assert rows_of(table_of(*schema_columns(schema), time="millis"), events) == [row]


@pytest.mark.parametrize("sql_type", ["BIT", "INTEGER[3]", "MAP(INTEGER, DATE)", 'STRUCT("a b" DATE)'])
def test_other_types_are_refused(sql_type):
    with pytest.raises(SchemaError, match="cannot"):
        parse_sql_type(sql_type)


def count_rows(table, events, batch_size):
    """Return how many rows the table has after each batch."""
    stored = open_table(table, workspace(), 0)
    signs = []
    for rows in np.split(np.arange(len(events)), len(events) // batch_size):
        changes = stored.apply(events_to_arrow(table, events, rows, stored.schema), rows)
        signs.append(sum(changes[SIGN].to_pylist()))
    return np.cumsum(signs).tolist()


@pytest.mark.parametrize("sql_type", SCALARS)
def test_any_scalar_is_a_key_and_a_version(sql_type):
    old, new = SCALARS[sql_type]
    columns = (SqlColumn("k", sql_type), SqlColumn("n", "INTEGER"), SqlColumn("v", sql_type, is_nullable=False))
    for primary_key, batch_size, counts in ((("k",), 1, [1, 0, 0, 1, 1, 0]), (("k", "n"), 2, [0, 1, 0])):
        table = table_of(*columns, primary_key=primary_key, version=("v",))
        schema = table_schema(table)
        row = {"k": new, "n": 1, "v": new}
        newer, older, old_deletion = write(schema, [row, row | {"v": old}, row | {"v": old, TOMBSTONE: True}])
        keys = TableRules.of(schema).record_keys(decode(table, [newer]).columns).tolist()
        events = decode(table, [newer, None, older, newer, old_deletion, None], keys * 6)
        assert events.ok.all()
        assert count_rows(table, events, batch_size) == counts


def test_only_deletions_may_lack_columns():
    columns = [SqlColumn(name, "BIGINT", is_nullable=False) for name in ("k", "v", "amount")]
    table = table_of(*columns, SqlColumn("gone", "BOOLEAN"), primary_key=("k",), version=("v",), deleted="gone")
    values = write(table_schema(table), [{"k": 1, "v": 1, "gone": True}, {"k": 1, "v": 1}, {"k": 1, "gone": True}])
    events = decode(table, [*values, None], [b"x"] * 4)
    assert [error.message for error in events.errors] == [
        "field amount is null",
        "field v is null",
        "the key of a tombstone is no value of k",
    ]
    assert decode(replace(table, version=()), values).ok.tolist() == [True, False, True]
