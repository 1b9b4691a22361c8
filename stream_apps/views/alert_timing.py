"""Decides when a worker writes an `AlertMark`. Only the marks have an effect, so this may use clocks, and is in no checkpoint.

The sides of a join arrive at different times, and a backlog passes through states that are long over. So a change must last for
a while before it counts.
"""

from fluvial.stream_apps.operators.flush import Flush, FlushReason
from fluvial.stream_apps.views.marks import AlertMark

SETTLE_SECONDS = 5.0
# Workers that never catch up must still raise alerts.
MAX_BACKLOG_SECONDS = 300.0


class AlertTimer:
    """The timer of one partition. ``hops`` is the number of topics that a change passes at most."""

    def __init__(self, hops: int) -> None:
        self._hops = hops
        self._has_seen_backlog = False
        # The changes up to this offset are settling.
        self._through: int | None = None
        self._due_at = 0.0
        self._deadline = 0.0
        self._rounds = 0

    def note_delay(self, seconds: float) -> None:
        """Note the arrival of rows, and how far behind its log their sender was."""
        self._has_seen_backlog |= seconds > SETTLE_SECONDS
        self._rounds = 0

    def choose_mark(self, request: Flush, oldest: int, newest: int) -> AlertMark | None:
        """Return the mark to write now, if any. The offsets are those of the pending changes."""
        if request.reason is not FlushReason.TIMER:
            # A bounded run flushes all partitions until none writes a mark. Each round moves all changes by one topic.
            self._rounds += 1
            return AlertMark(newest if self._rounds > self._hops else None)
        is_new = self._through is None or self._through < oldest
        if is_new:
            self._deadline = request.now + MAX_BACKLOG_SECONDS
        if is_new or (self._has_seen_backlog and request.now < self._deadline):
            self._through = newest
            self._due_at = request.now + SETTLE_SECONDS
        self._has_seen_backlog = False
        return AlertMark(self._through) if request.now >= self._due_at else None
