"""Passes changes through the nodes of a view that run in one partition. It knows nothing of Kafka."""

from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence, Set
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import chain

import numpy as np
import pyarrow as pa

from fluvial.stream_apps.checkpoints.snapshots import State, part_of, with_prefix
from fluvial.stream_apps.operators.protocol import Arrays
from fluvial.stream_apps.spare_thread import read_cpu_seconds, run_both
from fluvial.stream_apps.usage import Usage
from fluvial.stream_apps.views.dataflow.backfill import Backfill, UnorderedBackfill
from fluvial.stream_apps.views.dataflow.purges import Purges
from fluvial.stream_apps.views.nodes.accumulating import Accumulator
from fluvial.stream_apps.views.nodes.backlog_sorting import BacklogSorter, Inputs, PackSorter, can_sort
from fluvial.stream_apps.views.nodes.clock_filtering import ClockFilterRunner
from fluvial.stream_apps.views.nodes.folding import Folder
from fluvial.stream_apps.views.nodes.joining import Joiner
from fluvial.stream_apps.views.nodes.map_queue import MapQueue
from fluvial.stream_apps.views.nodes.mapping import Mapper
from fluvial.stream_apps.views.nodes.merging import Merger
from fluvial.stream_apps.views.nodes.outer_joining import OuterJoiner
from fluvial.stream_apps.views.nodes.ranking import Ranker
from fluvial.stream_apps.views.nodes.recomputing import Recomputer
from fluvial.stream_apps.views.nodes.reducing import Reducer
from fluvial.stream_apps.views.nodes.remembering import RememberingMapper
from fluvial.stream_apps.views.nodes.running import RunningRecomputer
from fluvial.stream_apps.views.nodes.stateful import StatefulNode
from fluvial.stream_apps.views.nodes.summaries import Summary
from fluvial.stream_apps.views.nodes.top_n import TopRecomputer
from fluvial.stream_apps.views.plan.nodes import (
    ID,
    SIGN,
    Accumulate,
    ClockFilter,
    DeltaJoin,
    Distinct,
    Exchange,
    Fold,
    Leaders,
    Map,
    Merge,
    Node,
    OuterJoin,
    Recompute,
    Reduce,
    RunningWindow,
    Scan,
    TopN,
    ViewScan,
    find_functions,
)
from fluvial.stream_apps.views.plan.planned import PlannedView
from fluvial.stream_apps.views.results.layout import PLACE
from fluvial.stream_apps.views.storage.changes import (
    Failure,
    chain_changes,
    consolidate,
    has_removals,
    measure_rows,
    numbers_of,
    take_rows,
    with_columns,
)
from fluvial.stream_apps.views.storage.hashing import mix
from fluvial.stream_apps.views.storage.portions import INITIAL_MEMORY_MB, can_grow
from fluvial.stream_apps.views.storage.segments import Segment, serialize_rows
from fluvial.stream_apps.views.storage.store import Store
from fluvial.stream_apps.views.storage.workspace import Workspace
from fluvial.stream_apps.views.tables.packing import Packer, can_wait, open_projection
from fluvial.stream_apps.views.tables.projection import Projection
from fluvial.stream_apps.views.tables.stored import StoredTable

# Where the changes of the table arrive. Those of an exchange or another view arrive under the number of their node.
TABLE = -1
# While a node is behind, a refresh runs the nodes again: at most so often, and until it has so much to publish.
PASSES_PER_REFRESH = 8
OUTPUT_BYTES = 8 << 20
_RUNNERS: Mapping[type[Node], Callable[..., StatefulNode]] = {
    Accumulate: Accumulator,
    ClockFilter: ClockFilterRunner,
    DeltaJoin: Joiner,
    Distinct: Accumulator,
    Fold: Folder,
    Leaders: Ranker,
    Merge: Merger,
    OuterJoin: OuterJoiner,
    Reduce: Reducer,
    RunningWindow: RunningRecomputer,
    TopN: TopRecomputer,
}


@dataclass(slots=True)
class Refreshed:
    """The outcome of a refresh.

    Attributes:
        exchanged: the changes to send, by the number of their exchange.
        purged: the exchanges whose receivers must purge their stores after these changes.
        last_changes: those of the last node. An id has at most one removal and then one addition.
    """

    exchanged: dict[int, pa.Table] = field(default_factory=dict)
    failures: list[Failure] = field(default_factory=list)
    purged: list[int] = field(default_factory=list)
    last_changes: pa.Table | None = None


class Dataflow:
    """The nodes of one place. Its output follows from the changes, and from where the refreshes are between them."""

    def __init__(
        self, view: PlannedView, place: str, partition: int, workspace: Workspace, table: StoredTable | None
    ) -> None:
        self._view = view
        self._place = place
        self.partition = partition
        self._workspace = workspace
        own = {number: node for number, node in enumerate(view.nodes) if node.traits.place == place}
        maps = {number: node for number, node in own.items() if isinstance(node, Map)}
        mappers = {number: self._open_mapper(node) for number, node in maps.items()}
        self._maps = {number: MapQueue(node, mappers[number], workspace) for number, node in maps.items()}
        self._remembering = {number: one for number, one in mappers.items() if isinstance(one, RememberingMapper)}
        #: The table as of the last received change.
        self.table = table
        #: Whether that is no longer so, because changes wait for a later epoch.
        self.is_table_ahead = False
        self.projection = Projection(()) if table is None else open_projection(view, place)
        self.backfill: Backfill | None = None
        self._scans = [number for number, node in own.items() if isinstance(node, Scan)]
        self._readers = defaultdict[Node, list[Node]](list)
        for node in view.nodes:
            for source in node.inputs:
                self._readers[source].append(node)
        self.stateful = {
            number: _RUNNERS.get(type(node), Recomputer)(node, view.types, workspace, partition)
            for number, node in own.items()
            if isinstance(node, Recompute)
        }
        self._sorters = {
            number: self._open_sorter(node)
            for number, node in own.items()
            if isinstance(node, Recompute) and can_sort(node, view.types)
        }
        for store in (store for number in self._sorters for store in self.stateful[number].stores):
            store.expect_sorted_writes()
        # Those of the present refresh.
        self._open_channels: Set[int] = frozenset()
        # Their output is usually much smaller than their input, and their time is predictable.
        self._only_aggregates = (
            bool(self.stateful)
            and not self._remembering
            and all(isinstance(runner, Accumulator | Folder | Reducer) for runner in self.stateful.values())
        )
        self.purges = Purges(view, place)
        #: The changes since the last refresh.
        self.inbox: dict[int, list[Segment]] = {}
        #: The limit that decides which groups are too large. Only marks change it, so it follows from the log.
        self.memory_mb = INITIAL_MEMORY_MB
        self._recomputers = [runner for runner in self.stateful.values() if isinstance(runner, Recomputer)]
        self.isolators = [runner.isolator for runner in self._recomputers]
        self.clock_filters = [runner for runner in self.stateful.values() if isinstance(runner, ClockFilterRunner)]
        # The oversized rows of nodes that do not notice when such a row is removed.
        self._untracked_oversized = 0
        #: What its nodes have done, by their numbers, until a view records it.
        self.unrecorded_usage = defaultdict[int, Usage](Usage)

    def _open_mapper(self, node: Map) -> Mapper:
        return (RememberingMapper if find_functions(node) else Mapper)(node, self._view.types, self._workspace)

    def _open_sorter(self, node: Recompute) -> BacklogSorter:
        if isinstance(node, Fold) and isinstance(self.projection, Packer):
            return PackSorter(node, self._view.types, self._workspace, self.projection)
        return BacklogSorter(node, self._view.types, self._workspace)

    @property
    def stores(self) -> dict[int, Sequence[Store]]:
        """Those of its nodes, by their numbers."""
        stores = {number: runner.stores for number, runner in self.stateful.items()}
        stores |= {number: [*stores[number], *sorter.stores] for number, sorter in self._sorters.items()}
        return stores | {number: [mapper.store] for number, mapper in self._remembering.items()}

    @property
    def reads_table(self) -> bool:
        """Whether a node needs the table's rows. Otherwise, the view only reads them through other views."""
        return bool(self._scans)

    @property
    def is_dirty(self) -> bool:
        """Whether a refresh has anything to do."""
        has_changes = bool(self.inbox or self.backfill or self.purges.pending or self._postponed)
        return has_changes or any(map(self._has_work, self.stateful))

    @property
    def is_sorting(self) -> bool:
        """Whether the input of a node waits on disk."""
        return any(sorter.has_changes for sorter in self._sorters.values())

    def _has_work(self, number: int) -> bool:
        """Return whether a stateful node has left work for a later refresh."""
        return self.stateful[number].is_dirty or self._has_sorted_input(number)

    def _has_sorted_input(self, number: int) -> bool:
        return number in self._sorters and self._sorters[number].has_changes

    @property
    def is_behind(self) -> bool:
        """Whether the last refresh has left work that waiting would not reduce."""
        return self.backfill is not None or self._has_nodes_behind

    @property
    def _has_nodes_behind(self) -> bool:
        is_draining = any(sorter.is_draining for sorter in self._sorters.values())
        return is_draining or any(runner.is_behind() for runner in self.stateful.values())

    @property
    def _postponed(self) -> dict[int, list[Segment]]:
        return {number: queue.waiting for number, queue in self._maps.items() if queue.waiting}

    @property
    def _unfinished_scans(self) -> list[int]:
        return self._scans if self.backfill or TABLE in self.inbox else []

    @property
    def _unfinished_nodes(self) -> list[int]:
        """The nodes that have work left without being dirty themselves."""
        return [*self._postponed, *self._unfinished_scans]

    @property
    def needs_memory(self) -> bool:
        """Whether it leaves out groups that a higher memory limit may bring back."""
        return any(len(runner.oversized) for runner in self._recomputers)

    @property
    def needs_table(self) -> bool:
        """Whether a node waits until it can read its input again."""
        return any(isinstance(runner, Summary) and runner.needs_input for runner in self.stateful.values())

    def list_busy_nodes(self) -> set[int]:
        """Return the numbers of the nodes to which the last refresh has left work."""
        return {*filter(self._has_work, self.stateful), *self.purges.pending, *self._unfinished_nodes}

    def count_oversized(self) -> int:
        """Return how many rows and groups are left out because they exceed a limit."""
        rows = sum(len(queue.oversized_ids) for queue in self._maps.values())
        groups = sum(len(runner.oversized) for runner in self._recomputers)
        return rows + groups + self._untracked_oversized

    def set_clock(self, time_ms: int) -> None:
        """Set the value of ``now()``."""
        for runner in self.clock_filters:
            runner.target_ms = time_ms

    def set_memory(self, memory_mb: int) -> None:
        """Apply the memory limit of a mark."""
        self.memory_mb = memory_mb
        for runner in self.stateful.values():
            if isinstance(runner, Recomputer | Ranker):
                runner.set_memory(memory_mb)

    def begin_with(self, table: StoredTable) -> None:
        """Make the rows of a table the first input. It must not have received anything."""
        self.table = table
        self.backfill = self._open_backfill(table)

    def _open_backfill(self, table: StoredTable) -> Backfill:
        # Other nodes sort their input themselves, or only their rounding depends on its order.
        needs_order = any(isinstance(runner, Folder | Reducer) for runner in self.stateful.values())
        kind = UnorderedBackfill if self._view.batches_backlogs and not needs_order else Backfill
        return kind(table.fork(), self.projection)

    def receive_rows(self, changes: pa.Table) -> None:
        """Keep changes of the table for the next refresh."""
        if len(changes):
            self.receive(TABLE, serialize_rows(self.projection.project(changes)))

    def serialize_erasure(self, removals: pa.Table) -> Iterator[pa.Buffer]:
        """Yield what to `receive` for rows that were erased from the table: their removal, and then a purge."""
        assert self.table is not None
        if len(removals):
            yield serialize_rows(self.projection.project_erasure(removals, self.table))
        yield pa.py_buffer(b"")

    def receive(self, channel: int, changes: pa.Buffer) -> None:
        """Keep serialized changes of `TABLE` or of an exchange for the next refresh. No bytes mean a purge."""
        self.admit(channel, Segment(self._workspace, changes, is_brief=True) if changes.size else None)

    def admit(self, channel: int, changes: Segment | None) -> None:
        """Like `receive`, for changes that have waited. None is a purge."""
        if changes is not None:
            self.inbox.setdefault(channel, []).append(changes)
        elif channel == TABLE:
            self.purges.begin_at_table()
        else:
            self.purges.pending.add(channel)

    def refresh(self, *, is_backlog: bool, open_channels: Set[int] = frozenset()) -> Refreshed:
        """Run all nodes.

        Args:
            is_backlog: whether they postpone the scopes that are expensive in relation to their changes.
            open_channels: those on which further changes may arrive before the epoch ends.
        """
        view = self._view
        self._open_channels = open_channels
        passes: list[Refreshed] = []
        if self.backfill is not None:
            arrived = _as_arrived(self.backfill.take_portion())
            while view.batches_backlogs and self.backfill.unread_parts and self._can_take_more(passes):
                compute = partial(self._run_nodes, arrived, is_backlog=True)
                refreshed, portion = run_both(compute, self.backfill.take_portion)
                passes.append(refreshed)
                arrived = _as_arrived(portion)
            if self.backfill.unread_parts:
                is_backlog = True
            else:
                self.backfill = None
        elif is_backlog and TABLE in self.inbox and self._can_collect_more():
            return Refreshed()
        elif sorter := self._find_sorter_before_erasure():
            sorter.begin_draining()
            arrived = {}
        else:
            arrived = {channel: self._read_inbox(channel) for channel in self.inbox}
            self.inbox = {}
        passes.append(self._run_nodes(arrived, is_backlog=is_backlog))
        # Joined rows are larger than their records, but later nodes often reduce them again.
        while self._has_nodes_behind and len(passes) < PASSES_PER_REFRESH and _measure_output(passes) < OUTPUT_BYTES:
            passes.append(self._run_nodes({}, is_backlog=is_backlog))
        failures = [failure for one in passes for failure in one.failures]
        refreshed = Refreshed(failures=self._add_keys(failures, arrived.get(TABLE)))
        for number in sorted({number for one in passes for number in one.exchanged}):
            if len(changes := chain_changes([one.exchanged[number] for one in passes if number in one.exchanged])):
                refreshed.exchanged[number] = changes
        results = [one.last_changes for one in passes if one.last_changes is not None]
        if results and len(result := chain_changes(results)):
            refreshed.last_changes = result
        if self.purges.pending:
            for node_sorter in self._sorters.values():
                node_sorter.forget_scopes()
            dirty = filter(self._has_work, self.stateful)
            refreshed.purged = self.purges.advance(self.stores, [*dirty, *self._unfinished_nodes])
        return refreshed

    def _find_sorter_before_erasure(self) -> PackSorter | None:
        """Return the sorter whose packs must be folded before the inbox can be read, if there is one."""
        for sorter in self._sorters.values():
            if isinstance(sorter, PackSorter) and sorter.has_changes and TABLE in self.inbox:
                return sorter if has_removals(self._open_table_inbox()) else None
        return None

    def _can_collect_more(self) -> bool:
        """Return whether a backlog should add to the inbox first. The columns that a view reads are often a small part."""
        if self._view.fold_of(self._place):
            return can_wait(self._open_table_inbox())
        if not self._view.batches_backlogs or not self.stateful or self._postponed or self._has_nodes_behind:
            return False
        if self._view.tables[self._place].primary_key:
            return False
        changes = self._open_table_inbox()
        return can_grow(len(changes), measure_rows(changes))

    def _can_take_more(self, passes: list[Refreshed]) -> bool:
        """Return whether a backfill should read a further portion while the nodes work on the present one."""
        if not self._only_aggregates or self._postponed:
            return False
        return len(passes) + 1 < PASSES_PER_REFRESH and _measure_output(passes) < OUTPUT_BYTES

    def _add_keys(self, failures: list[Failure], table_changes: pa.Table | None) -> list[Failure]:
        """Name the oversized rows of the table by their keys, which a node lacks if the query does not read them."""
        row_ids = {failure.table_row_id for failure in failures if failure.table_row_id is not None}
        if not row_ids or self.table is None or self._view.fold_of(self._place):
            return failures
        declared = self.table.declared
        names = [name for name in dict.fromkeys((declared.key, *declared.primary_key)) if name]
        keys: dict[int | None, dict[str, str | None]] = {}
        # The store is only read for a row that has waited since an earlier refresh.
        for rows in chain([] if table_changes is None else [table_changes], self.table.scan()):
            for row in take_rows(rows.select([ID, *names]), np.isin(numbers_of(rows, ID), list(row_ids))).to_pylist():
                keys[row[ID]] = {name: None if row[name] is None else str(row[name]) for name in names}
            if len(keys) == len(row_ids):
                break
        return [replace(one, values={**keys.get(one.table_row_id, {}), **one.values}) for one in failures]

    def _open_table_inbox(self) -> pa.Table:
        return pa.concat_tables(segment.open().select(self.projection.names) for segment in self.inbox[TABLE])

    def _read_inbox(self, channel: int) -> pa.Table:
        if channel == TABLE:
            return self.projection.consolidate(self._open_table_inbox())
        names = [ID, SIGN, *self._view.nodes[channel].columns]
        changes = pa.concat_tables(segment.open(names) for segment in self.inbox[channel])
        # These find the net effect themselves, and the order of an exchange's changes follows from the log.
        readers = self._readers[self._view.nodes[channel]]
        if readers and all(isinstance(reader, DeltaJoin | Accumulate) for reader in readers):
            return changes
        return consolidate(changes)

    def _run_nodes(self, arrived: dict[int, pa.Table], *, is_backlog: bool) -> Refreshed:
        """Let each node do one portion. The outcome lacks ``purged``."""
        view = self._view
        refreshed = Refreshed()
        outputs: dict[Node, pa.Table] = {}
        for number, node in enumerate(view.nodes):
            inputs = [outputs.get(one) for one in node.inputs]
            outputs = {one: changes for one, changes in outputs.items() if self._readers[one][-1] is not node}
            if isinstance(node, Exchange) and inputs[0] is not None:
                refreshed.exchanged[number] = inputs[0]
            if node.traits.place != self._place:
                continue
            started = read_cpu_seconds()
            if isinstance(node, Recompute):
                changes = self._refresh_node(number, inputs, refreshed.failures, is_backlog=is_backlog)
            elif isinstance(node, Exchange | ViewScan):
                changes = arrived.get(number)
            elif isinstance(node, Scan) and view.fold_of(node.table):
                changes = arrived.get(TABLE)
            elif isinstance(node, Scan):
                changes = (
                    _rename(arrived[TABLE], list(node.fields.values()), list(node.fields)) if TABLE in arrived else None
                )
            elif isinstance(node, Map):
                changes = self._maps[number].refresh(inputs[0], refreshed.failures)
            else:
                changes = _unite(inputs)
            usage = self.unrecorded_usage[number]
            usage.cpu_seconds += read_cpu_seconds() - started
            if changes is not None and len(changes):
                usage.changed_rows += len(changes)
                outputs[node] = changes
        refreshed.last_changes = outputs.get(view.nodes[-1])
        return refreshed

    def _refresh_node(
        self, number: int, inputs: list[pa.Table | None], failures: list[Failure], *, is_backlog: bool
    ) -> pa.Table | None:
        runner = self.stateful[number]
        if self._should_sort(number, inputs):
            inputs = self._sort_inputs(number, inputs)
            is_backlog = False  # waiting would add nothing to the scopes of a portion
        if all(changes is None for changes in inputs) and not runner.is_dirty:
            return None
        earlier_failures = len(failures)
        changes = runner.refresh(inputs, failures, is_backlog=is_backlog)
        if isinstance(runner, Summary) and runner.needs_input and not self._has_sorted_input(number):
            parts = self._read_again(self._view.nodes[number].inputs[0])
            if parts is not None:
                changes = pa.concat_tables([changes, runner.recompute_stale(parts, failures)])
        if isinstance(runner, Folder | Joiner | Ranker):
            self._untracked_oversized += sum(failure.is_oversized for failure in failures[earlier_failures:])
        return changes

    def _should_sort(self, number: int, inputs: Inputs) -> bool:
        if (sorter := self._sorters.get(number)) is None:
            return False
        return sorter.has_changes or (sorter.is_worth_sorting(inputs) and self._can_wait(number))

    def _sort_inputs(self, number: int, inputs: Inputs) -> Inputs:
        """Let the changes for a node wait, and return the sorted ones that are due."""
        sorter = self._sorters[number]
        sorter.add(inputs)
        if not self._can_wait(number):
            sorter.begin_draining()
        if sorter.is_draining and not self.stateful[number].is_behind():
            return sorter.take_portion()
        return [None] * len(inputs)

    def _can_wait(self, number: int) -> bool:
        """Return whether a node may get more input in this epoch, and no erasure waits for it."""
        if self.purges.pending or self.needs_table:
            return False
        unfinished = {*self.list_busy_nodes(), *self._open_channels}
        if TABLE in unfinished:
            unfinished.update(self._scans)
        return not unfinished.isdisjoint(list_ancestors(self._view)[number] - {number})

    def _read_again(self, node: Node) -> Iterator[pa.Table] | None:
        """Return all rows that a node has passed on, in parts; None while a node has changes left."""
        number = self._view.nodes.index(node)
        if isinstance(node, Scan):
            assert self.table is not None
            if self._unfinished_scans or self.is_table_ahead:
                return None
            return (_rename(rows, list(node.fields.values()), list(node.fields)) for rows in self.table.scan())
        if isinstance(node, Map):
            parts = self._read_again(node.inputs[0])
            queue = self._maps[number]
            return None if parts is None or queue.waiting else queue.map_again(parts)
        joiner = self.stateful[number]
        assert isinstance(joiner, Joiner)
        return None if self._has_work(number) else joiner.read_output()

    def read_output(self, node: Node, max_bytes: int) -> Iterator[pa.Table] | None:
        """Return all rows that a node has passed on, in parts; None unless a store of at most this size has them."""
        number = self._view.nodes.index(node)
        if isinstance(node, Map):
            parts = self.read_output(node.inputs[0], max_bytes)
            queue = self._maps[number]
            return None if parts is None or queue.waiting else queue.map_again(parts)
        runner = self.stateful.get(number)
        if not isinstance(runner, Recomputer | Summary):
            return None
        output = runner.stores[-1]
        if output.size_bytes > max_bytes:
            return None
        return (rows.select([ID, SIGN, *node.columns]) for rows in output.scan())

    def state(self) -> State:
        """Return the state, for a checkpoint."""
        state: State = {
            f"inbox.{channel}.{number}": segment.state()
            for channel, segments in (self.inbox | self._postponed).items()
            for number, segment in enumerate(segments)
        }
        state["limits"] = np.array([self.memory_mb, self._untracked_oversized], np.int64)
        for number, queue in self._maps.items():
            if queue.oversized_ids:
                state[f"oversized.{number}"] = np.array(sorted(queue.oversized_ids), np.int64)
        for number, runner in self.stateful.items():
            state |= with_prefix(f"node{number}", runner.state())
        for number, sorter in self._sorters.items():
            state |= with_prefix(f"sorter{number}", sorter.state())
        for number, mapper in self._remembering.items():
            state |= with_prefix(f"answers{number}", mapper.state())
        if self.backfill is not None:
            state |= with_prefix("backfill", self.backfill.state())
        return state | self.purges.state()

    def restore(self, arrays: Arrays) -> None:
        """Take over what `state` has returned."""
        self.purges.restore(arrays)
        if backfill_arrays := part_of("backfill", arrays):
            assert self.table is not None
            self.backfill = self._open_backfill(self.table)
            self.backfill.restore(backfill_arrays)
        for channel, number in sorted(tuple(map(int, name.split("."))) for name in part_of("inbox", arrays)):
            segments = self._maps[channel].waiting if channel in self._maps else self.inbox.setdefault(channel, [])
            segments.append(Segment.of_state(self._workspace, arrays[f"inbox.{channel}.{number}"]))
        for name, row_ids in part_of("oversized", arrays).items():
            self._maps[int(name)].oversized_ids = set(row_ids.tolist())
        memory_mb = self._workspace.memory_bytes >> 20
        if "limits" in arrays:  # checkpoints of 0.3 lack them
            memory_mb, self._untracked_oversized = arrays["limits"].tolist()
        self.set_memory(memory_mb)
        for number, runner in self.stateful.items():
            runner.restore(part_of(f"node{number}", arrays))
        for number, sorter in self._sorters.items():
            sorter.restore(part_of(f"sorter{number}", arrays))
        for number, mapper in self._remembering.items():
            mapper.restore(part_of(f"answers{number}", arrays))


def list_ancestors(view: PlannedView) -> list[frozenset[int]]:
    """Return for each node its own number, and those of the nodes that it depends on, as far as the nearest exchanges."""
    ancestors: dict[Node, frozenset[int]] = {}
    for number, node in enumerate(view.nodes):
        inputs = () if isinstance(node, Exchange) else node.inputs
        ancestors[node] = frozenset([number]).union(*(ancestors[one] for one in inputs))
    return list(ancestors.values())


def name_results(view: PlannedView, last_changes: pa.Table) -> pa.Table:
    """Return changes of the last node with the columns of the view, and with `PLACE` if its table has that."""
    names = [*(column.name for column in view.columns), *(PLACE for _ in view.place_columns)]
    return _rename(last_changes, [*view.outputs, *view.place_columns], names)


def serialize_for_scan(scan: ViewScan, last_changes: pa.Table) -> pa.Buffer:
    """Return what a reader must `Dataflow.receive` for changes of a view. Its size follows from the rows alone."""
    changes = name_results(scan.view, last_changes).select([ID, SIGN, *(scan.fields[one] for one in scan.columns)])
    return serialize_rows(changes.combine_chunks().take(np.arange(len(changes))))


def _as_arrived(portion: pa.Table | None) -> dict[int, pa.Table]:
    return {} if portion is None else {TABLE: portion}


def _measure_output(passes: list[Refreshed]) -> int:
    outputs = [changes for one in passes for changes in (one.last_changes, *one.exchanged.values())]
    return sum(measure_rows(changes) for changes in outputs if changes is not None)


def _rename(changes: pa.Table, old_names: list[str], new_names: list[str]) -> pa.Table:
    return changes.select([ID, SIGN, *old_names]).rename_columns([ID, SIGN, *new_names])


def _unite(inputs: list[pa.Table | None]) -> pa.Table | None:
    # Two inputs may read the same rows.
    parts = [
        with_columns(rows, {ID: mix(numbers_of(rows, ID), number)})
        for number, rows in enumerate(inputs)
        if rows is not None
    ]
    return pa.concat_tables(parts) if parts else None
