"""What pipelines add to a worker: repairs, corrections of alerts, closing ticks, marks of lookups, and the pace of joins."""

from collections.abc import Set
from functools import partial

from faust.types import TP

from fluvial.pipelines.operators.alerts.corrections.evaluation import AlertHistory
from fluvial.pipelines.operators.alerts.corrections.service import AlertCorrector
from fluvial.pipelines.operators.join.pacing import PACING_SECONDS, JoinPacer
from fluvial.pipelines.operators.lookup.enrichment import as_lookups
from fluvial.pipelines.plan.topics import is_closed_by_ticks, pipelines_in, rules_in
from fluvial.pipelines.repair.corrections import CorrectionEncoder
from fluvial.pipelines.repair.protocol import repairs_in
from fluvial.pipelines.repair.service import RepairHost, RepairLog, RepairService
from fluvial.pipelines.tasks.closing_ticks import SILENCE_SEARCHES, TickPublisher
from fluvial.pipelines.tasks.lookup_marks import POLL_SECONDS as LOOKUP_SECONDS
from fluvial.pipelines.tasks.lookup_marks import LookupMarker
from fluvial.services.engine_tasks import EngineTasks
from fluvial.stream_apps.worker.app import Worker
from fluvial.stream_apps.worker.stage import PartitionStage


class PipelineTasks(EngineTasks):
    """Without a ``repair_log``, late events stay pending; without an ``alert_history``, requests to correct alerts do."""

    def __init__(
        self,
        worker: Worker,
        repair_log: RepairLog | None,
        alert_history: AlertHistory | None,
    ) -> None:
        super().__init__(worker)
        self._context = context = worker.context
        factory = context.factory
        clock = context.clients.clock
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
        publisher = worker.publishers.ensure_side
        self._ticks = TickPublisher(int(factory.settings.silence_seconds * 1000), publisher, clock)
        self.lookup_marker = LookupMarker(as_lookups(factory.lookups), lambda: worker.stages.values(), publisher)
        self._start_timers()
        self._alert_corrector: AlertCorrector | None = None
        if alert_history is not None and any(rules_in(plan) for plan in factory.plans.values()):
            self._alert_corrector = AlertCorrector(
                worker.app, context.tasks, alert_history, context.list_states, publisher
            )

    async def on_assigned(self) -> None:
        if self._repairs is not None and not self._is_repairing:
            self._is_repairing = True
            await self._worker.app.add_async_context(self._repairs)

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

    def count_pending_repairs(self) -> int:
        return sum(repairs.pending for stage in self._worker.stages.values() for repairs in repairs_in(stage).values())

    async def mark_new_versions(self) -> None:
        await self.lookup_marker.mark_new_versions()

    async def repair_all(self) -> None:
        """Return when Kafka has acknowledged the corrections for all records that were processed so far.

        Raises:
            FluvialError: a server does not answer, or the archive is damaged.
        """
        await super().repair_all()
        if self._repairs is not None:
            await self._repairs.repair_all()

    async def close_overtaken_windows(self) -> bool:
        """Publish ticks for the windows that rollups lack at the end of a bounded run (R50); return whether Kafka has got any."""
        has_published = False
        for state in self._context.list_states() if self._context.factory.settings.silence_seconds else ():
            has_published |= await self._ticks.publish(state, self._ticks.silent_keys_of(state).last_ticks)
        return has_published

    def _start_timers(self) -> None:
        tasks = self._context.tasks
        factory = self._context.factory
        settings = factory.settings
        plans = factory.plans.values()
        if settings.silence_seconds and any(is_closed_by_ticks(plan, p) for plan in plans for p in pipelines_in(plan)):
            close_silent_keys = partial(self._context.visit_partitions, self._ticks.close_silent_keys)
            seconds = settings.silence_seconds / SILENCE_SEARCHES
            tasks.repeat("silent-keys", seconds, close_silent_keys, "windows of silent keys stay open")
        if any(plan.is_joined for plan in plans):
            tasks.repeat("joins", PACING_SECONDS, self._pace_joins, "the sides of joins are not kept together")
        if as_lookups(factory.lookups).tables:
            tasks.repeat("lookups", LOOKUP_SECONDS, self._mark_new_versions, "new versions of lookups have to wait")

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
