"""Gives a new or rebuilt view the frozen rows of the views that it reads, while `fluvial apply` makes its seeds.

Only the Cassandra tables of the scanned views have the frozen rows, because the events have expired. The reader takes all other
rows from its own runner of each scanned view, which it either continues or computes again.

A "cutoff" here selects the rows before some time, which come from Cassandra.
"""

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence

import numpy as np
import pyarrow as pa

from fluvial.base.cassandra import cassandra_errors, connected
from fluvial.base.diagnostics.progress import ProgressUpdate, ReportProgress
from fluvial.base.formats.columnar.records import I64
from fluvial.base.formats.row_versions import version_of
from fluvial.base.query.views.versions import VERSION
from fluvial.base.results.layout import PARTITION
from fluvial.base.transport.deployment import APPLY_HINT, DeploymentRecord, FrozenRows
from fluvial.base.transport.groups import GroupProgress
from fluvial.deployment.changes import ChangeError
from fluvial.deployment.changes.stored_rows import KeyspaceReader, numbers
from fluvial.operations.apply.changes import ChangePlan
from fluvial.operations.apply.edits.view_columns import ViewEdit
from fluvial.operations.apply.views.expired_events import ExpiredEvents
from fluvial.operations.apply.views.expired_input import ExpiredInput
from fluvial.operations.apply.views.running_views import RunningViews
from fluvial.settings import Settings
from fluvial.stream_apps.log.bounds import read_logs
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.views.nodes import ID, SHUFFLE
from fluvial.stream_apps.plan.views.planned import PlannedView
from fluvial.stream_apps.views.routing.keys import TaskChooser
from fluvial.stream_apps.views.runtime.frozen_rows import FrozenScan, find_any_frozen
from fluvial.stream_apps.views.saved.entries import convert_scanned_rows
from fluvial.stream_apps.views.saved.folder import SavedRows
from fluvial.stream_apps.views.saved.history import RowHistory
from fluvial.stream_apps.views.saved.merging import open_merge
from fluvial.stream_apps.views.storage.changes import ADDED, concat_rows, take_rows, with_columns, with_sign
from fluvial.stream_apps.views.storage.file_format import serialize_rows
from fluvial.stream_apps.views.storage.hashing import hash_rows
from fluvial.stream_apps.views.storage.segments import Segment
from fluvial.stream_apps.views.storage.workspace import open_workspace

# Cassandra's pages are small, and each statement has a fixed cost.
ROWS_PER_PART = 20_000


class ScannedRows:
    """Reads the table of each scanned view once, into the disk cache.

    ``recorded`` is the deployment before the plan. Its methods block, and raise a `FluvialError` if a server does not answer.
    """

    def __init__(
        self,
        settings: Settings,
        catalog: Catalog,
        recorded: DeploymentRecord,
        plan: ChangePlan,
        running: RunningViews | None,
        report: ReportProgress,
    ) -> None:
        worker = settings.worker
        self._settings = settings
        self._catalog = catalog
        self._recorded = recorded
        self._plan = plan
        self._running = running
        self._report = report
        self._workspace = open_workspace(worker.view_cache_dir, worker.view_memory_mb, worker.view_disk_mb)
        # By view, plan and number of partitions, and then by partition. Readers with equal rows can share their work.
        self._segments: dict[tuple[str, str, int], Mapping[int, Sequence[Segment]]] = {}

    def describe_input(self, reader: PlannedView, tables: Sequence[ExpiredEvents]) -> ExpiredInput:
        """Return what a view gets instead of the expired events."""
        continued = self._running.continued[reader.name] if self._running else ()
        return ExpiredInput(reader, tables, self._settings.clients.now_ms(), self._plan.seeds.histories, continued)

    def list_views(self, reader: PlannedView, expired: ExpiredInput, place: str) -> list[PlannedView]:
        """Return the views in a place of which a reader takes any rows from their tables."""
        names = {*expired.cutoffs, *(name for name, cutoffs in self._list_dropped(reader).items() if any(cutoffs))}
        return [part for part in reader.parts if part.name in names and part.nodes[-1].traits.place == place]

    def read_tables(self, reader: PlannedView, expired: ExpiredInput, place: str, partition_count: int) -> None:
        """Read the tables now, because `select_partition` is called within an event loop and must not block."""
        for view in self.list_views(reader, expired, place):
            self._load(view, partition_count)

    def select_partition(
        self, reader: PlannedView, expired: ExpiredInput, place: str, partition: int, partition_count: int
    ) -> dict[str, FrozenScan]:
        """Return the frozen rows with which the scans of a reader begin in one partition, by the name of the scanned view."""
        scans = {}
        for view in self.list_views(reader, expired, place):
            dropped = self._list_dropped(reader).get(view.name)
            cutoffs = (*(dropped[partition] if dropped else ()), *filter(None, [expired.cutoffs.get(view.name)]))
            scans[view.name] = FrozenScan(cutoffs, self._load(view, partition_count).get(partition, ()))
        return scans

    def _list_dropped(self, reader: PlannedView) -> Mapping[str, Sequence[tuple[FrozenRows, ...]]]:
        return self._running.cutoffs[reader.name] if self._running else {}

    def _load(self, view: PlannedView, partition_count: int) -> Mapping[int, Sequence[Segment]]:
        key = (view.name, view.digest, partition_count)
        if key not in self._segments:
            segments = defaultdict[int, list[Segment]](list)
            row_count = 0
            for rows in self._read_rows(view):
                targets = self._choose_partitions(view, rows, partition_count)
                for partition in np.unique(targets).tolist():
                    own_rows = take_rows(rows.drop_columns(PARTITION), targets == partition)
                    segments[partition].append(Segment(self._workspace, serialize_rows(own_rows)))
                row_count += len(rows)
                self._report(ProgressUpdate(view.name, f"reading its rows for the views over it: {row_count:,}"))
            self._report(ProgressUpdate.finished(view.name, "the views over it have its rows"))
            self._segments[key] = segments
        return self._segments[key]

    def _read_rows(self, view: PlannedView) -> Iterator[pa.Table]:
        """Yield all rows as additions with the declared columns, and with `PARTITION`."""
        cassandra = self._settings.cassandra
        types = {column.name: column.type for column in view.columns}
        schema = self._workspace.schema_of(list(types), types)
        with cassandra_errors(), connected(cassandra, "write") as session:
            stored = KeyspaceReader(session, cassandra.keyspace)
            if (edit := ViewEdit.find(view, stored)) is None:
                raise ChangeError(f"the table of view {view.name} has changed since the plan was made", hint=APPLY_HINT)
            for cells in _combine_parts(self._read_cells(edit, stored)):
                values = edit.convert_values(cells).select(schema.names).cast(schema)
                # Rows of different generations may have the same id.
                ids = hash_rows(cells, [*edit.deployed.partition_key, *edit.deployed.clustering])
                yield with_sign(with_columns(values, {ID: ids, PARTITION: cells[PARTITION]}), ADDED)

    def _read_cells(self, edit: ViewEdit, stored: KeyspaceReader) -> Iterator[pa.Table]:
        """Yield the rows that the table has once the sinks have caught up."""
        settings = self._settings
        view = edit.view
        layout = edit.deployed
        rebuild = self._recorded.view_rebuild(view.name)
        if rebuild.is_held:  # the topic also has rows that the table does not get
            yield from stored.scan_view(view.name, layout.cql_types)
            return
        # In this order: the table has all records before the offsets, and the log all that the table has.
        positions = GroupProgress(settings.kafka).positions(settings.sink.group, [view.result_topic])
        offsets = tuple(max(position.committed, position.begin) for position in positions)
        generation = self._recorded.recorded_generation + self._recorded.row_raised_by(view.name)
        with open_merge(settings) as merge:
            for cells in stored.scan_view(view.name, layout.cql_types):
                merge.add(convert_scanned_rows(layout, cells))
            log = read_logs(settings, [view.result_topic])[view.result_topic]
            saved = SavedRows(layout, generation, log.topic_id, offsets)
            RowHistory(settings, None, saved, log, True, rebuild, generation, "").read_topic(merge.add)
            for cells in merge.read_rows():
                if rebuild.is_unfinished:  # it has yet to delete the previous rows that it has computed again
                    is_kept = find_any_frozen(edit.read_values(cells), filter(None, [rebuild.frozen_rows]))
                    yield cells.filter(is_kept | (numbers(cells, VERSION) >= version_of(generation, 0)))
                else:
                    yield cells

    def _choose_partitions(self, view: PlannedView, rows: pa.Table, count: int) -> I64:
        """Return where the view would compute some rows now. Readers rely on that if they see the deciding columns."""
        traits = view.nodes[-1].traits
        names = {output: name for name, output in view.output_by_name.items()}
        if traits.partitioning is None or not names.keys() >= set(traits.partitioning):
            return numbers(rows, PARTITION) % count
        key = [names[column] for column in traits.partitioning]
        if traits.place == SHUFFLE:
            return hash_rows(rows, key) % count
        table = view.tables[traits.place]
        rebuild = self._plan.deployment.table_rebuild(table.name)
        if not (view.division.is_routed or rebuild.combines_partitions or rebuild.keeps_below):
            return numbers(rows, PARTITION) % count  # whichever partitioner its producers use
        chooser = TaskChooser(table, self._catalog.schema_of(table.topic), count)
        return chooser.for_rows(rows.select(key).rename_columns([table.key]))


def _combine_parts(parts: Iterator[pa.Table]) -> Iterator[pa.Table]:
    collected: list[pa.Table] = []
    for part in filter(len, parts):
        collected.append(part)
        if sum(map(len, collected)) >= ROWS_PER_PART:
            yield concat_rows(collected).combine_chunks()
            collected = []
    if collected:
        yield concat_rows(collected).combine_chunks()
