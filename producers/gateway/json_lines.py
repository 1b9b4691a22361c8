"""NDJSON → columns, without a Python object per event.

This is a shortcut for usual bodies, in which every line is an object whose values have the types of their fields. Other bodies
are left to Python's parser and to `convert_column`, which also say what is wrong with them.
"""

from collections.abc import Sequence

import numpy as np
import pyarrow as pa

from fluvial.columnar.arrow import spans_to_binary
from fluvial.columnar.columns import spans_from_strings
from fluvial.columnar.records import F64, I64, U8, Column, DoubleLists, Doubles, Longs, Spans, StringLists
from fluvial.producers.convert.sql_columns import convert_field
from fluvial.producers.convert.times import TimeRules, times_from_text
from fluvial.producers.convert.values import fill_nulls
from fluvial.producers.event_topics import EventField, Kind
from fluvial.producers.files.rejections import InvalidRows
from fluvial.producers.gateway.json_scanner import DOUBLE, ITEM_SHIFT, LIST, LONG, OTHER, TEXT, Cells, scan_lines

# Arrow's strings have offsets of 32 bits.
MAX_BODY_BYTES = 2**31 - 1
# The types of values that each kind of field accepts, besides null.
_TYPES: dict[Kind, int] = {
    "text": TEXT,
    "number": LONG | DOUBLE,
    "integer": LONG,
    "time": LONG | TEXT,
    "texts": LIST | TEXT << ITEM_SHIFT,
    "numbers": LIST | (LONG | DOUBLE) << ITEM_SHIFT,
    "typed": TEXT,
    "unsupported": 0,
}
_TIME_RULES = TimeRules()


class _UnusualValueError(Exception):
    """A value has the right type, but is not in the range of its field."""


class JsonLinesReader:
    """Reads bodies of events with these fields. Thread-safe."""

    def __init__(self, fields: Sequence[EventField]) -> None:
        self._fields = fields
        self._names = spans_from_strings([field.name for field in fields])
        self._types = np.array(list(map(_accepted_types, fields)), np.int64)
        self._has_lists = bool((self._types & LIST).any())

    def read(self, body: bytes) -> tuple[dict[str, Column], InvalidRows] | None:
        """Return a row for each line that is not blank, and those with a missing value or an invalid time.

        None: the body is not a usual one.
        """
        if len(body) > MAX_BODY_BYTES or not _is_utf8(body):
            return None
        data = np.frombuffer(bytearray().join((body, b"\n")), np.uint8)
        cells, names = self._empty_cells(data), self._names
        lines = scan_lines(data, names.buffer, names.start, names.length, self._types, cells)
        if lines == OTHER:
            return None
        items, invalid = Spans(data, cells.item_start, cells.item_length), InvalidRows(lines)
        columns = {}
        for i, field in enumerate(self._fields):
            values = Spans(data, cells.start[i, :lines], cells.length[i, :lines])
            try:
                column = _to_column(field, values, cells.longs[i, :lines], items, invalid)
            except _UnusualValueError:
                return None
            columns[field.name] = fill_nulls(column, field, invalid, field.name)
        return columns, invalid

    def _empty_cells(self, data: U8) -> Cells:
        shape = len(self._fields), np.count_nonzero(data == ord("\n"))
        # An item follows a bracket or a comma.
        items = np.count_nonzero((data == ord("[")) | (data == ord(","))) if self._has_lists else 0
        return Cells(
            start=np.zeros(shape, np.int64),
            length=np.full(shape, -1, np.int64),
            longs=np.zeros(shape, np.int64),
            item_start=np.empty(items, np.int64),
            item_length=np.empty(items, np.int64),
        )


def _accepted_types(field: EventField) -> int:
    return TEXT | LONG | DOUBLE if field.sql_type is not None and field.sql_type.is_decimal else _TYPES[field.kind]


def _is_utf8(body: bytes) -> bool:
    try:
        return body.isascii() or bool(body.decode())
    except UnicodeDecodeError:
        return False


def _to_column(field: EventField, values: Spans, longs: I64, items: Spans, invalid: InvalidRows) -> Column:
    if field.sql_type is not None and (field.kind in ("typed", "time") or field.sql_type.name == "FLOAT"):
        return convert_field(spans_to_binary(values, pa.string()), field, _TIME_RULES, (), invalid, field.name)
    match field.kind:
        case "text":
            if field.symbols and not set(values.tolist()) <= {None, *map(str.encode, field.symbols)}:
                raise _UnusualValueError
            return values
        case "number":
            return Doubles(_to_doubles(values), values.length >= 0)
        case "integer":
            if np.count_nonzero((longs < field.low) | (longs > field.high)):
                raise _UnusualValueError
            return Longs(longs, values.length >= 0)
        case "time":
            return times_from_text(values, field.per_second, _TIME_RULES, invalid, field.name)
    counts = np.maximum(values.length, 0)
    offsets = np.concatenate(([0], np.cumsum(counts)))
    own_items = items.take(np.repeat(values.start - offsets[:-1], counts) + np.arange(offsets[-1]))
    return StringLists(offsets, own_items) if field.kind == "texts" else DoubleLists(offsets, _to_doubles(own_items))


def _to_doubles(numbers: Spans) -> F64:
    """Return the nearest doubles, as Python does; 0.0 for null."""
    try:
        array = spans_to_binary(numbers, pa.string()).cast(pa.float64())
    except pa.ArrowInvalid:
        raise _UnusualValueError from None
    doubles: F64 = (array.fill_null(0.0) if array.null_count else array).to_numpy(zero_copy_only=False, writable=True)
    if np.count_nonzero(np.isinf(doubles)):
        raise _UnusualValueError
    return doubles
