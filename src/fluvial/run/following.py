"""Notices edits of the SQL files that `fluvial apply` has carried out, so that a service can follow them without a restart."""

import asyncio
import logging
from collections.abc import AsyncIterator

from fluvial.errors import FluvialError
from fluvial.formats.avro.registry import Registry
from fluvial.plan.graph import Catalog
from fluvial.run.lifecycle import digest_files
from fluvial.settings import Settings
from fluvial.stream_apps.loading import list_sql_files, load_catalog
from fluvial.transport.deployment import read_deployment

log = logging.getLogger(__name__)

POLL_SECONDS = 2.0


async def follow_declarations(settings: Settings, catalog: Catalog) -> AsyncIterator[Catalog]:
    """Yield each applied successor of a catalog. Servers are only asked while the files have an edit that is not applied."""
    files = list_sql_files(settings)
    loaded_digest = digest_files(files)
    edited = None
    while files:
        await asyncio.sleep(POLL_SECONDS)
        if (digest := await asyncio.to_thread(digest_files, files)) != loaded_digest:
            loaded_digest = digest
            edited = await asyncio.to_thread(_load_edited, settings)
        if edited is not None and await asyncio.to_thread(_is_applied, settings, catalog, edited):
            log.info("continuing with the changed declarations")
            catalog, edited = edited, None
            yield catalog


def _load_edited(settings: Settings) -> Catalog | None:
    try:
        return load_catalog(settings)
    except FluvialError as error:
        log.warning("ignoring the edited declarations: %s", error)
        return None


def _is_applied(settings: Settings, current: Catalog, edited: Catalog) -> bool:
    """The text of a view decides which API keys may read it, so it must not count before the table has its rows."""
    try:
        deployment = read_deployment(settings)
        with Registry(settings.registry) as registry:
            for table in edited.tables.values():
                registry.schema_id(f"{table.topic}-value", edited.schema_of(table.topic))
    except FluvialError as error:
        log.debug("the edited declarations do not count yet: %s", error)
        return False
    current_views = {view.name: view.digest for view in current.views}
    edited_views = {view.name: view.digest for view in edited.views}
    rebuilt = {name: rebuild.digest for name, rebuild in deployment.rebuilds.items() if rebuild.status == "done"}
    removed = {name for name, rebuild in deployment.rebuilds.items() if rebuild.status == "removed"}
    are_rebuilt = edited_views.items() - current_views.items() <= rebuilt.items()
    return are_rebuilt and current_views.keys() - edited_views.keys() <= removed
