"""Converts the cells of many rows to the values of a view's columns, for queries and SQL.

Arrow does that for the usual types, several times as fast as DuckDB, which `read_values` uses for the others. Where a cell only
approximates its value, the row's column `EXACT` has the value as a member of a JSON object. It is ``{}`` in most rows.
"""

import json
from collections.abc import Sequence
from contextlib import suppress

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from fluvial.base.formats.columnar.arrow_columns import as_array, spans_from_arrow
from fluvial.base.formats.columnar.records import I64
from fluvial.base.results.layout import ALL_EXACT, EXACT, FIRST_MS, LAST_MS, ROW, ViewLayout
from fluvial.base.results.values import read_values, value_schema

_OWN_CELL_TYPES = ("VARCHAR", "BOOLEAN", "TINYINT", "SMALLINT", "INTEGER", "BIGINT", "FLOAT", "DOUBLE", "DATE")
_TIMESTAMP_TYPES = ("TIMESTAMP", "TIMESTAMP WITH TIME ZONE")
# What precedes the microseconds in the text of an ordinary time.
_MILLISECONDS_LENGTH = len('"2026-03-01 10:00:00.123')


def convert_cells(layout: ViewLayout, cells: pa.Table, names: Sequence[str]) -> pa.RecordBatch:
    """Return the values of the named columns. ``cells`` must have `EXACT`. Cells of numbers may be dictionary-encoded."""
    exact = as_array(cells[EXACT])
    is_all_exact = not exact.null_count and pc.max(pc.binary_length(exact)).as_py() == len(ALL_EXACT)
    arrays = {
        name: _convert_column(layout, name, as_array(cells[name]), None if is_all_exact else exact)
        for name in names
        if name != ROW
    }
    if others := [name for name in names if arrays.get(name) is None]:
        needed = cells if ROW in others else cells.select([*others, EXACT])
        plain = [
            column.cast(pa.string()) if pa.types.is_dictionary(column.type) else column for column in needed.columns
        ]
        values = read_values(layout, pa.table(plain, names=needed.schema.names), others)
        arrays |= zip(others, values.columns, strict=True)
    return pa.record_batch([arrays[name] for name in names], names=list(names))


def _convert_column(layout: ViewLayout, name: str, cells: pa.Array, exact: pa.Array | None) -> pa.Array | None:
    """Return the values of one column; None if DuckDB must convert it. ``exact`` is None if no row has an exact value."""
    sql_type = dict(layout.columns)[name]
    cql_type = layout.cql_types[name]
    kind = value_schema(layout).field(name).type
    is_time = cql_type == "timestamp" and sql_type in _TIMESTAMP_TYPES
    is_number = cql_type in ("decimal", "varint") and pa.types.is_decimal(kind)
    if not (is_time or is_number or (sql_type in _OWN_CELL_TYPES and cells.type == kind)):
        return None
    may_be_inexact = name in layout.identifying_columns or cql_type in ("timestamp", "date")
    if exact is not None and may_be_inexact:
        member = f"{json.dumps(name)}:"
        positions = pc.find_substring(exact, member).fill_null(-1).to_numpy()
        if (positions >= 0).any():
            return _add_microseconds(cells, exact, positions, len(member), kind) if is_time else None
    with suppress(pa.ArrowInvalid):  # a HUGEINT can have more digits than Arrow's decimal
        return (
            cells.dictionary.cast(kind).take(cells.indices) if pa.types.is_dictionary(cells.type) else cells.cast(kind)
        )
    return None


def _add_microseconds(
    cells: pa.Array, exact: pa.Array, positions: I64, member_length: int, kind: pa.DataType
) -> pa.Array | None:
    """Return times with their microseconds from ``exact``; None if a cell lacks more than that.

    Most clocks have microseconds, and parsing JSON is slow, so the three digits are read at their fixed place in the text.
    ``positions`` say where the column's member begins in ``exact``, and are -1 without it.
    """
    rows = np.flatnonzero(positions >= 0)
    texts = spans_from_arrow(exact)
    members = texts.start[rows] + positions[rows]
    milliseconds = cells.cast(pa.int64()).fill_null(FIRST_MS).to_numpy()
    is_ordinary = (milliseconds[rows] > FIRST_MS) & (milliseconds[rows] < LAST_MS)
    # After a backslash, it is only the end of another name.
    is_member = texts.buffer[members - 1] != ord("\\")
    if not (is_ordinary & is_member).all():
        return None
    microseconds = np.zeros(len(rows), np.int64)
    has_digit = np.ones(len(rows), np.bool_)
    for number, unit in enumerate((100, 10, 1)):
        digits = texts.buffer.take(members + (member_length + _MILLISECONDS_LENGTH + number), mode="clip") - ord("0")
        has_digit &= digits < 10  # the text has no zeros at its end, and smaller characters wrap around
        microseconds += (digits * has_digit).astype(np.int64) * unit
    values = 1000 * milliseconds
    values[rows] += microseconds
    return pa.array(values, kind, mask=np.asarray(cells.is_null()) if cells.null_count else None)
