"""The part of an erasure that concerns snapshots. They never change, so they are removed, and a new one follows.

With ``--keep-snapshots``, they stay until they expire instead, with a record from which each restore repeats the erasure. These
records form a "chain", and each has a "scope": the erasure mark, and the tables and columns that it covers.
"""

import asyncio
import logging
from collections import defaultdict
from collections.abc import Iterator

from fluvial.base.diagnostics.counts import count_of
from fluvial.base.formats.durations import DAY_MS
from fluvial.base.formats.parsing.timestamps import iso_from_ms
from fluvial.base.transport.deployment import read_deployment
from fluvial.deployment.snapshots.erasures import spread_erasure_number
from fluvial.deployment.snapshots.keeper import SnapshotKeeper, open_keeper
from fluvial.deployment.snapshots.kept_erasures import ErasureScope
from fluvial.errors import FluvialError
from fluvial.operations.erase.id_fields import ErasureError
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
        self._scope: ErasureScope | None = None

    def find(self, marked_tables: list[str], scope: ErasureScope) -> list[Found]:
        """Return the tables that have the field only in snapshots. ``marked_tables`` are those that may have had the id."""
        self._scope = scope
        # Of a table that was dropped or replaced, backups may have any column.
        self._is_needed = bool(marked_tables or self._rebuilt_tables)
        replaced_tables = self._rebuilt_tables.difference(marked_tables)
        return [
            Found(
                f"{'dropped' if name in self._dropped_tables else 'replaced'} table {name}",
                "snapshots",
                sum(name in summary.tables for summary in self._summaries),
            )
            for name in sorted((self._dropped_tables | replaced_tables) & self.types.keys())
        ]

    @property
    def count(self) -> int:
        """How many snapshots may have the id, after `find`."""
        return len(self._summaries) if self._is_needed else 0

    @property
    def removes_kept_snapshots(self) -> bool:
        """Whether an earlier erasure has kept any of these snapshots on purpose."""
        if self._keeper is None or not self.count:
            return False
        links = self._keeper.read_erasure_chain().links
        return any(summary.erasure_number < link.number for summary in self._summaries for link in links)

    def describe(self) -> Iterator[str]:
        """Yield what will happen to the snapshots."""
        if self.count:
            yield f"All snapshots ({self.count:,}) are replaced by a new one, so no earlier change can be undone."

    def advise_on_backups(self) -> Iterator[str]:
        """Yield what the user should know and do afterwards."""
        yield "Backups keep the id until you run `fluvial storage backup` for each of them again."
        yield "Do that now: a restore refuses older backups once Kafka cannot repeat this erasure."

    def remaining(self) -> list[Remaining]:
        """Return where the snapshots keep the id."""
        return []

    def outdate(self) -> None:
        """Raise the erasure number, so that no restore brings the id back.

        Call it before the tables are erased, and afterwards.
        """
        # The workers that an erasure runs may be the first to use the storage.
        if self._is_needed and (keeper := self._keeper or open_keeper(self._settings)):
            deployment = read_deployment(self._settings)
            topics = self._catalog.with_division(deployment.division).plans()
            refuse_set_back_kafka(self._settings, keeper.folder.storage, deployment, topics)
            self._raise_number(keeper)
            spread_erasure_number(self._settings)

    def _raise_number(self, keeper: SnapshotKeeper) -> None:
        keeper.remove_for_erasure()

    def finish(self) -> list[Remaining]:
        """Remove the files of the removed snapshots, and take a new snapshot. Return what has to stay for now."""
        if self._keeper is None or not self.count:
            return []
        leased_files = asyncio.run(remove_unused_files(self._settings))
        try:
            self._keeper.take("after erase")
        except FluvialError as error:
            log.warning("there is no snapshot until workers take the next: %s", error)
        until = "workers remove them, an hour after running audits, rebuilds and backups have ended"
        return [Remaining("files of the removed snapshots", until)] if leased_files else []


class KeptSnapshotErasure(SnapshotErasure):
    """Lets the snapshots stay, and records what their restore must erase.

    The base class lists the snapshots (``_summaries``), and its `find` notes what the erasure covers (``_scope``).
    """

    def __init__(self, settings: Settings, catalog: Catalog, field: str) -> None:
        if not settings.storage.url or not settings.storage.snapshot_days:
            cause = "storage.snapshot_days is 0" if settings.storage.url else "storage.url is not set"
            raise ErasureError(
                f"there are no snapshots to keep, because {cause}",
                hint="use the settings of the workers, or leave out --keep-snapshots",
            )
        super().__init__(settings, catalog, field)

    @property
    def removes_kept_snapshots(self) -> bool:
        return False

    def describe(self) -> Iterator[str]:
        if not self.count:
            return
        yield f"The snapshots ({self.count:,}) and backups stay. A restore or an undo erases the id again."
        assert self._scope is not None
        obstacles: dict[str, set[str]] = defaultdict(set)
        for summary in self._summaries:
            for name, table in summary.tables.items():
                if obstacle := self._scope.find_obstacle(name, table.types):
                    obstacles[obstacle].add(summary.id)
        for obstacle, snapshot_ids in obstacles.items():
            yield f"No undo can return to {count_of(len(snapshot_ids), 'snapshot')} up to {max(snapshot_ids)}: {obstacle}."

    def advise_on_backups(self) -> Iterator[str]:
        yield "Until its next `fluvial storage backup`, a backup is refused if both Kafka and the storage are lost."

    def remaining(self) -> list[Remaining]:
        if not self._is_needed:
            return []
        days = self._settings.storage.snapshot_days
        # A backup may have a snapshot of this very moment, and of a time when the tables had no retention.
        backup_expiry = _format_expiry(self._settings.clients.now_ms() + int(days * DAY_MS))
        backups = Remaining("backups", f"the first `fluvial storage backup` into each after {backup_expiry}")
        if not self._summaries:
            return [backups]
        expiry = _format_expiry(max(summary.compute_expiry_ms(days) for summary in self._summaries))
        return [Remaining("files of snapshots", f"{expiry}; running workers remove them about an hour later"), backups]

    def _raise_number(self, keeper: SnapshotKeeper) -> None:
        assert self._scope is not None
        # If Kafka has forgotten an erasure, the chain must not pass over it.
        spread_erasure_number(self._settings)
        keeper.keep_through_erasure(self._scope)

    def finish(self) -> list[Remaining]:
        """Remove unused files and take a new snapshot. `remaining` already lists the files that stay."""
        super().finish()
        return []


def _format_expiry(time_ms: int) -> str:
    return iso_from_ms(time_ms // 1_000 * 1_000)
