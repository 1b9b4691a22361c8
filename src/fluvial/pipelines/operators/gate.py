"""The output gate: keeps a live row from replacing a better row in the table.

A live row can lack events that the table's row of its window has:

- A rebuild has read a log whose start retention has deleted. Rows and alerts before its horizon are dropped.
- A repair has added late events to a window that is still open, or is about to. The next repair publishes the row instead
  (R94). An early row is dropped. A final row stays dirty, and in the checkpoint, until that repair has replaced it or failed.
"""

from collections.abc import Mapping
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fluvial.base.formats.columnar.columns import concat_columns, values_of
from fluvial.base.formats.columnar.keys import key_spans
from fluvial.base.formats.columnar.records import I64, Column, Mask, take
from fluvial.base.transport.deployment import Horizon
from fluvial.pipelines.engine.stored_columns import compact, restore_columns, store_columns
from fluvial.pipelines.repair.ranges import combine, hash_keys


def row_codes(key: tuple[str, ...], rows: Mapping[str, Column]) -> I64:
    """Return a hash of the key and the window of each row."""
    return combine(hash_keys(key_spans(rows, key)), values_of(rows, "window_start"))


class OutputGate:
    """The gate of one pipeline and partition. ``key`` has the fields of its key, ``horizon`` is that of its last rebuild."""

    def __init__(self, key: tuple[str, ...], horizon: Horizon | None = None) -> None:
        self._key = key
        self._horizon = horizon
        self._rows: dict[str, Column] = {}

    @property
    def dirty_rows(self) -> int:
        """How many final rows wait for a repair."""
        return len(self._rows["window_start"]) if self._rows else 0

    def admit(self, rows: Mapping[str, Column], is_outdated: Mask | None = None) -> dict[str, Column] | None:
        """Return the rows, deletions or alerts that may be published; None if there are none.

        ``is_outdated`` marks the rows that a repair will replace.
        """
        starts = values_of(rows, "window_start")
        is_blocked = np.zeros(len(starts), np.bool_)
        if self._horizon is not None:
            is_blocked |= self._horizon.excludes(starts, values_of(rows, "window_end"))
        if is_outdated is not None:
            is_blocked |= is_outdated
            if len(final := np.flatnonzero(is_outdated & (values_of(rows, "final") == 1))):
                self._add({name: take(column, final) for name, column in rows.items()})
        if is_blocked.all():
            return None
        if not is_blocked.any():
            return dict(rows)
        admitted = np.flatnonzero(~is_blocked)
        return {name: take(column, admitted) for name, column in rows.items()}

    def _add(self, rows: Mapping[str, Column]) -> None:
        self._rows = compact(
            {
                name: concat_columns([self._rows[name], column]) if self._rows else column
                for name, column in rows.items()
            }
        )

    def discard(self, codes: I64, before_offset: int) -> None:
        """Forget the rows with these `row_codes` that are older than a repair."""
        if self._rows:
            is_older = values_of(self._rows, "source_offset") < before_offset
            self._take(is_older & np.isin(row_codes(self._key, self._rows), codes))

    def flush(self, repairing_keys: I64) -> dict[str, Column] | None:
        """Remove and return the dirty rows of all keys except those with these hashes; None if there are none."""
        rows = self._take(~np.isin(hash_keys(key_spans(self._rows, self._key)), repairing_keys)) if self._rows else None
        return None if rows is None else self.admit(rows)

    def state(self) -> dict[str, NDArray[Any]]:
        """Return the rows as arrays, which are never changed."""
        return store_columns(self._rows)

    def restore(self, arrays: Mapping[str, NDArray[Any]]) -> None:
        """Restore what `state` returned."""
        self._rows = restore_columns(arrays)

    def _take(self, is_taken: Mask) -> dict[str, Column] | None:
        if not is_taken.any():
            return None
        rows = self._rows
        remaining = np.flatnonzero(~is_taken)
        self._rows = {name: take(column, remaining) for name, column in rows.items()} if len(remaining) else {}
        return {name: take(column, np.flatnonzero(is_taken)) for name, column in rows.items()}
