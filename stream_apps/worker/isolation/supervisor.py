"""Suspends the views of a worker that would hold back others, and gives every suspended view a lane.

A view is suspended if it is slow, behind, being built or failing. This module starts, drives and ends the lanes. A "lap" is the
time that a view takes for about one refresh, as a `Stopwatch` measures it. An "allowance" is extra time that a partition's laps
may take without counting as slow, and it decays over time.
"""

import asyncio
import logging
from collections import defaultdict
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Self

from fluvial.base.transport.fetch import FetchedBatch
from fluvial.base.transport.stall_clock import MeasuredPool
from fluvial.stream_apps.worker.batches.path import BatchPath
from fluvial.stream_apps.worker.branch import Branch
from fluvial.stream_apps.worker.context import WorkerContext
from fluvial.stream_apps.worker.isolation.catch_up import RecentBatches
from fluvial.stream_apps.worker.isolation.lane import Lane, LaneKind
from fluvial.stream_apps.worker.isolation.slowness import DecayingSum, SlowViews
from fluvial.stream_apps.worker.isolation.stopwatch import Stopwatch
from fluvial.stream_apps.worker.isolation.suspending import suspend
from fluvial.stream_apps.worker.operators.protocol import StageOutput
from fluvial.stream_apps.worker.partition_state import PartitionState, start_task
from fluvial.stream_apps.worker.stage import PartitionStage

log = logging.getLogger(__name__)

# A longer lap is interrupted, and repeated in a lane.
MAX_LAP_SECONDS = 2.0
CHECK_SECONDS = 0.5
# In a backlog, all views have long laps, and sharing their work matters most. So large batches earn an allowance for each lap.
LARGE_BATCH_BYTES = 64 << 10
ALLOWANCE_SECONDS_PER_BYTE = 4 / (1 << 20)
MAX_ALLOWANCE_SECONDS = 10.0
MAX_THREADS = 8
# At a stop, the running statements of lanes are interrupted up to this many times.
STOP_ATTEMPTS = 20
STOP_ATTEMPT_SECONDS = 0.1


@dataclass(slots=True)
class _Partition:
    """What `ViewIsolation` keeps for one partition. ``recent`` has its last batches, from which its lanes read."""

    stopwatch: Stopwatch
    slow_views: SlowViews
    allowance: DecayingSum = field(default_factory=lambda: DecayingSum(MAX_ALLOWANCE_SECONDS))
    recent: RecentBatches = field(default_factory=RecentBatches)
    lanes: list[Lane] = field(default_factory=list)


class ViewIsolation:
    """Moves views between stages and lanes. It does nothing in a bounded run, which has to wait for all views anyway."""

    def __init__(self, context: WorkerContext, path: BatchPath) -> None:
        self._context = context
        self._path = path
        self._clock = context.clients.clock
        self._partitions: dict[PartitionState, _Partition] = {}
        self._slow_views: dict[str, SlowViews] = {}
        self._lanes: list[Lane] = []
        self._turns = defaultdict[LaneKind, asyncio.Lock](asyncio.Lock)
        self._pool = MeasuredPool(MAX_THREADS, "fluvial-lane")
        self._tasks: set[asyncio.Task[None]] = set()
        self._has_started = False
        self._has_stopped = False

    async def __aenter__(self) -> Self:
        self._start(self._watch)
        return self

    async def __aexit__(self, *_: object) -> None:
        self._has_stopped = True
        for _attempt in range(STOP_ATTEMPTS):
            for lane in self._lanes:
                lane.end()
            if not any(lane.is_computing for lane in self._lanes):
                break
            await asyncio.sleep(STOP_ATTEMPT_SECONDS)
        for task in self._tasks:
            task.cancel()
        if self._tasks:
            await asyncio.wait(self._tasks, timeout=STOP_ATTEMPTS * STOP_ATTEMPT_SECONDS)
        self._partitions.clear()
        self._pool.shutdown(wait=False, cancel_futures=True)

    # --- what the worker calls

    async def review_all(self) -> None:
        """`review` each partition, after an assignment."""
        states = [state for state in self._context.list_states() if self._applies_to(state)]
        if visits := [self._context.start_visit(state, self._review_between_batches) for state in states]:
            await asyncio.wait(visits)

    async def before_batch(self, state: PartitionState, batch: FetchedBatch) -> None:
        """Prepare a partition for a batch. The caller has its lock."""
        await self.review(state)
        if (partition := self._partitions.get(state)) is None:
            return
        if batch.size_bytes >= LARGE_BATCH_BYTES:
            partition.allowance.add(ALLOWANCE_SECONDS_PER_BYTE * batch.size_bytes, self._clock())
        if partition.lanes and batch.first_offset == state.stage.live_offset:
            partition.recent.add(batch, state.stage.next_offset)

    async def after_batch(self, state: PartitionState) -> None:
        """Pass a batch on to the lanes, once the publisher has its output. The caller has the partition's lock."""
        await self.review(state)
        if partition := self._partitions.get(state):
            for lane in partition.lanes:
                lane.wake()

    async def review(self, state: PartitionState) -> None:
        """Suspend the views that are slow, behind or new, and start the missing lanes. The caller has the partition's lock."""
        if not self._applies_to(state):
            return
        if not self._has_started:
            self._has_started = True
            await self._context.app.add_async_context(self)
        stage = state.stage
        partition = self._open_partition(state)
        stage.stopwatch = partition.stopwatch
        self._take_laps(partition, partition.stopwatch, partition.allowance.read(self._clock()))
        if leaving := self._choose_leaving(stage, partition):
            await asyncio.to_thread(suspend, stage, leaving)
            self._context.metrics.update(stage, StageOutput())
        self._start_lanes(state, partition)

    async def _review_between_batches(self, state: PartitionState) -> None:
        async with state.lock:
            await self.review(state)

    def _applies_to(self, state: PartitionState) -> bool:
        if not self._context.is_live or self._has_stopped or state.broken or self._context.app.failure is not None:
            return False
        return any(branch.step.can_be_isolated for branch in state.stage.branches)

    def _open_partition(self, state: PartitionState) -> _Partition:
        if state not in self._partitions:
            slow_views = self._slow_views.setdefault(state.tp.topic, SlowViews(state.tp.topic, self._clock))
            self._partitions[state] = _Partition(Stopwatch(self._context.clients), slow_views)
        return self._partitions[state]

    # --- which views leave their stage

    def _list_steps(self) -> set[str]:
        """Return the names of the worker's steps, apart from tables."""
        plans = self._context.factory.plans.values()
        tables = {step.name for plan in plans for step in plan.tables}
        return {step.name for plan in plans for step in plan.steps} - tables

    @property
    def _has_one_view(self) -> bool:
        """Whether the worker has only one view. That view holds back no other, and is faster in the worker's own threads."""
        return len(self._list_steps()) == 1 and self._context.clients.has_parallel_threads

    def _take_laps(self, partition: _Partition, stopwatch: Stopwatch, allowance_seconds: float) -> None:
        if stopwatch.long_laps and self._has_one_view:
            stopwatch.long_laps.clear()
        partition.slow_views.take_laps(stopwatch, allowance_seconds)

    def _choose_leaving(self, stage: PartitionStage, partition: _Partition) -> list[Branch]:
        behind = {branch.step.name for branch in stage.branches_before(stage.live_offset)}
        views = [branch for branch in stage.branches if branch.step.can_be_isolated and not branch.is_suspended]
        backfilling = self._choose_backfilling(stage, partition, views)
        return [
            branch
            for branch in views
            # If their table is behind too, they catch up with it.
            if (branch.step.name in behind and branch.step.source not in behind)
            or branch in backfilling
            or partition.slow_views.find_group(branch.step)
        ]

    def _choose_backfilling(self, stage: PartitionStage, partition: _Partition, views: Sequence[Branch]) -> set[Branch]:
        """Return the views that have just come to a stage while `fluvial apply` builds them, if others are live."""
        new_views = [branch for branch in views if branch.saved is None]
        if not new_views:
            return set()
        unfinished = {name for name, rebuild in stage.rebuilds.deployment.rebuilds.items() if rebuild.is_unfinished}
        if self._list_steps() <= unfinished:
            partition.allowance.add(MAX_ALLOWANCE_SECONDS, self._clock())
            return set()
        return {branch for branch in new_views if branch.step.name in unfinished}

    async def _watch(self) -> None:
        """Interrupt the laps that take too long, and the lanes that are of no use any more."""
        while True:
            await asyncio.sleep(CHECK_SECONDS)
            self._drop_outdated()
            if not self._has_one_view:
                self._interrupt_long_laps()

    def _drop_outdated(self) -> None:
        for state in self._partitions.keys() - self._context.list_states():
            del self._partitions[state]
        for lane in self._lanes:
            if not lane.is_current:
                lane.end()

    def _interrupt_long_laps(self) -> None:
        for partition in self._partitions.values():
            limit_seconds = MAX_LAP_SECONDS + partition.allowance.read(self._clock())
            partition.stopwatch.interrupt_after(limit_seconds)
            for lane in partition.lanes:
                if lane.is_returning:
                    lane.stopwatch.interrupt_after(limit_seconds)
                elif lane.kind.slow_group is None:
                    lane.stopwatch.interrupt_after(MAX_LAP_SECONDS + MAX_ALLOWANCE_SECONDS)

    # --- lanes

    def _start_lanes(self, state: PartitionState, partition: _Partition) -> None:
        partition.lanes = [lane for lane in partition.lanes if lane.is_current]
        running = {branch for lane in partition.lanes for branch in lane.branches}
        groups = defaultdict[tuple[LaneKind, int], list[Branch]](list)
        for branch in state.stage.branches:
            if branch.is_suspended and branch not in running:
                groups[_find_kind(partition, branch), branch.next_offset].append(branch)
        for (kind, _), branches in groups.items():
            lane = Lane(self._context, self._path, state, branches, kind, partition.recent)
            partition.lanes.append(lane)
            self._lanes.append(lane)
            self._start(partial(self._run_lane, lane, partition))
        state.stage.usage.slowed_by = {
            branch.step.name: lane.kind.slow_group
            for lane in partition.lanes
            if lane.kind.slow_group
            for branch in lane.branches
        }
        if not partition.lanes:
            partition.recent.clear()

    async def _run_lane(self, lane: Lane, partition: _Partition) -> None:
        try:
            await lane.rest(_report_pauses(lane))
            while lane.is_current:
                await self._take_turn(lane, partition)
                await lane.rest()
        finally:
            lane.end()
            self._lanes.remove(lane)
        if lane.state in self._context.list_states() and self._applies_to(lane.state):
            self._context.start_visit(lane.state, self._review_between_batches)

    async def _take_turn(self, lane: Lane, partition: _Partition) -> None:
        if lane.has_work:
            await lane.advance(self._turns[lane.kind], self._pool)
        if lane.kind.slow_group is None:
            self._take_laps(partition, lane.stopwatch, MAX_ALLOWANCE_SECONDS)
        else:
            partition.slow_views.take_group_laps(lane.stopwatch, lane.kind.slow_group)
        if any(_find_kind(partition, branch) != lane.kind for branch in lane.branches):
            lane.end()
        await lane.write_marks()
        if self._can_return(lane):
            await asyncio.wait([self._context.start_visit(lane.state, lambda _: self._return_views(lane, partition))])
        if not lane.has_work and not lane.has_ended:
            await lane.wait_for_records()

    def _can_return(self, lane: Lane) -> bool:
        """Return whether the views of a lane may return to their stage: they are neither slow nor paused, and have caught up.

        They must have caught up in all of the worker's partitions. A partition of the shuffle topic still gets its share of a
        backfill for as long as the partitions of the tables are working through it.
        """
        if lane.kind != LaneKind() or lane.has_ended:
            return False
        names = {branch.step.name for branch in lane.branches}
        peers = (one for one in self._lanes if any(branch.step.name in names for branch in one.branches))
        return all(peer.has_caught_up for peer in peers if peer.kind == lane.kind)

    async def _return_views(self, lane: Lane, partition: _Partition) -> None:
        async with lane.state.lock:
            await lane.return_views()
            self._take_laps(partition, lane.stopwatch, partition.allowance.read(self._clock()))

    def _start(self, work: Callable[[], Awaitable[None]]) -> None:
        async def stop_on_error() -> None:
            try:
                await work()
            except Exception as error:  # noqa: BLE001 — after any error, views would stay suspended silently
                await asyncio.shield(self._context.app.fail_stop(error))  # stopping the app cancels this task

        start_task(stop_on_error(), self._tasks)


def _find_kind(partition: _Partition, branch: Branch) -> LaneKind:
    return LaneKind(partition.slow_views.find_group(branch.step), branch.pause is not None)


def _report_pauses(lane: Lane) -> float:
    """Log why the views of a lane are paused, and return the seconds until their retry."""
    pauses = {branch.step.name: branch.pause for branch in lane.branches if branch.pause is not None}
    seconds = min((pause.retry_seconds for pause in pauses.values()), default=0.0)
    for view, pause in pauses.items():
        log.error("view %s is paused in %s[%d], and retries in %.0f s: %s", view, *lane.state.tp, seconds, pause.reason)
    return seconds
