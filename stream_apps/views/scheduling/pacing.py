"""Decides when a worker writes barriers: the marks that end an epoch in all partitions of a view's tables.

A view gets its next barrier when the worker's partitions have finished the last. So under load, epochs grow instead of queueing.
Only the records in the log have an effect on the view. So this decision may use clocks, and none of it is in a checkpoint.

An epoch's number consists of a time and an "era"; a new era lets the time go back after a wrong clock. A view's clock (``now()``)
is the time of its epoch. A view is a "bystander" while it only has work because another reader of its parts has begun an epoch.
``own`` is a view's progress in this worker's partitions.
"""

import logging
import math
from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from fluvial.base.diagnostics.housekeeping import isolated
from fluvial.stream_apps.plan.plans import TopicPlan
from fluvial.stream_apps.views.messages.epoch_numbers import MAX_AHEAD_MS, era_of, number_epoch, time_of
from fluvial.stream_apps.views.runtime.progress import ViewProgress, list_progress
from fluvial.stream_apps.views.scheduling.lags import can_rest
from fluvial.stream_apps.worker.operators.flush import Flush, FlushReason
from fluvial.stream_apps.worker.operators.protocol import EncodedRecords
from fluvial.stream_apps.worker.stage import PartitionStage

log = logging.getLogger(__name__)

# A worker that was killed may have written a barrier into only some partitions. The pauses before further ones double.
FIRST_RETRY_SECONDS = 4.0
MAX_RETRY_SECONDS = 60.0
# All workers finish an epoch at about the same time. All but one then wait this long, or each would write the next barrier.
FOLLOWER_SECONDS = 1.0
# Workers whose clocks disagree would otherwise move ``now()`` back and forth at each epoch.
SET_BACK_PAUSE_SECONDS = 3_600.0


class _Run(NamedTuple):
    """Identifies one sequence of epochs. A view has two while it is rebuilt, and begins a new one after a resize."""

    view: str
    generation: int
    division: int

    @classmethod
    def of(cls, progress: ViewProgress) -> "_Run":
        view = progress.view
        return cls(view.name, progress.generations[view.name], view.division.number)


@dataclass(slots=True)
class _Pace:
    """What a worker knows about the newest epoch of a view. All times are monotonic.

    Attributes:
        started_at: when the worker has first seen that epoch.
        finished_at: when its own partitions have finished it; None until then.
        retry_seconds: after how long without progress the epoch counts as lost, and the next one begins.
        refreshes: the sum of `ViewProgress.refreshes` at the last look.
        advanced_at: when that has last grown, or a partition has last had a backlog.
        involved_at: when the view was last seen to be anything but a bystander.
        set_back_at: when this worker has last set back the view's clock.
    """

    epoch: int = 0
    started_at: float = -math.inf
    finished_at: float | None = -math.inf
    retry_seconds: float = FIRST_RETRY_SECONDS
    refreshes: int = 0
    advanced_at: float = -math.inf
    involved_at: float = -math.inf
    set_back_at: float = -math.inf

    def start(self, epoch: int, now: float) -> None:
        is_retry = self.finished_at is None and now >= self.advanced_at + self.retry_seconds
        self.retry_seconds = min(2 * self.retry_seconds, MAX_RETRY_SECONDS) if is_retry else FIRST_RETRY_SECONDS
        self.epoch = epoch
        self.started_at = self.advanced_at = now
        self.finished_at = None

    def follow(self, own: Sequence[ViewProgress], now: float) -> None:
        """Take over a later epoch that another worker has begun."""
        if (newest := max(progress.newest_epoch for progress in own)) > self.epoch:
            self.start(newest, now)

    def must_set_back(self, own: Sequence[ViewProgress], now: float, wall_ms: float) -> bool:
        """Return whether the epoch is in the future, by the worker's clock and by the timestamp of its barrier."""
        if time_of(self.epoch) <= wall_ms + MAX_AHEAD_MS or now < self.set_back_at + SET_BACK_PAUSE_SECONDS:
            return False
        barriers = (progress.last_barrier for progress in own if progress.last_barrier)
        times = [barrier.time_ms for barrier in barriers if barrier.epoch == self.epoch]
        return bool(times) and time_of(self.epoch) > max(times) + MAX_AHEAD_MS


def _add_generations(generations: defaultdict[str, dict[str, int]], progress: ViewProgress) -> None:
    """Add the generations that the barriers of a view name, by the topic of each table and the name of each part."""
    for part in progress.view.parts:
        for topic in part.table_topics.values():
            # During a rebuild, the replaced version may need its own generation, while the new one accepts any.
            generation = progress.generations[part.name]
            generations[topic][part.name] = min(generation, generations[topic].get(part.name, generation))


class EpochPacer:
    """Chooses the barriers of one worker. ``plans`` and the numbers of ``partitions`` are by topic."""

    def __init__(self, plans: Mapping[str, TopicPlan], partitions: Mapping[str, int]) -> None:
        self._plans = plans
        self._partitions = partitions
        self._paces = defaultdict[_Run, _Pace](_Pace)
        self._warned_tables: set[str] = set()

    def list_barriers(
        self,
        stages: Collection[PartitionStage],
        request: Flush,
        earliest_ms: int = 0,
        waiting_views: Collection[str] = (),
        wall_ms: float = math.inf,
    ) -> list[EncodedRecords]:
        """Return the barriers to publish now: one record for each partition, which names all due views that read it.

        Args:
            stages: those of the worker. They may be processing records meanwhile.
            request: other than at a timer, the stages have read their logs, so no earlier barrier is on its way.
            earliest_ms: a time that the brokers' clocks have passed. With it, an epoch includes a whole backlog.
            waiting_views: the views whose clocks must not advance now.
            wall_ms: the worker's clock. Without one, it believes all timestamps.
        """
        by_view = defaultdict[_Run, list[ViewProgress]](list)
        for progress in list_progress(stages):
            if progress.has_barriers and progress.view.name not in waiting_views:
                by_view[_Run.of(progress)].append(progress)
        for progress in list_progress(stage for stage in stages if stage.is_backlog):
            # Its barrier is behind that backlog. Each further one would cost every pair of tasks a record.
            self._paces[_Run.of(progress)].advanced_at = request.now
        due = {}
        for view, own in by_view.items():
            with isolated(view.view):
                if self._is_due(self._paces[view], own, request, earliest_ms, wall_ms):
                    due[view] = own
        return self._start_epoch(due, request.now, earliest_ms, wall_ms)

    def list_advance_barriers(
        self, progresses: Iterable[ViewProgress], now: float, earliest_ms: int, wall_ms: float
    ) -> list[EncodedRecords]:
        """Return barriers for some views even if they are not due, because an open transaction would hide later barriers."""
        by_view = defaultdict[_Run, list[ViewProgress]](list)
        for progress in progresses:
            by_view[_Run.of(progress)].append(progress)
        for run, own in by_view.items():
            self._paces[run].follow(own, now)
        return self._start_epoch(by_view, now, earliest_ms, wall_ms)

    def _start_epoch(
        self, due: Mapping[_Run, Sequence[ViewProgress]], now: float, earliest_ms: int, wall_ms: float
    ) -> list[EncodedRecords]:
        """Begin one epoch for all due views, and return its barriers."""
        if not due:
            return []
        epoch = self._choose_epoch(due, now, earliest_ms, wall_ms)
        for view in due:
            self._paces[view].start(epoch, now)
        generations = collect_generations(own[0] for own in due.values())
        return [self._encode(topic, views, epoch) for topic, views in generations.items()]

    def _choose_epoch(
        self, due: Mapping[_Run, Sequence[ViewProgress]], now: float, earliest_ms: int, wall_ms: float
    ) -> int:
        """Return the number of the next epoch. It begins a new era if the clock of a view must be set back."""
        partitions = [progress for own in due.values() for progress in own]
        last_epochs = {self._paces[view].epoch for view in due}
        last_epochs |= {progress.newest_scanned_epoch for progress in partitions}
        time_ms = self._choose_time(partitions, last_epochs, earliest_ms, wall_ms)
        era = era_of(max(last_epochs))
        for run, own in due.items():
            pace = self._paces[run]
            if pace.must_set_back(own, now, wall_ms):
                ahead_seconds = (time_of(pace.epoch) - time_ms) / 1000
                log.warning("the clock of view %s is %.0f s ahead: setting it back", run.view, ahead_seconds)
                pace.set_back_at = now
                era = max(era, era_of(pace.epoch) + 1)
        return max(number_epoch(era, time_ms), max(last_epochs) + 1)

    def _choose_time(
        self, due: Sequence[ViewProgress], last_epochs: Iterable[int], earliest_ms: int, wall_ms: float
    ) -> int:
        """Return a time after all changes and epochs, but not after those that claim to be in the future."""
        # If the worker's clock is behind, the timestamp of a barrier shows that.
        barrier_times = (progress.last_barrier.time_ms for progress in due if progress.last_barrier)
        present_ms = max([wall_ms, *barrier_times])
        max_time_ms = present_ms + MAX_AHEAD_MS
        for progress in due:
            if progress.newest_change_ms > max_time_ms:
                self._warn_of_timestamp(progress, present_ms)
        times = [time_ms for progress in due for time_ms in (progress.newest_change_ms, progress.awaited_ms)]
        times += [time_of(epoch) + 1 for epoch in last_epochs]
        return max(earliest_ms, *(time_ms if time_ms <= max_time_ms else int(present_ms) for time_ms in times))

    def _warn_of_timestamp(self, progress: ViewProgress, present_ms: float) -> None:
        if progress.place not in self._warned_tables:
            self._warned_tables.add(progress.place)
            log.warning(
                "a record of table %s has a timestamp %.0f s ahead of this worker's clock; "
                "check the clocks, and that its topic has message.timestamp.type=LogAppendTime",
                progress.place,
                (progress.newest_change_ms - present_ms) / 1000,
            )

    def list_started(self, since: float) -> dict[str, int]:
        """Return the epochs that have begun since a time, by the name of the view."""
        return {run.view: pace.epoch for run, pace in self._paces.items() if pace.started_at >= since}

    def _is_due(
        self, pace: _Pace, own: Sequence[ViewProgress], request: Flush, earliest_ms: int, wall_ms: float
    ) -> bool:
        """Update the pace of a view from its progress in this worker's partitions, and return whether it needs a barrier."""
        now = request.now
        pace.follow(own, now)
        if (refreshes := sum(progress.refreshes for progress in own)) != pace.refreshes:
            pace.refreshes = refreshes
            pace.advanced_at = now
        is_finished = all(progress.finished_epoch >= pace.epoch for progress in own)
        has_failed = any(progress.left_out_epoch >= pace.epoch for progress in own)
        if pace.finished_at is None and (is_finished or has_failed):
            pace.finished_at = now
        dirty = [progress for progress in own if progress.is_dirty]
        has_due_rows = any(progress.clock_due_ms <= earliest_ms for progress in own)
        has_due_rows |= pace.must_set_back(own, now, wall_ms)
        is_bystander = bool(dirty) and not has_due_rows and all(progress.is_bystander for progress in dirty)
        if not is_bystander:
            pace.involved_at = now
        if not (dirty or has_due_rows) or any(progress.needs_mark for progress in own):
            return False
        if request.reason is not FlushReason.TIMER:
            return True
        if pace.finished_at is None:
            return now >= min(pace.advanced_at + pace.retry_seconds, pace.started_at + MAX_RETRY_SECONDS)
        if can_rest(own, request.recent_times.get(own[0].view.name, range(0))):
            return False
        if is_bystander:  # or two readers of a view would give each other epochs for ever
            return now >= max(pace.involved_at, pace.advanced_at) + FIRST_RETRY_SECONDS
        last_place = own[0].view.nodes[-1].traits.place
        is_leader = any(progress.place == last_place and progress.partition == 0 for progress in own)
        rest_seconds = max(progress.rest_seconds for progress in own) if request.measures_costs else 0.0
        return now >= max(pace.started_at + rest_seconds, pace.finished_at) + (0 if is_leader else FOLLOWER_SECONDS)

    def _encode(self, topic: str, generations: Mapping[str, int], epoch: int) -> EncodedRecords:
        from fluvial.stream_apps.views.messages.forwarded_marks import via_router
        from fluvial.stream_apps.views.messages.marks import refresh_mark  # loads Arrow

        plan = self._plans[topic]
        marks = [refresh_mark(plan, partition, generations, epoch) for partition in range(self._partitions[topic])]
        return via_router(plan, marks)


def collect_generations(progresses: Iterable[ViewProgress]) -> dict[str, dict[str, int]]:
    """Return what the marks for some views say in the topic of each table: the generations of their parts, by name."""
    generations = defaultdict[str, dict[str, int]](dict)
    for progress in progresses:
        with isolated(progress.view.name):
            _add_generations(generations, progress)
    return generations
