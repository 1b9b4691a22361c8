"""The workers' part in snapshots: the daily one, the removal of old ones, and the metric of the last backup."""

import asyncio
import logging
from collections.abc import Iterator

from fluvial.diagnostics import metrics
from fluvial.diagnostics.housekeeping import Housekeeping
from fluvial.diagnostics.metrics import MetricFamily
from fluvial.operations.snapshots.keeper import open_keeper
from fluvial.operations.snapshots.records import LastBackup, read_last_backup
from fluvial.operations.snapshots.schema_ids import record_schemas
from fluvial.settings import Settings
from fluvial.stream_apps.extensions import WorkerExtension
from fluvial.stream_apps.worker import Worker

log = logging.getLogger(__name__)

# Shorter than the grace period of files, so that links which Kafka has lost are back in time.
POLL_SECONDS = 120.0
# Tending reads the whole checkpoint topic.
TEND_SECONDS = 3_600.0


def remove_expired_snapshots(settings: Settings) -> None:
    """Do that after a bounded run, which may end before the first poll. Blocking; a failure is only logged."""
    with Housekeeping(log, "expired snapshots stay for now").attempt():
        if keeper := open_keeper(settings):
            keeper.remove_expired()


class SnapshotTasks(WorkerExtension):
    """Tends the snapshots, in the worker that has the first partition of the first table."""

    def __init__(self, worker: Worker, settings: Settings) -> None:
        self._context = worker.context
        self._settings = settings
        self._housekeeping = Housekeeping(log, "snapshots are neither taken nor removed for now")
        self._due_at = 0.0
        self._last_backup: LastBackup | None = None
        if settings.storage.url and not self._context.clients.is_simulated:
            worker.app.timer(POLL_SECONDS, name="fluvial.snapshots")(self._poll)

    async def _poll(self) -> None:
        topic = min((plan.topic for plan in self._context.factory.plans.values() if plan.tables), default="")
        if not any(stage.plan.topic == topic and stage.partition == 0 for stage in self._context.stages.values()):
            self._last_backup = None
            return
        with self._housekeeping.attempt():
            await asyncio.to_thread(self._tend)

    def _tend(self) -> None:
        self._last_backup = read_last_backup(self._settings)
        now = self._context.clients.wall_clock()
        if now >= self._due_at and (keeper := open_keeper(self._settings)):
            self._due_at = min(keeper.tend() / 1_000, now + TEND_SECONDS)
            record_schemas(self._settings)  # producers may have registered further ones

    def collect_metrics(self) -> Iterator[MetricFamily]:
        if (backup := self._last_backup) is not None:
            yield MetricFamily(metrics.BACKUP_COMPLETE_THROUGH, {(): backup.complete_through_ms / 1_000})
