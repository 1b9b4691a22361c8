"""Encodes columns as Avro records in Confluent's wire format, without a Python object per row.

Producers use an `Encoder` for the records of tables, and workers for those of result topics. It makes two passes over the
columns. First, a ``size_…`` kernel for each column adds its bytes to the ``size`` of each row, which gives the rows their places
in one buffer, ``out``. Then a ``put_…`` kernel for each column writes its values in the rows from ``first`` up to ``last``.
``cursor[row]`` is the position of the row's next byte, and each of these kernels advances it.

``null`` is the index of null in the field's union (0 or 1), or −1 for a field that can't be null. A null number is false in
``valid``, and a null string has a negative length. A "word" is a value of a fixed size, such as a double.
"""

from collections.abc import Mapping
from typing import Any

import numpy as np

from fluvial.base.compiling import allocating, copy_bytes, inlined, kernel, leading_zeros, non_negative
from fluvial.base.formats.avro.decode_kernel import FRAME
from fluvial.base.formats.avro.schema import ColumnLayout, ColumnSpec, column_layout, parse_type
from fluvial.base.formats.avro.sql_types import RECORD_TIME
from fluvial.base.formats.columnar.columns import read_only, repeat_number, spans_from_strings
from fluvial.base.formats.columnar.records import (
    F64,
    I64,
    U8,
    Column,
    DoubleLists,
    Doubles,
    Longs,
    Mask,
    Spans,
    StringLists,
)
from fluvial.errors import SchemaError

# mypy: disable-error-code="untyped-decorator,no-untyped-def"


@inlined
def _width(value):
    """Return the number of bytes of a zigzag varint."""
    rest = np.uint64((value << 1) ^ (value >> 63))
    return (70 - leading_zeros(rest | np.uint64(1))) // 7


@inlined
def _put(out, at, value):
    """Write a zigzag varint, and return the position after it."""
    rest = np.uint64((value << 1) ^ (value >> 63))
    while rest >= np.uint64(128):
        out[non_negative(at)] = np.uint8(rest | np.uint64(128))
        rest >>= np.uint64(7)
        at += 1
    out[non_negative(at)] = np.uint8(rest)
    return at + 1


@inlined
def _copy(out, at, buffer, start, length):
    copy_bytes(out, at, buffer, start, length)
    return at + length


@kernel
def size_longs(values: I64, valid: Mask, null: int, size: I64) -> None:
    """Add the widths of a long column (also of enum indices)."""
    for row in range(len(values)):
        if null < 0:
            size[row] += _width(values[row])
        elif valid[row]:
            size[row] += 1 + _width(values[row])
        else:
            size[row] += 1


@kernel
def size_words(valid: Mask, width: int, null: int, size: I64) -> None:
    """Add the widths of a column of fixed-width values: doubles, floats, booleans."""
    for row in range(len(valid)):
        if null < 0:
            size[row] += width
        else:
            size[row] += 1 + (width if valid[row] else 0)


@kernel
def size_spans(length: I64, null: int, size: I64) -> None:
    """Add the widths of a column of strings."""
    for row in range(len(length)):
        if null >= 0:
            size[row] += 1
        if length[row] >= 0:
            size[row] += _width(length[row]) + length[row]


@kernel
def size_string_lists(offsets: I64, length: I64, size: I64) -> None:
    """Add the widths of a column of string lists. Avro stores a list as its count, its items, and a final 0."""
    for row in range(len(offsets) - 1):
        count = offsets[row + 1] - offsets[row]
        width = 1
        if count > 0:
            width += _width(count)
            for i in range(offsets[row], offsets[row + 1]):
                width += _width(length[i]) + length[i]
        size[row] += width


@kernel
def size_word_lists(offsets: I64, word: int, size: I64) -> None:
    """Add the widths of a column of lists of fixed-width numbers."""
    for row in range(len(offsets) - 1):
        count = offsets[row + 1] - offsets[row]
        size[row] += 1 + (_width(count) + word * count if count > 0 else 0)


@kernel
def put_frames(out: U8, cursor: I64, first: int, last: int, schema_id: int) -> None:
    """Write the 0 byte and the schema id of rows ``first`` to ``last``."""
    for row in range(first, last):
        at = cursor[row]
        out[at] = 0
        out[at + 1] = np.uint8((schema_id >> 24) & 255)
        out[at + 2] = np.uint8((schema_id >> 16) & 255)
        out[at + 3] = np.uint8((schema_id >> 8) & 255)
        out[at + 4] = np.uint8(schema_id & 255)
        cursor[row] = at + 5


@kernel
def put_longs(out: U8, cursor: I64, first: int, last: int, values: I64, valid: Mask, null: int) -> None:
    """Write a column of longs, ints or enum indices."""
    for row in range(first, last):
        at = cursor[row]
        if null >= 0:
            out[at] = 2 * (1 - null) if valid[row] else 2 * null
            at += 1
        if null < 0 or valid[row]:
            at = _put(out, at, values[row])
        cursor[row] = at


@kernel
def put_words(out: U8, cursor: I64, first: int, last: int, words: U8, width: int, valid: Mask, null: int) -> None:
    """Write a column of fixed-width values; ``words`` is uint8[n × width], little-endian."""
    for row in range(first, last):
        at = cursor[row]
        if null >= 0:
            out[at] = 2 * (1 - null) if valid[row] else 2 * null
            at += 1
        if null < 0 or valid[row]:
            at = _copy(out, at, words, row * width, width)
        cursor[row] = at


@kernel
def put_spans(
    out: U8, cursor: I64, first: int, last: int, buffer: U8, start: I64, length: I64, null: int, prefixed: int
) -> None:
    """Write a column of strings or bytes. ``prefixed`` is 1 to write each length too, and 0 for fixed or nested values."""
    for row in range(first, last):
        at = cursor[row]
        n = length[row]
        if null >= 0:
            out[at] = 2 * (1 - null) if n >= 0 else 2 * null
            at += 1
        if n >= 0:
            if prefixed == 1:
                at = _put(out, at, n)
            at = _copy(out, at, buffer, start[row], n)
        cursor[row] = at


@kernel
def put_string_lists(
    out: U8, cursor: I64, first: int, last: int, offsets: I64, buffer: U8, start: I64, length: I64
) -> None:
    """Write a column of string lists."""
    for row in range(first, last):
        at = cursor[row]
        count = offsets[row + 1] - offsets[row]
        if count > 0:
            at = _put(out, at, count)
            for i in range(offsets[row], offsets[row + 1]):
                at = _put(out, at, length[i])
                at = _copy(out, at, buffer, start[i], length[i])
        out[at] = 0
        cursor[row] = at + 1


@kernel
def put_word_lists(out: U8, cursor: I64, first: int, last: int, offsets: I64, words: U8, width: int) -> None:
    """Write a column of lists of fixed-width numbers; ``words`` is uint8[items × width]."""
    for row in range(first, last):
        at = cursor[row]
        count = offsets[row + 1] - offsets[row]
        if count > 0:
            at = _put(out, at, count)
            at = _copy(out, at, words, offsets[row] * width, count * width)
        out[at] = 0
        cursor[row] = at + 1


@allocating
def symbol_indices(buffer: U8, start: I64, length: I64, symbols: U8, symbol_start: I64, symbol_length: I64) -> I64:
    """Return the index of each string among an enum's symbols: −1 for null, −2 for an unknown symbol."""
    found = np.full(len(start), -1, np.int64)
    for row in range(len(start)):
        if length[row] < 0:
            continue
        found[row] = -2
        for s in range(len(symbol_start)):
            if symbol_length[s] != length[row]:
                continue
            same = True
            for i in range(length[row]):
                if buffer[start[row] + i] != symbols[symbol_start[s] + i]:
                    same = False
                    break
            if same:
                found[row] = s
                break
    return found


ROWS_AT_ONCE = 8192
_NUMBERS = (Longs, Doubles)
_FORMS: dict[str, type] = {
    "long": Longs,
    "double": Doubles,
    "span": Spans,
    "strings": StringLists,
    "doubles": DoubleLists,
}


class Encoder:
    """Encodes columns as records of one schema. Thread-safe; releases the GIL."""

    def __init__(self, schema: Any, schema_id: int) -> None:
        """Create an encoder that frames its data with ``schema_id``.

        Raises:
            SchemaError: the schema is invalid or has a field without a native columnar form.
        """
        self.schema_id = schema_id
        self._layout = column_layout(parse_type(schema))
        for c in self._layout.columns:
            if not c.native:
                raise SchemaError(
                    f"field {c.name} cannot be written from columns", hint="use a plain type, or it and null"
                )
        self._names = {c.name for c in self._layout.columns}
        self._symbols = {
            c.name: spans_from_strings(list(c.item.symbols)) for c in self._layout.columns if c.item.kind == "enum"
        }

    @property
    def layout(self) -> ColumnLayout:
        """The column of each field."""
        return self._layout

    def encode(self, columns: Mapping[str, Column]) -> Spans:
        """Encode the rows into one contiguous buffer. Strings must be UTF-8.

        Raises:
            SchemaError: a column is missing, unknown, of another kind or length, or has a value that its field does not allow.
        """
        n = self._check(columns)
        size = repeat_number(FRAME, n, np.int64)
        indices: dict[str, Longs] = {}
        for c in self._layout.columns:
            column = columns[c.name]
            if c.item.kind == "enum" and c.kind == "span":
                indices[c.name] = column = self._indices(c, column)
            _add_size(c, column, size)
        end = size.cumsum()
        start = end - size
        out = np.empty(int(end[-1]) if n else 0, np.uint8)
        cursor = start.copy()
        writers = [_writer(c, indices.get(c.name, columns[c.name])) for c in self._layout.columns]
        for first in range(0, n, ROWS_AT_ONCE):
            last = min(first + ROWS_AT_ONCE, n)
            put_frames(out, cursor, first, last, self.schema_id)
            for write, arguments in writers:
                write(out, cursor, first, last, *arguments)
        return Spans(out, start, size)

    def _check(self, columns: Mapping[str, Column]) -> int:
        names = self._names
        if names != set(columns) - {RECORD_TIME}:
            missing, unknown = sorted(names - set(columns)), sorted(set(columns) - names)
            raise SchemaError(f"columns {missing} are missing, {unknown} unknown", hint="give one column per field")
        lengths = {len(column) for column in columns.values()}
        if len(lengths) > 1:
            raise SchemaError(f"columns of different lengths {sorted(lengths)}", hint="give one value per row")
        for c in self._layout.columns:
            _check_column(c, columns[c.name])
        return lengths.pop() if lengths else 0

    def _indices(self, c: ColumnSpec, column: Column) -> Longs:
        assert isinstance(column, Spans)
        s = self._symbols[c.name]
        text = read_only(column.buffer)
        found = symbol_indices(text, column.start, column.length, read_only(s.buffer), s.start, s.length)
        if (found == -2).any():
            row = int(np.argmax(found == -2))
            raise SchemaError(
                f"field {c.name}, row {row}: {column.bytes_at(row)!r} is not a symbol of {c.item.name}",
                hint=f"known symbols: {', '.join(c.item.symbols)}",
            )
        return Longs(found, found >= 0)


def _check_column(c: ColumnSpec, column: Column) -> None:
    if not isinstance(column, _FORMS[c.kind]):
        raise SchemaError(
            f"field {c.name} takes {_FORMS[c.kind].__name__}, not {type(column).__name__}", hint="convert the column"
        )
    if c.null_index < 0 and (null := _nulls(column)) is not None and np.count_nonzero(null):
        raise SchemaError(
            f"field {c.name}, row {int(np.argmax(null))}: null, but the field is not nullable",
            hint="give a value or make the field nullable",
        )
    if c.item.kind == "int" and isinstance(column, Longs):
        beyond = column.values != column.values.astype(np.int32).astype(np.int64)
        if np.count_nonzero(beyond):
            row = int(np.argmax(beyond))
            raise SchemaError(f"field {c.name}, row {row}: {column.values[row]} is beyond an int", hint="use a long")
    if c.item.kind == "fixed" and isinstance(column, Spans):
        wrong = (column.length >= 0) & (column.length != c.item.size)
        if wrong.any():
            row = int(np.argmax(wrong))
            raise SchemaError(
                f"field {c.name}, row {row}: {column.length[row]} bytes in a fixed of {c.item.size}", hint="use bytes"
            )


def _nulls(column: Column) -> Mask | None:
    if isinstance(column, _NUMBERS):
        return ~column.valid
    if isinstance(column, Spans):
        return column.length < 0
    if isinstance(column, StringLists):
        return column.items.length < 0
    return None


def _words(c: ColumnSpec, values: F64 | I64) -> U8:
    """Return the bytes of some doubles, floats or booleans, as Avro stores them."""
    if c.item.kind == "double":
        return read_only(np.ascontiguousarray(values, "<f8").view(np.uint8))
    kind = {"float": "<f4", "boolean": "u1"}.get(c.item.kind, "<f8")
    # The values of nulls are arbitrary: those out of range for float32 would cause a warning.
    with np.errstate(over="ignore", invalid="ignore"):
        packed = np.ascontiguousarray(values, kind)
    return read_only(packed.view(np.uint8))


def _column_width(c: ColumnSpec) -> int:
    return {"float": 4, "boolean": 1}.get(c.item.kind, 8)


def _add_size(c: ColumnSpec, column: Column, size: I64) -> None:
    if isinstance(column, Longs) and c.item.kind != "boolean":
        size_longs(column.values, column.valid, c.null_index, size)
    elif isinstance(column, _NUMBERS):
        size_words(column.valid, _column_width(c), c.null_index, size)
    elif isinstance(column, Spans) and c.item.kind == "fixed":
        size_words(column.length >= 0, c.item.size, c.null_index, size)
    elif isinstance(column, Spans) and c.is_nested:
        size += np.maximum(column.length, 0) + (c.null_index >= 0)
    elif isinstance(column, Spans):
        size_spans(column.length, c.null_index, size)
    elif isinstance(column, StringLists):
        size_string_lists(column.offsets, column.items.length, size)
    else:
        size_word_lists(column.offsets, _column_width(c), size)


def _writer(c: ColumnSpec, column: Column) -> tuple[Any, tuple[Any, ...]]:
    """Return the ``put_…`` kernel for a column, and the arguments that follow ``out``, ``cursor``, ``first`` and ``last``."""
    if isinstance(column, Longs) and c.item.kind != "boolean":
        return put_longs, (column.values, column.valid, c.null_index)
    if isinstance(column, _NUMBERS):
        return put_words, (_words(c, column.values), _column_width(c), column.valid, c.null_index)
    if isinstance(column, Spans):
        prefixed = int(c.item.kind != "fixed" and not c.is_nested)
        return put_spans, (read_only(column.buffer), column.start, column.length, c.null_index, prefixed)
    if isinstance(column, StringLists):
        items = column.items
        return put_string_lists, (column.offsets, read_only(items.buffer), items.start, items.length)
    return put_word_lists, (column.offsets, _words(c, column.items), _column_width(c))
