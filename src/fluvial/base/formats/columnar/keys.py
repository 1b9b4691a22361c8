"""Builds the Kafka record keys of rows from their key columns, for producers, routers and workers.

A string stays as it is, an integer becomes its decimal digits, and several fields are joined by ``|``. A key without fields is
the empty string.
"""

from collections.abc import Mapping, Sequence

import numpy as np

from fluvial.base.compiling import kernel, non_negative
from fluvial.base.formats.columnar.columns import read_only, repeat_text
from fluvial.base.formats.columnar.records import I64, U8, Column, Longs, Spans
from fluvial.base.formats.columnar.strings import joined

# The length of −2⁶³.
_DIGITS = 20
_ZERO, _MINUS = b"0-"


def key_spans(columns: Mapping[str, Column], key: Sequence[str]) -> list[Spans]:
    """Return the text of each field of the key. A key without fields gives one column of empty strings."""
    if not key:
        return [repeat_text("", len(next(iter(columns.values()))))]
    return [as_key_text(columns[name]) for name in key]


def record_keys(columns: Mapping[str, Column], key: Sequence[str]) -> Spans:
    """Return the record key of each row. It is never null, because Kafka would then choose any partition."""
    keys = joined(key_spans(columns, key))
    return Spans(keys.buffer, keys.start, np.maximum(keys.length, 0))


def as_key_text(column: Column) -> Spans:
    """Return a column of strings or integers as text. A null has the length −1."""
    if isinstance(column, Spans):
        return column
    assert isinstance(column, Longs)
    digits = np.empty(len(column) * _DIGITS, np.uint8)
    start, length = np.empty((2, len(column)), np.int64)
    _format_integers(read_only(column.values), digits, start, length)
    return Spans(digits, start, np.where(column.valid, length, -1))


@kernel
def _format_integers(values: I64, digits: U8, start: I64, length: I64) -> None:
    """Write the decimal digits of each value into ``digits``, and their span into ``start`` and ``length``.

    Each row has `_DIGITS` bytes. They are filled from the right, because division yields the last digit first.
    """
    ten = np.uint64(10)
    for row in range(len(values)):
        end = position = (row + 1) * _DIGITS
        rest = np.uint64(-values[row] if values[row] < 0 else values[row])
        while rest or position == end:
            position -= 1
            digits[non_negative(position)] = np.uint64(_ZERO) + rest % ten
            rest //= ten
        if values[row] < 0:
            position -= 1
            digits[position] = _MINUS
        start[row], length[row] = position, end - position
