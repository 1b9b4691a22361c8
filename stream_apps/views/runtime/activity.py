"""What a view's runner has done in this process. It guides the timing of marks and the reports, and is in no checkpoint."""

import math
from dataclasses import dataclass

from fluvial.stream_apps.views.runtime.refreshes import Refresh


@dataclass(slots=True)
class RunnerActivity:
    """The recent marks and refreshes of one runner. None of this may influence its state or its output.

    Attributes:
        awaits_mark: whether this process has written a mark for it, and has not read that yet.
        marked_at: the monotonic time at which this process has written its last mark.
        statement_seconds: the CPU time of the statements of its last refresh.
        published_before: while it is dirty, everything that follows from the records before this offset is published.
        dirty_since_ms: the broker time from which on it has been dirty, or None.
        refreshes: how many refreshes it has had.
        has_sorted: whether it has sorted a backlog in the open epoch. Many of its files then end with that epoch.
    """

    awaits_mark: bool = False
    marked_at: float = -math.inf
    statement_seconds: float = 0.0
    published_before: int = 0
    dirty_since_ms: int | None = None
    refreshes: int = 0
    has_sorted: bool = False

    def expect_mark(self, now: float) -> None:
        """Note that a mark is on its way, so that the other views which share the runner write no further one."""
        self.awaits_mark = True
        self.marked_at = now

    def note_refresh(self, refresh: Refresh, *, is_dirty: bool, reads_views: bool) -> None:
        """Note what a refresh has published. ``is_dirty`` says whether changes are left after it."""
        self.refreshes += 1
        if refresh.finished_before is not None:
            self.has_sorted = False
            self.dirty_since_ms = refresh.time_ms
            self.published_before = refresh.finished_before
        if not is_dirty:
            self.dirty_since_ms = None
            if not reads_views:  # those may still be dirty
                self.published_before = refresh.offset + 1
