"""Which open windows have events that are in none of their rows yet, and since when.

Times are seconds of the caller's clock. They only decide when a row is written, never its values, so no checkpoint has them.
"""

import numpy as np

from fluvial.columnar.records import I64
from fluvial.engine.layout import Table, grown

_WINDOW = np.dtype([("count_in_row", "<i8"), ("pending_since", "<f8")])


class PendingWindows:
    """The open windows of one pipeline and partition, by slot. Restored ones count as pending, and as overdue."""

    def __init__(self) -> None:
        self._windows = _new_windows(0)
        self._flushed_at = -np.inf
        self._has_batches = False

    def note_batch(self, rows: Table, slots: int) -> None:
        """Note the rows (`layout.ROW`) of a batch. ``slots`` is more than the greatest slot."""
        self._has_batches = True
        if len(rows):
            self._windows = grown(self._windows, slots, _new_windows)
            self._note_counts(rows["slot"], np.where(rows["final"], 0, rows["count"]))

    def take_overdue(self, windows: Table, now: float, wait_seconds: float) -> I64:
        """Return the slots of the windows that have been pending for so long, the earliest first. The caller writes their rows.

        A window is pending since the last call that did not find it so. After a long pause, such as a backlog, that is long ago.
        """
        self._windows = grown(self._windows, len(windows), _new_windows)
        noted = self._windows[: len(windows)]
        pending = np.flatnonzero((windows["count"] != noted["count_in_row"]) & (windows["key"] >= 0))
        since = noted["pending_since"][pending] = np.minimum(noted["pending_since"][pending], self._flushed_at)
        if self._has_batches:
            self._flushed_at = now
        overdue: I64 = pending[since <= now - wait_seconds]
        self._note_counts(overdue, windows["count"][overdue])
        return overdue[np.argsort(windows["start"][overdue], kind="stable")]

    def _note_counts(self, slots: I64, counts: I64) -> None:
        self._windows["count_in_row"][slots] = counts
        self._windows["pending_since"][slots] = np.inf


def _new_windows(n: int) -> Table:
    windows = np.zeros(n, _WINDOW)
    windows["pending_since"] = np.inf
    return windows
