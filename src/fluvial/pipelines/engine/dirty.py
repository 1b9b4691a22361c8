"""Which windows or keys are dirty, and since when.

Each has a revision, a positive number that grows with its events. It is dirty while that exceeds the published one.
Flags only decide when a row is published, never its values, so no checkpoint has them: after a restart, all rows are due.
"""

import numpy as np

from fluvial.base.formats.columnar.record_arrays import Table
from fluvial.base.formats.columnar.records import I64
from fluvial.pipelines.engine.layout import grown

_FLAG = np.dtype([("published_revision", "<i8"), ("dirty_since", "<f8")])
# Less than any offset, and than the −1 that stands for none.
NEVER_FLUSHED = -2


class DirtyFlags:
    """One flag for each slot of a window, or for each id of a key. Times are seconds of a monotonic clock.

    The caller notes when it has flushed, in ``flushed_at`` and ``flushed_offset``. Events have no time of arrival, so what
    they change counts as dirty since then.
    """

    def __init__(self) -> None:
        self._flags = _new_flags(0)
        self.flushed_at = -np.inf
        self.flushed_offset = NEVER_FLUSHED

    def note_published(self, ids: I64, revisions: I64) -> None:
        """Note which revisions are published. Of several for one id, the last counts."""
        self._make_room(ids)
        self._flags["published_revision"][ids] = revisions
        self._flags["dirty_since"][ids] = np.inf

    def take_due(self, revisions: I64, deadline: float) -> I64:
        """Return the ids that have been dirty since ``deadline`` or longer, given all revisions. The caller publishes them."""
        self._flags = grown(self._flags, len(revisions), _new_flags)
        dirty_ids = np.flatnonzero(revisions > self._flags["published_revision"][: len(revisions)])
        dirty_since = np.minimum(self._flags["dirty_since"][dirty_ids], self.flushed_at)
        self._flags["dirty_since"][dirty_ids] = dirty_since
        due_ids: I64 = dirty_ids[dirty_since <= deadline]
        self.note_published(due_ids, revisions[due_ids])
        return due_ids

    def mark_urgent(self, ids: I64) -> None:
        """Let dirty ids be due at once."""
        self._make_room(ids)
        self._flags["dirty_since"][ids] = -np.inf

    def take_urgent(self) -> I64:
        """Return the urgent ids for an additional row. They stay dirty until `take_due`."""
        ids = np.flatnonzero(self._flags["dirty_since"] == -np.inf)
        self._flags["dirty_since"][ids] = self.flushed_at
        return ids

    def keep(self, ids: I64) -> None:
        """Renumber these ids from 0, and drop the others."""
        self._make_room(ids)
        self._flags = self._flags[ids]

    def _make_room(self, ids: I64) -> None:
        self._flags = grown(self._flags, int(ids.max(initial=-1)) + 1, _new_flags)


def _new_flags(count: int) -> Table:
    flags = np.zeros(count, _FLAG)
    flags["dirty_since"] = np.inf
    return flags
