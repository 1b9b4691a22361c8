"""The worker: a Faust app that fetches record batches, processes them, publishes the output and acknowledges them.

`Worker._agent`, `_handle` and `_finish` are that path. `assignment` restores partitions, and `tasks` has what the timers do.
"""

import asyncio
import logging
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from faust.types import TP

from fluvial.avro.schema import RegistryUnavailableError
from fluvial.columnar.records import Longs, RecordColumns
from fluvial.diagnostics import failpoints
from fluvial.diagnostics.traces import NO_TRACING, Tracer, TraceSpan
from fluvial.engine.flush import Flush, FlushReason
from fluvial.plan.steps import Step
from fluvial.plan.views.planned import ViewStep
from fluvial.settings import KafkaSettings
from fluvial.stream_apps.admission import Admission
from fluvial.stream_apps.assignment import Assignment
from fluvial.stream_apps.checkpoints.store import CheckpointStore, checkpoint_topic
from fluvial.stream_apps.encoding import EncodedColumns, EncodedRecords, TopicEncoders, encode_output
from fluvial.stream_apps.gap_hint import GapAdvisor
from fluvial.stream_apps.hand_over import HandOver, PartitionDroppedError
from fluvial.stream_apps.operators.alerts.corrections.evaluation import AlertHistory
from fluvial.stream_apps.operators.alerts.corrections.service import AlertCorrector
from fluvial.stream_apps.operators.join.pacing import PACING_SECONDS, JoinPacer
from fluvial.stream_apps.operators.protocol import StageOutput, ignore_progress
from fluvial.stream_apps.operators.windows.silent_keys import is_closed_by_ticks
from fluvial.stream_apps.partition_state import PartitionState, start_task, wait_for_tasks
from fluvial.stream_apps.publishing import publish_output, publisher_of, wait_for_deliveries
from fluvial.stream_apps.repair.corrections import CorrectionEncoder
from fluvial.stream_apps.repair.protocol import Correction
from fluvial.stream_apps.repair.service import RepairHost, RepairLog, RepairService
from fluvial.stream_apps.stage import PartitionStage
from fluvial.stream_apps.stage_factory import StageFactory
from fluvial.stream_apps.tasks.catch_up import CatchUpReader
from fluvial.stream_apps.tasks.checkpoint_writer import CheckpointWriter
from fluvial.stream_apps.tasks.closing_ticks import SILENCE_SEARCHES, TickPublisher
from fluvial.stream_apps.tasks.cpu_budget import CpuBudget
from fluvial.stream_apps.tasks.lookup_marks import POLL_SECONDS as LOOKUP_SECONDS
from fluvial.stream_apps.tasks.lookup_marks import LookupMarker
from fluvial.stream_apps.tasks.split_watch import FindSplitKeys, SplitWatch
from fluvial.stream_apps.tasks.topic_guard import CHECK_SECONDS, TopicGuard
from fluvial.stream_apps.worker_metrics import WorkerMetrics
from fluvial.transport.app import BatchApp, BatchTopic, FetchOptions
from fluvial.transport.clients import DEFAULT_CLIENTS, Clients
from fluvial.transport.erased import ErasedOffsets, without_erased
from fluvial.transport.fetch import FetchedBatch
from fluvial.transport.fetch_pace import BACKLOG_WAIT_MS
from fluvial.transport.gaps import AcceptedGaps, Gap, GapPolicy, StartPosition
from fluvial.transport.joined_batches import join_batches
from fluvial.transport.lag import GroupMetrics
from fluvial.transport.publisher import LINGER_MS, MAX_IN_FLIGHT_RECORDS, Delivery, Publisher, traceparents
from fluvial.transport.triggers import Trigger

log = logging.getLogger(__name__)
# `PartitionStage.process` or `PartitionStage.catch_up`.
_Process = Callable[[RecordColumns, int], StageOutput]

# The batches that wait for their admission.
BUFFERED_BATCHES = 2
# librdkafka sends a request per partition. With many partitions, rows wait longer, so that requests are not tiny.
LINGER_MS_PER_PARTITION = 3
MAX_LINGER_MS = 200
# At the end of a bounded run, each repartition of a view waits for the records of the one before.
BOUNDED_VIEW_LINGER_MS = 5
# A view may publish a row for each event. So many keep requests full; further ones wait as columns, which take less memory.
VIEW_RECORDS_IN_FLIGHT_PER_PARTITION = 8_000
# Smaller fetches cost more CPU time. While a batch is processed, its columns take about twenty times its fetched size.
FETCH_BYTES = 2 << 20
# A change of a view waits for two fetches in each of its topics: that of the record, and that of the mark.
LONGEST_VIEW_WAIT_MS = 200
REGISTRY_RETRY_SECONDS = 5.0
# A batch is long after this part of `worker.stall_seconds`. Short ones must not hide that another partition is stalled.
LONG_BATCH_SHARE = 0.1
# How often dirty rows are flushed; in a backlog, later records replace most of them within moments.
FLUSH_SECONDS = 1.0
BACKLOG_FLUSH_SECONDS = 60.0
# The same for views, while the process has CPU time to spare. A change waits for a flush in each of the view's topics.
VIEW_FLUSH_SECONDS = 0.1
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
    """What a worker reads apart from its partitions.

    Attributes:
        repair_log: without it, late events stay pending.
        alert_history: without it, requests to correct alerts stay pending.
        guard: stops the worker if a topic is recreated or gets more partitions.
        check_stores: see `Assignment`.
        find_split_keys: is called if there are misplaced events.
        erased: the records to ignore.
    """

    repair_log: RepairLog | None = None
    alert_history: AlertHistory | None = None
    guard: TopicGuard | None = None
    check_stores: Callable[[], None] | None = None
    find_split_keys: FindSplitKeys = list
    erased: ErasedOffsets = field(default_factory=dict)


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
        partitions = factory.partitions
        self._kafka = kafka
        self._guard = services.guard
        self._settings = settings
        self._writers = writers
        self._traces = traces
        self._erased = services.erased
        self.deployment = factory.deployment
        self._partitions = partitions
        self._clients = clients
        checkpoints = kafka.topic(checkpoint_topic(settings.group))
        store = CheckpointStore(
            kafka,
            checkpoints,
            partitions[checkpoints],
            clients.read_checkpoints,
            clients.rng,
            clients.cpu_clock,
            read_segments=clients.read_segments,
        )
        self._states: dict[TP, PartitionState] = {}
        self._linger_ms = min(max(LINGER_MS, LINGER_MS_PER_PARTITION * max(partitions.values())), MAX_LINGER_MS)
        self._publisher: Publisher | None = None
        self._checkpoint_publisher: Publisher | None = None
        self._behind_until = 0.0
        #: False in a bounded run: it has no timed flushes and no ticks, so that its output follows from the log alone.
        self.is_live = True
        self.assigned = asyncio.Event()
        self._pool = ThreadPoolExecutor(2, "fluvial-stage")
        advisor = GapAdvisor(lambda: self.stages)
        gaps = GapPolicy(
            from_available or AcceptedGaps(),
            self._on_skipped,
            advisor.describe_choices,
            readers=advisor.find_readers,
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
        self._has_views = any(plan.views for plan in plans.values())
        if self._has_views:
            self.app.fetch_options = FetchOptions(FETCH_BYTES, longest_wait_ms=LONGEST_VIEW_WAIT_MS)
        self._cpu_budget = CpuBudget(clients.clock, clients.process_clock)
        self._view_flush = Trigger(self._flush_views_early, VIEW_FLUSH_SECONDS)
        self._pacer = JoinPacer(clients.clock)
        self._catch_up = CatchUpReader(
            self.app, kafka, self._catch_up_batch, lambda: self._pacer.waiting_in_catch_up, gaps
        )
        host = RepairHost(
            partitions=lambda: list(self._states.values()),
            encoder=lambda stage: CorrectionEncoder(stage.plan, writers, partitions, self.deployment, self.is_live),
            publish=self._publish_and_wait,
            settled=self._note_repair,
            fail_stop=self.app.fail_stop,
            clock=clients.clock,
            is_live=lambda: self.is_live,
        )
        self._repairs = None if services.repair_log is None else RepairService(host, services.repair_log)
        self._is_repairing = False
        self.split_watch = SplitWatch(self._has_misplaced_events, services.find_split_keys)
        self.metrics = WorkerMetrics(split_keys=self.split_watch.collect)
        self.group_metrics = GroupMetrics(self.app)
        self._checkpoints = CheckpointWriter(
            app=self.app,
            store=store,
            generation=settings.generation,
            states=self._states.values,
            partitions=partitions,
            publisher=self._ensure_checkpoint_publisher,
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
        # Failures of ticks, marks and corrections only postpone these, so they must not stop the publisher of the results.
        side_publisher = self._ensure_checkpoint_publisher
        self._ticks = TickPublisher(int(settings.silence_seconds * 1000), side_publisher, clients.clock)
        self.lookup_marker = LookupMarker(factory.lookups, lambda: self.stages.values(), side_publisher)
        self._start_timers(factory)
        self._alert_corrector: AlertCorrector | None = None
        if services.alert_history is not None and any(plan.alerts for plan in plans.values()):
            self._alert_corrector = AlertCorrector(
                self.app, services.alert_history, self._states.values, side_publisher
            )

    # --- the path of a batch

    async def _agent(self, stream: Any) -> None:
        """Fetch: take each batch of a topic, and start its handling. Partitions run concurrently."""
        async for batch in stream:
            batch.hold()
            state = self._states.get(TP(batch.topic, batch.partition))
            if state is None:  # revoked meanwhile: its new owner reads it again
                continue
            if self._guard is not None:
                self._guard.note_fetched(batch)
            await self._admission.admit(batch)
            if state.can_join(batch, FETCH_BYTES):
                # One by one, small batches would take longer than the worker has, and it would stay behind.
                state.waiting.append(batch)
                self.metrics.unfinished -= 1
            else:
                state.waiting = [batch]
                self._start(state, state.waiting, state.stage.process)

    async def _handle(self, state: PartitionState, batches: list[FetchedBatch], process: _Process) -> None:
        """Process admitted batches as one, and publish their output."""
        try:
            async with state.lock:  # waiting tasks get it in the order of their batches
                if state.waiting is batches:
                    state.waiting = []
                batch = join_batches(batches)
                if state.broken or state.is_revoked or self.app.failure is not None:
                    self._admission.release(batch)
                    return
                output = await self._process_batch(state.stage, batch, process)
                if output.has_final_rows and self._guard is not None and not self._guard.covers(batch):
                    await self._guard.confirm(batch)
                failpoints.hit("worker.between-fold-and-publish")
                deliveries = await publish_output(output.records, await self._ensure_publisher(), output.span)
                start_task(self._finish(batch, output, deliveries), state.unfinished)
                self._wake_corrections(state.stage)
                if _has_live_dirty_views(state.stage):
                    self._view_flush.fire()
        except BaseException as e:  # noqa: BLE001 — raises it again, or stops the worker
            await self._give_up(state, join_batches(batches), e)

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
            await self._admission.admit(batch)
            # Not awaited directly: cancelling it would leave the state ahead of the published output.
            await asyncio.wait([self._start(state, [batch], state.stage.catch_up)])

    def _start(self, state: PartitionState, batches: list[FetchedBatch], process: _Process) -> asyncio.Task[None]:
        return start_task(self._handle(state, batches, process), state.working)

    async def _process_batch(self, stage: PartitionStage, batch: FetchedBatch, process: _Process) -> _BatchOutput:
        while True:
            try:
                output: _BatchOutput = await self._in_thread(self._run_stage, stage, batch, process)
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
        records = without_erased(batch.columns(), self._erased)
        span = self._start_span(batch, records) if self._traces.on else None
        stage.report_progress = partial(self._note_progress, stage, self._clients.clock())
        try:
            out = process(records, batch.log_end)
            output = self._encode(stage, out)
        except BaseException as e:
            _BatchOutput([], span).done(e)
            raise
        finally:
            stage.report_progress = ignore_progress  # a reference cycle would keep a dropped state in memory
        if len(records):
            self.metrics.batch(stage, out, time.perf_counter() - since)
            if records.timestamp[-1] - records.timestamp[0] > 1000 * BEHIND_SECONDS:
                self._behind_until = self._clients.clock() + 2 * BEHIND_SECONDS
            if batch.next_offset >= stage.live_offset:
                self.group_metrics.handled(batch.topic, batch.partition, int(records.timestamp[-1]))
        return _BatchOutput(output, span, _has_final_rows(out))

    def _note_progress(self, stage: PartitionStage, began_at: float) -> None:
        """Keep a long batch from counting as a stall, or end it if it is of no use any more. Called in its thread."""
        state = self._states.get(TP(stage.plan.topic, stage.partition))
        if state is None or state.stage is not stage or self.app.failure is not None:
            raise PartitionDroppedError
        if self._clients.clock() - began_at > LONG_BATCH_SHARE * self._settings.stall_seconds:
            self._hand_over.progress += 1
            self.app.advancing_topics.update(self._partitions)  # the batches of all topics may wait for this thread

    def _encode(self, stage: PartitionStage, output: StageOutput) -> list[EncodedColumns | EncodedRecords]:
        return encode_output(output, stage.plan, self._writers, self._partitions)

    def _start_span(self, batch: FetchedBatch, records: RecordColumns) -> TraceSpan | None:
        return self._traces.processing(
            self._settings.group,
            batch.topic,
            batch.partition,
            len(records),
            batch.first_offset,
            traceparents(records),
        )

    async def _publish_and_wait(self, output: list[EncodedColumns | EncodedRecords]) -> None:
        await wait_for_deliveries(await publish_output(output, await self._ensure_publisher()))

    # --- timers

    def _start_timers(self, factory: StageFactory) -> None:
        settings = factory.settings
        plans = factory.plans.values()
        self.app.timer(settings.checkpoint_seconds, name="fluvial.checkpoints")(self._checkpoints.write_if_due)
        self.app.timer(FLUSH_SECONDS, name="fluvial.flush")(partial(self._visit_partitions, self._flush_if_due))
        if any(plan.views for plan in plans):
            self.app.task(self._view_flush.serve)
        if settings.silence_seconds and any(is_closed_by_ticks(plan, p) for plan in plans for p in plan.pipelines):
            close_silent_keys = partial(self._visit_partitions, self._ticks.close_silent_keys)
            self.app.timer(settings.silence_seconds / SILENCE_SEARCHES, name="fluvial.silent-keys")(close_silent_keys)
        if any(plan.join for plan in plans):
            self.app.timer(PACING_SECONDS, name="fluvial.joins")(self._pace_joins)
        if factory.lookups.tables:
            self.app.timer(LOOKUP_SECONDS, name="fluvial.lookups")(self._mark_new_versions)
        if self._guard is not None:
            self.app.timer(CHECK_SECONDS, name="fluvial.topics")(partial(self._stop_on_error, self._guard.check))
        if factory.key_fields:
            self.app.timer(settings.checkpoint_seconds, name="fluvial.split-keys")(self.split_watch.check_if_due)

    @property
    def _is_flowing(self) -> bool:
        return bool(self.app.flow_control.is_active())

    @property
    def _is_following(self) -> bool:
        """Whether the worker reads live records, and is neither rebalancing nor stopping."""
        return self.is_live and self._is_flowing

    async def _visit_partitions(self, visit: Callable[[PartitionState], Awaitable[None]]) -> None:
        for state in list(self._states.values()):
            if self._is_following:
                await asyncio.wait([self._start_visit(state, visit)])

    def _start_visit(
        self, state: PartitionState, visit: Callable[[PartitionState], Awaitable[None]]
    ) -> asyncio.Task[None]:
        # In a task of its own: cancelling a timer must not release the lock while a thread uses the stage.
        return start_task(self._stop_on_error(partial(visit, state)), state.working)

    async def _flush_views_early(self) -> None:
        states = [state for state in self._states.values() if _has_live_dirty_views(state.stage)]
        if not states or not self._is_following:
            return
        self._view_flush.fire()  # until they are clean: an expensive view lets some flushes pass
        if self._cpu_budget.has_spare_time():
            await asyncio.wait(
                [self._start_visit(state, partial(self._flush_if_due, kind=ViewStep)) for state in states]
            )

    async def _flush_if_due(self, state: PartitionState, kind: type[Step] | None = None) -> None:
        stage = state.stage
        if stage.is_backlog and self._clients.clock() < state.flushed_at + BACKLOG_FLUSH_SECONDS:
            return
        async with state.lock:
            if state.broken or self.app.failure is not None:
                return
            now = state.flushed_at = self._clients.clock()
            request = Flush(FlushReason.TIMER, now, self._clients.is_simulated)
            output = await self._in_thread(lambda: self._encode(stage, stage.flush(request, kind)))
            if deliveries := await publish_output(output, await self._ensure_publisher()):
                start_task(self._stop_on_error(partial(wait_for_deliveries, deliveries)), state.unfinished)
            self._wake_corrections(stage)

    def _wake_corrections(self, stage: PartitionStage) -> None:
        for service in (self._repairs, self._alert_corrector):
            if service is not None:
                service.wake_for(stage)

    async def _pace_joins(self) -> None:
        if self.app.flow_control.is_active():
            self._pacer.pace(self.stages, self.app.consumer)

    async def _mark_new_versions(self) -> None:
        if self._is_following:
            await self.lookup_marker.try_marking()

    async def _stop_on_error(self, work: Callable[[], Awaitable[None]]) -> None:
        try:
            await work()
        except Exception as e:  # noqa: BLE001 — after any error, rows would be missing or wrong
            await self.app.fail_stop(e)

    # --- bounded runs and status

    def prepare_bounded_run(self) -> None:
        """Turn `is_live` off, before the start."""
        self.is_live = False
        if self._has_views:  # nothing else happens while their marks are on their way
            self.app.fetch_options = FetchOptions(
                FETCH_BYTES, min_bytes=1, wait_ms=BACKLOG_WAIT_MS, longest_wait_ms=BACKLOG_WAIT_MS
            )
            self._linger_ms = BOUNDED_VIEW_LINGER_MS

    @property
    def stages(self) -> dict[TP, PartitionStage]:
        """The stages of the assigned partitions."""
        return {tp: h.stage for tp, h in self._states.items()}

    @property
    def is_behind(self) -> bool:
        """Whether records have recently waited for the worker, even if too few for a backlog."""
        return self._clients.clock() < self._behind_until

    async def finish(self) -> None:
        """Return when Kafka has acknowledged the output of everything that was processed so far."""
        for state in list(self._states.values()):
            await wait_for_tasks(state)

    @property
    def repair_jobs(self) -> int:
        """How many jobs the repair has finished."""
        return 0 if self._repairs is None else self._repairs.jobs

    async def repair_all(self) -> None:
        """Return when Kafka has acknowledged the corrections for all records that were processed so far.

        Raises:
            FluvialError: a server does not answer, or the archive is damaged.
        """
        await self.finish()
        if self._repairs is not None:
            await self._repairs.repair_all()

    async def close_overtaken_windows(self) -> bool:
        """Publish ticks for the windows that rollups lack at the end of a bounded run (R50); return whether Kafka has got any."""
        has_published = False
        for state in list(self._states.values()) if self._settings.silence_seconds else ():
            has_published |= await self._ticks.publish(state, state.silent_keys.last_ticks)
        return has_published

    async def publish_open_rows(self) -> None:
        """Publish an early row of every open window, at the end of a bounded run."""
        for state in list(self._states.values()):
            await self._flush_at_end(state)

    async def mark_dirty_views(self) -> bool:
        """Write a mark into each partition that has dirty rows of a view; return whether there was any."""
        # All at once: otherwise each mark would wait for the refreshes and the output that the earlier ones have caused.
        return any(await asyncio.gather(*(self._flush_at_end(state, ViewStep) for state in self._states.values())))

    async def _flush_at_end(self, state: PartitionState, kind: type[Step] | None = None) -> bool:
        """Flush a partition, and return whether a view waits for a mark there."""
        request = Flush(FlushReason.END_OF_RUN)
        async with state.lock:
            output = await self._in_thread(lambda: self._encode(state.stage, state.stage.flush(request, kind)))
            # The timer may have written the mark a moment ago.
            ledger = state.stage.ledger()
            await self._publish_and_wait(output)
        return any(ledger.get(view.name, {}).get("holds_rows") for view in state.stage.plan.views)

    async def checkpoint(self) -> None:
        """Write a checkpoint of every partition that has advanced."""
        await self._checkpoints.write_each(self._states.values())

    # --- rebalances

    async def _positions(self, tps: frozenset[TP]) -> Mapping[TP, StartPosition]:
        await self._ensure_publisher()
        await self._ensure_checkpoint_publisher()
        if not self.assigned.is_set():
            await self.app.add_async_context(self._closing_pool())
            await self.app.add_async_context(self._hand_over)  # after the publishers, so that it ends before them
        self.assignment.keep_only(tps)
        await self._hand_over.resume(list(self._states.values()))
        await self.assignment.update(tps)
        await self._catch_up.start(self.stages)
        if self._repairs is not None and not self._is_repairing:
            self._is_repairing = True
            await self.app.add_async_context(self._repairs)
        for stage in self.stages.values():
            self._wake_corrections(stage)
        self.assigned.set()
        return {tp: StartPosition(stage.live_offset, stage.next_offset) for tp, stage in self.stages.items()}

    async def _on_skipped(self, gap: Gap) -> None:
        state = self._states[TP(gap.topic, gap.partition)]
        state.stage.skip(gap.lost, gap.first)
        await self._checkpoints.write(state)

    async def _on_revoked(self, tps: frozenset[TP]) -> None:
        await self._hand_over.revoke([self._states[tp] for tp in tps if tp in self._states])

    def _note_repair(self, stage: PartitionStage, corrections: Sequence[Correction]) -> None:
        self.metrics.repair(stage, corrections)

    def _has_misplaced_events(self) -> bool:
        return any(state.stage.placement.misplaced for state in self._states.values())

    async def _ensure_publisher(self) -> Publisher:
        if self._publisher is None:
            max_in_flight = MAX_IN_FLIGHT_RECORDS
            if self._has_views:
                partitions = max(self._partitions.values())
                max_in_flight = min(max_in_flight, VIEW_RECORDS_IN_FLIGHT_PER_PARTITION * partitions)
            # Gapless: a tick must not overtake records that failed before it.
            publisher = self._clients.publisher(
                self._kafka, gapless=True, linger_ms=self._linger_ms, max_in_flight=max_in_flight
            )
            self._publisher = await self.app.add_async_context(publisher_of(self.app, publisher))
        return self._publisher

    async def _ensure_checkpoint_publisher(self) -> Publisher:
        if self._checkpoint_publisher is None:
            # Only a warning follows from a failed checkpoint: it must not stop the publisher of the results.
            publisher = self._clients.publisher(self._kafka)
            self._checkpoint_publisher = await self.app.add_async_context(publisher_of(self.app, publisher))
        return self._checkpoint_publisher

    @asynccontextmanager
    async def _closing_pool(self) -> AsyncIterator[None]:
        try:
            yield
        finally:
            # Python would wait for a stuck thread for ever. For the threads of its event loop, a service has a time limit.
            asyncio.get_running_loop().run_in_executor(None, self._pool.shutdown)

    async def _in_thread(self, call: Any, *args: Any) -> Any:
        return await asyncio.get_running_loop().run_in_executor(self._pool, call, *args)


def _has_live_dirty_views(stage: PartitionStage) -> bool:
    return not stage.is_backlog and any(branch.head.dirty_since_ms is not None for branch in stage.branches)


def _has_final_rows(output: StageOutput) -> bool:
    return any(isinstance(final := columns["final"], Longs) and final.values.any() for _, columns in output.rows)
