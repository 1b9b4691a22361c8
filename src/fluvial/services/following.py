"""Notices edits of the SQL files, so that a service can follow `fluvial apply` without a restart."""

import asyncio
import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from contextlib import asynccontextmanager

from fluvial.base.transport.deployment import APPLY_HINT, read_deployment
from fluvial.base.transport.groups import GroupProgress
from fluvial.base.transport.registry import open_registry
from fluvial.errors import FluvialError
from fluvial.services.lifecycle import digest_files
from fluvial.settings import Settings
from fluvial.stream_apps.declare.sql.definitions import SqlTable
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.loading import list_sql_files, reload_sql_files
from fluvial.stream_apps.plan.views.step import TableStep
from fluvial.stream_apps.views.freshness.positions import decode_table_digest

log = logging.getLogger(__name__)

POLL_SECONDS = 2.0
# An edit may never be applied, so the pauses between attempts grow to this.
MAX_POLL_SECONDS = 10.0

# Gets the current catalog and the edited one. It raises an error while the service cannot continue with the latter.
Switch = Callable[[Catalog, Catalog], Awaitable[None]]


class NotAppliedError(FluvialError):
    """The deployment does not have an edit yet."""


@asynccontextmanager
async def following_declarations(settings: Settings, catalog: Catalog, switch: Switch) -> AsyncIterator[None]:
    """Call ``switch`` after each edit, until it succeeds. Without an edit, no server is asked."""
    task = asyncio.create_task(_Follower(settings, catalog, switch).run())
    try:
        yield
    finally:
        task.cancel()


class _Follower:
    def __init__(self, settings: Settings, catalog: Catalog, switch: Switch) -> None:
        self._settings = settings
        self._switch = switch
        self._files = list_sql_files(settings)
        self._loaded_digest = b""  # they may have been edited since the catalog was loaded
        self._current = catalog
        self._edited: Catalog | None = None
        self._logged_reason = ""

    async def run(self) -> None:
        pause_seconds = POLL_SECONDS
        while self._files:
            await asyncio.sleep(pause_seconds)
            try:
                await self._poll()
                pause_seconds = POLL_SECONDS
            except Exception as error:  # noqa: BLE001 — the service must go on, and notice the next edit
                self._log_once(error)
                pause_seconds = min(1.1 * pause_seconds, MAX_POLL_SECONDS)

    async def _poll(self) -> None:
        if (digest := await asyncio.to_thread(digest_files, self._files)) != self._loaded_digest:
            self._loaded_digest = digest
            self._logged_reason = ""
            self._edited = None  # also if the new text is invalid
            catalog = await asyncio.to_thread(reload_sql_files, self._settings, self._current)
            self._edited = None if catalog is self._current else catalog
        if self._edited is not None:
            await self._switch(self._current, self._edited)
            self._current = self._edited
            self._edited = None
            log.info("continuing with the changed declarations")

    def _log_once(self, error: Exception) -> None:
        if repr(error) == self._logged_reason:
            return
        self._logged_reason = repr(error)
        level = logging.INFO if isinstance(error, NotAppliedError) else logging.WARNING
        unexpected = None if isinstance(error, FluvialError) else error
        log.log(level, "not using the edited declarations yet: %s", error, exc_info=unexpected)


def require_registered(settings: Settings, catalog: Catalog) -> None:
    """Raise `NotAppliedError` unless the registry has the schemas of all tables. Blocking."""
    with open_registry(settings.registry) as registry:
        for table in catalog.tables.values():
            if registry.registered_id(f"{table.topic}-value", catalog.schema_of(table.topic)) is None:
                raise NotAppliedError(f"the schema of table {table.name} is not registered", hint=APPLY_HINT)


def require_rebuilt(settings: Settings, current: Catalog, edited: Catalog) -> None:
    """Raise `NotAppliedError` unless `fluvial apply` has finished with all changed views. Blocking."""
    rebuilds = read_deployment(settings).rebuilds
    current_views = {view.name: view.digest for view in current.views}
    changed_views = [view for view in edited.views if view.digest != current_views.get(view.name)]
    rebuilt = {name: rebuild.digest for name, rebuild in rebuilds.items() if rebuild.status == "done"}
    removed = {name for name, rebuild in rebuilds.items() if rebuild.status == "removed"}
    # A rebuild may have chosen another plan than the newest.
    to_rebuild = {view.name for view in changed_views if not view.can_continue(rebuilt.get(view.name, ""))}
    to_remove = current_views.keys() - {view.name for view in edited.views} - removed
    if pending := to_rebuild | to_remove:
        raise NotAppliedError(f"the change of view {min(pending)} is not finished", hint=APPLY_HINT)


def require_stored(settings: Settings, tables: Iterable[SqlTable]) -> None:
    """Raise `NotAppliedError` unless the workers of all partitions store some tables as they are declared. Blocking."""
    # A gateway may only read the record if tables are routed. Otherwise it does not see its topic, and gets an empty one.
    division = read_deployment(settings).division
    by_topic = {division.name_task_topic(table.topic): table for table in tables}
    for position in GroupProgress(settings.kafka).positions(settings.worker.group, by_topic):
        table = by_topic[position.topic]
        if decode_table_digest(position.metadata) != TableStep(table).declaration_digest:
            raise NotAppliedError(
                f"no worker stores {position.topic}[{position.partition}] with this declaration of table {table.name}",
                hint="start all workers with the current declarations",
            )
