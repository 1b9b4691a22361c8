"""Passes changes through the nodes of a view that run in one partition. It knows nothing of Kafka.

Erased rows flow on as ordinary removals, which correct every derived row. But a store keeps a removed row until its segments are
merged. So a *purge* follows the removals from node to node, and compacts the stores of each node as soon as it is not dirty.
Expired events have no removals. The module `erasures` removes what nodes still keep of them.

`ViewRunner` puts changes into the `Inbox` and calls `Dataflow.refresh`. That makes one or more "passes", in each of which every
node with changes or work does a portion, in the order of the plan. The "backfill" is the rows that the table had when the view
began. To "sweep" a node is to remove its orphans.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence, Set
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import chain
from typing import NamedTuple

import numpy as np
import pyarrow as pa

from fluvial.base.results.layout import PLACE
from fluvial.stream_apps.checkpoints.snapshots import State, part_of, with_prefix
from fluvial.stream_apps.plan.views.expiry.frontiers import Frontiers
from fluvial.stream_apps.plan.views.expiry.orphans import plan_orphan_removal
from fluvial.stream_apps.plan.views.nodes import ID, LOGICAL_PARTITION, SIGN, Exchange, Node, Scan, ViewScan
from fluvial.stream_apps.plan.views.placement import keeps_ids
from fluvial.stream_apps.plan.views.planned import PlannedView
from fluvial.stream_apps.plan.views.readable import trace_output
from fluvial.stream_apps.views.dataflow.checkpoint import StoredLimits, decode_node, encode_node
from fluvial.stream_apps.views.dataflow.erasures import Erasures, PendingErasure
from fluvial.stream_apps.views.dataflow.inbox import TABLE, Inbox
from fluvial.stream_apps.views.dataflow.orphans import drop_before_frontier, remove_orphans
from fluvial.stream_apps.views.messages.marks import ErasureMark
from fluvial.stream_apps.views.nodes.factory import open_runner
from fluvial.stream_apps.views.nodes.logical_partitions import LogicalPartitions, derive_logical_partitions
from fluvial.stream_apps.views.nodes.runner import NodeRunner, RefreshContext, Rows, RunnerStatus
from fluvial.stream_apps.views.storage.changes import (
    Failure,
    chain_changes,
    measure_rows,
    numbers_of,
    take_rows,
    with_columns,
)
from fluvial.stream_apps.views.storage.file_format import serialize_taken
from fluvial.stream_apps.views.storage.hashing import hash_rows
from fluvial.stream_apps.views.storage.portions import INITIAL_MEMORY_MB
from fluvial.stream_apps.views.storage.store import Store
from fluvial.stream_apps.views.storage.workspace import Workspace
from fluvial.stream_apps.views.tables.stored import StoredTable
from fluvial.stream_apps.worker.operators.protocol import Arrays
from fluvial.stream_apps.worker.spare_thread import read_cpu_seconds, run_both
from fluvial.stream_apps.worker.usage import Usage

# While a node is behind, a refresh runs the nodes again, up to this number of passes and this size of the output.
PASSES_PER_REFRESH = 8
OUTPUT_BYTES = 8 << 20
# Returns the rows that a `ViewScan` has passed on, by its number: `ID`, `SIGN` and its columns in order, under any names.
ReadScanned = Callable[[int], Iterable[pa.Table]]
# Returns rows of a channel, as the inbox passes them to its node.
_ReadChannel = Callable[[int], Iterable[pa.Table]]


@dataclass(frozen=True, slots=True)
class RefreshRequest:
    """The circumstances of one refresh."""

    is_backlog: bool  # whether nodes postpone the scopes that are expensive in relation to their changes
    open_channels: Set[int] = frozenset()  # the channels on which more changes may arrive in this epoch
    table: StoredTable | None = None  # the table as of the last received change, or later
    is_table_ahead: bool = False  # whether the table has changes that the nodes have not received yet
    # Whether to halve the regions of a failing scalar subquery, which leaves other work to the next refresh. Only a plan without
    # epochs does so, because it must repeat its output at the same offsets after a crash.
    splits_failed_subqueries: bool = False
    find_frontiers: Callable[[], Frontiers] | None = None  # for erasures: the frontiers of the last finished epoch


@dataclass(slots=True)
class Refreshed:
    """The outcome of a refresh.

    Attributes:
        exchanged: the changes to send, by the number of their exchange.
        purged: the exchanges whose receivers must purge their stores after these changes.
        remaining_rows: the rows with an erased id that remain, by exchange and mark. They are sent after these changes.
        last_changes: the changes of the last node. An id has at most one removal and then one addition.
    """

    exchanged: dict[int, pa.Table] = field(default_factory=dict)
    failures: list[Failure] = field(default_factory=list)
    purged: list[int] = field(default_factory=list)
    remaining_rows: dict[int, dict[ErasureMark, pa.Table | None]] = field(default_factory=dict)
    last_changes: pa.Table | None = None


class Edges(NamedTuple):
    """The neighbours of a node, by their numbers."""

    sources: tuple[int, ...]  # the channel that it reads, or else its inputs
    readers: list[int]  # the nodes that take its output in the same pass
    exchanges: list[int]  # the exchanges that send its output


class Dataflow:
    """Runs the nodes of a view in one partition.

    Its output depends only on the changes, and on where the refreshes fall between them.

    Attributes:
        logical_partitions: None in division 0, where all rows have the partition as their logical partition.
        inbox: the input for the next refresh.
        runners: by the numbers of their nodes. Whoever changes one calls `update_statuses`.
        status: the combined status of all runners.
        reads_table: whether a node needs the table's rows. Otherwise, the view only reads them through other views.
        memory_mb: the limit that decides which groups are too large. Only marks change it, so it follows from the log.
        untracked_oversized: how many oversized rows and groups were left out by runners that do not count them in their status.
    """

    def __init__(
        self,
        view: PlannedView,
        place: str,
        partition: int,
        workspace: Workspace,
        table: StoredTable | None,
        logical_partitions: LogicalPartitions | None = None,
        *,
        is_append_only: bool = False,
    ) -> None:
        """Create the runners of the nodes in one place. To restore a backfill, it needs an empty ``table`` of that place."""
        self._view = view
        self._place = place
        self.partition = partition
        self.logical_partitions = logical_partitions or (LogicalPartitions() if view.division.is_routed else None)
        self._has_several_logical_partitions = self.logical_partitions is not None and self.logical_partitions.count > 1
        self.runners = {
            number: self._open_runner(node, workspace, is_append_only=is_append_only)
            for number, node in enumerate(view.nodes)
            if node.traits.place == place
        }
        self._edges = {number: edges for number, edges in enumerate(_list_edges(view)) if number in self.runners}
        self._scans = [number for number, edges in self._edges.items() if TABLE in edges.sources]
        self._last_readers = {source: number for number, edges in self._edges.items() for source in edges.sources}
        self.inbox = Inbox(view, place, self.runners, workspace, table)
        self.reads_table = bool(self._scans)
        self._pending_purges: set[int] = set()  # the nodes that purges have reached
        self.erasures = Erasures(view, self.runners)
        self.memory_mb = INITIAL_MEMORY_MB
        self.untracked_oversized = 0
        self._usage = defaultdict[int, Usage](Usage)
        self.status = RunnerStatus()
        self._statuses = dict.fromkeys(self.runners, self.status)
        self.update_statuses(self.runners)

    def _open_runner(self, node: Node, workspace: Workspace, *, is_append_only: bool) -> NodeRunner:
        logical_partitions = derive_logical_partitions(self._view, node, self.partition, self.logical_partitions)
        if is_append_only:  # a frozen state publishes nothing, and views with other logical partitions may inherit it
            logical_partitions = replace(logical_partitions, columns=())
        return open_runner(self._view, node, workspace, logical_partitions, is_append_only=is_append_only)

    def list_logical_partition_columns(self, number: int) -> tuple[str, ...]:
        """Return `LOGICAL_PARTITION`, if the node with a number runs here and passes that column on."""
        return self.runners[number].logical_partition_columns if number in self.runners else ()

    def purge(self, channel: int) -> None:
        """Let a purge follow the changes of a channel.

        An erasure needs this even if it removes no rows, because the files may have the id in old versions of rows.
        """
        self._pending_purges.update(self._scans if channel == TABLE else [channel])

    def set_clock(self, time_ms: int) -> None:
        """Set the value of ``now()``."""
        if self.status.clock_due_ms < np.inf:
            for runner in self.runners.values():
                runner.unwrap().set_clock(time_ms)
            self.update_statuses(self.runners)

    def set_memory(self, memory_mb: int) -> None:
        """Apply the memory limit of a mark."""
        self.memory_mb = memory_mb
        for runner in self.runners.values():
            runner.unwrap().set_memory(memory_mb)
        self.update_statuses(self.runners)

    # --- refreshes

    def refresh(self, request: RefreshRequest) -> Refreshed:
        """Pass the waiting input through the nodes, or a portion of a backfill."""
        inbox = self.inbox
        passes: list[Refreshed] = []
        blocking_fold = None
        if self.is_backfilling:
            arrived = inbox.take_backfill_portion()
            while self.is_backfilling and inbox.reads_ahead and not self.status.is_splitting:
                if not _can_add_passes(passes, 2):
                    break
                compute = partial(self._run_pass, arrived, self._account_for_inbox(request))
                refreshed, arrived = run_both(compute, inbox.take_backfill_portion)
                passes.append(refreshed)
        elif request.is_backlog and inbox.can_collect_more(self.status):
            return Refreshed()
        else:
            blocking_fold = inbox.find_blocking_fold()
            arrived = {} if blocking_fold else inbox.take_changes()
        request = self._account_for_inbox(request)
        passes.append(self._run_pass(arrived, request, urgent=blocking_fold))
        # Joined rows are larger than their records, but later nodes often reduce them again.
        while self.status.is_behind and _can_add_passes(passes, 1):
            passes.append(self._run_pass({}, request))
        for erasure in self.erasures.pending:
            while self._can_read_remaining_rows(erasure, request) and (due_nodes := erasure.list_due_sweeps()):
                passes.append(self._sweep(erasure, due_nodes[0], request))
        refreshed = _chain_passes(passes)
        for erasure in self.erasures.pending:
            erasure.follow_output(refreshed.last_changes)
            if self._can_read_remaining_rows(erasure, request):
                self._send_remaining_rows(erasure, request, refreshed)
        refreshed.failures = self._add_keys(refreshed.failures, request.table, arrived.get(TABLE))
        if self.has_pending_purge:
            refreshed.purged = self._advance_purges()
        return refreshed

    def _account_for_inbox(self, request: RefreshRequest) -> RefreshRequest:
        """Return the request, adjusted for table rows that are still in the inbox. For the nodes, these are yet to arrive."""
        if not self.inbox.has_table_rows:
            return request
        is_backlog = request.is_backlog or self.is_backfilling
        return replace(
            request, is_backlog=is_backlog, open_channels={TABLE, *request.open_channels}, is_table_ahead=True
        )

    def _run_pass(
        self, arrived: Mapping[int, pa.Table], request: RefreshRequest, urgent: Node | None = None
    ) -> Refreshed:
        """Make one pass, in which each node with changes or work does a portion. An urgent node may not wait for more."""
        refreshed = Refreshed()
        failures = refreshed.failures
        context = RefreshContext(
            request.is_backlog,
            request.splits_failed_subqueries,
            request.table,
            failures,
            can_wait=lambda node: node is not urgent and self._can_wait(request, node),
            read_input=partial(self._read_input, request),
        )
        changes = {channel: rows for channel, rows in arrived.items() if len(rows)}
        for number, edges in self._edges.items():
            if changes.keys().isdisjoint(edges.sources) and not self._statuses[number].is_dirty:
                continue
            inputs = [changes.get(source) for source in edges.sources]
            for source in edges.sources:
                if self._last_readers[source] == number:  # free the memory early
                    changes.pop(source, None)
            runner = self.runners[number]
            if self._has_several_logical_partitions and not self._takes_logical_partitions(number):
                inputs = [None if rows is None else _drop_logical_partitions(rows) for rows in inputs]
            earlier_failures = len(failures)
            started = read_cpu_seconds()
            output = runner.refresh(inputs, context)
            self._usage[number].cpu_seconds += read_cpu_seconds() - started
            self.update_statuses([number])
            if not runner.traits.tracks_oversized:
                self.untracked_oversized += sum(failure.is_oversized for failure in failures[earlier_failures:])
            if output is not None and len(output):
                self._usage[number].changed_rows += len(output)
                changes[number] = output
                for exchange in edges.exchanges:
                    refreshed.exchanged[exchange] = identify_sent(self._view.exchanges[exchange], output)
        refreshed.last_changes = changes.get(len(self._view.nodes) - 1)
        return refreshed

    def _takes_logical_partitions(self, number: int) -> bool:
        """Return whether a node expects `LOGICAL_PARTITION` in its input. Another reader of that input may need it."""
        node = self._view.nodes[number]
        return isinstance(node, Scan | ViewScan) or (
            keeps_ids(node) and bool(self.runners[number].logical_partition_columns)
        )

    def _can_wait(self, request: RefreshRequest, node: Node) -> bool:
        if self.has_pending_purge or self.status.needs_table:
            return False
        unfinished = {*self._list_dirty_nodes(), *request.open_channels}
        if TABLE in unfinished:
            unfinished.update(self._scans)
        number = self._view.nodes.index(node)
        return not unfinished.isdisjoint(list_ancestors(self._view)[number] - {number})

    def _advance_purges(self) -> list[int]:
        """Compact the stores of the idle nodes that a purge has reached. Return the exchanges through which it continues."""
        unfinished = self._list_unfinished_nodes()
        exchanges = []
        for number, runner in self.runners.items():
            runner.forget_keys()
            if number in self._pending_purges and number not in unfinished:
                for store in runner.stores:
                    store.purge()
                self._pending_purges.remove(number)
                self._pending_purges.update(self._edges[number].readers)
                exchanges += self._edges[number].exchanges
        return sorted(exchanges)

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

    # --- orphans

    def _can_read_remaining_rows(self, erasure: PendingErasure, request: RefreshRequest) -> bool:
        """Return whether no change is on its way from one node to another."""
        has_work = bool(self.inbox.changes) or self.status.is_dirty or self.is_backfilling
        return not has_work and not (request.is_table_ahead and erasure.needs_table)

    def _sweep(self, erasure: PendingErasure, number: int, request: RefreshRequest) -> Refreshed:
        """Let a node remove its orphans, and pass the consequences on."""
        assert request.find_frontiers is not None
        frontiers = request.find_frontiers()
        node = self._view.nodes[number]
        edges = self._edges[number]
        erasure.unswept.remove(number)
        if (removal := plan_orphan_removal(node, erasure.id_columns, frontiers)) is None:
            return Refreshed()
        remaining_rows = [self._read_remaining_rows(erasure, source, request.table) for source in edges.sources]
        remaining_rows = [None if rows is None else _drop_logical_partitions(rows) for rows in remaining_rows]
        context = RefreshContext(
            is_backlog=False,
            splits_failed_subqueries=False,
            table=request.table,
            failures=[],
            can_wait=lambda _: False,
            read_input=partial(self._read_input, request),
        )
        output = remove_orphans(self.runners[number].unwrap(), removal, erasure.mark, remaining_rows, context)
        self.update_statuses([number])
        self._pending_purges.add(number)
        refreshed = Refreshed()
        if output is not None and len(output := drop_before_frontier(output, frontiers.bounds[node])):
            refreshed = self._run_pass({number: output}, request)
            refreshed.exchanged |= {one: identify_sent(self._view.exchanges[one], output) for one in edges.exchanges}
        refreshed.failures += context.failures
        return refreshed

    def _send_remaining_rows(self, erasure: PendingErasure, request: RefreshRequest, refreshed: Refreshed) -> None:
        for number in erasure.list_due_senders():
            erasure.unsent.remove(number)
            rows = self._read_remaining_rows(erasure, number, request.table)
            for exchange in self._edges[number].exchanges:
                sent_rows = None if rows is None else identify_sent(self._view.exchanges[exchange], rows)
                refreshed.remaining_rows.setdefault(exchange, {})[erasure.mark] = sent_rows
            if number == len(self._view.nodes) - 1:
                erasure.hold_output(rows)

    def _read_remaining_rows(self, erasure: PendingErasure, number: int, table: StoredTable | None) -> pa.Table | None:
        def read_channel(channel: int) -> Iterable[pa.Table]:
            if channel != TABLE:
                return erasure.read_channel(channel)
            assert table is not None
            mark = erasure.mark
            return (take_rows(rows, mark.find_rows(rows, [mark.column])) for rows in table.scan())

        has_id = bool(erasure.id_columns[self._view.nodes[number]])
        return erasure.collect(number, self._read_node(number, read_channel)) if has_id else None

    # --- reading rows again

    def read_output(self, table: StoredTable | None, read_scanned: ReadScanned) -> Iterator[pa.Table]:
        """Return all rows that the last node has passed on in this partition, as additions. The plan must pass `can_read_output`.

        The dataflow must not be dirty or change meanwhile, and no events may have expired. ``table`` must have exactly the rows
        that the dataflow has received. The files may decide the order of the rows, and where their portions end.
        """
        last = len(self._view.nodes) - 1
        read_channel = partial(self._read_channel, table, read_scanned)
        return self._read_node(last, read_channel) if last in self.runners else iter(())

    def _read_input(self, request: RefreshRequest, node: Node) -> Rows | None:
        [source] = node.inputs
        unfinished = self._list_dirty_nodes().union(self._scans if request.is_table_ahead else ())
        if not unfinished.isdisjoint(map(self._view.nodes.index, trace_output(source))):
            return None
        read_channel = partial(self._read_channel, request.table, None)
        return map(_drop_logical_partitions, self._read_node(self._view.nodes.index(source), read_channel))

    def _read_channel(self, table: StoredTable | None, read_scanned: ReadScanned | None, channel: int) -> Rows:
        if channel == TABLE:
            assert table is not None
            return table.scan()
        node = self._view.nodes[channel]
        assert not node.inputs, "the rows of an exchange are not stored"
        assert read_scanned is not None
        names = [ID, SIGN, *node.columns, *self.list_logical_partition_columns(channel)]
        return (rows.rename_columns(names) for rows in read_scanned(channel))

    def _read_node(self, number: int, read_channel: _ReadChannel) -> Rows:
        """Return all rows that a node has passed on."""

        def read_source(source: int) -> Rows:
            if source in (TABLE, number):
                yield from read_channel(source)
            else:
                portions = self._read_node(source, read_channel)
                yield from (
                    portions if self._takes_logical_partitions(number) else map(_drop_logical_partitions, portions)
                )

        inputs = list(map(read_source, self._edges[number].sources))
        return filter(len, self.runners[number].unwrap().read_output(inputs))

    # --- status

    def update_statuses(self, numbers: Iterable[int]) -> None:
        """Note the statuses of some runners. They are read far more often than they change."""
        for number in numbers:
            if (status := self.runners[number].status) != self._statuses[number]:
                self._statuses[number] = status
                *flags, oversized, dirty_bytes, due_times = zip(*self._statuses.values(), strict=True)
                self.status = RunnerStatus._make([*map(any, flags), sum(oversized), sum(dirty_bytes), min(due_times)])

    @property
    def is_dirty(self) -> bool:
        """Whether a refresh has anything to do."""
        return bool(self.inbox.changes) or self.status.is_dirty or self.is_backfilling or self.has_pending_purge

    @property
    def is_behind(self) -> bool:
        """Whether the last refresh has left work that waiting would not reduce."""
        return self.is_backfilling or self.status.is_behind or self.status.is_inheriting

    @property
    def is_backfilling(self) -> bool:
        """Whether some of the rows that the table had when the view began are still unread."""
        return self.inbox.backfill is not None

    @property
    def has_pending_purge(self) -> bool:
        """Whether a store may still have an erased id."""
        return bool(self._pending_purges or (self.erasures.pending and self.erasures.list_due_nodes()))

    @property
    def needs_table(self) -> bool:
        """Whether it waits for all changes of the table, in order to read the table again."""
        pending = self.erasures.pending
        return self.status.needs_table or (bool(pending) and any(erasure.needs_table for erasure in pending))

    def list_busy_nodes(self) -> set[int]:
        """Return the numbers of the nodes to which the last refresh has left work."""
        return self._list_unfinished_nodes() | self._pending_purges | self.erasures.list_due_nodes()

    def _list_unfinished_nodes(self) -> set[int]:
        return self._list_dirty_nodes().union(self._scans if self.inbox.has_table_rows else ())

    def _list_dirty_nodes(self) -> set[int]:
        return {number for number, status in self._statuses.items() if status.is_dirty}

    def count_oversized(self) -> int:
        """Return how many rows and groups are left out because they exceed a limit."""
        return self.status.oversized + self.untracked_oversized

    def list_stores(self) -> dict[int, Sequence[Store]]:
        """Return the stores of each node that has any, including the stores of its frozen state."""
        return {number: runner.list_stores() for number, runner in self.runners.items() if runner.stores}

    def state_bytes(self) -> int:
        """Return the size of what every checkpoint copies. Other threads may call it."""
        inline_bytes = sum(store.inline_bytes for stores in self.list_stores().values() for store in stores)
        return self.status.dirty_bytes + inline_bytes

    def take_usage(self) -> dict[int, Usage]:
        """Return what the nodes have done since the last call, by their numbers."""
        usage = dict(self._usage)
        self._usage.clear()
        return usage

    # --- checkpoints

    def state(self) -> State:
        """Return the state, for a checkpoint."""
        state: State = {"limits": np.array(StoredLimits(self.memory_mb, self.untracked_oversized), np.int64)}
        for number, runner in self.runners.items():
            state |= encode_node(number, runner.state())
        state |= with_prefix("erasures", self.erasures.state())
        return self.inbox.state() | state | {"purges": np.array(sorted(self._pending_purges), np.int64)}

    def restore(self, arrays: Arrays) -> None:
        """Take over what `state` has returned."""
        self.inbox.restore(arrays)
        self._pending_purges = set(arrays["purges"].tolist())
        self.erasures.restore(part_of("erasures", arrays))
        limits = StoredLimits(*arrays["limits"].tolist())
        self.untracked_oversized = limits.untracked_oversized
        self.set_memory(limits.memory_mb)
        for number, runner in self.runners.items():
            runner.restore(decode_node(number, arrays))
        self.update_statuses(self.runners)


def identify_sent(exchange: Exchange, changes: pa.Table) -> pa.Table:
    """Return the input of an exchange with the ids that its receivers get."""
    return with_columns(changes, {ID: hash_rows(changes, [ID, *exchange.key])}) if exchange.adds_key_to_ids else changes


def _drop_logical_partitions(rows: pa.Table) -> pa.Table:
    return rows.drop_columns(LOGICAL_PARTITION) if LOGICAL_PARTITION in rows.schema.names else rows


def _list_edges(view: PlannedView) -> list[Edges]:
    numbers = {node: number for number, node in enumerate(view.nodes)}
    edges: dict[Node, Edges] = {}
    for node, number in numbers.items():
        is_receiver = isinstance(node, Exchange | ViewScan)
        sources = (number,) if is_receiver else tuple(numbers[source] for source in node.inputs)
        edges[node] = Edges((TABLE,) if isinstance(node, Scan) else sources, [], [])
        for source in node.inputs:
            (edges[source].exchanges if is_receiver else edges[source].readers).append(number)
    return list(edges.values())


def list_ancestors(view: PlannedView) -> list[frozenset[int]]:
    """Return for each node its own number and the numbers of the nodes that it depends on, back to the nearest exchanges."""
    ancestors: dict[Node, frozenset[int]] = {}
    for number, node in enumerate(view.nodes):
        inputs = () if isinstance(node, Exchange) else node.inputs
        ancestors[node] = frozenset([number]).union(*(ancestors[one] for one in inputs))
    return list(ancestors.values())


def name_results(view: PlannedView, last_changes: pa.Table) -> pa.Table:
    """Return changes of the last node with the columns of the view, and with `PLACE` if its table has that."""
    names = [*(column.name for column in view.columns), *(PLACE for _ in view.place_columns)]
    return last_changes.select([ID, SIGN, *view.outputs, *view.place_columns]).rename_columns([ID, SIGN, *names])


def serialize_for_scan(
    scan: ViewScan, last_changes: pa.Table, logical_partition_columns: Sequence[str] = ()
) -> pa.Buffer:
    """Return the Arrow stream with which a `ViewScan` receives the changes of a view. Its size depends only on the rows."""
    changes = name_results(scan.view, last_changes).select([ID, SIGN, *(scan.fields[one] for one in scan.columns)])
    for column in logical_partition_columns:
        changes = changes.append_column(column, last_changes[column])
    return serialize_taken(changes, np.arange(len(changes)))


def _can_add_passes(passes: list[Refreshed], count: int) -> bool:
    outputs = [changes for one in passes for changes in (one.last_changes, *one.exchanged.values())]
    output_bytes = sum(measure_rows(changes) for changes in outputs if changes is not None)
    return len(passes) + count <= PASSES_PER_REFRESH and output_bytes < OUTPUT_BYTES


def _chain_passes(passes: list[Refreshed]) -> Refreshed:
    """Return the net effect of successive passes."""
    failures = [failure for one in passes for failure in one.failures]
    refreshed = Refreshed(failures=failures, last_changes=chain_results(passes))
    for number in sorted({number for one in passes for number in one.exchanged}):
        if len(changes := chain_changes([one.exchanged[number] for one in passes if number in one.exchanged])):
            refreshed.exchanged[number] = changes
    return refreshed


def chain_results(passes: Sequence[Refreshed]) -> pa.Table | None:
    """Return the net changes of the last node in successive passes or refreshes, if it has any."""
    results = [one.last_changes for one in passes if one.last_changes is not None]
    return result if results and len(result := chain_changes(results)) else None
