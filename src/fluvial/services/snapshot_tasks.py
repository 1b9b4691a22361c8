"""A worker's background task for the snapshots of the deployment.

The task takes a snapshot when one is due, usually daily, and reports the metric of the last backup. It also tends the snapshots:
it removes the old ones, and repairs the links of the others.
"""

import asyncio
import logging
import math
from collections.abc import Iterator

from fluvial.base.diagnostics import metrics
from fluvial.base.diagnostics.housekeeping import Housekeeping
from fluvial.base.diagnostics.metrics import MetricFamily
from fluvial.deployment.snapshots.keeper import open_keeper
from fluvial.deployment.snapshots.records import LastBackup, read_last_backup
from fluvial.deployment.snapshots.schema_ids import record_schemas
from fluvial.settings import Settings
from fluvial.stream_apps.worker.app import Worker
from fluvial.stream_apps.worker.extensions import WorkerExtension
from fluvial.stream_apps.worker.partition_state import PartitionState

log = logging.getLogger(__name__)

# Shorter than the time for which unused files are kept, so that links which Kafka has lost are restored before the files go.
POLL_SECONDS = 120.0
# Tending reads the whole checkpoint topic.
TEND_SECONDS = 3_600.0
# During a backlog, a snapshot would read the unprocessed records, and mostly find them too many to keep. So it waits.
MAX_POSTPONED_SECONDS = 3_600.0


def remove_expired_snapshots(settings: Settings) -> None:
    """Remove expired snapshots after a bounded run, which may end before the first poll. Blocking; a failure is only logged."""
    with Housekeeping(log, "expired snapshots stay for now").attempt():
        if keeper := open_keeper(settings):
            keeper.remove_expired()


def _has_backlog(state: PartitionState) -> bool:
    """Return whether a partition is far behind, or postpones its checkpoint while a view sorts the records that it has read."""
    return state.stage.is_backlog or state.postponed_since is not None


class SnapshotTasks(WorkerExtension):
    """Takes and tends the snapshots. Only the worker that has the first partition of the first table does so."""

    def __init__(self, worker: Worker, settings: Settings) -> None:
        self._context = worker.context
        self._settings = settings
        self._tending_due_at = 0.0
        self._snapshot_due_at = 0.0
        self._backlog_since = math.inf
        self._last_backup: LastBackup | None = None
        if settings.storage.url:
            consequence = "snapshots are neither taken nor removed for now"
            self._context.tasks.repeat("snapshots", POLL_SECONDS, self._poll, consequence)

    async def _poll(self) -> None:
        topic = min((plan.topic for plan in self._context.factory.plans.values() if plan.tables), default="")
        if not any(stage.plan.topic == topic and stage.partition == 0 for stage in self._context.stages.values()):
            self._last_backup = None
            return
        now = self._context.clients.wall_clock()
        has_backlog = any(map(_has_backlog, self._context.list_unpaused_states()))
        self._backlog_since = min(self._backlog_since, now) if has_backlog else math.inf
        await asyncio.to_thread(self._tend, now)

    def _tend(self, now: float) -> None:
        self._last_backup = read_last_backup(self._settings)
        is_postponed = self._backlog_since <= now < self._backlog_since + MAX_POSTPONED_SECONDS
        due_at = self._tending_due_at if is_postponed else self._snapshot_due_at
        if now < due_at or not (keeper := open_keeper(self._settings)):
            return
        keeper.tend()
        next_due_at = now + TEND_SECONDS
        if not is_postponed:
            next_due_at = min(keeper.take_if_due() / 1_000, next_due_at)
            self._snapshot_due_at = next_due_at
        self._tending_due_at = next_due_at
        record_schemas(self._settings)  # producers may have registered further ones

    def collect_metrics(self) -> Iterator[MetricFamily]:
        if (backup := self._last_backup) is not None:
            yield MetricFamily(metrics.BACKUP_COMPLETE_THROUGH, {(): backup.complete_through_ms / 1_000})
