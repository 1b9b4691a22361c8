"""Decides when a worker runs each fetched batch, and what happens to its partition if the batch fails.

A batch first waits for its admission, which limits the unfinished batches of the worker. It then waits in the queue of its
partition, where later batches can join it. The worker's extensions may delay a small batch for that purpose. With the partition's
lock, `BatchPath` then processes it and publishes its output. Partitions run concurrently.

A partition is paused at a bad range, and stops at a seal. After any other error, its state is dropped. Live batches come from the
worker's consumer; `catch_up` gets older ones from another reader.
"""

import asyncio
from collections.abc import AsyncIterator, Container, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, nullcontext, suppress
from typing import Any

from faust.types import TP

from fluvial.base.formats.avro.schema import RegistryUnavailableError
from fluvial.base.transport.bad_ranges import BadRangeError
from fluvial.base.transport.fetch import FetchedBatch
from fluvial.base.transport.joined_batches import join_batches
from fluvial.base.transport.publisher import Delivery
from fluvial.errors import FluvialError
from fluvial.stream_apps.worker.batches.admission import Admission
from fluvial.stream_apps.worker.batches.fetch_sizes import FETCH_BYTES
from fluvial.stream_apps.worker.batches.path import BatchOutput, BatchPath, StageMethod
from fluvial.stream_apps.worker.batches.sealed import SealedPartitions
from fluvial.stream_apps.worker.batches.threads import are_small_and_live
from fluvial.stream_apps.worker.context import WorkerContext
from fluvial.stream_apps.worker.hand_over import PartitionDroppedError
from fluvial.stream_apps.worker.isolation.supervisor import ViewIsolation
from fluvial.stream_apps.worker.partition_state import PartitionState, start_task
from fluvial.stream_apps.worker.seals import SealedError
from fluvial.stream_apps.worker.stage import PartitionStage
from fluvial.stream_apps.worker.tasks.first_checkpoints import FirstCheckpoints

# The batches that wait for their admission.
BUFFERED_BATCHES = 2


class BatchScheduler:
    """Runs the batches of each partition in their order. ``unused`` are the assigned partitions in which nothing runs."""

    def __init__(
        self,
        context: WorkerContext,
        path: BatchPath,
        isolation: ViewIsolation,
        unused: Container[TP],
        sealed: SealedPartitions,
        first_checkpoints: FirstCheckpoints,
    ) -> None:
        self._context = context
        self._path = path
        self._isolation = isolation
        self._unused = unused
        self._sealed = sealed
        self._first_checkpoints = first_checkpoints
        self._admission = Admission(context.metrics, lambda: bool(context.app.flow_control.is_active()))

    async def consume(self, stream: Any) -> None:
        """Take each live batch of a topic, and start its handling. This is the topic's Faust agent."""
        async for batch in stream:
            batch.hold()
            state = self._context.states.get(TP(batch.topic, batch.partition))
            if state is None:  # revoked meanwhile: its new owner reads it again
                if TP(batch.topic, batch.partition) in self._unused:
                    batch.ack()
                continue
            if self._context.guard is not None:
                self._context.guard.note_fetched(batch)
            await self._admit(state, batch)
            if state.can_join(batch, FETCH_BYTES):
                # One by one, small batches would take longer than the worker has, and it would stay behind.
                state.waiting.append(batch)
                self._context.metrics.unfinished -= 1
            else:
                state.waiting = [batch]
                self._start(state, state.waiting, PartitionStage.process)
            if delay := self._choose_delay(state, batch):
                asyncio.get_running_loop().call_later(delay, state.waiting_is_due.set)
            else:
                state.waiting_is_due.set()

    async def catch_up(self, batch: FetchedBatch) -> None:
        """Process an older batch with the tables and views that are behind. It shares the partition's lock with live batches."""
        if state := self._context.states.get(TP(batch.topic, batch.partition)):
            await self._admit(state, batch)
            # Not awaited directly: cancelling it would leave the state ahead of the published output.
            await asyncio.wait([self._start(state, [batch], PartitionStage.catch_up)])

    async def _admit(self, state: PartitionState, batch: FetchedBatch) -> None:
        await self._path.wait_for_room(state.stage)
        await self._admission.admit(batch)

    def _choose_delay(self, state: PartitionState, batch: FetchedBatch) -> float:
        if not are_small_and_live(self._context, state.waiting) or self._admission.is_half_full or state.is_revoked:
            return 0.0
        return max((extension.choose_delay(state.stage, batch) for extension in self._context.extensions), default=0.0)

    def _start(self, state: PartitionState, batches: list[FetchedBatch], method: StageMethod) -> asyncio.Task[None]:
        state.waiting_is_due.set()  # end the delay of earlier batches, which would hold back the new ones
        if state.waiting is batches:
            state.waiting_is_due = asyncio.Event()
        return start_task(self._handle(state, batches, method), state.working)

    async def _handle(self, state: PartitionState, batches: list[FetchedBatch], method: StageMethod) -> None:
        """Process admitted batches as one, and publish their output."""
        try:
            async with self._waiting_in_queue(state, batches), state.lock:
                if state.waiting is batches:
                    state.waiting = []
                batch = join_batches(batches)
                if self._must_drop(state, batch, method):
                    self._admission.release(batch)
                    return
                await self._isolation.before_batch(state, batch)
                try:
                    with self._sealed.stopping(state):
                        output = await self._path.process(state.stage, batch, method)
                except BadRangeError as error:
                    self._admission.release(batch)
                    self._pause(state, batch, error)
                    return
                deliveries = await self._path.publish(output)
                await self._isolation.after_batch(state)
                start_task(self._finish(batch, output, deliveries), state.unfinished)
                self._path.announce_batch(state)
        except SealedError as e:
            await self._stop_at_seal(state, join_batches(batches), e)
        except BaseException as e:  # noqa: BLE001 — raises it again, or stops the worker
            await self._give_up(state, join_batches(batches), e)

    def _must_drop(self, state: PartitionState, batch: FetchedBatch, method: StageMethod) -> bool:
        """Return whether a batch will be fetched again, or is of no use any more."""
        if state.broken or state.is_revoked or self._context.app.failure is not None:
            return True
        return method is PartitionStage.process and not self._context.pauses.admit(batch)

    def _pause(self, state: PartitionState, batch: FetchedBatch, error: BadRangeError) -> None:
        """Stop a partition at a batch. The caller has its lock."""
        # As in a backlog, further marks would only wait behind the unread records.
        state.stage.unread_offsets = max(batch.log_end, batch.next_offset) - state.stage.live_offset
        if self._context.states.get(state.tp) is state:
            self._context.pauses.stop(batch, error)

    async def _finish(self, batch: FetchedBatch, output: BatchOutput, deliveries: list[Delivery]) -> None:
        try:
            await self._path.acknowledge(batch, output, deliveries)
        finally:
            self._admission.release(batch)

    async def _stop_at_seal(self, state: PartitionState, batch: FetchedBatch, error: SealedError) -> None:
        if self._context.is_live:
            self._admission.release(batch)
            await self._sealed.hand_over(state)
        else:  # a bounded run follows no revisions
            await self._give_up(state, batch, error)

    async def _give_up(self, state: PartitionState, batch: FetchedBatch, error: BaseException) -> None:
        """Drop a partition whose state may be ahead of its published output."""
        state.broken = True
        if self._context.states.get(TP(batch.topic, batch.partition)) is state:
            del self._context.states[TP(batch.topic, batch.partition)]
        self._admission.release(batch)
        if not isinstance(error, Exception):
            raise error
        if not isinstance(error, RegistryUnavailableError | PartitionDroppedError):  # or the next owner retries
            await self._context.app.fail_stop(error)

    @asynccontextmanager
    async def _waiting_in_queue(self, state: PartitionState, batches: list[FetchedBatch]) -> AsyncIterator[None]:
        """Wait until batches are next in their partition, and their delay has ended. Meanwhile, further batches can join them."""
        async with AsyncExitStack() as turn:
            async with state.next_in_queue:
                if self._is_worth_decoding_ahead(state.stage, batches):
                    await self._path.threads.run(self._decode_ahead, state.stage, batches[0])
                await turn.enter_async_context(state.queue)
            if state.new_steps:
                await self._first_checkpoints.record_new_steps(state)
            if state.waiting is batches:
                await state.waiting_is_due.wait()
            view_count = len(state.stage.plan.views)
            takes_turns = view_count and are_small_and_live(self._context, batches)
            async with self._path.threads.taking_turn(view_count) if takes_turns else nullcontext():
                yield

    def _is_worth_decoding_ahead(self, stage: PartitionStage, batches: Sequence[FetchedBatch]) -> bool:
        """Return whether to decode a batch while the previous one is still being processed.

        That pays in the backlog of a table with one partition, where the second thread is idle while rows are stored.
        """
        if not stage.plan.tables or len(batches) > 1 or not self._context.clients.has_parallel_threads:
            return False
        [batch] = batches
        return self._context.partitions[batch.topic] == 1 and stage.live_offset < batch.next_offset < batch.log_end

    def _decode_ahead(self, stage: PartitionStage, batch: FetchedBatch) -> None:
        with suppress(FluvialError):  # processing reports it
            stage.validate_ahead(batch.keep_columns())
