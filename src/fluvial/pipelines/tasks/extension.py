"""What pipelines add to a worker: repairs, corrections of alerts, closing ticks, marks of lookups, and the pace of joins."""

from collections.abc import Iterable, Set
from functools import partial

from faust.types import TP

from fluvial.base.diagnostics.metrics import MetricFamily
from fluvial.pipelines.operators.alerts.corrections.evaluation import AlertHistory
from fluvial.pipelines.operators.alerts.corrections.service import AlertCorrector
from fluvial.pipelines.operators.join.pacing import PACING_SECONDS, JoinPacer
from fluvial.pipelines.operators.windows.silent_keys import is_closed_by_ticks
from fluvial.pipelines.repair.corrections import CorrectionEncoder
from fluvial.pipelines.repair.service import RepairHost, RepairLog, RepairService
from fluvial.pipelines.tasks.closing_ticks import SILENCE_SEARCHES, TickPublisher
from fluvial.pipelines.tasks.lookup_marks import POLL_SECONDS as LOOKUP_SECONDS
from fluvial.pipelines.tasks.lookup_marks import LookupMarker
from fluvial.stream_apps.worker.app import Worker
from fluvial.stream_apps.worker.extensions import WorkerExtension
from fluvial.stream_apps.worker.stage import PartitionStage
from fluvial.stream_apps.worker.tasks.split_watch import UNCHECKED, FindSplitKeys, SplitWatch


class PipelineTasks(WorkerExtension):
    """Without a ``repair_log``, late events stay pending; without an ``alert_history``, requests to correct alerts do.

    ``find_split_keys`` is called if there are misplaced events.
    """

    def __init__(
        self,
        worker: Worker,
        repair_log: RepairLog | None,
        alert_history: AlertHistory | None,
        find_split_keys: FindSplitKeys = list,
    ) -> None:
        self._context = context = worker.context
        factory = context.factory
        clock = context.clients.clock
        self._worker = worker
        self._pacer = JoinPacer(clock)
        host = RepairHost(
            partitions=context.list_states,
            encoder=self._new_encoder,
            publish=worker.publishers.publish_and_wait,
            settled=worker.metrics.repair,
            fail_stop=worker.app.fail_stop,
            clock=clock,
            is_live=lambda: context.is_live,
        )
        self._repairs = None if repair_log is None else RepairService(host, repair_log)
        self._is_repairing = False
        self.split_watch = SplitWatch(self._has_misplaced_events, find_split_keys)
        publisher = worker.publishers.ensure_side
        self._ticks = TickPublisher(int(factory.settings.silence_seconds * 1000), publisher, clock)
        self.lookup_marker = LookupMarker(factory.lookups, lambda: worker.stages.values(), publisher)
        self._start_timers()
        self._alert_corrector: AlertCorrector | None = None
        if alert_history is not None and any(plan.alerts for plan in factory.plans.values()):
            self._alert_corrector = AlertCorrector(
                worker.app, context.tasks, alert_history, context.list_states, publisher
            )

    async def on_assigned(self) -> None:
        if self._repairs is not None and not self._is_repairing:
            self._is_repairing = True
            await self._worker.app.add_async_context(self._repairs)

    def collect_metrics(self) -> Iterable[MetricFamily]:
        return self.split_watch.collect()

    def wake_for(self, stage: PartitionStage) -> None:
        for service in (self._repairs, self._alert_corrector):
            if service is not None:
                service.wake_for(stage)

    @property
    def waiting_in_catch_up(self) -> Set[TP]:
        return self._pacer.waiting_in_catch_up

    @property
    def repair_jobs(self) -> int:
        """How many jobs the repair has finished."""
        return 0 if self._repairs is None else self._repairs.jobs

    async def repair_all(self) -> None:
        """Return when Kafka has acknowledged the corrections for all records that were processed so far.

        Raises:
            FluvialError: a server does not answer, or the archive is damaged.
        """
        await self._worker.finish()
        if self._repairs is not None:
            await self._repairs.repair_all()

    async def close_overtaken_windows(self) -> bool:
        """Publish ticks for the windows that rollups lack at the end of a bounded run (R50); return whether Kafka has got any."""
        has_published = False
        for state in self._context.list_states() if self._context.factory.settings.silence_seconds else ():
            has_published |= await self._ticks.publish(state, state.silent_keys.last_ticks)
        return has_published

    def _start_timers(self) -> None:
        tasks = self._context.tasks
        factory = self._context.factory
        settings = factory.settings
        plans = factory.plans.values()
        if settings.silence_seconds and any(is_closed_by_ticks(plan, p) for plan in plans for p in plan.pipelines):
            close_silent_keys = partial(self._context.visit_partitions, self._ticks.close_silent_keys)
            seconds = settings.silence_seconds / SILENCE_SEARCHES
            tasks.repeat("silent-keys", seconds, close_silent_keys, "windows of silent keys stay open")
        if any(plan.join for plan in plans):
            tasks.repeat("joins", PACING_SECONDS, self._pace_joins, "the sides of joins are not kept together")
        if factory.lookups.tables:
            tasks.repeat("lookups", LOOKUP_SECONDS, self._mark_new_versions, "new versions of lookups have to wait")
        if factory.key_fields:
            tasks.repeat("split-keys", settings.checkpoint_seconds, self.split_watch.check_if_due, UNCHECKED)

    def _new_encoder(self, stage: PartitionStage) -> CorrectionEncoder:
        factory = self._context.factory
        writers = self._worker.path.writers
        return CorrectionEncoder(stage.plan, writers, factory.partitions, factory.deployment, self._context.is_live)

    async def _pace_joins(self) -> None:
        if self._worker.app.flow_control.is_active():
            self._pacer.pace(self._worker.stages, self._worker.app.consumer)

    async def _mark_new_versions(self) -> None:
        if self._context.is_following:
            await self.lookup_marker.mark_new_versions()

    def _has_misplaced_events(self) -> bool:
        return any(stage.placement.misplaced for stage in self._worker.stages.values())
