"""Decides which statements and imports an undo takes back, and which undone ones a snapshot would bring back.

A write is taken back by reading the log after a snapshot without it. So a snapshot between a write and its undo still has it, and
restoring that snapshot would "revive" it.
"""

from dataclasses import replace
from functools import cached_property
from itertools import chain, filterfalse

from fluvial.base.transport.deployment import DeploymentRecord, read_deployment
from fluvial.base.transport.erased import read_deletions
from fluvial.deployment.snapshots.folder import SnapshotFolder, parse_id_ms
from fluvial.deployment.snapshots.model import RecordedWrite, Snapshot
from fluvial.deployment.snapshots.writes import WriteFolder
from fluvial.settings import Settings
from fluvial.stream_apps.checkpoints.storage import FileStorage


def read_undo_target(settings: Settings, storage: FileStorage, undo_id: str) -> Snapshot:
    """Return the snapshot with an id, or the one from which the write with that id is undone. Blocking."""
    folder = SnapshotFolder(storage)
    write = None if undo_id in folder.list_ids() else WriteFolder(storage).find(undo_id)
    if write is None:
        return folder.read(undo_id)
    history = WriteHistory(settings, storage, read_deployment(settings))
    own_snapshot = folder.read(write.snapshot_id)
    earlier_ids = [
        one.id for one in folder.list_summaries() if one.id < write.snapshot_id and write.table in one.tables
    ]
    snapshots = chain([own_snapshot], map(folder.read, reversed(earlier_ids)))
    return replace(next(filterfalse(history.revives_any, snapshots), own_snapshot), named_write=write)


class WriteHistory:
    """The writes of a deployment, given its folder and its present record. Blocking; methods raise `FluvialError`."""

    def __init__(self, settings: Settings, storage: FileStorage, deployment: DeploymentRecord) -> None:
        self._settings = settings
        self._storage = storage
        self._deployment = deployment

    def choose_undone(self, snapshot: Snapshot) -> list[RecordedWrite]:
        """Return the write that the user has named, or else all deletions since the snapshot."""
        if (named := snapshot.named_write) is not None and named.statement == named.id:
            return [named]
        # Kafka knows which deletions of events were confirmed, also those that have no record in the storage.
        if named is not None:
            return [one for one in self._event_deletions if one.statement == named.statement]
        recorded = WriteFolder(self._storage).list_deletions_since(snapshot.summary.id)
        of_events = [one for one in self._event_deletions if one.time_ms >= snapshot.summary.taken_ms]
        return [*of_events, *(one for one in recorded if one.statement == one.id)]

    def list_kept_undone(self, snapshot: Snapshot, table: str) -> list[str]:
        """Return the statements after a snapshot that an earlier undo has taken back."""
        times = self._list_undone_since(snapshot, table)
        return [statement for statement, time_ms in times.items() if time_ms >= snapshot.summary.taken_ms]

    def list_revived_ms(self, snapshot: Snapshot, table: str) -> list[int]:
        """Return the times of the writes that a table has in a snapshot, and that were undone later."""
        times = self._list_undone_since(snapshot, table).values()
        return sorted(time_ms for time_ms in times if time_ms < snapshot.summary.taken_ms)

    def revives_any(self, snapshot: Snapshot) -> bool:
        """Return whether a snapshot has any write that was undone later."""
        return any(self.list_revived_ms(snapshot, table) for table in snapshot.summary.tables)

    def _list_undone_since(self, snapshot: Snapshot, table: str) -> dict[str, int]:
        snapshot_statements = _list_undone(snapshot.deployment, table)
        statements = [one for one in _list_undone(self._deployment, table) if one not in snapshot_statements]
        times = {one.statement: one.time_ms for one in self._event_deletions} if statements else {}
        return {one: parse_id_ms(one) or times.get(one, snapshot.summary.taken_ms) for one in statements}

    @cached_property
    def _event_deletions(self) -> list[RecordedWrite]:
        return [
            RecordedWrite("", one.statement, "DELETE", one.table, one.time_ms, events=one.events)
            for one in read_deletions(self._settings.kafka)
        ]


def _list_undone(deployment: DeploymentRecord, table: str) -> tuple[str, ...]:
    return deployment.table_rebuild(table).undone_deletions
