"""Lets the views of a worker begin their epochs together.

Otherwise, the quickest views would keep a busy worker's queue full, and the others would wait in it at each repartition. A view
that others read would also be refreshed for each of them.

A round is the epochs that began together. The next one begins when these have finished, not counting slow or suspended views.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from fluvial.stream_apps.views.runtime.progress import ViewProgress, list_progress
from fluvial.stream_apps.worker.partition_state import PartitionState

# A round ends without a view that has not advanced for so long in an idle worker: it waits for another worker.
QUIET_SECONDS = 0.7
MAX_SECONDS = 30.0
# A long round has many views, which take long to look at. So a round is only polled again after this share of its age.
POLL_SHARE = 0.05


@dataclass(slots=True)
class Round:
    """One round. ``epochs`` are the epochs that it has begun, by the name of the view. Times are monotonic."""

    started_at: float = -math.inf
    epochs: Mapping[str, int] = field(default_factory=dict)
    _refreshes: int = 0
    _polled_at: float = -math.inf
    _advanced_at: float = -math.inf

    def is_worth_polling(self, now: float) -> bool:
        """Return whether enough time has passed since the last `has_ended`."""
        return not self.epochs or now - self._polled_at >= POLL_SHARE * (now - self.started_at)

    def has_ended(self, states: Sequence[PartitionState], now: float) -> bool:
        """Return whether the next round may begin."""
        self._polled_at = now
        running = self._list_running(states)
        refreshes = sum(progress.refreshes for progress in running)
        if refreshes != self._refreshes:
            self._refreshes = refreshes
            self._advanced_at = now
        is_quiet = now >= max(self.started_at, self._advanced_at) + QUIET_SECONDS
        is_idle = not any(state.lock.locked() for state in states)
        if not running or (is_quiet and is_idle) or now >= self.started_at + MAX_SECONDS:
            self.epochs = {}
        return not self.epochs

    def _list_running(self, states: Sequence[PartitionState]) -> list[ViewProgress]:
        """Return the unfinished partitions of the views that are worth waiting for."""
        unfinished = []
        slow_views = set()
        for stage in (state.stage for state in states if self.epochs):
            slow_views |= {branch.step.name for branch in stage.branches if branch.is_suspended or stage.is_backlog}
            for progress in list_progress([stage]):
                epoch = self.epochs.get(progress.view.name, 0)
                if progress.needs_mark or progress.left_out_epoch >= epoch:
                    slow_views.add(progress.view.name)
                elif progress.finished_epoch < epoch:
                    unfinished.append(progress)
        return [progress for progress in unfinished if progress.view.name not in slow_views]
