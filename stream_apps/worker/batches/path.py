"""What a worker does with a fetched batch: it parses, processes, encodes, publishes and acknowledges it.

`BatchScheduler` calls `process`, `publish` and `acknowledge` in this order. The timer that writes marks, and the lanes in which
views catch up, use single steps such as `parse` and `encode`.

Each revision has its own schemas, which ``writers`` encode. "Extensions" are hooks that tables and views add to the worker.
"""

import asyncio
import logging
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass
from functools import partial

from faust.types import TP

from fluvial.base.diagnostics import failpoints
from fluvial.base.diagnostics.traces import Tracer, TraceSpan
from fluvial.base.formats.avro.schema import RegistryUnavailableError
from fluvial.base.formats.columnar.records import RecordColumns
from fluvial.base.transport.dead_letter_limit import CheckedRecords, SuspectBatchError
from fluvial.base.transport.erased import ErasedOffsets, without_erased
from fluvial.base.transport.fetch import FetchedBatch
from fluvial.base.transport.lag import GroupMetrics
from fluvial.base.transport.look_ahead import look_ahead
from fluvial.base.transport.publisher import Delivery, traceparents
from fluvial.stream_apps.worker.batches.fetch_sizes import can_fetch_more
from fluvial.stream_apps.worker.batches.threads import BatchThreads, are_small_and_live
from fluvial.stream_apps.worker.context import WorkerContext
from fluvial.stream_apps.worker.encoding import TopicEncoders, encode_output
from fluvial.stream_apps.worker.file_waits import use_waiter
from fluvial.stream_apps.worker.hand_over import PartitionDroppedError
from fluvial.stream_apps.worker.isolation.catch_up import choose_batch_reader
from fluvial.stream_apps.worker.operators.protocol import EncodedColumns, EncodedRecords, StageOutput, ignore_progress
from fluvial.stream_apps.worker.partition_state import PartitionState
from fluvial.stream_apps.worker.publishing import Publishers, wait_for_deliveries
from fluvial.stream_apps.worker.seals import SealedError, find_seal
from fluvial.stream_apps.worker.spare_thread import offer_threads
from fluvial.stream_apps.worker.stage import PartitionStage
from fluvial.stream_apps.worker.tasks.file_retries import BatchFileWaiter

log = logging.getLogger(__name__)
# `PartitionStage.process` or `PartitionStage.catch_up`.
StageMethod = Callable[[PartitionStage, RecordColumns, int], StageOutput]

REGISTRY_RETRY_SECONDS = 5.0
# A batch reports progress only after this share of `worker.stall_seconds`. Short batches must not hide a stalled partition.
LONG_BATCH_SHARE = 0.1


@dataclass(frozen=True, slots=True)
class BatchOutput:
    """The encoded output of a batch. ``span`` traces the batch, and the published records name ``origin`` as their cause."""

    records: list[EncodedColumns | EncodedRecords]
    span: TraceSpan | None = None
    origin: TraceSpan | None = None

    def done(self, error: BaseException | None = None) -> None:
        """End the span."""
        if self.span is not None:
            self.span.end(error)


class BatchPath:
    """Turns the fetched batches of a worker into published records."""

    def __init__(
        self,
        context: WorkerContext,
        publishers: Publishers,
        writers: TopicEncoders,
        erased: ErasedOffsets,
        traces: Tracer,
    ) -> None:
        self._context = context
        self._erased = erased
        self._traces = traces
        self._unpublished_spans: dict[TP, TraceSpan] = {}
        self._deployment = context.factory.deployment
        self._outdated_writers = writers
        self.writers = writers
        self.publishers = publishers
        self.threads = BatchThreads()
        self.group_metrics = GroupMetrics(context.app)

    async def wait_for_room(self, stage: PartitionStage) -> None:
        """Wait until the extensions allow a stage another batch. The caller holds no lock."""
        for extension in self._context.extensions:
            await extension.before_batch(stage)

    async def process(self, stage: PartitionStage, batch: FetchedBatch, method: StageMethod) -> BatchOutput:
        """Parse, process and encode a batch in a thread. The caller has the partition's lock.

        Raises:
            BadRangeError: too many of its records are bad. The state has not changed.
        """
        guard = self._context.guard
        # After partitions were added, a key may arrive without its state. A resize must get the state from before that.
        if guard is not None and stage.plan.tables and not stage.plan.is_routed and not guard.covers(batch):
            await guard.confirm(batch)
        run_stage = partial(self._run_stage, stage, batch, method)
        takes_turns = stage.plan.views and are_small_and_live(self._context, [batch])
        while True:
            try:
                if takes_turns and self._context.clients.has_parallel_threads:
                    return await self.threads.run_alone(run_stage)
                return await self.threads.run(run_stage)
            except SuspectBatchError as suspicion:
                await self._look_ahead(stage, suspicion.batch, batch.log_end)
            except RegistryUnavailableError as e:  # raised before the state changes
                if not self._context.app.flow_control.is_active():  # a rebalance or a stop waits for this batch
                    raise
                log.warning("%s: retrying in %.0f s", e, REGISTRY_RETRY_SECONDS)
                with self._context.app.expected_wait("the schema registry is unavailable"):
                    await asyncio.sleep(REGISTRY_RETRY_SECONDS)

    async def _look_ahead(self, stage: PartitionStage, suspect: CheckedRecords, log_end: int) -> None:
        """Read on after a batch with invalid records, to find out whether so many follow that the partition must pause."""
        read = partial(choose_batch_reader(self._context), TP(stage.plan.topic, stage.partition))
        await look_ahead(stage.limit, suspect, read, lambda batch: stage.check(self.parse(batch)), log_end)

    def _run_stage(self, stage: PartitionStage, batch: FetchedBatch, method: StageMethod) -> BatchOutput:
        if batch.next_offset <= stage.next_offset:
            return BatchOutput([])
        since = time.perf_counter()
        records = self.parse(batch)
        self._require_no_seal(stage, records)
        if stage.plan.tables and not stage.plan.is_routed:  # the size of a pack says little about that of its records
            self._choose_fetch_size(batch, records)
        span = self._start_span(batch, records) if self._traces.on else None
        try:
            is_alone = not self._context.clients.has_parallel_threads or are_small_and_live(self._context, [batch])
            with self.watching(stage), nullcontext() if is_alone else offer_threads(self.threads.pool):
                out = method(stage, records, batch.log_end)
            output = self.encode(stage, out)
        except BaseException as e:
            BatchOutput([], span).done(e)
            raise
        if len(records):
            self._context.metrics.batch(stage, out, time.perf_counter() - since)
            if batch.next_offset >= stage.live_offset:
                self.group_metrics.handled(batch.topic, batch.partition, int(records.timestamp[-1]))
        return BatchOutput(output, span, self._choose_origin(TP(batch.topic, batch.partition), span, out))

    def _choose_origin(self, tp: TP, span: TraceSpan | None, output: StageOutput) -> TraceSpan | None:
        """Return the span that the published rows name as their cause; None if the batch has no rows.

        Views publish rows at a mark, which has no trace. So the rows continue the trace of the last traced batch before them.
        """
        if span is not None:
            self._unpublished_spans[tp] = span
        return self._unpublished_spans.pop(tp, None) if output.changes else None

    def _choose_fetch_size(self, batch: FetchedBatch, records: RecordColumns) -> None:
        wide_partitions = self._context.app.wide_partitions
        if can_fetch_more(batch, records, self._context.partitions[batch.topic]):
            wide_partitions.add((batch.topic, batch.partition))
        else:
            wide_partitions.discard((batch.topic, batch.partition))

    def _require_no_seal(self, stage: PartitionStage, records: RecordColumns) -> None:
        """Raise `SealedError` if the records include a seal, the mark at which workers stop for a resize."""
        factory = self._context.factory
        # The stage's own revision decides. A stage that is not reloaded yet may belong to the division that the seal has ended.
        lifted_seal = stage.rebuilds.deployment.lifted_seal
        if seal := find_seal(records, factory.settings.group, lifted_seal):
            raise SealedError(records, seal)

    def parse(self, batch: FetchedBatch) -> RecordColumns:
        """Return the records of a batch, without the erased ones."""
        return without_erased(batch.columns(), self._erased)

    def encode(self, stage: PartitionStage, output: StageOutput) -> list[EncodedColumns | EncodedRecords]:
        """Return the output of a stage as records, with the schemas of its revision."""
        is_current = stage.rebuilds.deployment is self._deployment
        writers = self.writers if is_current else self._outdated_writers
        return encode_output(output, stage.plan, writers)

    async def publish(self, output: BatchOutput) -> list[Delivery]:
        """Give the output of a batch to the publisher."""
        failpoints.hit("worker.between-fold-and-publish")
        return await self.publishers.publish(output.records, output.origin)

    async def acknowledge(self, batch: FetchedBatch, output: BatchOutput, deliveries: list[Delivery]) -> None:
        """Acknowledge a batch once Kafka has all of its output. Meanwhile, the next batches are processed."""
        since = time.perf_counter()
        try:
            await wait_for_deliveries(deliveries)
            failpoints.hit("worker.between-publish-and-ack")
            batch.ack()
            self._context.metrics.publish_seconds.observe(time.perf_counter() - since)
            output.done()
        except Exception as e:  # noqa: BLE001 — after any error: a checkpoint must not cover unpublished output
            output.done(e)
            await self._context.app.fail_stop(e)

    def announce_batch(self, state: PartitionState) -> None:
        """Tell the extensions that a partition has processed a batch."""
        for extension in self._context.extensions:
            extension.on_batch(state)

    def replace_writers(self, writers: TopicEncoders) -> None:
        """Encode with the schemas of a new revision. Stages that are not reloaded yet keep the present ones."""
        self._outdated_writers = self.writers  # first, because threads encode meanwhile
        self._deployment = self._context.factory.deployment
        self.writers = writers

    @contextmanager
    def watching(self, stage: PartitionStage, note_progress: Callable[[], None] | None = None) -> Iterator[None]:
        """Within the block, let a stage report its progress to the worker, and wait for files while the storage is unavailable.

        Call it in the thread that runs the stage. ``note_progress`` replaces the usual report, which prevents a stall error.
        """
        stage.report_progress = note_progress or partial(self._note_progress, stage, self._context.clients.clock())
        try:
            with use_waiter(BatchFileWaiter(self._context.app, stage.report_progress, self._context.clients.sleep)):
                yield
        finally:
            stage.report_progress = ignore_progress  # a reference cycle would keep a dropped state in memory

    def _note_progress(self, stage: PartitionStage, began_at: float) -> None:
        """Keep a long batch from counting as a stall, or end it if it is of no use any more. Called in its thread."""
        state = self._context.states.get(TP(stage.plan.topic, stage.partition))
        if state is None or state.stage is not stage or self._context.app.failure is not None:
            raise PartitionDroppedError
        if self._context.clients.clock() - began_at > LONG_BATCH_SHARE * self._context.factory.settings.stall_seconds:
            self._context.note_slow_progress(stage.plan.topic)

    def _start_span(self, batch: FetchedBatch, records: RecordColumns) -> TraceSpan | None:
        group = self._context.factory.settings.group
        parents = traceparents(records)
        return self._traces.processing(group, batch.topic, batch.partition, len(records), batch.first_offset, parents)
