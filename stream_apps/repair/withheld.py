"""Live final rows that lack events which the table's row of their window already has (R94).

The next repair replaces them. They are only published if it cannot, so checkpoints have to store them.
"""

from collections.abc import Mapping
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fluvial.columnar.columns import concat_columns
from fluvial.columnar.records import I64, Column, Longs, Mask, take
from fluvial.engine.keys import key_spans
from fluvial.engine.stored_columns import compact, restore_columns, store_columns
from fluvial.stream_apps.repair.ranges import combine, hash_keys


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
        self._rows = compact(
            {
                name: concat_columns([self._rows[name], column]) if self._rows else column
                for name, column in rows.items()
            }
        )

    def discard(self, codes: I64, before_offset: int) -> None:
        """Forget the rows with these `row_codes` that are older than a repair."""
        if self._rows:
            is_older = _values(self._rows, "source_offset") < before_offset
            self._take(is_older & np.isin(row_codes(self._key, self._rows), codes))

    def take_except(self, keys: I64) -> dict[str, Column] | None:
        """Remove and return the rows of all keys except those with these hashes; None if there are none."""
        return self._take(~np.isin(hash_keys(key_spans(self._rows, self._key)), keys)) if self._rows else None

    def state(self) -> dict[str, NDArray[Any]]:
        """Return the rows as arrays, which are never changed."""
        return store_columns(self._rows)

    def restore(self, arrays: Mapping[str, NDArray[Any]]) -> None:
        """Restore what `state` returned."""
        self._rows = restore_columns(arrays)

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
