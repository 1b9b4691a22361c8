"""The gateway's fast path for NDJSON: converts a body to columns with a compiled scanner, without a Python object per event.

It only reads usual bodies, in which every line is an object whose values have the types of their fields. For any other body, the
caller uses Python's parser and the general conversion, which also say what is wrong.
"""

from collections.abc import Sequence
from dataclasses import replace

import numpy as np
import pyarrow as pa

from fluvial.base.formats.columnar.arrow import spans_to_binary
from fluvial.base.formats.columnar.records import F64, I64, Column, DoubleLists, Doubles, Longs, Spans, StringLists
from fluvial.producers.convert.json_scanner import (
    ARRAY,
    BLANK,
    BOOLEAN,
    DOUBLE,
    ITEM_SHIFT,
    LONG,
    NULL,
    SCANNED,
    TEXT,
    UNUSUAL,
    build_tree,
    scan_json,
)
from fluvial.producers.convert.sql_columns import convert_field, fill_default
from fluvial.producers.convert.times import TimeRules, times_from_text
from fluvial.producers.convert.values import fill_nulls
from fluvial.producers.event_topics import EventField, Kind, map_old_names
from fluvial.producers.files.rejections import InvalidRows

# Arrow's strings have offsets of 32 bits.
MAX_BODY_BYTES = 2**31 - 1
# The types of values that each kind of field accepts, besides null.
_TYPES: dict[Kind, int] = {
    "text": TEXT,
    "number": LONG | DOUBLE,
    "integer": LONG,
    "time": LONG | TEXT,
    "texts": ARRAY | TEXT << ITEM_SHIFT,
    "numbers": ARRAY | (LONG | DOUBLE) << ITEM_SHIFT,
    "typed": TEXT,
    "unsupported": 0,
}
_TIME_RULES = TimeRules()


class _UnusualValueError(Exception):
    """A value has the right type, but is not in the range of its field."""


class JsonLinesReader:
    """Reads bodies of events with these fields. If it ``is_closed``, a body with any other field is unusual. Thread-safe."""

    def __init__(self, fields: Sequence[EventField], *, is_closed: bool = True) -> None:
        self._fields = fields
        # A field's old name accepts no type, so a body that uses it is left to Python's parser.
        accepted_types = {field.name: NULL | _accepted_types(field) for field in fields}
        accepted_types |= dict.fromkeys(map_old_names(fields), 0)
        self._tree = build_tree([(name,) for name in accepted_types])._replace(is_closed=is_closed)
        self._refused_types = ~np.array(list(accepted_types.values()), np.int64)
        self._has_lists = any(_accepted_types(field) & ARRAY for field in fields)

    def read(self, body: bytes) -> tuple[dict[str, Column], InvalidRows] | None:
        """Return columns with a row for each line that is not blank, and which rows lack a value or have an invalid one.

        Return None if the body is not a usual one.
        """
        if len(body) > MAX_BODY_BYTES or not _is_utf8(body):
            return None
        lines = _split_lines(body)
        # An item follows a bracket or a comma.
        max_items = np.count_nonzero((lines.buffer == ord("[")) | (lines.buffer == ord(","))) if self._has_lists else 0
        out, items = scan_json(lines, self._tree, int(max_items))
        outcomes = out.outcome.tobytes()
        if UNUSUAL in outcomes or np.count_nonzero(out.types & self._refused_types):
            return None
        starts, lengths, longs = out.start, out.length, out.longs
        if BLANK in outcomes:
            starts, lengths, longs = (
                cells.compress(out.outcome == SCANNED, axis=1) for cells in (starts, lengths, longs)
            )
        invalid = InvalidRows(starts.shape[1])
        columns = {}
        for i, field in enumerate(self._fields):
            has_default = field.sql_default is not None
            if (
                has_default and out.types[i] & NULL
            ):  # only the parser tells the lines with null from those without the field
                return None
            values = Spans(lines.buffer, starts[i], lengths[i])
            try:
                column = _to_column(
                    replace(field, nullable=True) if has_default else field, values, longs[i], items, invalid
                )
            except _UnusualValueError:
                return None
            if has_default:
                column = fill_default(column, field, values.length < 0)
            columns[field.name] = fill_nulls(column, field, invalid, field.name)
        return columns, invalid


def _split_lines(body: bytes) -> Spans:
    data = np.frombuffer(bytearray().join((body, b"" if body.endswith(b"\n") else b"\n")), np.uint8)
    ends = (data == ord("\n")).nonzero()[0]
    starts = np.zeros(len(ends), np.int64)
    starts[1:] = ends[:-1] + 1
    return Spans(data, starts, ends - starts)


def _accepted_types(field: EventField) -> int:
    if field.is_boolean:
        return BOOLEAN | LONG
    return TEXT | LONG | DOUBLE if field.sql_type is not None and field.sql_type.is_decimal else _TYPES[field.kind]


def _is_utf8(body: bytes) -> bool:
    try:
        return body.isascii() or bool(body.decode())
    except UnicodeDecodeError:
        return False


def _to_column(field: EventField, values: Spans, longs: I64, items: Spans, invalid: InvalidRows) -> Column:
    """Convert the scanned values of one field, in which a negative length means null.

    For a list field, the span of each value is a range of ``items``. ``longs`` has the values that are integers.
    """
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
            if field.is_boolean:
                longs = longs + ((values.length > 0) & (values.buffer[values.start] == ord("t")))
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
