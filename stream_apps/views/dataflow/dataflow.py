"""Passes changes through the nodes of a view that run in one partition. It knows nothing of Kafka."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from itertools import chain

import numpy as np
import pyarrow as pa

from fluvial.stream_apps.checkpoints.snapshots import State
from fluvial.stream_apps.operators.protocol import Arrays
from fluvial.stream_apps.spare_thread import run_both
from fluvial.stream_apps.usage import Usage
from fluvial.stream_apps.views.dataflow.expiry import ExpiredEvents
from fluvial.stream_apps.views.dataflow.graph import NodeGraph, ReadScanned, Refreshed, RefreshRequest
from fluvial.stream_apps.views.dataflow.inbox import Inbox
from fluvial.stream_apps.views.messages.marks import ErasureMark
from fluvial.stream_apps.views.nodes.factory import TABLE
from fluvial.stream_apps.views.plan.nodes import ID, SIGN, ViewScan
from fluvial.stream_apps.views.plan.planned import PlannedView
from fluvial.stream_apps.views.results.layout import PLACE
from fluvial.stream_apps.views.storage.changes import Failure, chain_changes, measure_rows, numbers_of, take_rows
from fluvial.stream_apps.views.storage.file_format import serialize_taken
from fluvial.stream_apps.views.storage.segments import Segment, serialize_rows
from fluvial.stream_apps.views.storage.store import Store
from fluvial.stream_apps.views.storage.workspace import Workspace
from fluvial.stream_apps.views.tables.events import EventTable
from fluvial.stream_apps.views.tables.stored import StoredTable

__all__ = ["TABLE", "Dataflow", "RefreshRequest", "Refreshed", "name_results", "serialize_for_scan"]

# While a node is behind, a refresh runs the nodes again: at most so often, and until it has so much to publish.
PASSES_PER_REFRESH = 8
OUTPUT_BYTES = 8 << 20


class Dataflow:
    """Runs the nodes of a view in one partition: input waits in an `Inbox`, and a refresh passes it through a `NodeGraph`.

    Its output follows from the changes, and from where the refreshes are between them.
    """

    def __init__(
        self, view: PlannedView, place: str, partition: int, workspace: Workspace, table: StoredTable | None
    ) -> None:
        """``table`` is an empty table of the place, unless that is the shuffle topic."""
        self._view = view
        self._place = place
        self._workspace = workspace
        self._graph = NodeGraph(view, place, partition, workspace)
        self._inbox = Inbox(view, place, self._graph, workspace, table)
        self._expired = ExpiredEvents(view, place, self._graph, workspace, table)
        self.partition = partition
        self.projection = self._inbox.projection
        #: Whether a node needs the table's rows. Otherwise, the view only reads them through other views.
        self.reads_table = bool(self._graph.scans)

    # --- input

    def begin_with(self, table: StoredTable) -> None:
        """Make the rows of a table the first input. It must not have received anything."""
        self._inbox.backfill = table.fork()

    def receive_rows(self, changes: pa.Table) -> None:
        """Keep changes of the table for the next refresh."""
        if len(changes):
            self.admit(TABLE, Segment(self._workspace, serialize_rows(self.projection.project(changes)), is_brief=True))

    def admit(self, channel: int, segment: Segment) -> None:
        """Keep changes for the next refresh: those of an exchange, of another view, or the `projection` of the table's."""
        self._inbox.changes.setdefault(channel, []).append(segment)

    def purge(self, channel: int) -> None:
        """Let a purge follow the changes of a channel. An erasure needs it even without rows: old versions may have the id."""
        self._graph.pending_purges.update(self._graph.scans if channel == TABLE else [channel])

    def set_clock(self, time_ms: int) -> None:
        """Set the value of ``now()``."""
        if self.clock_due_ms < np.inf:
            for runner in self._graph.runners.values():
                runner.set_clock(time_ms)
            self._graph.update_statuses(self._graph.runners)

    def set_memory(self, memory_mb: int) -> None:
        """Apply the memory limit of a mark."""
        self._graph.set_memory(memory_mb)

    # --- output

    def refresh(self, request: RefreshRequest) -> Refreshed:
        """Pass the waiting input through the nodes, or a portion of a backfill."""
        graph = self._graph
        inbox = self._inbox
        passes: list[Refreshed] = []
        blocking_fold = None
        if self.is_backfilling:
            arrived = inbox.take_backfill_portion()
            while self.is_backfilling and inbox.reads_ahead and not graph.status.is_splitting:
                if not _can_add_passes(passes, 2):
                    break
                compute = partial(graph.run, arrived, self._account_for_inbox(request))
                refreshed, arrived = run_both(compute, inbox.take_backfill_portion)
                passes.append(refreshed)
        elif request.is_backlog and inbox.can_collect_more():
            return Refreshed()
        else:
            blocking_fold = inbox.find_blocking_fold()
            arrived = {} if blocking_fold else inbox.take_changes()
        request = self._account_for_inbox(request)
        passes.append(graph.run(arrived, request, urgent=blocking_fold))
        # Joined rows are larger than their records, but later nodes often reduce them again.
        while graph.status.is_behind and _can_add_passes(passes, 1):
            passes.append(graph.run({}, request))
        refreshed = _chain_passes(passes)
        refreshed.failures = self._add_keys(refreshed.failures, request.table, arrived.get(TABLE))
        if self.has_pending_purge:
            refreshed.purged = graph.advance_purges(self._list_unfinished_nodes())
        return refreshed

    def _account_for_inbox(self, request: RefreshRequest) -> RefreshRequest:
        """For the nodes, the rows that stay in the inbox are yet to arrive."""
        if not self._inbox.has_table_rows:
            return request
        is_backlog = request.is_backlog or self.is_backfilling
        return replace(
            request, is_backlog=is_backlog, open_channels={TABLE, *request.open_channels}, is_table_ahead=True
        )

    def _add_keys(
        self, failures: list[Failure], table: StoredTable | None, table_changes: pa.Table | None
    ) -> list[Failure]:
        """Name the oversized rows of the table by their keys, which a node lacks if the query does not read them."""
        row_ids = {failure.table_row_id for failure in failures if failure.table_row_id is not None}
        if not row_ids or table is None or self._view.fold_of(self._place):
            return failures
        declared = table.declared
        names = [name for name in dict.fromkeys((declared.key, *declared.primary_key)) if name]
        keys: dict[int | None, dict[str, str | None]] = {}
        # The store is only read for a row that has waited since an earlier refresh.
        for rows in chain([] if table_changes is None else [table_changes], table.scan()):
            for row in take_rows(rows.select([ID, *names]), np.isin(numbers_of(rows, ID), list(row_ids))).to_pylist():
                keys[row[ID]] = {name: None if row[name] is None else str(row[name]) for name in names}
            if len(keys) == len(row_ids):
                break
        return [replace(one, values={**keys.get(one.table_row_id, {}), **one.values}) for one in failures]

    def read_output(self, table: StoredTable | None, read_scanned: ReadScanned) -> Iterator[pa.Table]:
        """Return all rows that the last node has passed on in this partition, as additions, if `can_read_output`.

        It must not be dirty or change meanwhile, and no events may have expired. ``table`` has exactly the rows that it has
        received. The files may decide the order of the rows, and where their portions end.
        """
        last = len(self._view.nodes) - 1
        return self._graph.read_output(last, table, read_scanned) if last in self._graph.runners else iter(())

    # --- expiry

    def inherit(self, horizon_ms: int, states: Mapping[str, Arrays]) -> None:
        """Let new nodes begin with the frozen states that there are at the table's horizon, by the digests of their steps."""
        self._expired.inherit(horizon_ms, states)

    def freeze(self, table: EventTable, horizon_ms: int, report_progress: Callable[[], None]) -> None:
        """Add the events that a table is about to drop to the frozen states."""
        self._expired.freeze(table, horizon_ms, report_progress)

    def erase_frozen(self, mark: ErasureMark, removals: pa.Table, table: StoredTable) -> None:
        """Apply an erasure, which has removed these rows from the table, to the frozen states."""
        for frozen in self._expired.frozen.values():
            frozen.erase(mark, removals, table)
        self._graph.update_statuses(self._expired.frozen)

    def expire(self, horizons: Mapping[str, int], clock_ms: int, declared_views: Sequence[PlannedView]) -> None:
        """Drop what no later change can reach, at the end of an epoch. The declared views only matter to rebuilds."""
        self._expired.expire(horizons, clock_ms, declared_views)

    def describe_frozen(self) -> dict[str, State]:
        """Return what each frozen state lacks, by the digest of its step, in the order of the nodes."""
        return {one.step.digest: one.describe_completeness() for _, one in sorted(self._expired.frozen.items())}

    # --- status

    @property
    def is_dirty(self) -> bool:
        """Whether a refresh has anything to do."""
        return bool(self._inbox.changes) or self._graph.status.is_dirty or self.is_backfilling or self.has_pending_purge

    @property
    def is_behind(self) -> bool:
        """Whether the last refresh has left work that waiting would not reduce."""
        return self.is_backfilling or self._graph.status.is_behind or any(self._expired.inherited.values())

    @property
    def is_backfilling(self) -> bool:
        """Whether rows with which it has begun are still unread."""
        return self._inbox.backfill is not None

    @property
    def is_sorting(self) -> bool:
        """Whether the input of a node waits on disk."""
        return self._graph.status.is_sorting

    @property
    def has_pending_purge(self) -> bool:
        """Whether a store may still have an erased id."""
        return bool(self._graph.pending_purges)

    @property
    def needs_table(self) -> bool:
        """Whether a node waits until it can read its input again."""
        return self._graph.status.needs_table

    @property
    def needs_memory(self) -> bool:
        """Whether it leaves out groups that a higher memory limit may bring back."""
        return self._graph.status.needs_memory

    @property
    def memory_mb(self) -> int:
        """The limit that decides which groups are too large."""
        return self._graph.memory_mb

    @property
    def clock_due_ms(self) -> float:
        """When a node wants the next epoch; infinite if none has a clock."""
        return self._graph.status.clock_due_ms

    def list_busy_nodes(self) -> set[int]:
        """Return the numbers of the nodes to which the last refresh has left work."""
        return self._list_unfinished_nodes() | self._graph.pending_purges

    def _list_unfinished_nodes(self) -> set[int]:
        return self._graph.list_dirty_nodes().union(self._graph.scans if self._inbox.has_table_rows else ())

    def count_oversized(self) -> int:
        """Return how many rows and groups are left out because they exceed a limit."""
        return self._graph.status.oversized + self._graph.untracked_oversized

    def list_stores(self) -> dict[int, Sequence[Store]]:
        """Return the stores of the nodes that have any, with those of their frozen states."""
        return {number: runner.list_stores() for number, runner in self._graph.runners.items() if runner.stores}

    def state_bytes(self) -> int:
        """Return the size of what every checkpoint copies. Other threads may call it."""
        inline_bytes = sum(store.inline_bytes for stores in self.list_stores().values() for store in stores)
        return self._graph.status.dirty_bytes + inline_bytes

    def take_usage(self) -> dict[int, Usage]:
        """Return what the nodes have done since the last call, by their numbers."""
        usage = dict(self._graph.usage)
        self._graph.usage.clear()
        return usage

    # --- checkpoints

    def state(self) -> State:
        """Return the state, for a checkpoint."""
        return self._inbox.state() | self._graph.state() | self._expired.state()

    def restore(self, arrays: Arrays) -> None:
        """Take over what `state` has returned."""
        self._inbox.restore(arrays)
        self._graph.restore(arrays)
        self._expired.restore(arrays)


def name_results(view: PlannedView, last_changes: pa.Table) -> pa.Table:
    """Return changes of the last node with the columns of the view, and with `PLACE` if its table has that."""
    names = [*(column.name for column in view.columns), *(PLACE for _ in view.place_columns)]
    return last_changes.select([ID, SIGN, *view.outputs, *view.place_columns]).rename_columns([ID, SIGN, *names])


def serialize_for_scan(scan: ViewScan, last_changes: pa.Table) -> pa.Buffer:
    """Return what a reader must `Dataflow.admit` for changes of a view. Its size follows from the rows alone."""
    changes = name_results(scan.view, last_changes).select([ID, SIGN, *(scan.fields[one] for one in scan.columns)])
    return serialize_taken(changes, np.arange(len(changes)))


def _can_add_passes(passes: list[Refreshed], count: int) -> bool:
    outputs = [changes for one in passes for changes in (one.last_changes, *one.exchanged.values())]
    output_bytes = sum(measure_rows(changes) for changes in outputs if changes is not None)
    return len(passes) + count <= PASSES_PER_REFRESH and output_bytes < OUTPUT_BYTES


def _chain_passes(passes: list[Refreshed]) -> Refreshed:
    """Return the net effect of successive passes."""
    refreshed = Refreshed(failures=[failure for one in passes for failure in one.failures])
    for number in sorted({number for one in passes for number in one.exchanged}):
        if len(changes := chain_changes([one.exchanged[number] for one in passes if number in one.exchanged])):
            refreshed.exchanged[number] = changes
    results = [one.last_changes for one in passes if one.last_changes is not None]
    if results and len(result := chain_changes(results)):
        refreshed.last_changes = result
    return refreshed
