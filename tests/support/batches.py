"""Conversions between Python values and record columns."""

import struct
from collections.abc import Sequence
from typing import Any

import numpy as np

from fluvial.base.formats.columnar.columns import spans_from_strings
from fluvial.base.formats.columnar.records import Column, DoubleLists, Doubles, Longs, RecordColumns, Spans, StringLists


def framed(schema_id: int, datum: bytes) -> bytes:
    """Return a datum in Confluent's wire format."""
    return struct.pack(">bI", 0, schema_id) + datum


def records_of(
    values: Sequence[bytes | None], topic: str = "events", headers: Sequence[bytes] | None = None
) -> RecordColumns:
    """Return records of one partition with these values, null keys and offsets from 0.

    ``headers`` has the value of each record's only header, __value_schema_id.
    """
    n = len(values)
    zeros = np.zeros(n, np.int64)
    name = b"__value_schema_id"
    sections = [b"\x02" + bytes([2 * len(name)]) + name + bytes([2 * len(h)]) + h for h in headers or ()]
    everything = spans_from_strings([*values, *sections])
    value, header_start = everything[:n], everything.start[n:] if headers else zeros - 1
    return RecordColumns(topic, 0, np.arange(n), zeros, Spans(value.buffer, zeros, zeros - 1), value, header_start, n)


def value_at(column: Column, row: int) -> Any:
    """Return one row of a column as a Python value. Strings stay bytes."""
    match column:
        case Longs() | Doubles():
            return column.values[row].item() if column.valid[row] else None
        case Spans():
            return column.bytes_at(row)
        case StringLists():
            return [column.items.bytes_at(i) for i in range(column.offsets[row], column.offsets[row + 1])]
        case DoubleLists():
            return column.items[column.offsets[row] : column.offsets[row + 1]].tolist()
