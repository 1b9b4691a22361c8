"""Chooses the tables and the saved rows that return to a snapshot, for `fluvial storage restore --snapshot`.

A table returns if it was edited or rebuilt since, has lost rows, or has a write that the undo takes back.
`list_other_declarations` checks whether the declarations still fit the snapshot.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any

from fluvial.base.formats.avro.tables import TableRules
from fluvial.base.transport.deployment import DeploymentRecord
from fluvial.deployment.snapshots.model import RestoredTable, Snapshot, group_by_table
from fluvial.operations.backups.undone_writes import WriteHistory
from fluvial.stream_apps.checkpoints.table_lists import ListedTable
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.views.duckdb_version import with_installed_duckdb
from fluvial.stream_apps.plan.views.planned import PlannedView
from fluvial.stream_apps.plan.views.step import TABLE_PREFIX, TableStep
from fluvial.stream_apps.views.messages.expiry_marks import compute_horizon
from fluvial.stream_apps.views.saved.folder import SavedView
from fluvial.stream_apps.views.tables.history import TableHistory
from fluvial.stream_apps.worker.left_out import IS_LEFT_OUT
from fluvial.stream_apps.worker.rebuilds import REPLACED_VIEW_PREFIX


def list_other_declarations(snapshot: Snapshot, catalog: Catalog) -> Iterator[str]:
    """Yield the tables and views of a snapshot that are now declared otherwise, or not at all."""
    views = {view.name: view for view in catalog.views}
    for name, digest in _list_digests(snapshot).items():
        if not name.startswith(TABLE_PREFIX):
            if name not in views or not views[name].can_continue(with_installed_duckdb(digest)):
                yield f"view {name}"
            continue
        table_name = name.removeprefix(TABLE_PREFIX)
        table = catalog.tables.get(table_name)
        if (
            table is None
            or TableStep(table).digest != digest
            or table.retention_ms != snapshot.summary.tables[table_name].retention_ms
            or not _has_columns(catalog.schema_of(table.topic), snapshot.schemas.get(table_name, {}))
        ):
            yield f"table {table_name}"


def _list_digests(snapshot: Snapshot) -> dict[str, str]:
    deployment = snapshot.deployment
    return {
        name: component["fingerprint"]
        for checkpoint in snapshot.checkpoints
        for name, component in checkpoint.state["components"].items()
        if not (component.get(IS_LEFT_OUT) or name.startswith(REPLACED_VIEW_PREFIX) or deployment.is_removed(name))
        if component["generation"] >= deployment.generation(name)
    }


def _has_columns(schema: Mapping[str, Any], snapshot_schema: Mapping[str, Any]) -> bool:
    """Return whether the schema of a table has all columns of another, with their types. An unknown one passes."""
    rules = TableRules.of(schema)
    old = TableRules.of(snapshot_schema)
    if rules is None or old is None:
        return True
    has_same_types = all(rules.types.get(name) == sql_type for name, sql_type in old.types.items())
    return has_same_types and set(rules.not_null) & old.types.keys() <= set(old.not_null)


class Undo:
    """Chooses the tables that return to a snapshot. The other tables have lost nothing since, so they and their views go on.

    ``schemas`` are the latest registered schemas, by table.
    """

    def __init__(
        self,
        snapshot: Snapshot,
        catalog: Catalog,
        deployment: DeploymentRecord,
        schemas: Mapping[str, Mapping[str, Any]],
        history: WriteHistory,
        now_ms: int,
    ) -> None:
        self._now_ms = now_ms
        self._history = history
        self._writes = history.choose_undone(snapshot)
        self._snapshot = snapshot
        self._catalog = catalog
        self._deployment = deployment
        self._schemas = schemas
        self._snapshot_steps = {name for one in snapshot.checkpoints for name in one.state["components"]}

    def choose_tables(self, intact_partitions: Sequence[ListedTable]) -> dict[str, RestoredTable]:
        """Return the tables to restore, given the present ones."""
        snapshot = self._snapshot
        present = group_by_table(intact_partitions)
        return {
            name: self._describe_table(name, partitions)
            for name, partitions in group_by_table(snapshot.tables.values()).items()
            if name in self._catalog.tables
            if self._is_edited(name) or self._has_lost_anything(partitions, present.get(name, []))
        }

    def choose_rows(self) -> dict[str, SavedView]:
        """Return the saved rows of the views whose frozen rows may have been altered or deleted since."""
        snapshot = self._snapshot
        expiring_tables = {one.name for one in snapshot.tables.values() if one.component["history"].get("horizon_ms")}
        return {
            view.name: saved
            for view in self._catalog.views
            if expiring_tables & view.tables.keys() and self._may_have_other_rows(view)
            if (saved := snapshot.saved_views.get(view.name)) and saved.rows.layout == view.layout
            if view.name not in snapshot.summary.unsaved_views
        }

    def _may_have_other_rows(self, view: PlannedView) -> bool:
        return self._is_rebuilt(view.name) or any(write.table in view.tables for write in self._writes)

    def _describe_table(self, name: str, partitions: Sequence[ListedTable]) -> RestoredTable:
        snapshot = self._snapshot
        writes = [write for write in self._writes if write.table == name]
        rebuild = snapshot.deployment.table_rebuild(name)
        statements = [*rebuild.undone_deletions, *self._history.list_kept_undone(snapshot, name)]
        statements += [write.statement for write in writes]
        return RestoredTable(
            f"snapshot {snapshot.summary.id}",
            partitions,
            snapshot.schemas.get(name),
            replace(rebuild, undone_deletions=tuple(dict.fromkeys(statements))),
            undone_writes=writes,
            revived_ms=self._history.list_revived_ms(snapshot, name),
        )

    def _is_rebuilt(self, step: str) -> bool:
        old = self._snapshot.deployment
        return self._deployment.generation(step) != old.generation(step) or self._deployment.is_removed(step)

    def _is_edited(self, name: str) -> bool:
        snapshot_ms = self._snapshot.summary.tables[name].retention_ms
        return (
            self._is_rebuilt(TABLE_PREFIX + name)
            or any(write.table == name for write in self._writes)
            or is_shorter(self._deployment.retentions.get(name, snapshot_ms), snapshot_ms)
            or not _has_columns(self._schemas.get(name, {}), self._snapshot.schemas.get(name, {}))
        )

    def _has_lost_anything(self, saved: Sequence[ListedTable], present: Sequence[ListedTable]) -> bool:
        by_number = {one.partition: one for one in present}
        return not all(one.partition in by_number and self._continues(by_number[one.partition], one) for one in saved)

    def _continues(self, present: ListedTable, saved: ListedTable) -> bool:
        """Return whether only records and the usual expiry have changed a partition. An edit may have come and gone."""
        history = TableHistory.from_json(present.component["history"])
        old = TableHistory.from_json(saved.component["history"])
        if present.topic_id != saved.topic_id or present.progress < saved.progress:
            return False
        columns = set(old.periods[-1].columns if old.periods else ())
        if not all(columns.issubset(period.columns) for period in history.periods[len(old.periods) :]):
            return False
        retention_ms = self._snapshot.summary.tables[saved.name].retention_ms
        usual_horizon_ms = compute_horizon(self._now_ms, retention_ms) if retention_ms else 0
        if history.horizon_ms > max(old.horizon_ms, usual_horizon_ms):
            return False
        views = [
            view for view in self._catalog.views if saved.name in view.tables and view.name in self._snapshot_steps
        ]
        # A changed view needs the frozen states and rows of the snapshot, which only fit its horizon.
        return not history.horizon_ms or not any(map(self._may_have_other_rows, views))


def is_shorter(retention_ms: int, other_ms: int) -> bool:
    """Return whether the first retention is shorter than the second. A retention of 0 is unlimited."""
    return bool(retention_ms) and (not other_ms or retention_ms < other_ms)
