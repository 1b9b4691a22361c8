"""The parts of a snapshot: a copy of the checkpoints of all tables and views, to which a restore or an undo can return.

A `ListedTable` is one partition of a table. The attributes of `SnapshotTable`, `SnapshotSummary` and `SavedCheckpoint` are the
stored fields.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any, Literal, NamedTuple

from fluvial.base.diagnostics.counts import count_of
from fluvial.base.formats.durations import DAY_MS
from fluvial.base.formats.parsing.timestamps import iso_from_ms
from fluvial.base.transport.deployment import DeploymentRecord, TableRebuild
from fluvial.deployment.snapshots.in_flight import InFlightRecords
from fluvial.stream_apps.checkpoints.groups import StoredGroup
from fluvial.stream_apps.checkpoints.snapshots import StoredFile
from fluvial.stream_apps.checkpoints.table_lists import (
    TABLE_PREFIX,
    ListedTable,
    format_version,
    list_tables_of,
    select_tables,
)
from fluvial.stream_apps.log.bounds import Log
from fluvial.stream_apps.views.messages.marks import ErasureMark
from fluvial.stream_apps.views.saved.folder import SavedView

WriteKind = Literal["DELETE", "INSERT", "import"]


class TablePartitionId(NamedTuple):
    """The name of a table, and the number of a partition."""

    name: str
    partition: int

    def __str__(self) -> str:
        return f"{self.name}[{self.partition}]"


@dataclass(frozen=True, slots=True)
class SnapshotTable:
    """A table of a snapshot.

    Attributes:
        types: the SQL type of each column that it has ever stored.
        retention_ms: the table's retention when the snapshot was taken. 0 is unlimited.
    """

    rows: int
    types: Mapping[str, str]
    retention_ms: int


@dataclass(frozen=True, slots=True)
class SnapshotSummary:
    """The small part of a snapshot, by which it is listed and removed. Times are epoch ms.

    Attributes:
        complete_through_ms: its tables have all records that Kafka had acknowledged before. None if that is unknown.
        erasure_number: the number of the last erasure before it. After a later one, it may have an erased id.
        unsaved_views: why it lacks the current rows of views whose events expire, by view.
        tail_gap: why it has no in-flight records, so that its views cannot continue; empty if it has them.
    """

    id: str
    reason: str
    taken_ms: int
    complete_through_ms: int | None
    erasure_number: int
    tables: Mapping[str, SnapshotTable]
    unsaved_views: Mapping[str, str] = field(default_factory=dict)
    tail_gap: str = "they were not recorded"

    def describe_unsaved_views(self) -> str:
        """Return the views without saved rows, with their reasons."""
        return ", ".join(f"{view} ({gap})" for view, gap in self.unsaved_views.items())

    def compute_expiry_ms(self, snapshot_days: float) -> int:
        """Return when it is removed. Expired events must not stay for more than one further retention."""
        retentions = [table.retention_ms for table in self.tables.values() if table.retention_ms]
        return self.taken_ms + min([int(snapshot_days * DAY_MS), *retentions])


@dataclass(frozen=True, slots=True)
class SavedCheckpoint:
    """The state of the tables and views in one partition of a topic, each with its own offset.

    Attributes:
        source: where the state is from: a "checkpoint", the "seed" of an unfinished rebuild, or the "list" (a JSON copy in the
            storage) of a table whose checkpoint is lost.
        state: the content of a checkpoint, with a `StoredFile` or `StoredGroup` in place of segments.
    """

    topic: str
    partition: int
    source: str
    state: Mapping[str, Any]

    def list_tables(self) -> list[ListedTable]:
        """Return its tables, with the frozen states of their views."""
        tables = []
        for name, component in select_tables(self.state["components"]).items():
            version = format_version(component["generation"], 0, component["next_offset"])
            state = {**self.state, "components": {name: component}}
            tables += list_tables_of(state, self.topic, self.partition, version)
        return tables


@dataclass(frozen=True, slots=True)
class RecordedWrite:
    """A statement or an import that an undo can take back.

    Attributes:
        id: its time, in the form of a snapshot's id. The user can give it to an undo instead of a snapshot's id.
        statement: the id in its records or marks.
        snapshot_id: the snapshot before it.
        events: how many a ``DELETE`` of events has selected, if that is known.
    """

    id: str
    statement: str
    kind: WriteKind
    table: str
    time_ms: int
    snapshot_id: str = ""
    events: int = 0

    def describe(self) -> str:
        """Return what it is, for a plan."""
        subject = f"of {count_of(self.events, 'event')}" if self.events else f"in {self.table}"
        return f"the {self.kind} {subject} at {iso_from_ms(self.time_ms)}"


@dataclass(frozen=True)
class Snapshot:
    """A whole snapshot.

    Attributes:
        declarations: the applied files, as texts by name. Empty if they were never recorded.
        schemas: the latest registered schema of each table, if the registry has shown it.
        logs: the offsets of the checkpoints' topics, read after the checkpoints. No checkpoint has seen a record beyond their
            ends.
        saved_views: the rows of the views whose events expire: all that its checkpoints have published, and maybe later ones.
        read_in_flight: a blocking function that returns the in-flight records. They end after all records from which the saved
            rows follow.
        named_write: if the user has named a later write instead of the snapshot, the only one that an undo takes back.
    """

    summary: SnapshotSummary
    deployment: DeploymentRecord
    declarations: Mapping[str, str]
    schemas: Mapping[str, Mapping[str, Any]]
    logs: Mapping[str, Log]
    checkpoints: Sequence[SavedCheckpoint]
    saved_views: Mapping[str, SavedView] = field(default_factory=dict)
    read_in_flight: Callable[[], InFlightRecords] = field(default=InFlightRecords, compare=False)
    named_write: RecordedWrite | None = None

    @cached_property
    def tables(self) -> dict[TablePartitionId, ListedTable]:
        """The states from which workers would continue the tables."""
        return choose_tables(self.checkpoints, self.deployment)

    @cached_property
    def files(self) -> dict[str, StoredFile]:
        """All files that it needs, by path. Removal and backups know only these."""
        components = (one for checkpoint in self.checkpoints for one in checkpoint.state["components"].values())
        files = [file for component in components for file in list_stored_files(component)]
        files += [file for view in self.saved_views.values() for file in view.files]
        return {file.name: file for file in files}


@dataclass(frozen=True, slots=True)
class RestoredTable:
    """The rows with which `fluvial apply` rebuilds a table, in place of its present ones.

    Attributes:
        origin: tells the user where they are from.
        schema: the table's registered schema when the rows were stored, if that is known.
        rebuild: for an undo, the table's last rebuild as of the snapshot. Later edits and expiry marks then have no effect.
        is_log_truncated: Kafka was set back since, even if the log has grown past these rows again.
        undone_writes: the writes that an undo takes back. ``rebuild`` has their statements.
        revived_ms: the times of the writes that were undone, but are in these rows.
        is_before_erasure: the rows may have an id that was erased since.
        erasures: by partition, the marks that are applied to its rows and frozen states before anything else.
    """

    origin: str
    partitions: Sequence[ListedTable]
    schema: Mapping[str, Any] | None = None
    rebuild: TableRebuild | None = None
    is_log_truncated: bool = False
    undone_writes: Sequence[RecordedWrite] = ()
    revived_ms: Sequence[int] = ()
    is_before_erasure: bool = False
    erasures: Mapping[int, Sequence[ErasureMark]] = field(default_factory=dict)


def list_stored_files(component: Mapping[str, Any]) -> list[StoredFile]:
    """Return the files of a component of a `SavedCheckpoint`."""
    parts = component["arrays"].values()
    grouped_files = [file for part in parts if isinstance(part, StoredGroup) for file in part.files]
    return [*grouped_files, *(part for part in parts if isinstance(part, StoredFile))]


def choose_tables(
    checkpoints: Iterable[SavedCheckpoint], deployment: DeploymentRecord
) -> dict[TablePartitionId, ListedTable]:
    """Return the newest state of each partition. A table may also be in a seed, or in the checkpoints of a replaced topic."""
    tables = sorted((table for one in checkpoints for table in one.list_tables()), key=lambda table: table.progress)
    partition_counts = {table.name: table.partitions for table in tables if table.partitions}
    return {
        TablePartitionId(table.name, table.partition): table
        for table in tables
        if table.partition < partition_counts.get(table.name, table.partition + 1)
        if not deployment.is_removed(TABLE_PREFIX + table.name)
    }


def group_by_table(partitions: Iterable[ListedTable]) -> dict[str, list[ListedTable]]:
    """Return partitions by the names of their tables."""
    tables: dict[str, list[ListedTable]] = {}
    for partition in sorted(partitions, key=lambda one: (one.name, one.partition)):
        tables.setdefault(partition.name, []).append(partition)
    return tables
