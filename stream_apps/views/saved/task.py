"""Lets workers save the rows of their views in the background."""

import asyncio
import logging
import threading
from collections.abc import Collection

from fluvial.diagnostics.housekeeping import Housekeeping, isolated
from fluvial.errors import StorageError
from fluvial.settings import Settings
from fluvial.stream_apps.checkpoints.opening import open_checkpoints
from fluvial.stream_apps.checkpoints.storage import FileStorage
from fluvial.stream_apps.extensions import WorkerExtension
from fluvial.stream_apps.views.plan.planned import PlannedView
from fluvial.stream_apps.views.saved.selection import select_saved_views
from fluvial.stream_apps.worker import Worker

log = logging.getLogger(__name__)

SAVE_SECONDS = 300.0
_CONSEQUENCE = "rows of a view are not saved in storage.url (docs/reference/retention.md#saved-rows)"


class RowSaver(WorkerExtension):
    """The owner of the first partition of a view's first table saves all its rows. A second one would only waste work."""

    def __init__(self, worker: Worker, settings: Settings) -> None:
        self._context = worker.context
        self._settings = settings
        if self._context.clients.storage is not None:
            self._context.tasks.repeat("saved-rows", SAVE_SECONDS, self._save_own_views, _CONSEQUENCE)

    async def save_all_views(self) -> None:
        """Save their rows after a bounded run, which may be too short for the timer."""
        views = {view.name: view for plan in self._context.factory.plans.values() for view in plan.views}
        with Housekeeping(log, _CONSEQUENCE).attempt():
            await self._save(views.values())

    async def _save_own_views(self) -> None:
        plans = [stage.plan for stage in self._context.stages.values() if stage.partition == 0]
        # A view that reads no table has no route, and no rows that could expire.
        await self._save([view for plan in plans for view in plan.views if plan.topic in view.route[:1]])

    async def _save(self, views: Collection[PlannedView]) -> None:
        storage = self._context.clients.storage
        if storage is None or not views:
            return
        stop = threading.Event()
        try:
            for view in await asyncio.to_thread(self._select_views, views, storage):
                with isolated(view.name):
                    await asyncio.to_thread(self._save_view, storage, view.name, stop)
        finally:
            stop.set()  # a long merge must not delay the end of the process

    def _select_views(self, views: Collection[PlannedView], storage: FileStorage) -> list[PlannedView]:
        saved_views = select_saved_views(views, storage)
        if saved_views:  # a worker without new files has not compared the stamps since its start
            open_checkpoints(self._settings).refuse_outdated_storage()
        return saved_views

    def _save_view(self, storage: FileStorage, view: str, stop: threading.Event) -> None:
        from fluvial.stream_apps.views.saved.saving import save_rows  # loads DuckDB

        if gap := save_rows(self._settings, storage, view, stop):
            raise StorageError(gap, hint="run `fluvial apply`, which saves them from Cassandra")
