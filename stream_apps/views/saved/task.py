"""Lets workers save the rows of their views in the background.

Saved rows are required for views whose events expire, and saved at each interval. For other views they are optional and only
speed up scans, so they are saved once many or old records have accumulated.
"""

import asyncio
import logging
import math
import threading
from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager
from itertools import zip_longest

from fluvial.base.diagnostics.housekeeping import Housekeeping, isolated
from fluvial.base.formats.durations import HOUR_MS
from fluvial.base.transport.admin import KafkaAdmin
from fluvial.errors import FluvialError, StorageError
from fluvial.settings import Settings
from fluvial.stream_apps.checkpoints.opening import open_checkpoints
from fluvial.stream_apps.checkpoints.storage import FileStorage
from fluvial.stream_apps.log.bounds import Log, read_logs
from fluvial.stream_apps.plan.views.planned import PlannedView
from fluvial.stream_apps.views.saved.folder import ViewFolder
from fluvial.stream_apps.views.saved.selection import select_saved_views
from fluvial.stream_apps.worker.app import Worker
from fluvial.stream_apps.worker.extensions import WorkerExtension

log = logging.getLogger(__name__)

SAVE_SECONDS = 300.0
# A scan reads fewer records quickly from the result topic.
MANY_RECORDS = 20_000
# Older records are saved however few they are, before Kafka deletes them.
MAX_UNSAVED_MS = HOUR_MS
_CONSEQUENCE = "rows of a view are not saved in storage.url (docs/reference/retention.md#saved-rows)"


class RowSaver(WorkerExtension):
    """Saves rows periodically, in the owner of partition 0 of a view's first table. A second worker would only waste work."""

    def __init__(self, worker: Worker, settings: Settings) -> None:
        self._context = worker.context
        self._settings = settings
        self._storage = worker.checkpoints.store.storage
        if self._storage is not None:
            self._context.tasks.repeat("saved-rows", SAVE_SECONDS, self._save_own_views, _CONSEQUENCE)

    async def save_all_views(self) -> None:
        """Save the rows of all views after a bounded run, which may be too short for the timer."""
        views = {view.name: view for plan in self._context.factory.plans.values() for view in plan.views}
        with Housekeeping(log, _CONSEQUENCE).attempt():
            await self._save(views.values(), math.inf)

    async def _save_own_views(self) -> None:
        stages = self._context.stages.values()
        plans = [stage.plan for stage in stages if stage.partition == 0]
        # A view that reads no table has no route, and no rows that could expire.
        views = [view for plan in plans for view in plan.views if plan.topic in view.route[:1]]
        has_backlog = any(stage.is_backlog or stage.is_catching_up for stage in stages)
        await self._save(views, math.inf if has_backlog else MANY_RECORDS)

    async def _save(self, views: Collection[PlannedView], many_records: float) -> None:
        """Save the required rows of some views, and the optional rows that are due, as after ``many_records`` unsaved records.

        That number is infinite in a backfill, which optional rows must not delay. The first scan saves them then.
        """
        storage = self._storage
        if storage is None or not views:
            return
        stop = threading.Event()
        try:
            required_views = await asyncio.to_thread(self._select_views, views, storage)
            for view in required_views:
                with isolated(view.name):
                    await asyncio.to_thread(self._save_view, storage, view.name, stop)
            required_names = {view.name for view in required_views}
            other_views = [view for view in views if view.name not in required_names]
            await asyncio.to_thread(self._save_optional_rows, storage, other_views, many_records, stop)
        finally:
            stop.set()  # a long merge must not delay the end of the process

    def _select_views(self, views: Collection[PlannedView], storage: FileStorage) -> list[PlannedView]:
        saved_views = select_saved_views(views, storage)
        if saved_views:  # a worker without new files has not checked its storage since its start
            open_checkpoints(self._settings).refuse_outdated_storage()
        return saved_views

    def _save_view(self, storage: FileStorage, view: str, stop: threading.Event) -> None:
        from fluvial.stream_apps.views.saved.saving import save_rows  # loads DuckDB

        if gap := save_rows(self._settings, storage, view, stop):
            raise StorageError(gap, hint="run `fluvial apply`, which saves them from Cassandra")

    def _save_optional_rows(
        self, storage: FileStorage, views: Collection[PlannedView], many_records: float, stop: threading.Event
    ) -> None:
        """Save the optional rows that are due. A failure is only logged, because scans can read Cassandra meanwhile."""
        due_names: list[str] = []
        with _logging_failure("views"):
            due_names = list_due_views(self._settings, storage, views, many_records)
        for name in due_names:
            from fluvial.stream_apps.views.saved.saving import save_optional_rows  # loads DuckDB

            with _logging_failure(name):
                save_optional_rows(self._settings, storage, name, stop)


@contextmanager
def _logging_failure(subject: str) -> Iterator[None]:
    try:
        yield
    except FluvialError as error:
        log.info("the rows of %s are not saved for scans: %s", subject, error.message)


def list_due_views(
    settings: Settings, storage: FileStorage, views: Collection[PlannedView], many_records: float
) -> list[str]:
    """Return the views with at least ``many_records`` unsaved records, with old ones, or with files that must go. Blocking.

    Raises:
        FluvialError: Kafka or the storage does not answer.
    """
    logs = read_logs(settings, [view.result_topic for view in views]) if views else {}
    now_ms = settings.clients.now_ms()

    def is_due(view: PlannedView, log: Log) -> bool:
        saved = ViewFolder(storage, view.name).saved
        next_offsets = saved.next_offsets if saved else ()
        if log.has_deleted(next_offsets):
            return saved is not None
        if saved is not None and (not saved.is_continued_by(log) or saved.is_expiry_due(now_ms)):
            return True
        is_many = sum(log.end_offsets) - sum(next_offsets) >= many_records
        return is_many or _has_records_before(settings, view.result_topic, log, next_offsets, now_ms - MAX_UNSAVED_MS)

    return [view.name for view in views if view.result_topic in logs and is_due(view, logs[view.result_topic])]


def _has_records_before(settings: Settings, topic: str, log: Log, next_offsets: Sequence[int], time_ms: int) -> bool:
    """Return whether any record from some offsets on is older than a time."""
    bounds = enumerate(zip_longest(next_offsets, log.end_offsets, fillvalue=0))
    begins = {(topic, partition): begin for partition, (begin, end) in bounds if begin < end}
    if not begins:
        return False
    newer = KafkaAdmin.connect(settings.kafka).first_since(dict.fromkeys(begins, time_ms))
    return any(place not in newer or newer[place][0] > begin for place, begin in begins.items())
