"""Makes a SQL statement or an import undoable, with a snapshot before it and an id in its records.

An undo returns to the snapshot, and reads the later records without those that have this id.

This module needs no lease. If it fails, the caller decides whether the write may go on. All functions block.
"""

from contextlib import suppress
from dataclasses import dataclass

from fluvial.base.formats.durations import HOUR_MS
from fluvial.base.formats.parsing.timestamps import iso_from_ms
from fluvial.base.transport.admin import count_partitions
from fluvial.base.transport.deployment import encode_deployment, read_deployment
from fluvial.deployment.snapshots.folder import format_id
from fluvial.deployment.snapshots.keeper import SnapshotKeeper, open_keeper
from fluvial.deployment.snapshots.model import RecordedWrite, Snapshot, SnapshotSummary, WriteKind
from fluvial.deployment.snapshots.writes import WriteFolder
from fluvial.errors import FluvialError, StorageError
from fluvial.settings import Settings
from fluvial.stream_apps.checkpoints.keys import checkpoint_topic
from fluvial.stream_apps.checkpoints.table_lists import ListedTable
from fluvial.stream_apps.log.bounds import Log, read_logs
from fluvial.stream_apps.plan.applied import read_applied_files

# Writes share a snapshot for this part of the time that it can be restored. One for each would be slow, and fill the storage.
SHARED_LIFETIME = 1 / 7


@dataclass(frozen=True, slots=True)
class Protection:
    """Whether and how a change or a write can be undone.

    Attributes:
        note: for the user: the command that undoes it, or why there is none.
        statement: the id by which an undo finds the records of a write; empty if it has no undo.
        is_irreversible: no snapshot could bring back the data that it removes, so that needs the user's explicit consent.
    """

    note: str = ""
    statement: str = ""
    is_irreversible: bool = False


def protect_write(settings: Settings, table: str, kind: WriteKind, marked_statement: str = "") -> Protection:
    """Record a write that is about to begin. Return how it can be undone.

    ``marked_statement`` is the id in the marks of a ``DELETE`` of events. Such a write always gets a new snapshot.
    """
    try:
        if keeper := open_keeper(settings):
            summary = None if marked_statement else _find_shared_snapshot(settings, keeper, table)
            summary = summary or keeper.take(f"before {kind} in {table}")
            if summary is not None and table in summary.tables:
                write = _describe_write(settings.clients.wall_clock(), summary, table, kind, marked_statement)
                WriteFolder(keeper.folder.storage).add(write)
                return Protection(describe_way_back(settings, summary, write.id), write.statement)
    except FluvialError as error:
        return Protection(f"No snapshot can undo this: {error.message}.", is_irreversible=True)
    if obstacle := find_snapshot_obstacle(settings):
        return Protection(f"No snapshot can undo this: {obstacle}.", is_irreversible=True)
    # Nothing is stored that the write could remove: the table consists of its records in Kafka, which stay.
    return Protection(f"No snapshot can undo this: workers have not stored {table} yet.")


def describe_way_back(settings: Settings, summary: SnapshotSummary, undo_id: str) -> str:
    """Return the command that returns to a snapshot, with its limits."""
    until = iso_from_ms(summary.compute_expiry_ms(settings.storage.snapshot_days) // 1_000 * 1_000)
    way_back = f"To undo this, until {until}: fluvial storage restore --snapshot {undo_id}"
    if summary.unsaved_views:
        return f"No undo can bring back frozen rows of {summary.describe_unsaved_views()}.\n{way_back}"
    return way_back


def find_snapshot_obstacle(settings: Settings) -> str | None:
    """Return the setting or the missing permission that prevents all snapshots."""
    if not settings.storage.url:
        return "storage.url is not set"
    if not settings.storage.snapshot_days:
        return "storage.snapshot_days is 0"
    if not count_partitions(settings.kafka, settings.kafka.topic(checkpoint_topic(settings.worker.group))):
        return "the workers' checkpoints are missing, or you may not read them"
    return None


def _describe_write(
    now: float, summary: SnapshotSummary, table: str, kind: WriteKind, marked_statement: str
) -> RecordedWrite:
    # The id must follow that of the snapshot, even if a faster clock has taken that, and still differ from other ids.
    earliest = (summary.taken_ms + 1) / 1_000
    write_id = format_id(now if now >= earliest else earliest + now % 0.001)
    return RecordedWrite(write_id, marked_statement or write_id, kind, table, int(1_000 * now), summary.id)


def _find_shared_snapshot(settings: Settings, keeper: SnapshotKeeper, table: str) -> SnapshotSummary | None:
    with suppress(StorageError):  # the newest may be unfinished or damaged
        for snapshot_id in keeper.folder.list_ids()[-1:]:
            snapshot = keeper.folder.read(snapshot_id)
            summary = snapshot.summary
            if table in summary.tables and _is_recent(settings, summary) and _leads_to_present(settings, snapshot):
                return summary
    return None


def _is_recent(settings: Settings, summary: SnapshotSummary) -> bool:
    lifetime_ms = summary.compute_expiry_ms(settings.storage.snapshot_days) - summary.taken_ms
    if settings.kafka.retention_hours >= 0:
        lifetime_ms = min(lifetime_ms, int(settings.kafka.retention_hours * HOUR_MS))
    return settings.clients.now_ms() - summary.taken_ms < SHARED_LIFETIME * lifetime_ms


def _leads_to_present(settings: Settings, snapshot: Snapshot) -> bool:
    """Return whether only records have changed the tables since, and Kafka has them. An undo then reverts nothing else."""
    if encode_deployment(snapshot.deployment) != encode_deployment(read_deployment(settings)):
        return False
    if snapshot.declarations != read_applied_files(settings):
        return False
    logs = read_logs(settings, sorted({one.topic for one in snapshot.tables.values()}))
    return all(_is_continued(one, logs.get(one.topic, Log())) for one in snapshot.tables.values())


def _is_continued(partition: ListedTable, topic_log: Log) -> bool:
    first_offset = dict(enumerate(topic_log.first_offsets)).get(partition.partition)
    has_records = first_offset is not None and first_offset <= partition.component["next_offset"]
    return has_records and partition.topic_id == topic_log.topic_id
