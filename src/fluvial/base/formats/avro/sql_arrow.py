"""Converts the decoded columns of SQL tables to Arrow arrays of their SQL types, for DuckDB and for Parquet files.

The decoder returns values as Avro stores them, in the carrier (the Avro type) of their SQL type: dates and times as integers, and
decimals and nested values as spans of bytes. A table's event time is split into milliseconds and the field `MICROS`.
"""

from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
import pyarrow as pa

from fluvial.base.formats.avro.intervals import parse_interval
from fluvial.base.formats.avro.sql_types import MICROS, TIMESTAMPTZ, TOMBSTONE, SqlType, parse_sql_type
from fluvial.base.formats.avro.sql_values import (
    column_of,
    has_span_items,
    member_values,
    split_lists,
    stored_values,
)
from fluvial.base.formats.avro.tables import TableRules
from fluvial.base.formats.avro.uuids import lower_uuids
from fluvial.base.formats.columnar.arrow import spans_to_binary
from fluvial.base.formats.columnar.columns import read_only, values_of
from fluvial.base.formats.columnar.decimals import decimal_words
from fluvial.base.formats.columnar.records import Column, DoubleLists, Longs, Mask, Spans, StringLists, is_null

_NUMBER_TYPES = {"int": pa.int32(), "long": pa.int64(), "float": pa.float32(), "double": pa.float64()}
_TIME_TYPES = {
    "DATE": pa.date32(),
    "TIME": pa.time64("us"),
    "TIMESTAMP": pa.timestamp("us"),
    TIMESTAMPTZ: pa.timestamp("us", "UTC"),
}


def sql_array(column: Column, sql_type: SqlType) -> pa.Array:
    """Return a column in the Arrow type that corresponds to its Avro type. Times must be in microseconds."""
    if isinstance(column, StringLists):
        return pa.ListArray.from_arrays(column.offsets, sql_array(column.items, sql_type.item))
    if isinstance(column, DoubleLists):
        return pa.ListArray.from_arrays(column.offsets, column.items)
    if isinstance(column, Spans) and has_span_items(sql_type):
        lists = split_lists(column)
        return pa.ListArray.from_arrays(
            lists.offsets, sql_array(lists.items, sql_type.item), mask=pa.array(is_null(column))
        )
    if sql_type.members:
        return _nested_array(stored_values(column, sql_type), sql_type)
    if isinstance(column, Spans) and sql_type.is_decimal:
        return _wrap(decimal_words(column), column.length >= 0, pa.decimal128(sql_type.precision, sql_type.scale))
    if isinstance(column, Spans):
        spans = lower_uuids(column) if sql_type.name == "UUID" else column
        spans = Spans(read_only(spans.buffer), spans.start, spans.length)
        return spans_to_binary(spans, pa.string() if sql_type.carrier == "string" else pa.binary())
    if sql_type.carrier == "boolean":
        return _wrap(np.packbits(column.values != 0, bitorder="little"), column.valid, pa.bool_())
    number_type = _NUMBER_TYPES[sql_type.carrier]
    numbers = np.ascontiguousarray(column.values, f"{column.values.dtype.kind}{number_type.byte_width}")
    return _wrap(numbers, column.valid, _TIME_TYPES.get(sql_type.name, number_type))


def typed_array(column: Column, sql_type: SqlType) -> pa.Array:
    """Return a column as an Arrow array to compute with.

    `sql_array` leaves intervals as texts, because Parquet lacks that type.
    """
    values = sql_array(column, sql_type)
    if sql_type.name != "INTERVAL":
        return values
    texts = values.dictionary_encode()
    intervals = map(parse_interval, texts.dictionary.to_pylist())
    parts = [(months, days, 1_000 * micros) for months, days, micros in intervals]
    return pa.array(parts, pa.month_day_nano_interval()).take(texts.indices)


def table_arrays(table: TableRules, columns: Mapping[str, Column]) -> dict[str, pa.Array]:
    """Return the decoded columns of a table in Arrow. With a primary key, that includes `TOMBSTONE`, which marks deletions."""
    types = {**table.types, TOMBSTONE: parse_sql_type("BOOLEAN")} if table.primary_key else table.types
    return {
        name: sql_array(join_time(columns, name) if name == table.time else columns[name], sql_type)
        for name, sql_type in types.items()
    }


def join_time(columns: Mapping[str, Column], name: str) -> Longs:
    """Return the time of a table's events in microseconds, from the milliseconds in column ``name`` and the rest in `MICROS`."""
    return Longs(values_of(columns, name) * 1_000 + values_of(columns, MICROS), ~is_null(columns[name]))


def _wrap(data: np.ndarray[Any, Any], is_valid: Mask, arrow_type: pa.DataType) -> pa.Array:
    bitmap = None if is_valid.all() else pa.py_buffer(np.packbits(is_valid, bitorder="little"))
    return pa.Array.from_buffers(arrow_type, len(is_valid), [bitmap, pa.py_buffer(data.ravel())])


def _nested_array(values: Sequence[Any], sql_type: SqlType) -> pa.Array:
    if not sql_type.members:
        return sql_array(column_of(values, sql_type), sql_type)
    nulls = pa.array([value is None for value in values], pa.bool_())
    if sql_type.carrier == "record":
        members = {
            name: _nested_array(member_values(values, sql_type, name)[0], kind) for name, kind in sql_type.members
        }
        return pa.StructArray.from_arrays(list(members.values()), list(members), mask=nulls)
    items, offsets = member_values(values, sql_type, "")
    if sql_type.carrier == "array":
        return pa.ListArray.from_arrays(offsets, _nested_array(items, sql_type.item), mask=nulls)
    keys = pa.array([key for value in values for key in value or ()], pa.string())
    return pa.MapArray.from_arrays(offsets, keys, _nested_array(items, sql_type.item), mask=nulls)
