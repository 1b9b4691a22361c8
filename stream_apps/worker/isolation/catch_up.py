"""Reads the records for tables and views that are behind, while the worker's consumer stays with the newest (live) records.

Usually, a view that is behind its table runs in a lane. The lane takes batches from `RecentBatches`, which keeps the last ones in
memory, or else reads them from Kafka with the function of `choose_batch_reader`.

Everything else catches up inside the stage that runs its partition, through the `CatchUpReader`. Each of its batches waits for
the partition's lock, and meanwhile the live offset moves on. Under steady traffic, the reader would never reach that offset. So
it applies backpressure: it pauses the live partition whenever the distance does not shrink, and for the last records.
"""

import asyncio
import logging
from collections import deque
from collections.abc import Awaitable, Callable, Mapping
from contextlib import AbstractAsyncContextManager
from functools import partial

from faust.types import TP

from fluvial.base.transport.fetch import FetchedBatch
from fluvial.base.transport.gaps import Gap, GapPolicy, MissingOffsetsError
from fluvial.base.transport.joined_batches import join_batches
from fluvial.base.transport.reading import SINGLE_BATCH_BYTES, LogReader, open_log_reader, read_batch
from fluvial.errors import TransportError
from fluvial.stream_apps.worker.context import WorkerContext
from fluvial.stream_apps.worker.stage import PartitionStage

log = logging.getLogger(__name__)

# A live batch of the same partition waits for at most one batch of this size.
FETCH_BYTES = 512 << 10
POLL_SECONDS = 0.5
WAITING_SECONDS = 0.05
RETRY_SECONDS = 2.0
# The limits of `RecentBatches`, and so about what a lane processes at a time.
MAX_LANE_BYTES = SINGLE_BATCH_BYTES
MAX_LANE_BATCHES = 512


class CatchUpReader(AbstractAsyncContextManager["CatchUpReader"]):
    """Passes the records of stages that are catching up to ``process``, one batch at a time, in the background."""

    def __init__(
        self, context: WorkerContext, process: Callable[[FetchedBatch], Awaitable[None]], gaps: GapPolicy
    ) -> None:
        self._context = context
        self._app = context.app
        self._gaps = gaps
        self._paused: set[TP] = set()
        self._process = process
        self._task: asyncio.Task[None] | None = None
        self._stops_with_app = False

    async def start(self, stages: Mapping[TP, PartitionStage]) -> None:
        """Read for these stages instead of the earlier ones, until none of them is behind."""
        await self.stop()
        if behind := {tp: stage for tp, stage in stages.items() if stage.is_catching_up}:
            if not self._stops_with_app:
                self._stops_with_app = True
                await self._app.add_async_context(self)
            self._task = asyncio.create_task(self._run(behind))

    async def stop(self) -> None:
        """Stop reading. A batch that is being processed is finished independently."""
        if self._task is not None:
            task = self._task
            self._task = None
            while not task.done():  # aiokafka suppresses a cancellation while it closes a connection
                task.cancel()
                await asyncio.wait([task], timeout=RETRY_SECONDS)
            self._pause_only(set())

    async def __aexit__(self, *_: object) -> None:
        await self.stop()

    async def _run(self, stages: dict[TP, PartitionStage]) -> None:
        # The consumer first checks that no partition lacks records. Otherwise, only some partitions would be updated.
        while not self._app.consumer.flow_active:  # noqa: ASYNC110 — Faust has no event for all cases
            await asyncio.sleep(WAITING_SECONDS)
        self._paused = set()  # a rebalance resumes all partitions
        while stages and self._app.failure is None:
            topics = {tp.topic for tp in stages}
            try:
                async with open_log_reader(self._context.kafka, topics, partition_bytes=FETCH_BYTES) as reader:
                    await self._seek(reader, stages)
                    await self._read(reader, stages)
            except MissingOffsetsError as e:
                await asyncio.shield(self._app.fail_stop(e))
            except TransportError as e:
                log.warning("new views cannot catch up: %s; retrying in %.0f s", e, RETRY_SECONDS)
                self._pause_only(set())
                await asyncio.sleep(RETRY_SECONDS)
            except Exception as e:  # noqa: BLE001 — after any other error, the views would stay behind silently
                await asyncio.shield(self._app.fail_stop(e))  # stopping the app cancels this task

    async def _seek(self, reader: LogReader, stages: Mapping[TP, PartitionStage]) -> None:
        bounds = await reader.bounds(stages)
        starts = {(tp.topic, tp.partition): stage.catch_up_offset for tp, stage in stages.items()}
        gaps = [Gap(*place, offset, *bounds[place]) for place, offset in starts.items() if offset < bounds[place][0]]
        if gaps:
            raise self._gaps.error(gaps)
        reader.start(starts)

    async def _read(self, reader: LogReader, stages: dict[TP, PartitionStage]) -> None:
        """Read until all stages have caught up, removing each that has."""
        least_distances = {tp: _measure_distance(stage) for tp, stage in stages.items()}
        while self._app.failure is None:
            for tp in [tp for tp, stage in stages.items() if not stage.is_catching_up]:
                log.info("%s[%d]: all views have caught up", *tp)
                reader.stop(tp)
                del stages[tp]
            self._pause_only(self._paused & stages.keys())
            if not stages:
                return
            for batch in await reader.fetch(POLL_SECONDS, set(stages)):
                tp = TP(batch.topic, batch.partition)
                if tp not in stages:  # fetched before its partition had caught up
                    continue
                await self._process(batch)
                distance = _measure_distance(stages[tp])
                is_near_end = batch.next_offset >= batch.log_end
                must_wait = distance > 0 and (is_near_end or distance >= least_distances[tp])
                least_distances[tp] = min(distance, least_distances[tp])
                self._pause_only(self._paused | {tp} if must_wait else self._paused - {tp})

    def _pause_only(self, tps: set[TP]) -> None:
        """Pause the live records of these partitions, and resume the others that this reader has paused."""
        consumer = self._app.consumer
        if not consumer.flow_active:  # they may have been revoked
            return
        if resumed := self._paused - tps:
            consumer.resume_partitions(resumed)
        if tps:  # each time, because other kinds of backpressure resume partitions too
            consumer.pause_partitions(tps)
        self._paused = tps


def _measure_distance(stage: PartitionStage) -> int:
    return stage.live_offset - stage.catch_up_offset


class RecentBatches:
    """The last consecutive batches of a partition, kept in memory so that its lanes need not read them from Kafka."""

    def __init__(self) -> None:
        self._batches = deque[FetchedBatch]()
        self._size_bytes = 0

    def add(self, batch: FetchedBatch, needed_offset: int) -> None:
        """Add the newest batch. Drop the batches before ``needed_offset``, and the oldest ones beyond the limits."""
        batches = self._batches
        if batches and batches[-1].next_offset != batch.first_offset:
            self.clear()
        batches.append(batch)
        self._size_bytes += batch.size_bytes
        while len(batches) > 1 and (self._is_full or batches[0].next_offset <= needed_offset):
            self._size_bytes -= batches.popleft().size_bytes

    @property
    def _is_full(self) -> bool:
        return self._size_bytes > MAX_LANE_BYTES or len(self._batches) > MAX_LANE_BATCHES

    def clear(self) -> None:
        """Drop all batches."""
        self._batches.clear()
        self._size_bytes = 0

    def join_from(self, offset: int) -> FetchedBatch | None:
        """Return the batch that has an offset, joined with all later ones."""
        batches = [batch for batch in self._batches if batch.next_offset > offset]
        return join_batches(batches) if batches and batches[0].first_offset <= offset else None


def choose_batch_reader(context: WorkerContext) -> Callable[[TP, int], Awaitable[FetchedBatch]]:
    """Return the function that reads a partition's batch at an offset: from Kafka, or from the substitute of a simulation."""
    return context.clients.read_batch or partial(read_batch, context.kafka)
