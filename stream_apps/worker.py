"""The worker: a Faust app that fetches record batches, processes them, publishes the output and acknowledges them.

`Worker._agent`, `_handle` and `_finish` are that path. `assignment` restores partitions, `hand_over` gives them up, and
`extensions` add the background work of views and pipelines.
"""

import asyncio
import logging
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager, nullcontext, suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Any, TypeVar

from faust.types import TP

from fluvial.diagnostics import failpoints
from fluvial.diagnostics.traces import NO_TRACING, Tracer, TraceSpan
from fluvial.errors import FluvialError
from fluvial.formats.avro.schema import RegistryUnavailableError
from fluvial.formats.columnar.records import Longs, RecordColumns
from fluvial.plan.plans import TopicPlan
from fluvial.plan.steps import Step
from fluvial.settings import KafkaSettings
from fluvial.stream_apps.admission import Admission
from fluvial.stream_apps.assignment import Assignment
from fluvial.stream_apps.checkpoints.keys import checkpoint_topic
from fluvial.stream_apps.checkpoints.removal import GRACE_SECONDS, SWEEP_SECONDS
from fluvial.stream_apps.checkpoints.store import CheckpointStore
from fluvial.stream_apps.encoding import TopicEncoders, encode_output
from fluvial.stream_apps.extensions import WorkerExtension
from fluvial.stream_apps.file_waits import use_waiter
from fluvial.stream_apps.gap_hint import GapAdvisor
from fluvial.stream_apps.hand_over import HandOver, PartitionDroppedError
from fluvial.stream_apps.isolation.lane import LaneHost
from fluvial.stream_apps.isolation.records import read_batch
from fluvial.stream_apps.isolation.supervisor import ViewIsolation
from fluvial.stream_apps.operators.flush import Flush, FlushReason
from fluvial.stream_apps.operators.protocol import EncodedColumns, EncodedRecords, StageOutput, ignore_progress
from fluvial.stream_apps.partition_state import PartitionState, start_task, wait_for_tasks
from fluvial.stream_apps.publishing import publish_output, publisher_of, wait_for_deliveries
from fluvial.stream_apps.spare_thread import offer_threads
from fluvial.stream_apps.stage import PartitionStage
from fluvial.stream_apps.stage_factory import StageFactory
from fluvial.stream_apps.tasks.catch_up import CatchUpReader
from fluvial.stream_apps.tasks.checkpoint_writer import AWAITED_SHARE, CHECKPOINT_SHARE, CheckpointWriter
from fluvial.stream_apps.tasks.file_retries import BatchFileWaiter
from fluvial.stream_apps.tasks.topic_guard import CHECK_SECONDS, TopicGuard
from fluvial.stream_apps.tasks.turns import SMALL_BATCH_BYTES, Turns
from fluvial.stream_apps.worker_metrics import WorkerMetrics
from fluvial.transport.app import BatchApp, BatchTopic
from fluvial.transport.clients import DEFAULT_CLIENTS, Clients
from fluvial.transport.erased import ErasedOffsets, without_erased
from fluvial.transport.fetch import FetchedBatch
from fluvial.transport.gaps import AcceptedGaps, Gap, GapPolicy, StartPosition
from fluvial.transport.joined_batches import join_batches
from fluvial.transport.lag import GroupMetrics
from fluvial.transport.publisher import LINGER_MS, MAX_IN_FLIGHT_RECORDS, Delivery, Publisher, traceparents
from fluvial.transport.stall_clock import MeasuredPool

log = logging.getLogger(__name__)
# `PartitionStage.process` or `PartitionStage.catch_up`.
_Process = Callable[[PartitionStage, RecordColumns, int], StageOutput]
_Extension = TypeVar("_Extension", bound=WorkerExtension)

# The batches that wait for their admission.
BUFFERED_BATCHES = 2
# librdkafka sends a request per partition. With many partitions, rows wait longer, so that requests are not tiny.
LINGER_MS_PER_PARTITION = 3
MAX_LINGER_MS = 200
# Smaller fetches cost more CPU time. While a batch is processed, its columns take about twenty times its fetched size.
FETCH_BYTES = 2 << 20
REGISTRY_RETRY_SECONDS = 5.0
# A batch is long after this part of `worker.stall_seconds`. Short ones must not hide that another partition is stalled.
LONG_BATCH_SHARE = 0.1
# How often dirty rows are flushed; in a backlog, later records replace most of them within moments.
FLUSH_SECONDS = 1.0
BACKLOG_FLUSH_SECONDS = 60.0
# `fluvial apply` follows a rebuild by its checkpoints, while the tables wait. Expensive ones are still written less often.
PROGRESS_SECONDS = 2.0
# A batch whose records have arrived over more than this time shows that the worker is behind, for twice as long.
BEHIND_SECONDS = 1.0


@dataclass(frozen=True, slots=True)
class _BatchOutput:
    """The output of a batch, its span if it is traced, and whether it has final rows."""

    records: list[EncodedColumns | EncodedRecords]
    span: TraceSpan | None = None
    has_final_rows: bool = False

    def done(self, error: BaseException | None = None) -> None:
        if self.span is not None:
            self.span.end(error)


@dataclass(frozen=True, slots=True)
class WorkerServices:
    """What a worker uses apart from its partitions.

    Attributes:
        extensions: each is called once, with the new worker.
        guard: stops the worker if a topic is recreated or gets more partitions.
        check_stores: see `Assignment`.
        erased: the records to ignore.
    """

    extensions: Sequence[Callable[["Worker"], WorkerExtension]] = ()
    guard: TopicGuard | None = None
    check_stores: Callable[[], None] | None = None
    erased: ErasedOffsets = field(default_factory=dict)
    #: How long unused files stay.
    grace_seconds: float = GRACE_SECONDS


class Worker:
    """The stream processors of one worker process; `app` is its Faust app."""

    def __init__(
        self,
        kafka: KafkaSettings,
        factory: StageFactory,
        writers: TopicEncoders,
        services: WorkerServices,
        from_available: AcceptedGaps | None = None,
        *,
        traces: Tracer = NO_TRACING,
        clients: Clients = DEFAULT_CLIENTS,
    ) -> None:
        """Create a worker; it does not connect before the app starts. ``from_available`` are accepted gaps in the log."""
        settings = factory.settings
        plans = factory.plans
        partitions = dict(factory.partitions)
        self.kafka = kafka
        self.factory = factory
        self._guard = services.guard
        self._settings = settings
        self.writers = writers
        self._traces = traces
        self._erased = services.erased
        self.deployment = factory.deployment
        #: These also have the topics of earlier revisions, whose stages go on during a `reload`.
        self.plans = dict(plans)
        self.partitions = partitions
        self._outdated_writers = writers
        self._changing_stages = asyncio.Lock()
        self.clients = clients
        checkpoints = kafka.topic(checkpoint_topic(settings.group))
        store = CheckpointStore(
            kafka,
            checkpoints,
            partitions[checkpoints],
            clients.read_checkpoints,
            clients.rng,
            clients.cpu_clock,
            read_segments=clients.read_segments,
            storage=clients.storage,
            clock=clients.clock,
        )
        store.remover.grace_seconds = services.grace_seconds
        self._states: dict[TP, PartitionState] = {}
        #: The options of the publisher, which extensions may change before the start.
        self.max_in_flight = MAX_IN_FLIGHT_RECORDS
        self.linger_ms = min(max(LINGER_MS, LINGER_MS_PER_PARTITION * max(partitions.values())), MAX_LINGER_MS)
        self._publisher: Publisher | None = None
        self._side_publisher: Publisher | None = None
        self._behind_until = 0.0
        #: False in a bounded run: it has no timed flushes and no ticks, so that its output follows from the log alone.
        self.is_live = True
        self.assigned = asyncio.Event()
        self._pool = MeasuredPool(2, "fluvial-stage")
        self._turns = Turns(self._pool)
        advisor = GapAdvisor(lambda: self.stages)
        gaps = GapPolicy(
            from_available or AcceptedGaps(),
            self._on_skipped,
            advisor.describe_choices,
            # A service that is told to stop must not start again without them.
            readers=lambda gap: [] if self.app.should_stop else advisor.find_readers(gap),
            can_skip=advisor.can_skip,
        )
        self.app: BatchApp = clients.app(
            settings.group,
            kafka,
            topics=[BatchTopic(t, partitions[t]) for t in plans],
            positions=self._positions,
            on_revoked=self._on_revoked,
            gaps=gaps,
            instance_id=settings.instance_id,
            web_port=settings.web_port,
            stall_seconds=settings.stall_seconds,
            fetch_bytes=FETCH_BYTES,
            buffered_batches=BUFFERED_BATCHES,
        )
        self.app.revision = factory.deployment.revision
        self._catch_up = CatchUpReader(self.app, kafka, self._catch_up_batch, self._list_waiting_in_catch_up, gaps)
        self.metrics = WorkerMetrics()
        self.group_metrics = GroupMetrics(self.app)
        self._checkpoints = CheckpointWriter(
            app=self.app,
            store=store,
            generation=settings.generation,
            states=self._states.values,
            partitions=partitions,
            publisher=self.ensure_side_publisher,
            metrics=self.metrics,
            clients=clients,
        )
        for topic in plans:
            self.app.agent(self.app.batch_topic(topic), name=f"fluvial.{topic}")(self._agent)
        self._admission = Admission(self.metrics, lambda: self._is_flowing)
        self._hand_over = HandOver(self.app, self._checkpoints, self._catch_up.stop, settings.stall_seconds)
        self.assignment = Assignment(
            self._states, self.app, kafka, factory, self._checkpoints, self.metrics, services.check_stores
        )
        read = clients.read_batch or partial(read_batch, kafka)
        host = LaneHost(self, read, self._wait_for_room, self._parse, self._encode, self._announce_batch)
        self.isolation = ViewIsolation(host)
        self._start_timers()
        self._extensions = [extend(self) for extend in services.extensions]

    def extension(self, kind: type[_Extension]) -> _Extension:
        """Return the extension of a class."""
        return next(extension for extension in self._extensions if isinstance(extension, kind))

    # --- the path of a batch

    async def _agent(self, stream: Any) -> None:
        """Fetch: take each batch of a topic, and start its handling. Partitions run concurrently."""
        async for batch in stream:
            batch.hold()
            state = self._states.get(TP(batch.topic, batch.partition))
            if state is None:  # revoked meanwhile: its new owner reads it again
                if TP(batch.topic, batch.partition) in self.assignment.unused:
                    batch.ack()
                continue
            if self._guard is not None:
                self._guard.note_fetched(batch)
            await self._admit(state, batch)
            if state.can_join(batch, FETCH_BYTES):
                # One by one, small batches would take longer than the worker has, and it would stay behind.
                state.waiting.append(batch)
                self.metrics.unfinished -= 1
            else:
                state.waiting = [batch]
                self._start(state, state.waiting, PartitionStage.process)
            if delay := self._choose_delay(state, batch):
                asyncio.get_running_loop().call_later(delay, state.waiting_is_due.set)
            else:
                state.waiting_is_due.set()

    def _choose_delay(self, state: PartitionState, batch: FetchedBatch) -> float:
        if not self._are_small_and_live(state.waiting) or self._admission.is_half_full or state.is_revoked:
            return 0.0
        return max((extension.choose_delay(state.stage, batch) for extension in self._extensions), default=0.0)

    def _are_small_and_live(self, batches: Sequence[FetchedBatch]) -> bool:
        # The marks of a bounded run are small batches too, but each stands for much work.
        return self.is_live and sum(batch.size_bytes for batch in batches) < SMALL_BATCH_BYTES

    async def _admit(self, state: PartitionState, batch: FetchedBatch) -> None:
        await self._wait_for_room(state.stage)
        await self._admission.admit(batch)

    async def _wait_for_room(self, stage: PartitionStage) -> None:
        for extension in self._extensions:
            await extension.before_batch(stage)

    async def _handle(self, state: PartitionState, batches: list[FetchedBatch], process: _Process) -> None:
        """Process admitted batches as one, and publish their output."""
        try:
            async with self._waiting_in_queue(state, batches), state.lock:
                if state.waiting is batches:
                    state.waiting = []
                batch = join_batches(batches)
                if state.broken or state.is_revoked or self.app.failure is not None:
                    self._admission.release(batch)
                    return
                await self.isolation.before_batch(state, batch)
                output = await self._process_batch(state.stage, batch, process)
                if output.has_final_rows and self._guard is not None and not self._guard.covers(batch):
                    await self._guard.confirm(batch)
                failpoints.hit("worker.between-fold-and-publish")
                deliveries = await publish_output(output.records, await self._ensure_publisher(), output.span)
                await self.isolation.after_batch(state)
                start_task(self._finish(batch, output, deliveries), state.unfinished)
                self._announce_batch(state)
        except BaseException as e:  # noqa: BLE001 — raises it again, or stops the worker
            await self._give_up(state, join_batches(batches), e)

    @asynccontextmanager
    async def _waiting_in_queue(self, state: PartitionState, batches: list[FetchedBatch]) -> AsyncIterator[None]:
        """Wait until batches are next in their partition, and due. Meanwhile, further ones can join them."""
        async with AsyncExitStack() as turn:
            async with state.next_in_queue:
                if self._is_worth_decoding_ahead(state.stage, batches):
                    await self.in_thread(self._decode_ahead, state.stage, batches[0])
                await turn.enter_async_context(state.queue)
            if state.waiting is batches:
                await state.waiting_is_due.wait()
            view_count = len(state.stage.plan.views)
            takes_turns = view_count and self._are_small_and_live(batches)
            async with self._turns.taking_turn(view_count) if takes_turns else nullcontext():
                yield

    def _is_worth_decoding_ahead(self, stage: PartitionStage, batches: Sequence[FetchedBatch]) -> bool:
        """In the backlog of a table with one partition, the second thread is idle while the rows are stored."""
        if not stage.plan.tables or len(batches) > 1 or self.clients.is_simulated:
            return False
        [batch] = batches
        return self.partitions[batch.topic] == 1 and stage.live_offset < batch.next_offset < batch.log_end

    def _decode_ahead(self, stage: PartitionStage, batch: FetchedBatch) -> None:
        with suppress(FluvialError):  # processing reports it
            stage.validate_ahead(batch.keep_columns())

    def _announce_batch(self, state: PartitionState) -> None:
        self._wake_extensions(state.stage)
        for extension in self._extensions:
            extension.on_batch(state)

    async def _finish(self, batch: FetchedBatch, output: _BatchOutput, deliveries: list[Delivery]) -> None:
        """Acknowledge a batch once Kafka has all of its output. Meanwhile, the next batches are processed."""
        since = time.perf_counter()
        try:
            await wait_for_deliveries(deliveries)
            failpoints.hit("worker.between-publish-and-ack")
            batch.ack()
            self.metrics.publish_seconds.observe(time.perf_counter() - since)
            output.done()
        except Exception as e:  # noqa: BLE001 — after any error: a checkpoint must not cover unpublished output
            output.done(e)
            await self.app.fail_stop(e)
        finally:
            self._admission.release(batch)

    async def _give_up(self, state: PartitionState, batch: FetchedBatch, error: BaseException) -> None:
        """Drop a partition whose state may be ahead of its published output."""
        state.broken = True
        if self._states.get(TP(batch.topic, batch.partition)) is state:
            del self._states[TP(batch.topic, batch.partition)]
        self._admission.release(batch)
        if not isinstance(error, Exception):
            raise error
        if not isinstance(error, RegistryUnavailableError | PartitionDroppedError):  # or the next owner retries
            await self.app.fail_stop(error)

    async def _catch_up_batch(self, batch: FetchedBatch) -> None:
        """Process a batch with the pipelines that are behind. It takes turns with live batches for the partition's lock."""
        if state := self._states.get(TP(batch.topic, batch.partition)):
            await self._admit(state, batch)
            # Not awaited directly: cancelling it would leave the state ahead of the published output.
            await asyncio.wait([self._start(state, [batch], PartitionStage.catch_up)])

    def _start(self, state: PartitionState, batches: list[FetchedBatch], process: _Process) -> asyncio.Task[None]:
        state.waiting_is_due.set()  # earlier batches must not hold these back
        if state.waiting is batches:
            state.waiting_is_due = asyncio.Event()
        return start_task(self._handle(state, batches, process), state.working)

    async def _process_batch(self, stage: PartitionStage, batch: FetchedBatch, process: _Process) -> _BatchOutput:
        run_stage = partial(self._run_stage, stage, batch, process)
        while True:
            try:
                if stage.plan.views and self._are_small_and_live([batch]) and not self.clients.is_simulated:
                    return await self._turns.run_alone(run_stage)
                output: _BatchOutput = await self.in_thread(run_stage)
                return output
            except RegistryUnavailableError as e:  # raised before the state changes
                if not self.app.flow_control.is_active():  # a rebalance or a stop waits for this batch
                    raise
                log.warning("%s: retrying in %.0f s", e, REGISTRY_RETRY_SECONDS)
                with self.app.expected_wait("the schema registry is unavailable"):
                    await asyncio.sleep(REGISTRY_RETRY_SECONDS)

    def _run_stage(self, stage: PartitionStage, batch: FetchedBatch, process: _Process) -> _BatchOutput:
        if batch.next_offset <= stage.next_offset:
            return _BatchOutput([])
        since = time.perf_counter()
        records = self._parse(batch)
        span = self._start_span(batch, records) if self._traces.on else None
        try:
            is_alone = self.clients.is_simulated or self._are_small_and_live([batch])
            with self._watching(stage), nullcontext() if is_alone else offer_threads(self._pool):
                out = process(stage, records, batch.log_end)
            output = self._encode(stage, out)
        except BaseException as e:
            _BatchOutput([], span).done(e)
            raise
        if len(records):
            self.metrics.batch(stage, out, time.perf_counter() - since)
            if records.timestamp[-1] - records.timestamp[0] > 1000 * BEHIND_SECONDS:
                self._behind_until = self.clients.clock() + 2 * BEHIND_SECONDS
            if batch.next_offset >= stage.live_offset:
                self.group_metrics.handled(batch.topic, batch.partition, int(records.timestamp[-1]))
        return _BatchOutput(output, span, _has_final_rows(out))

    @contextmanager
    def _watching(self, stage: PartitionStage) -> Iterator[None]:
        """Let a stage report its progress, and wait for files, in the calling thread."""
        stage.report_progress = partial(self._note_progress, stage, self.clients.clock())
        try:
            with use_waiter(BatchFileWaiter(self.app, stage.report_progress)):
                yield
        finally:
            stage.report_progress = ignore_progress  # a reference cycle would keep a dropped state in memory

    def _share_sources(self, stage: PartitionStage) -> None:
        with suppress(PartitionDroppedError), self._watching(stage):
            stage.share_sources()

    def _note_progress(self, stage: PartitionStage, began_at: float) -> None:
        """Keep a long batch from counting as a stall, or end it if it is of no use any more. Called in its thread."""
        state = self._states.get(TP(stage.plan.topic, stage.partition))
        if state is None or state.stage is not stage or self.app.failure is not None:
            raise PartitionDroppedError
        if self.clients.clock() - began_at > LONG_BATCH_SHARE * self._settings.stall_seconds:
            self._note_slow_progress(stage.plan.topic)

    def _note_slow_progress(self, topic: str) -> None:
        self._hand_over.progress += 1
        self.app.advancing_topics.add(topic)

    def _parse(self, batch: FetchedBatch) -> RecordColumns:
        return without_erased(batch.columns(), self._erased)

    def _encode(self, stage: PartitionStage, output: StageOutput) -> list[EncodedColumns | EncodedRecords]:
        is_current = stage.rebuilds.deployment is self.deployment
        return encode_output(
            output, stage.plan, self.writers if is_current else self._outdated_writers, self.partitions
        )

    def _start_span(self, batch: FetchedBatch, records: RecordColumns) -> TraceSpan | None:
        return self._traces.processing(
            self._settings.group,
            batch.topic,
            batch.partition,
            len(records),
            batch.first_offset,
            traceparents(records),
        )

    async def publish_and_wait(self, output: Sequence[EncodedColumns | EncodedRecords]) -> None:
        """Publish results, and return when Kafka has acknowledged them."""
        await wait_for_deliveries(await publish_output(output, await self._ensure_publisher()))

    # --- timers

    def _start_timers(self) -> None:
        write_checkpoints = partial(self._checkpoints.write_if_due, CHECKPOINT_SHARE)
        self.app.timer(self._settings.checkpoint_seconds, name="fluvial.checkpoints")(write_checkpoints)
        if self._settings.checkpoint_seconds > PROGRESS_SECONDS:
            self.app.timer(PROGRESS_SECONDS, name="fluvial.progress")(self._checkpoint_rebuilds)
        self.app.timer(SWEEP_SECONDS, name="fluvial.files")(self._checkpoints.tend_files)
        flush = partial(self.flush_if_due, starts_epochs=False)
        self.app.timer(FLUSH_SECONDS, name="fluvial.flush")(partial(self.visit_partitions, flush))
        if self._guard is not None:
            self.app.timer(CHECK_SECONDS, name="fluvial.topics")(partial(self._stop_on_error, self._check_topics))

    async def _checkpoint_rebuilds(self) -> None:
        if any(map(self.deployment.is_held, self.deployment.rebuilds)):
            has_backlog = any(stage.is_backlog for stage in self.stages.values())
            await self._checkpoints.write_if_due(CHECKPOINT_SHARE if has_backlog else AWAITED_SHARE)

    async def _check_topics(self) -> None:
        if self._guard is not None:
            await self._guard.check()

    @property
    def _is_flowing(self) -> bool:
        return bool(self.app.flow_control.is_active())

    @property
    def is_following(self) -> bool:
        """Whether the worker reads live records, and is neither rebalancing nor stopping."""
        return self.is_live and self._is_flowing

    async def visit_partitions(self, visit: Callable[[PartitionState], Awaitable[None]]) -> None:
        """Call a function with one partition after the other, as long as the worker `is_following`."""
        for state in self.list_states():
            if self.is_following:
                await asyncio.wait([self.start_visit(state, visit)])

    def start_visit(
        self, state: PartitionState, visit: Callable[[PartitionState], Awaitable[None]]
    ) -> asyncio.Task[None]:
        """Start work on a partition, for which a hand-over waits. An error stops the worker."""
        # In a task of its own: cancelling a timer must not release the lock while a thread uses the stage.
        return start_task(self._stop_on_error(partial(visit, state)), state.working)

    async def flush_if_due(
        self, state: PartitionState, kind: type[Step] | None = None, *, starts_epochs: bool = True
    ) -> None:
        """Publish the dirty rows of all steps, or those of one class."""
        if state.stage.is_backlog and self.clients.clock() < state.flushed_at + BACKLOG_FLUSH_SECONDS:
            return
        async with state.lock:
            if state.broken or self.app.failure is not None:
                return
            stage = state.stage  # a reload may have replaced it meanwhile
            if stage.has_restored_copies:
                await self.in_thread(self._share_sources, stage)
            now = state.flushed_at = self.clients.clock()
            request = Flush(FlushReason.TIMER, now, self.clients.is_simulated, starts_epochs)
            if any(step.flushes_rows and isinstance(step, kind or Step) for step in stage.plan.steps):
                output = await self.in_thread(lambda: self._encode(stage, stage.flush(request, kind)))
            else:  # waiting for a thread would take far longer
                output = self._encode(stage, stage.flush(request, kind))
            if deliveries := await publish_output(output, await self._ensure_publisher()):
                start_task(self._stop_on_error(partial(wait_for_deliveries, deliveries)), state.unfinished)
            self._wake_extensions(stage)

    def _wake_extensions(self, stage: PartitionStage) -> None:
        for extension in self._extensions:
            extension.wake_for(stage)

    def _list_waiting_in_catch_up(self) -> set[TP]:
        return {tp for extension in self._extensions for tp in extension.waiting_in_catch_up}

    async def _stop_on_error(self, work: Callable[[], Awaitable[None]]) -> None:
        try:
            await work()
        except Exception as e:  # noqa: BLE001 — after any error, rows would be missing or wrong
            await self.app.fail_stop(e)

    # --- bounded runs and status

    def prepare_bounded_run(self) -> None:
        """Turn `is_live` off, before the start."""
        self.is_live = False
        for extension in self._extensions:
            extension.prepare_bounded_run()

    def list_states(self) -> list[PartitionState]:
        """Return the assigned partitions."""
        return list(self._states.values())

    @property
    def stages(self) -> dict[TP, PartitionStage]:
        """The stages of the assigned partitions."""
        return {tp: h.stage for tp, h in self._states.items()}

    @property
    def is_behind(self) -> bool:
        """Whether records have recently waited for the worker, even if too few for a backlog."""
        return self.clients.clock() < self._behind_until

    async def finish(self) -> None:
        """Return when Kafka has acknowledged the output of everything that was processed so far."""
        for state in self.list_states():
            await wait_for_tasks(state)

    async def publish_open_rows(self) -> None:
        """Publish an early row of every open window, at the end of a bounded run."""
        for state in self.list_states():
            await self.flush_at_end(state)

    async def flush_at_end(self, state: PartitionState, kind: type[Step] | None = None) -> dict[str, dict[str, int]]:
        """Flush all steps of a partition, or those of one class, and wait for Kafka. Return the ledger as of the flush."""
        # If the run is cancelled, rows that count as published must still be published before the last checkpoint.
        return await asyncio.shield(start_task(self._flush_at_end(state, kind), state.working))

    async def _flush_at_end(self, state: PartitionState, kind: type[Step] | None) -> dict[str, dict[str, int]]:
        request = Flush(FlushReason.END_OF_RUN)
        async with state.lock:
            output = await self.in_thread(lambda: self._encode(state.stage, state.stage.flush(request, kind)))
            ledger = state.stage.ledger()
            await self.publish_and_wait(output)
        return ledger

    async def checkpoint_at_end(self) -> None:
        """See `CheckpointWriter.finish`."""
        await self._checkpoints.finish()

    async def checkpoint(self) -> None:
        """Write a checkpoint of every partition that has advanced."""
        await self._checkpoints.write_each(self._states.values())

    # --- revisions

    async def reload(self, factory: StageFactory, writers: TopicEncoders, guard: TopicGuard | None) -> None:
        """Continue with other tables and views, and the same pipelines. Afterwards, those that have ended publish nothing.

        Raises:
            FluvialError: a stage cannot be restored, or a topic has changed. The worker must then be stopped.
        """
        await self._check_topics()
        former_plans = self.factory.plans
        async with self._changing_stages:
            await self.assignment.replace_factory(factory)
            self._outdated_writers = self.writers
            self.factory = factory
            self.deployment = factory.deployment
            self.writers = writers
            self._guard = guard
            self.plans.update(factory.plans)
            self.partitions.update(factory.partitions)
            await self._reload_stages()
        if self.assignment.unused or self.assignment.list_outdated() or factory.plans.keys() != former_plans.keys():
            topics = [BatchTopic(topic, factory.partitions[topic]) for topic in factory.plans]
            await self.app.resubscribe(topics, self._agent, self.assignment.drop_outdated)
        if self._publisher is not None:
            await self._publisher.flush()
            if _list_outputs(former_plans) - _list_outputs(factory.plans):
                self._publisher.forget_topics()
        self.app.revision = factory.deployment.revision

    async def _reload_stages(self) -> None:
        await self._catch_up.stop()
        for state in self.list_states():
            if state.tp.topic in self.factory.plans:
                # Cancelling it must not release the lock while a thread uses the stage.
                await asyncio.shield(start_task(self.assignment.reload(state), state.working))
        if self._states:
            await self._start_background_work()

    # --- rebalances

    async def _positions(self, tps: frozenset[TP]) -> Mapping[TP, StartPosition]:
        await self._ensure_publisher()
        await self.ensure_side_publisher()
        if not self.assigned.is_set():
            await self.app.add_async_context(self._closing_pool())
            await self.app.add_async_context(self._hand_over)  # after the publishers, so that it ends before them
        async with self._changing_stages:
            self.assignment.keep_only(tps)
            await self._hand_over.resume(list(self._states.values()))
            await self.assignment.update(tps)
            await self._start_background_work()
        self.assigned.set()
        return {tp: StartPosition(stage.live_offset, stage.next_offset) for tp, stage in self.stages.items()}

    async def _start_background_work(self) -> None:
        await self.isolation.review_all()
        await self._catch_up.start(self.stages)
        for extension in self._extensions:
            await extension.on_assigned()
        for stage in self.stages.values():
            self._wake_extensions(stage)

    async def _on_skipped(self, gap: Gap) -> None:
        state = self._states[TP(gap.topic, gap.partition)]
        async with state.lock:
            state.stage.skip(gap.lost, gap.first)
            await self.isolation.review(state)
        await self._checkpoints.write(state)
        for extension in self._extensions:
            extension.on_skipped(state)

    async def _on_revoked(self, tps: frozenset[TP]) -> None:
        await self._hand_over.revoke([self._states[tp] for tp in tps if tp in self._states])

    async def _ensure_publisher(self) -> Publisher:
        if self._publisher is None:
            # Gapless: a tick must not overtake records that failed before it.
            publisher = self.clients.publisher(
                self.kafka, gapless=True, linger_ms=self.linger_ms, max_in_flight=self.max_in_flight
            )
            publisher.on_slow_progress = self._note_slow_progress
            self._publisher = await self.app.add_async_context(publisher_of(self.app, publisher))
        return self._publisher

    async def ensure_side_publisher(self) -> Publisher:
        """Return the publisher of checkpoints, ticks and the like. Their failure must not stop that of the results."""
        if self._side_publisher is None:
            publisher = self.clients.publisher(self.kafka)
            publisher.on_slow_progress = self._note_slow_progress
            self._side_publisher = await self.app.add_async_context(publisher_of(self.app, publisher))
        return self._side_publisher

    @asynccontextmanager
    async def _closing_pool(self) -> AsyncIterator[None]:
        try:
            yield
        finally:
            # Python would wait for a stuck thread for ever. For the threads of its event loop, a service has a time limit.
            for pool in (self._pool, self._turns.own_thread):
                asyncio.get_running_loop().run_in_executor(None, pool.shutdown)

    async def in_thread(self, call: Any, *args: Any) -> Any:
        """Return the result of a call in one of the threads that process batches."""
        return await asyncio.get_running_loop().run_in_executor(self._pool, call, *args)


def _list_outputs(plans: Mapping[str, TopicPlan]) -> set[str]:
    return {topic for plan in plans.values() for topic in plan.output_topics}


def _has_final_rows(output: StageOutput) -> bool:
    return any(isinstance(final := columns["final"], Longs) and final.values.any() for _, columns in output.rows)
