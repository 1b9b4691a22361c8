"""The worker: a Faust app that fetches record batches, processes them, publishes the output and acknowledges them.

`Worker` creates and connects the components that do this work. `BatchScheduler` decides when a batch runs, and `BatchPath` runs
it. `Assignment` restores partitions from checkpoints, and `HandOver` gives them up. `ViewIsolation` and `CatchUpReader` run the
tables and views that are slow or behind. `Flusher` writes marks, `CheckpointWriter` writes checkpoints, and extensions add the
background work of tables and views.
"""

import asyncio
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial

from faust.types import TP

from fluvial.base.diagnostics.traces import NO_TRACING, Tracer
from fluvial.base.transport.app import BatchApp, BatchTopic, batch_app
from fluvial.base.transport.erased import ErasedOffsets
from fluvial.base.transport.gaps import AcceptedGaps, Gap, GapPolicy, StartPosition
from fluvial.settings import KafkaSettings
from fluvial.stream_apps.checkpoints.keys import checkpoint_topic
from fluvial.stream_apps.checkpoints.removal import GRACE_SECONDS
from fluvial.stream_apps.checkpoints.storage import FileStorage
from fluvial.stream_apps.checkpoints.store import CheckpointStore
from fluvial.stream_apps.plan.plans import TopicPlan
from fluvial.stream_apps.worker.assignment import Assignment
from fluvial.stream_apps.worker.batches.fetch_sizes import FETCH_BYTES
from fluvial.stream_apps.worker.batches.path import BatchPath
from fluvial.stream_apps.worker.batches.scheduler import BUFFERED_BATCHES, BatchScheduler
from fluvial.stream_apps.worker.batches.sealed import SealedPartitions
from fluvial.stream_apps.worker.context import WorkerContext
from fluvial.stream_apps.worker.encoding import TopicEncoders
from fluvial.stream_apps.worker.extensions import WorkerExtension
from fluvial.stream_apps.worker.gap_hint import GapAdvisor
from fluvial.stream_apps.worker.hand_over import HandOver
from fluvial.stream_apps.worker.isolation.catch_up import CatchUpReader
from fluvial.stream_apps.worker.isolation.supervisor import ViewIsolation
from fluvial.stream_apps.worker.isolation.suspending import skip_gap
from fluvial.stream_apps.worker.partition_state import start_task, wait_for_tasks
from fluvial.stream_apps.worker.publishing import Publishers
from fluvial.stream_apps.worker.stage import PartitionStage
from fluvial.stream_apps.worker.stage_factory import StageFactory
from fluvial.stream_apps.worker.tasks.checkpoint_writer import CheckpointWriter
from fluvial.stream_apps.worker.tasks.early_checkpoints import EarlyCheckpoints
from fluvial.stream_apps.worker.tasks.first_checkpoints import FirstCheckpoints
from fluvial.stream_apps.worker.tasks.flusher import Flusher
from fluvial.stream_apps.worker.tasks.topic_guard import CHECK_SECONDS, TopicGuard


@dataclass(frozen=True, slots=True)
class WorkerServices:
    """The optional parts of a worker, which the process that starts it provides.

    Attributes:
        extensions: functions that create an extension. Each is called once, with the new worker.
        guard: stops the worker if a topic is recreated or gets more partitions.
        check_stores: is called before a partition starts without a checkpoint, and raises an error if it must not.
        check_columns: is called before each assignment of partitions, and raises an error if the worker must not go on.
        erased: the offsets of the erased records, which the worker ignores.
    """

    extensions: Sequence[Callable[["Worker"], WorkerExtension]] = ()
    guard: TopicGuard | None = None
    check_stores: Callable[[], None] | None = None
    check_columns: Callable[[], None] | None = None
    erased: ErasedOffsets = field(default_factory=dict)
    #: Where the files of checkpoints are kept; None if Kafka holds them.
    storage: FileStorage | None = None
    #: How long files stay in the storage when no checkpoint needs them any more.
    grace_seconds: float = GRACE_SECONDS


class Worker:
    """Connects the components of one worker process, and leads them through rebalances and revisions. `app` is its Faust app."""

    def __init__(
        self,
        kafka: KafkaSettings,
        factory: StageFactory,
        writers: TopicEncoders,
        services: WorkerServices,
        from_available: AcceptedGaps | None = None,
        *,
        traces: Tracer = NO_TRACING,
    ) -> None:
        """Create a worker; it does not connect before the app starts.

        ``writers`` encode its output. ``from_available`` has the gaps that the operator allows it to skip.
        """
        settings = factory.settings
        advisor = GapAdvisor(lambda: self.stages)
        gaps = GapPolicy(
            from_available or AcceptedGaps(),
            self._on_skipped,
            advisor.describe_choices,
            # A service starts again without the readers of a gap. One that is told to stop must not, so it names none.
            readers=lambda gap: [] if self.app.should_stop else advisor.find_readers(gap),
            can_skip=advisor.can_skip,
        )
        self.app: BatchApp = (kafka.clients.app or batch_app)(
            settings.group,
            kafka,
            topics=[BatchTopic(topic, factory.partitions[topic]) for topic in factory.plans],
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
        self.context = context = WorkerContext(self.app, kafka, factory, services.guard)
        self.publishers = Publishers(context)
        store = _open_store(context, services)
        self.checkpoints = CheckpointWriter(context, store, self.publishers.ensure_side)
        self.checkpoints.start_timers()
        self._early_checkpoints = EarlyCheckpoints(context, self.checkpoints)
        self.assignment = Assignment(context, self.checkpoints, services.check_stores, services.check_columns)
        self.path = BatchPath(context, self.publishers, writers, services.erased, traces)
        self.flusher = Flusher(context, self.path)
        self._isolation = ViewIsolation(context, self.path)
        self._sealed = SealedPartitions(context, self.checkpoints)
        self._scheduler = BatchScheduler(
            context,
            self.path,
            self._isolation,
            self.assignment.unused,
            self._sealed,
            FirstCheckpoints(self.checkpoints),
        )
        self._catch_up = CatchUpReader(context, self._scheduler.catch_up, gaps)
        self._hand_over = HandOver(context, self.checkpoints, self._catch_up.stop)
        self._changing_stages = asyncio.Lock()
        self.assigned = asyncio.Event()
        self.tasks = context.tasks
        self.pauses = context.pauses
        self.metrics = context.metrics
        self.group_metrics = self.path.group_metrics
        for topic in factory.plans:
            self.app.agent(self.app.batch_topic(topic), name=f"fluvial.{topic}")(self._scheduler.consume)
        if services.guard is not None:
            check_topics = partial(context.stop_on_error, self._check_topics)
            context.tasks.repeat("topics", CHECK_SECONDS, check_topics, "recreated topics cannot be noticed")
        context.extensions += [extend(self) for extend in services.extensions]
        self.metrics.collectors += [extension.collect_metrics for extension in context.extensions]
        self._choose_fetch_options()

    def extension[Extension: WorkerExtension](self, kind: type[Extension]) -> Extension:
        """Return the extension of a class."""
        return next(extension for extension in self.context.extensions if isinstance(extension, kind))

    @property
    def stages(self) -> dict[TP, PartitionStage]:
        """The stages of the assigned partitions."""
        return self.context.stages

    def not_ready_reason(self) -> str | None:
        """Return why the worker is not ready; None if it is. Blocking."""
        reasons = (extension.not_ready_reason() for extension in self.context.extensions)
        return self.group_metrics.not_ready_reason() or next(filter(None, reasons), None)

    def prepare_bounded_run(self) -> None:
        """Prepare for a run that stops at the end of the log, and flushes by no timer. Call it before the app starts."""
        self.context.is_live = False
        self._choose_fetch_options()

    def _choose_fetch_options(self) -> None:
        for extension in self.context.extensions:
            if options := extension.choose_fetch_options():
                self.app.fetch_options = options

    async def finish(self) -> None:
        """Return when Kafka has acknowledged the output of everything that was processed so far."""
        for state in self.context.list_states():
            await wait_for_tasks(state)

    async def _check_topics(self) -> None:
        if self.context.guard is not None:
            await self.context.guard.check()

    # --- revisions

    async def reload(self, factory: StageFactory, writers: TopicEncoders, guard: TopicGuard | None) -> None:
        """Switch to the tables and views of another revision. Afterwards, the removed ones publish nothing.

        Raises:
            FluvialError: a stage cannot be restored, or a topic has changed. The worker must then be stopped.
        """
        await self._check_topics()
        previous_plans = self.context.factory.plans
        previous_deployment = self.context.factory.deployment
        async with self._changing_stages:
            await self.assignment.wait_for_restores()
            self.context.switch_revision(factory, guard)
            if guard is not None:  # checkpoints of a new topic must name its log too
                new_ids = {topic: id_ for topic, id_ in guard.topic_ids.items() if topic not in previous_plans}
                self.app.topic_ids = {**self.app.topic_ids, **new_ids}
            self.path.replace_writers(writers)
            await self._reload_stages()
        has_idle_partitions = self.assignment.unused or self.assignment.list_outdated() or self._sealed.is_waiting
        if has_idle_partitions or factory.plans.keys() != previous_plans.keys():
            topics = [BatchTopic(topic, factory.partitions[topic]) for topic in factory.plans]
            await self.app.resubscribe(topics, self._scheduler.consume, self.assignment.drop_outdated)
        await self.publishers.end_revision(_list_outputs(previous_plans) - _list_outputs(factory.plans))
        self.app.revision = factory.deployment.revision
        self.app.early_commit.fire()
        self._early_checkpoints.follow_revision(previous_deployment)
        self.context.pauses.retry_soon()

    async def _reload_stages(self) -> None:
        await self._catch_up.stop()
        for state in self.context.list_states():
            if state.tp.topic in self.context.factory.plans:
                # Cancelling it must not release the lock while a thread uses the stage.
                await asyncio.shield(start_task(self.assignment.reload(state), state.working))
        if self.context.states:
            await self._start_background_work()

    # --- rebalances

    async def _positions(self, tps: frozenset[TP]) -> Mapping[TP, StartPosition]:
        """Restore the assigned partitions after a rebalance, and return the offsets at which the consumer continues."""
        await self.publishers.ensure_main()
        await self.publishers.ensure_side()
        if not self.assigned.is_set():
            await self.app.add_async_context(self.path.threads)
            await self.app.add_async_context(self._hand_over)  # after the publishers, so that it ends before them
        async with self._changing_stages:
            self.assignment.keep_only(tps)
            await self._hand_over.resume(self.context.list_states())
            self._sealed.resume()
            await self.assignment.update(tps)
            await self._start_background_work()
        self.assigned.set()
        return {tp: StartPosition(stage.live_offset, stage.next_offset) for tp, stage in self.stages.items()}

    async def _start_background_work(self) -> None:
        await self._isolation.review_all()
        await self._catch_up.start(self.stages)
        for extension in self.context.extensions:
            await extension.on_assigned()

    async def _on_skipped(self, gap: Gap) -> None:
        """Move a stage past an accepted gap, and write a checkpoint that records this."""
        state = self.context.states[TP(gap.topic, gap.partition)]
        async with state.lock:
            skip_gap(state.stage, gap.lost, gap.first)
            await self._isolation.review(state)
        await self.checkpoints.write(state)
        for extension in self.context.extensions:
            extension.on_skipped(state)

    async def _on_revoked(self, tps: frozenset[TP]) -> None:
        await self._hand_over.revoke([self.context.states[tp] for tp in tps if tp in self.context.states])


def _open_store(context: WorkerContext, services: WorkerServices) -> CheckpointStore:
    clients = context.clients
    topic = context.kafka.topic(checkpoint_topic(context.factory.settings.group))
    store = CheckpointStore(
        context.kafka,
        topic,
        context.partitions[topic],
        clients.read_checkpoints,
        clients.rng,
        clients.cpu_clock,
        read_segments=clients.read_segments,
        storage=services.storage,
        clock=clients.clock,
    )
    store.remover.grace_seconds = services.grace_seconds
    return store


def _list_outputs(plans: Mapping[str, TopicPlan]) -> set[str]:
    return {topic for plan in plans.values() for topic in plan.output_topics}
