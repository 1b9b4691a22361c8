"""Rows with every type that a SQL table can have, and their way from records to DuckDB."""

from datetime import UTC, date, datetime, time
from decimal import Decimal

import numpy as np

from fluvial.base.formats.avro.decoder import Decoder
from fluvial.base.formats.avro.schema import DatumWriter, StaticSchemas
from fluvial.base.formats.avro.sql_types import TIMESTAMPTZ
from fluvial.base.formats.columnar.columns import spans_from_strings
from fluvial.base.formats.columnar.records import RecordColumns
from fluvial.stream_apps.declare.sql.definitions import SqlColumn, SqlTable
from fluvial.stream_apps.plan.views.table_schemas import table_schema
from fluvial.stream_apps.views.storage.workspace import open_workspace
from fluvial.stream_apps.views.tables.decoding import events_to_arrow

MOMENT = datetime(2026, 3, 1, 12, 0, 0, 123456, UTC)
AN_UUID = "0f8fad5b-d9cb-469f-a165-70867728950e"
SCALARS = {
    "BOOLEAN": [False, True],
    "TINYINT": [-128, 127],
    "SMALLINT": [-(2**15), 2**15 - 1],
    "INTEGER": [-(2**31), 2**31 - 1],
    "BIGINT": [-(2**63), 2**63 - 1],
    "UTINYINT": [0, 255],
    "USMALLINT": [0, 2**16 - 1],
    "UINTEGER": [0, 2**32 - 1],
    "UBIGINT": [Decimal(0), Decimal(2**64 - 1)],
    "HUGEINT": [Decimal(1 - 10**38), Decimal(10**38 - 1)],
    "FLOAT": [-0.5, 1.25],
    "DOUBLE": [0.1, 1e308],
    "DECIMAL(4,2)": [Decimal("-99.99"), Decimal("1.28")],
    "DECIMAL(38,10)": [Decimal("-0.0000000001"), Decimal("1234567890123456789012345678.0123456789")],
    "VARCHAR": [" e\u0301", "ü"],
    "JSON": ["[1]", '{"a":null}'],
    "UUID": [AN_UUID, AN_UUID.replace("0", "f")],
    "BLOB": [b"\0", b"\xff"],
    "DATE": [date.min, date.max],
    "TIME": [time.min, time.max],
    "TIMESTAMP": [datetime(1900, 1, 1), MOMENT.replace(tzinfo=None)],
    TIMESTAMPTZ: [datetime(1969, 12, 31, 23, 59, 59, 999999, UTC), MOMENT],
}
VALUES = {
    **{name: [*values, None] for name, values in SCALARS.items()},
    **{f"{name}[]": [[*values, None], [], None] for name, values in SCALARS.items()},
    "INTEGER[][]": [[[1, None], None, []], [], None],
    'STRUCT("day" DATE, b DECIMAL(4,2)[])': [{"day": date.max, "b": [Decimal(1)]}, {"day": None, "b": None}, None],
    "MAP(VARCHAR, BIGINT)": [{"a": 2**63 - 1, "b": None}, {}, None],
}
COLUMNS = tuple(SqlColumn(f"c{number}", name) for number, name in enumerate(VALUES))
ROWS = [{column.name: VALUES[column.type][row] for column in COLUMNS} for row in range(3)]
EVENT_TIME = SqlColumn("moment", TIMESTAMPTZ, is_nullable=False)


def workspace():
    return open_workspace("", 256, 256)


def table_of(*columns, **options):
    return SqlTable("t", "t", columns, **options)


def records_of(values, keys=None):
    offsets = np.arange(len(values))
    spans = spans_from_strings([*(keys or [None] * len(values)), *values])
    no_headers = np.full(len(values), -1)
    return RecordColumns(
        "t", 0, offsets, 1_000 - offsets, spans[: len(values)], spans[len(values) :], no_headers, len(values)
    )


def decode(table, values, keys=None, writer=None):
    schema = table_schema(table)
    return Decoder(schema, StaticSchemas({1: writer or schema})).decode(records_of(values, keys))


def write(schema, rows):
    return list(map(DatumWriter(schema, 1).write, rows))


def rows_of(table, events):
    types = {column.name: column.type for column in table.columns}
    rows = events_to_arrow(table, events, np.flatnonzero(events.ok), workspace().schema_of(list(types), types))
    rows.validate(full=True)
    numbered = {f"c{number}": sql_type for number, sql_type in enumerate(types.values())}
    rows = workspace().run("SELECT * FROM __input0", [rows.rename_columns(list(numbered))], numbered)
    return rows.rename_columns(list(types)).to_pylist(maps_as_pydicts="strict")
