"""Builds the columns of `columnar.records` from Python and NumPy values, and concatenates and selects them.

In `Spans`, the length −1 is null. `Longs` and `Doubles` have a mask of valid rows instead.
"""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

import numpy as np
from numpy.typing import ArrayLike, NDArray

from fluvial.base.formats.columnar.records import (
    I64,
    U8,
    Column,
    DoubleLists,
    Doubles,
    Longs,
    Mask,
    Spans,
    StringLists,
    take,
)

_BINARY_TYPES = (bytes, memoryview)


def read_only[Item: np.generic](buffer: NDArray[Item]) -> NDArray[Item]:
    """Return a contiguous read-only view: numba compiles separate code for writable, read-only and strided arrays."""
    view = np.ascontiguousarray(buffer)
    if view.flags.writeable:
        view = view.view()
        view.setflags(write=False)
    return view


def repeat_number[Item: np.generic](number: float, count: int, kind: type[Item]) -> NDArray[Item]:
    """Return an array that repeats a number. ``np.full`` takes twice as long for a short one."""
    numbers = np.empty(count, kind)
    numbers.fill(number)
    return numbers


def spans_from_strings(strings: Sequence[str | bytes | memoryview | None]) -> Spans:
    """Return strings (or bytes; None is null) as spans, in UTF-8."""
    parts = [None if s is None else s if isinstance(s, _BINARY_TYPES) else s.encode() for s in strings]
    length = np.fromiter((-1 if p is None else len(p) for p in parts), np.int64, len(parts))
    width = np.maximum(length, 0)
    buffer = np.frombuffer(b"".join(p for p in parts if p), np.uint8)
    return Spans(buffer, np.where(length < 0, 0, np.cumsum(width) - width), length)


def repeat_text(text: str | bytes | None, n: int) -> Spans:
    """Return one string n times, sharing its bytes."""
    one = spans_from_strings([text])
    return Spans(one.buffer, np.zeros(n, np.int64), np.full(n, one.length[0], np.int64))


def concat_spans(parts: Sequence[Spans]) -> Spans:
    """Concatenate spans; buffers that several parts share are kept once."""
    buffers: dict[int, tuple[int, U8]] = {}
    total = 0
    starts = []
    for p in parts:
        if id(p.buffer) not in buffers:
            buffers[id(p.buffer)] = (total, p.buffer)
            total += len(p.buffer)
        starts.append(p.start + buffers[id(p.buffer)][0])
    joined = [b for _, b in buffers.values()]
    if not joined:
        return Spans(np.zeros(0, np.uint8), np.zeros(0, np.int64), np.zeros(0, np.int64))
    buffer = joined[0] if len(joined) == 1 else np.concatenate(joined)
    return Spans(buffer, np.concatenate(starts), np.concatenate([p.length for p in parts]))


def concat_columns(parts: Sequence[Any]) -> Column:
    """Concatenate at least one column; all are of the same kind."""
    first = parts[0]
    if isinstance(first, Spans):
        return concat_spans(parts)
    if isinstance(first, Doubles | Longs):
        return type(first)(np.concatenate([p.values for p in parts]), np.concatenate([p.valid for p in parts]))
    offsets = np.concatenate([[0], np.cumsum(np.concatenate([np.diff(p.offsets) for p in parts]))])
    items = [p.items[p.offsets[0] : p.offsets[-1]] for p in parts]
    if isinstance(first, StringLists):
        return StringLists(offsets, concat_spans(items))
    return DoubleLists(offsets, np.concatenate(items))


def take_or_null(column: Column, rows: I64) -> Column:
    """Return the given rows of a column; row −1 is null, or an empty list."""
    if isinstance(column, Spans):
        extended: Column = Spans(column.buffer, np.append(column.start, 0), np.append(column.length, -1))
    elif isinstance(column, Doubles | Longs):
        extended = type(column)(np.append(column.values, 0), np.append(column.valid, False))
    else:
        extended = replace(column, offsets=np.append(column.offsets, column.offsets[-1]))
    return take(extended, np.where(rows < 0, len(column), rows))


def doubles(values: ArrayLike, valid: Mask | None = None) -> Doubles:
    """Return doubles; ``valid`` defaults to all true."""
    numbers = np.ascontiguousarray(values, np.float64)
    mask = repeat_number(True, len(numbers), np.bool_) if valid is None else valid
    return Doubles(np.where(mask, numbers, 0.0), mask) if valid is not None else Doubles(numbers, mask)


def longs(values: ArrayLike, valid: Mask | None = None) -> Longs:
    """Return longs; ``valid`` defaults to all true."""
    numbers = np.ascontiguousarray(values, np.int64)
    mask = repeat_number(True, len(numbers), np.bool_) if valid is None else valid
    return Longs(np.where(mask, numbers, 0), mask) if valid is not None else Longs(numbers, mask)


def string_lists(lists: Sequence[Sequence[str]]) -> StringLists:
    """Return lists of strings as columns."""
    offsets = np.concatenate(([0], np.cumsum([len(x) for x in lists]))).astype(np.int64)
    return StringLists(offsets, spans_from_strings([s for x in lists for s in x]))


def double_lists(lists: Sequence[Sequence[float]]) -> DoubleLists:
    """Return lists of doubles as columns."""
    offsets = np.concatenate(([0], np.cumsum([len(x) for x in lists]))).astype(np.int64)
    return DoubleLists(offsets, np.array([v for x in lists for v in x], np.float64))


def values_of(columns: Mapping[str, Column], name: str) -> I64:
    """Return the values of a column of integers or times."""
    column = columns[name]
    assert isinstance(column, Longs)
    return column.values
