"""Live final rows that lack events which the table's row of their window already has (R94).

The next repair replaces them. They are only published if it cannot, so checkpoints have to store them.
"""

from collections.abc import Mapping
from dataclasses import fields
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fluvial.columns import concat_columns, spans_from_strings
from fluvial.engine.keys import key_spans
from fluvial.engine.snapshots import part_of, with_prefix
from fluvial.records import I64, Column, DoubleLists, Doubles, Longs, Mask, Spans, StringLists, take
from fluvial.stream_apps.repair.ranges import combine, hash_keys

_KINDS: Mapping[str, type[Column]] = {kind.__name__: kind for kind in (Spans, Doubles, Longs, StringLists, DoubleLists)}


def row_codes(key: tuple[str, ...], rows: Mapping[str, Column]) -> I64:
    """Return a hash of the key and the window of each row."""
    return combine(hash_keys(key_spans(rows, key)), _values(rows, "window_start"))


class WithheldRows:
    """The rows of one pipeline and partition. ``key`` has the fields of its key."""

    def __init__(self, key: tuple[str, ...]) -> None:
        self._key = key
        self._rows: dict[str, Column] = {}

    def __len__(self) -> int:
        return len(self._rows["window_start"]) if self._rows else 0

    def add(self, rows: Mapping[str, Column]) -> None:
        """Add a copy of some rows."""
        self._rows = {
            name: _with_own_buffer(concat_columns([self._rows[name], column]) if self._rows else column)
            for name, column in rows.items()
        }

    def discard(self, codes: I64, before_offset: int) -> None:
        """Forget the rows with these `row_codes` that are older than a repair."""
        if self._rows:
            is_older = _values(self._rows, "source_offset") < before_offset
            self._take(is_older & np.isin(row_codes(self._key, self._rows), codes))

    def take_except(self, keys: I64) -> dict[str, Column] | None:
        """Remove and return the rows of all keys except those with these hashes; None if there are none."""
        return self._take(~np.isin(hash_keys(key_spans(self._rows, self._key)), keys)) if self._rows else None

    def state(self) -> dict[str, NDArray[Any]]:
        """Return the rows as arrays, named ``<kind>.<column>.<field>``. These are never changed."""
        arrays: dict[str, NDArray[Any]] = {}
        for name, column in self._rows.items():
            arrays |= with_prefix(f"{type(column).__name__}.{name}", _arrays_of(column))
        return arrays

    def restore(self, arrays: Mapping[str, NDArray[Any]]) -> None:
        """Restore what `state` returned."""
        columns = dict.fromkeys(tuple(name.split(".")[:2]) for name in arrays)
        self._rows = {name: _column_of(_KINDS[kind], part_of(f"{kind}.{name}", arrays)) for kind, name in columns}

    def _take(self, is_taken: Mask) -> dict[str, Column] | None:
        if not is_taken.any():
            return None
        rows, remaining = self._rows, np.flatnonzero(~is_taken)
        self._rows = {name: take(column, remaining) for name, column in rows.items()} if len(remaining) else {}
        return {name: take(column, np.flatnonzero(is_taken)) for name, column in rows.items()}


def _values(rows: Mapping[str, Column], name: str) -> I64:
    column = rows[name]
    assert isinstance(column, Longs)
    return column.values


def _with_own_buffer(column: Column) -> Column:
    """Return a column that does not refer to the texts of all keys."""
    if isinstance(column, StringLists):
        return StringLists(column.offsets, spans_from_strings(column.items.tolist()))
    return spans_from_strings(column.tolist()) if isinstance(column, Spans) else column


def _arrays_of(column: Column) -> dict[str, NDArray[Any]]:
    arrays: dict[str, NDArray[Any]] = {}
    for field in fields(column):
        part = getattr(column, field.name)
        if isinstance(part, Spans):
            arrays |= with_prefix(field.name, _arrays_of(part))
        else:
            arrays[field.name] = part.view(np.uint8) if field.name == "valid" else part
    return arrays


def _column_of(kind: type[Column], arrays: Mapping[str, NDArray[Any]]) -> Column:
    parts: dict[str, Any] = {}
    for name in (field.name for field in fields(kind)):
        if name in arrays:
            parts[name] = arrays[name].astype(np.bool_) if name == "valid" else arrays[name].copy()
        else:
            parts[name] = _column_of(Spans, part_of(name, arrays))
    return kind(**parts)
