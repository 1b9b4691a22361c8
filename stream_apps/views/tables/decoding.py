"""Converts decoded events to the Arrow types of their table's columns, so that they can be stored or compared with rows."""

import numpy as np
import pyarrow as pa

from fluvial.base.formats.avro.sql_arrow import join_time, typed_array
from fluvial.base.formats.avro.sql_types import MICROS, TOMBSTONE, parse_sql_type
from fluvial.base.formats.columnar.columns import longs
from fluvial.base.formats.columnar.records import I64, Column, EventColumns, Longs, Spans, take
from fluvial.base.formats.columnar.strings import compact_strings
from fluvial.stream_apps.declare.sql.definitions import SqlColumn, SqlTable
from fluvial.stream_apps.plan.views.table_schemas import hidden_columns

# Only topics that are declared in Python can have times beyond this one, which DuckDB could not represent.
_MAX_MS = 9 * 10**15


def events_to_arrow(table: SqlTable, events: EventColumns, rows: I64, schema: pa.Schema) -> pa.Table:
    """Return the events in some ascending rows, with the columns and types of a schema, which may include `TOMBSTONE`."""
    if not len(schema):
        return pa.table({"": pa.nulls(len(rows))}).select([])
    declared = {
        column.name: column for column in (*table.columns, *hidden_columns(table), SqlColumn(TOMBSTONE, "BOOLEAN"))
    }
    arrays = []
    for field in schema:
        column = _read_column(table, events, declared[field.name])
        column = column if len(rows) == len(column) else take(column, rows)
        if declared[field.name].type == "VARCHAR" and isinstance(column, Spans):
            values = _copy_texts(column)
        else:
            values = typed_array(column, parse_sql_type(declared[field.name].type))
        arrays.append(values if values.type == field.type else values.cast(field.type))
    return pa.Table.from_arrays(arrays, schema=schema)


def _copy_texts(texts: Spans) -> pa.Array:
    """Return texts as large strings, which is how tables store them. The strings of `typed_array` would need a cast."""
    compact = compact_strings(texts)
    offsets = np.append(compact.start, len(compact.buffer))
    is_valid = texts.length >= 0
    bitmap = None if is_valid.all() else pa.py_buffer(np.packbits(is_valid, bitorder="little"))
    buffers = [bitmap, pa.py_buffer(offsets), pa.py_buffer(compact.buffer)]
    return pa.Array.from_buffers(pa.large_string(), len(texts), buffers)


def _read_column(table: SqlTable, events: EventColumns, declared: SqlColumn) -> Column:
    """Return a column, with times in microseconds."""
    if declared.name == TOMBSTONE and TOMBSTONE not in events.columns:
        return longs(np.zeros(len(events)))
    if declared.name == table.time and MICROS in events.columns:
        return join_time(events.columns, declared.name)
    if declared.per_second is None:
        return events.columns[declared.name]
    times = events.longs(declared.name)
    if declared.per_second == 1_000:
        return Longs(np.clip(times.values, -_MAX_MS, _MAX_MS) * 1_000, times.valid)
    return Longs(times.values // (declared.per_second // 1_000_000), times.valid)
