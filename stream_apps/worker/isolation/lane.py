"""A lane runs some views of one partition that are slow, failing or behind, outside the partition's lock and threads.

A view in a lane is suspended in the partition's main stage: its branch is only a snapshot. The lane restores these snapshots in a
stage of its own. After each batch, it publishes the output, waits for Kafka, and only then replaces the snapshots in the main
stage. So a lane can be abandoned at any moment: the next one, here or on another worker, continues from these snapshots.

`ViewIsolation` creates lanes and calls `advance`. When the views have reached the main stage's live offset, `return_views` lets
them run there again. A view is paused from a failure until a retry succeeds.
"""

import asyncio
import logging
from collections.abc import Sequence
from concurrent.futures import Executor
from contextlib import AbstractContextManager, nullcontext, suppress
from dataclasses import replace
from typing import NamedTuple

from fluvial.base.formats.avro.schema import RegistryUnavailableError
from fluvial.base.formats.columnar.records import before_offset
from fluvial.base.transport.fetch import FetchedBatch
from fluvial.base.transport.reading import OffsetGoneError
from fluvial.errors import FluvialError, TransportError
from fluvial.stream_apps.worker.batches.path import BatchPath
from fluvial.stream_apps.worker.branch import Branch
from fluvial.stream_apps.worker.context import WorkerContext
from fluvial.stream_apps.worker.file_waits import use_waiter
from fluvial.stream_apps.worker.hand_over import PartitionDroppedError
from fluvial.stream_apps.worker.isolation.catch_up import RecentBatches, choose_batch_reader
from fluvial.stream_apps.worker.isolation.stopwatch import Stopwatch
from fluvial.stream_apps.worker.isolation.suspended import Pause, can_pause
from fluvial.stream_apps.worker.isolation.suspending import restore_suspended, resume
from fluvial.stream_apps.worker.operators.protocol import EncodedColumns, EncodedRecords, StageOutput, ignore_progress
from fluvial.stream_apps.worker.partition_state import PartitionState
from fluvial.stream_apps.worker.spare_thread import offer_threads
from fluvial.stream_apps.worker.stage import PartitionStage
from fluvial.stream_apps.worker.tasks.file_retries import BatchFileWaiter

log = logging.getLogger(__name__)

RETRY_SECONDS = 2.0
POLL_SECONDS = 0.5


class LaneKind(NamedTuple):
    """Why the views of a lane are suspended. The lanes of one kind take turns, so they need only one thread.

    ``slow_group`` names the slow view that they are, read or share work with. ``is_paused`` says that they have failed. Without
    either field, the views are only behind or being built.
    """

    slow_group: str | None = None
    is_paused: bool = False


class _Outcome(NamedTuple):
    branches: list[Branch]
    output: StageOutput
    records: list[EncodedColumns | EncodedRecords]


class Lane:
    """Runs suspended views. ``branches`` are their snapshots in the main stage, all at one offset.

    Attributes:
        is_computing: whether a thread is processing a batch for the lane.
        is_returning: whether that is the last batch, during which the lane holds the partition's lock.
    """

    def __init__(
        self,
        context: WorkerContext,
        path: BatchPath,
        state: PartitionState,
        branches: Sequence[Branch],
        kind: LaneKind,
        recent: RecentBatches,
    ) -> None:
        self._context = context
        self._path = path
        self._recent = recent
        self._main_stage = state.stage
        self._first_live_offset = state.stage.live_offset
        self._stage: PartitionStage | None = None
        self._woken = asyncio.Event()
        self.state = state
        self.branches = list(branches)
        self.kind = kind
        self.stopwatch = Stopwatch(context.clients)
        self.has_ended = False
        self.is_computing = False
        self.is_returning = False

    @property
    def is_current(self) -> bool:
        """Whether the worker still has its partition and its branches."""
        state = self.state
        if (
            self.has_ended
            or state.broken
            or state.stage is not self._main_stage
            or self._context.app.failure is not None
        ):
            return False
        return state in self._context.list_states() and set(self.branches) <= set(self._main_stage.branches)

    @property
    def has_work(self) -> bool:
        """Whether `advance` has anything to do."""
        return self._stage is None or self._is_behind

    @property
    def _is_behind(self) -> bool:
        return self.branches[0].next_offset < self._main_stage.live_offset

    @property
    def has_caught_up(self) -> bool:
        """Whether its views have published all that the partition had when the lane began, such as a backfill."""
        for branch in self.branches:
            ledger = branch.operator.ledger() or {}
            has_old_rows = ledger.get("holds_rows") and ledger["published_before"] < max(self._first_live_offset, 1)
            if has_old_rows or branch.next_offset < self._first_live_offset:
                return False
        return True

    def wake(self) -> None:
        """End `wait_for_records`."""
        self._woken.set()

    def end(self) -> None:
        """Abandon the lane, and interrupt its running statements."""
        self.has_ended = True
        self.stopwatch.cancel()
        self.wake()

    async def wait_for_records(self) -> None:
        """Return after the partition's next batch, or after some time."""
        self._woken.clear()
        with suppress(TimeoutError):
            async with asyncio.timeout(POLL_SECONDS):
                await self._woken.wait()

    async def rest(self, seconds: float = 0.0) -> None:
        """Wait for some time, and then for the end of a rebalance, unless the lane ends."""
        clock = self._context.clients.clock
        until = clock() + seconds
        while not self.has_ended and (clock() < until or self.state.is_revoked or not self._context.is_following):
            await self.wait_for_records()

    async def advance(self, turn: asyncio.Lock, pool: Executor) -> None:
        """Process and publish the next records. The lane ends if one of its views fails.

        ``turn`` is the lock that all lanes of this kind share, and ``pool`` has the threads of lanes.
        """
        await self._path.wait_for_room(self._main_stage)
        try:
            async with turn:
                if not self.is_current:
                    return
                outcome = await self._read_and_compute(pool)
        except (TransportError, RegistryUnavailableError) as error:  # raised before the state changes
            log.warning("view %s cannot catch up: %s; retrying", self.branches[0].step.name, error)
            await self.rest(RETRY_SECONDS)
            return
        await self.rest()
        await self._publish(outcome.records)
        async with self.state.lock:
            self._replace_branches(outcome)

    async def write_marks(self) -> None:
        """Let its views ask for the refreshes that are due."""
        if self._stage is not None and not self.has_ended and not self._main_stage.is_backlog:
            output = self._stage.flush(self._context.create_timer_flush())
            await self._publish(self._path.encode(self._stage, output))

    async def return_views(self) -> None:
        """Give its views back to the partition's stage and end, unless they are far behind. The caller has the lock.

        The last records are processed under that lock, because under steady traffic the lane would never reach the live offset.
        """
        if self._stage is None or not self.is_current or self.state.is_revoked:
            return
        if batch := self._recent.join_from(self.branches[0].next_offset):
            self.is_returning = True
            outcome = await self._compute_in_thread(batch, None)
            self.is_returning = False
            await self._publish(outcome.records)
            self._replace_branches(outcome)
        if self.is_current and not self._is_behind:
            self.end()
            with suppress(PartitionDroppedError):  # the next lane or batch tries again
                await asyncio.to_thread(self._resume_in_main_stage)
            self._context.metrics.update(self._main_stage, StageOutput())

    def _resume_in_main_stage(self) -> None:
        with use_waiter(BatchFileWaiter(self._context.app, ignore_progress, self._context.clients.sleep)):
            resume(self._main_stage, self.branches)
            self._main_stage.join_views()

    async def _read_and_compute(self, pool: Executor) -> _Outcome:
        offset = self.branches[0].next_offset
        batch = self._recent.join_from(offset)
        if batch is None and self._is_behind:
            read = choose_batch_reader(self._context)
            try:
                batch = await read(self.state.tp, offset)
            except OffsetGoneError as error:
                views = ",".join(branch.step.name for branch in self.branches)
                hint = f"compute the rows again from the stored tables: `fluvial apply --rebuild {views}`"
                return self._pause_all(FluvialError(error.message, hint=hint))
        return await self._compute_in_thread(batch, pool)

    async def _compute_in_thread(self, batch: FetchedBatch | None, pool: Executor | None) -> _Outcome:
        self.is_computing = True
        try:
            return await asyncio.get_running_loop().run_in_executor(
                pool, self._compute, batch, self._main_stage.live_offset
            )
        except Exception as error:
            # The files, topics and schemas of an abandoned lane may be gone.
            if isinstance(error, PartitionDroppedError) or not self.is_current:
                self.end()
                return _Outcome(self.branches, StageOutput(), [])
            if isinstance(error, RegistryUnavailableError) or not can_pause(error):
                raise
            return self._pause_all(error)
        finally:
            self.is_computing = False

    def _compute(self, batch: FetchedBatch | None, live_offset: int) -> _Outcome:
        output = StageOutput()
        with use_waiter(BatchFileWaiter(self._context.app, self._require_running, self._context.clients.sleep)):
            stage = self._stage = self._stage or self._main_stage.with_branches(
                restore_suspended(self._main_stage, self.branches)
            )
            stage.stopwatch = self.stopwatch
            if batch is not None:
                with self._path.watching(stage, self._require_running), self._offer_thread():
                    output = stage.advance(before_offset(self._path.parse(batch), live_offset), batch.log_end)
            return _Outcome(stage.save(stage.branches), output, self._path.encode(stage, output))

    def _offer_thread(self) -> AbstractContextManager[None]:
        """Let views that are only behind or being built use a second thread, because somebody waits for them.

        A slow or failing view must leave the worker's threads to the others.
        """
        can_share = self.kind == LaneKind() and self._context.clients.has_parallel_threads
        return offer_threads(self._path.threads.pool) if can_share else nullcontext()

    def _require_running(self) -> None:
        if self.has_ended:
            raise PartitionDroppedError

    def _pause_all(self, error: Exception) -> _Outcome:
        self._stage = None
        branches = [replace(one, pause=Pause.after(error, one.next_offset, one.pause)) for one in self.branches]
        return _Outcome(branches, StageOutput(), [])

    async def _publish(self, records: Sequence[EncodedColumns | EncodedRecords]) -> None:
        if not self.is_current:
            self.end()
        elif records:
            await self._path.publishers.publish_and_wait(records)

    def _replace_branches(self, outcome: _Outcome) -> None:
        if not self.is_current:
            self.end()
            return
        for old, new in zip(self.branches, outcome.branches, strict=True):
            if old.pause is not None and new.pause is None:
                log.info("view %s has resumed in %s[%d]", new.step.name, *self.state.tp)
        self._main_stage.replace_branches(self.branches, outcome.branches)
        self.branches = outcome.branches
        self._context.metrics.update(self._main_stage, outcome.output)
        self._path.announce_batch(self.state)
        if self._stage is None or any(branch.is_suspended for branch in self._stage.branches):
            self.end()
