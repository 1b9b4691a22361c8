"""The part of an erasure that concerns snapshots. They never change, so they are removed, and a new one follows."""

import asyncio
import logging

from fluvial.base.transport.deployment import read_deployment
from fluvial.deployment.snapshots.erasures import spread_erasure_number
from fluvial.deployment.snapshots.keeper import open_keeper
from fluvial.errors import FluvialError
from fluvial.operations.erase.remaining import Found, Remaining
from fluvial.settings import Settings
from fluvial.stream_apps.checkpoints.opening import remove_unused_files
from fluvial.stream_apps.checkpoints.set_back import refuse_set_back_kafka
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.views.step import TABLE_PREFIX

log = logging.getLogger(__name__)


class SnapshotErasure:
    """Removes the snapshots that may have a value of a field. Blocking; methods raise `FluvialError`.

    Attributes:
        types: the SQL type of the field in each table that has it in a snapshot, by the table's name.
    """

    def __init__(self, settings: Settings, catalog: Catalog, field: str) -> None:
        self._settings = settings
        self._catalog = catalog
        rebuilds = read_deployment(settings).rebuilds if settings.storage.url else {}
        # Without tables, the user may lack the permission to read checkpoints.
        has_had_tables = catalog.tables or any(name.startswith(TABLE_PREFIX) for name in rebuilds)
        self._keeper = open_keeper(settings) if has_had_tables else None
        self._summaries = self._keeper.folder.list_summaries() if self._keeper else []
        tables = [entry for summary in self._summaries for entry in summary.tables.items()]
        self.types = {name: table.types[field] for name, table in tables if field in table.types}
        self._rebuilt_tables = {name.removeprefix(TABLE_PREFIX) for name in rebuilds if name.startswith(TABLE_PREFIX)}
        self._dropped_tables = {
            name for name in self._rebuilt_tables if rebuilds[TABLE_PREFIX + name].status == "removed"
        }
        self._is_needed = False

    def find(self, marked_tables: list[str]) -> list[Found]:
        """Return the tables that have the field only in snapshots. ``marked_tables`` are those that may have had the id."""
        # Of a table that was dropped or replaced, backups may have any column.
        self._is_needed = bool(marked_tables or self._rebuilt_tables)
        replaced_tables = self._rebuilt_tables.difference(marked_tables)
        return [
            Found(
                f"{'dropped' if name in self._dropped_tables else 'former'} table {name}",
                "snapshots",
                sum(name in summary.tables for summary in self._summaries),
            )
            for name in sorted((self._dropped_tables | replaced_tables) & self.types.keys())
        ]

    @property
    def count(self) -> int:
        """How many snapshots will be removed, after `find`."""
        return len(self._summaries) if self._is_needed else 0

    def remove(self) -> None:
        """Remove the snapshots. Call it before the tables are erased, and afterwards."""
        # The workers that an erasure runs may be the first to use the storage.
        if self._is_needed and (keeper := self._keeper or open_keeper(self._settings)):
            deployment = read_deployment(self._settings)
            topics = self._catalog.with_division(deployment.division).plans()
            refuse_set_back_kafka(self._settings, keeper.folder.storage, deployment, topics)
            keeper.remove_for_erasure()
            spread_erasure_number(self._settings)

    def finish(self) -> list[Remaining]:
        """Remove their files, and take a new snapshot. Return what has to stay for now."""
        if self._keeper is None or not self.count:
            return []
        leased_files = asyncio.run(remove_unused_files(self._settings))
        try:
            self._keeper.take("after erase")
        except FluvialError as error:
            log.warning("there is no snapshot until workers take the next: %s", error)
        until = "workers remove them, an hour after running audits, rebuilds and backups have ended"
        return [Remaining("files of the removed snapshots", until)] if leased_files else []
