"""Decides which views rest: they need no refresh yet, because their last one is recent enough for their ``lag``.

Time is divided into periods of a view's lag, counted from 1970, and the view gets one epoch in each period. So views with equal
lags share their barriers, all workers agree without talking, and the first change after a quiet period is published at once.

Two things are worth an additional epoch: the end of the traffic, and rows that the clock changes. Each has a budget, because
some traffic pauses every few seconds, and some views have such rows at every moment.

A lag only postpones marks. What a view publishes at a mark remains a function of the log, and nothing here is in a checkpoint.
"""

import math
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field

from fluvial.stream_apps.plan.views.planned import PlannedView
from fluvial.stream_apps.views.messages.epoch_numbers import MAX_AHEAD_MS, time_of
from fluvial.stream_apps.views.runtime.progress import ViewProgress

# The traffic of a view has stopped when its tables have had no change for so long.
QUIET_SECONDS = 2.0
# A budget accumulates at most this many unused epochs.
SAVED_EPOCHS = 8
# A view keeps each epoch of the views that it reads until its own next one, and each is a part of its checkpoints.
MAX_SCANNED_ENTRIES = 500


@dataclass(slots=True)
class _Budget:
    """A token bucket that gains one epoch in each period."""

    _empty_at: float = -math.inf

    def try_spend(self, now: float, period_seconds: float) -> bool:
        empty_at = max(self._empty_at, now - SAVED_EPOCHS * period_seconds) + period_seconds
        if empty_at > now:
            return False
        self._empty_at = empty_at
        return True


@dataclass(slots=True)
class _ViewLag:
    """What a worker remembers about one view.

    Attributes:
        extra_epoch_ms: the time from which on it has been granted an additional epoch.
        newest_change_ms: the broker time of its newest change, which was first seen at the monotonic time ``changed_at``.
    """

    extra_epoch_ms: int = 0
    newest_change_ms: int = 0
    changed_at: float = -math.inf
    quiet_budget: _Budget = field(default_factory=_Budget)
    clock_budget: _Budget = field(default_factory=_Budget)

    def note_changes(self, own: Sequence[ViewProgress], now: float) -> None:
        if (newest_ms := max(progress.newest_change_ms for progress in own)) != self.newest_change_ms:
            self.newest_change_ms = newest_ms
            self.changed_at = now

    def find_recent_times(self, lag_ms: int, broker_ms: int) -> range:
        # An epoch in the future comes from a wrong clock, and must not hold the view back until then.
        return range(max(broker_ms - broker_ms % lag_ms, self.extra_epoch_ms), broker_ms + MAX_AHEAD_MS)


class Lags:
    """The lags of one worker's views. ``clock`` is monotonic.

    Attributes:
        recent_times: by the name of each view with a lag, the times at which an epoch is recent enough.
        resting_views: the names of those that need no refresh in this worker.
    """

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._views = defaultdict[str, _ViewLag](_ViewLag)
        self.recent_times: Mapping[str, range] = {}
        self.resting_views: set[str] = set()

    def review(
        self,
        progresses: Iterable[ViewProgress],
        choose_lag_ms: Callable[[PlannedView], int],
        broker_ms: int,
        *,
        has_unread_records: bool,
    ) -> None:
        """Decide which views rest now, and update ``recent_times`` and ``resting_views``.

        Args:
            progresses: the progress of all views in all partitions of the worker.
            choose_lag_ms: returns the lag that applies to a view now, or 0.
            broker_ms: a time that the brokers' clocks have passed.
            has_unread_records: if so, the lack of new changes does not show that the traffic has stopped.
        """
        now = self._clock()
        by_view = defaultdict[str, list[ViewProgress]](list)
        for progress in progresses:
            by_view[progress.view.name].append(progress)
        recent_times = {}
        resting_views = set()
        for name, own in by_view.items():
            lag_ms = choose_lag_ms(own[0].view)
            if not lag_ms or any(progress.scanned_entries > MAX_SCANNED_ENTRIES for progress in own):
                continue
            lag = self._views[name]
            lag.note_changes(own, now)
            if can_rest(own, lag.find_recent_times(lag_ms, broker_ms)):
                has_due_rows = any(progress.rows_due_ms <= broker_ms for progress in own)
                is_quiet = not has_unread_records and now >= lag.changed_at + QUIET_SECONDS
                has_last_changes = is_quiet and any(progress.is_dirty for progress in own)
                if (has_due_rows and lag.clock_budget.try_spend(now, lag_ms / 1000)) or (
                    has_last_changes and lag.quiet_budget.try_spend(now, lag_ms / 1000)
                ):
                    lag.extra_epoch_ms = max(broker_ms, *(time_of(progress.newest_epoch) + 1 for progress in own))
                else:
                    resting_views.add(name)
            recent_times[name] = lag.find_recent_times(lag_ms, broker_ms)
        self.recent_times = recent_times
        self.resting_views = resting_views


def can_rest(own: Sequence[ViewProgress], recent_times: range) -> bool:
    """Return whether a view has a recent epoch in each partition of ``own``. Without barriers, only dirty partitions need one."""
    return all(one.has_finished_within(recent_times) for one in own if one.has_barriers or one.is_dirty)
