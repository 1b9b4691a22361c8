"""The loop that passes changes from node to node.

Erased rows flow on as ordinary removals, which correct every derived row. But a store keeps a removed row until its segments are
merged. So a *purge* follows the removals from node to node, and compacts the stores of each one as soon as it is not dirty.
"""

from collections import defaultdict
from collections.abc import Callable, Container, Iterable, Mapping, Set
from dataclasses import dataclass, field
from functools import partial
from typing import NamedTuple

import numpy as np
import pyarrow as pa

from fluvial.stream_apps.checkpoints.snapshots import State
from fluvial.stream_apps.operators.protocol import Arrays
from fluvial.stream_apps.spare_thread import read_cpu_seconds
from fluvial.stream_apps.usage import Usage
from fluvial.stream_apps.views.dataflow.checkpoint import StoredLimits, decode_node, encode_node
from fluvial.stream_apps.views.nodes.factory import TABLE, list_sources, open_runner
from fluvial.stream_apps.views.nodes.runner import RefreshContext, Rows, Status
from fluvial.stream_apps.views.plan.nodes import ID, SIGN, Node
from fluvial.stream_apps.views.plan.planned import PlannedView
from fluvial.stream_apps.views.plan.readable import trace_output
from fluvial.stream_apps.views.storage.changes import Failure
from fluvial.stream_apps.views.storage.portions import INITIAL_MEMORY_MB
from fluvial.stream_apps.views.storage.workspace import Workspace
from fluvial.stream_apps.views.tables.stored import StoredTable

# Returns the rows that a `ViewScan` has passed on, by its number: `ID`, `SIGN` and its columns in order, under any names.
ReadScanned = Callable[[int], Iterable[pa.Table]]


@dataclass(frozen=True, slots=True)
class RefreshRequest:
    """The circumstances of one refresh."""

    is_backlog: bool  # whether nodes postpone the scopes that are expensive in relation to their changes
    open_channels: Set[int] = frozenset()  # those on which further changes may arrive before the epoch ends
    table: StoredTable | None = None  # as of the last received change,
    is_table_ahead: bool = False  # unless it has changes that still wait
    halves_subqueries: bool = False  # see `FailureIsolator.run`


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


class Edges(NamedTuple):
    """The neighbours of a node, by their numbers."""

    sources: tuple[int, ...]  # see `list_sources`
    readers: list[int]  # the nodes that take its output in the same pass
    exchanges: list[int]  # those that send its output


class NodeGraph:
    """The runners of a view's nodes in one partition, by the numbers of the nodes.

    Attributes:
        statuses: that of each runner. Whoever changes a runner calls `update_statuses`.
        status: that of all runners together.
        pending_purges: the nodes that purges have reached.
        memory_mb: the limit that decides which groups are too large. Only marks change it, so it follows from the log.
    """

    def __init__(
        self, view: PlannedView, place: str, partition: int, workspace: Workspace, *, is_append_only: bool = False
    ) -> None:
        self._view = view
        self._workspace = workspace
        self.runners = {
            number: open_runner(view, node, workspace, partition, is_append_only=is_append_only)
            for number, node in enumerate(view.nodes)
            if node.traits.place == place
        }
        self.edges = {number: edges for number, edges in enumerate(_list_edges(view)) if number in self.runners}
        self.scans = [number for number, edges in self.edges.items() if TABLE in edges.sources]
        self._last_readers = {source: number for number, edges in self.edges.items() for source in edges.sources}
        self.pending_purges: set[int] = set()
        self.memory_mb = INITIAL_MEMORY_MB
        self.untracked_oversized = 0
        self.usage = defaultdict[int, Usage](Usage)
        self.status = Status()
        self.statuses = dict.fromkeys(self.runners, self.status)
        self.update_statuses(self.runners)

    def update_statuses(self, numbers: Iterable[int]) -> None:
        """Note the statuses of some runners. They are read far more often than they change."""
        for number in numbers:
            if (status := self.runners[number].status) != self.statuses[number]:
                self.statuses[number] = status
                *flags, oversized, dirty_bytes, due_times = zip(*self.statuses.values(), strict=True)
                self.status = Status._make([*map(any, flags), sum(oversized), sum(dirty_bytes), min(due_times)])

    def list_dirty_nodes(self) -> set[int]:
        """Return the nodes that have work left."""
        return {number for number, status in self.statuses.items() if status.is_dirty}

    def set_memory(self, memory_mb: int) -> None:
        """Apply the memory limit of a mark."""
        self.memory_mb = memory_mb
        for runner in self.runners.values():
            runner.set_memory(memory_mb)
        self.update_statuses(self.runners)

    def run(self, arrived: Mapping[int, pa.Table], request: RefreshRequest, urgent: Node | None = None) -> Refreshed:
        """Make one pass, in which each node with changes or work does a portion. An urgent node may not wait for more."""
        refreshed = Refreshed()
        failures = refreshed.failures
        context = RefreshContext(
            request.is_backlog,
            request.halves_subqueries,
            request.table,
            failures,
            can_wait=lambda node: node is not urgent and self._can_wait(request, node),
            read_input=partial(self._read_input, request),
        )
        changes = {channel: rows for channel, rows in arrived.items() if len(rows)}
        for number, edges in self.edges.items():
            if changes.keys().isdisjoint(edges.sources) and not self.statuses[number].is_dirty:
                continue
            inputs = [changes.get(source) for source in edges.sources]
            for source in edges.sources:
                if self._last_readers[source] == number:  # free the memory early
                    changes.pop(source, None)
            runner = self.runners[number]
            earlier_failures = len(failures)
            started = read_cpu_seconds()
            output = runner.refresh(inputs, context)
            self.usage[number].cpu_seconds += read_cpu_seconds() - started
            self.update_statuses([number])
            if not runner.traits.tracks_oversized:
                self.untracked_oversized += sum(failure.is_oversized for failure in failures[earlier_failures:])
            if output is not None and len(output):
                self.usage[number].changed_rows += len(output)
                changes[number] = output
                refreshed.exchanged |= dict.fromkeys(edges.exchanges, output)
        refreshed.last_changes = changes.get(len(self._view.nodes) - 1)
        return refreshed

    def _can_wait(self, request: RefreshRequest, node: Node) -> bool:
        if self.pending_purges or self.status.needs_table:
            return False
        unfinished = {*self.list_dirty_nodes(), *request.open_channels}
        if TABLE in unfinished:
            unfinished.update(self.scans)
        number = self._view.nodes.index(node)
        return not unfinished.isdisjoint(list_ancestors(self._view)[number] - {number})

    def _read_input(self, request: RefreshRequest, node: Node) -> Rows | None:
        [source] = node.inputs
        unfinished = self.list_dirty_nodes().union(self.scans if request.is_table_ahead else ())
        if not unfinished.isdisjoint(map(self._view.nodes.index, trace_output(source))):
            return None
        return self.read_output(self._view.nodes.index(source), request.table, None)

    def read_output(self, number: int, table: StoredTable | None, read_scanned: ReadScanned | None) -> Rows:
        """Return all rows that a node has passed on."""

        def read_source(source: int) -> Rows:
            if source == TABLE:
                assert table is not None
                yield from table.scan()
            elif source == number:
                node = self._view.nodes[number]
                assert not node.inputs, "the rows of an exchange are not stored"
                assert read_scanned is not None
                yield from (rows.rename_columns([ID, SIGN, *node.columns]) for rows in read_scanned(number))
            else:
                yield from self.read_output(source, table, read_scanned)

        return filter(len, self.runners[number].read_output(list(map(read_source, self.edges[number].sources))))

    def advance_purges(self, unfinished: Container[int]) -> list[int]:
        """Compact what a refresh has left clean, and return the exchanges through which purges continue."""
        exchanges = []
        for number, runner in self.runners.items():
            runner.forget_keys()
            if number in self.pending_purges and number not in unfinished:
                for store in runner.stores:
                    store.purge()
                self.pending_purges.remove(number)
                self.pending_purges.update(self.edges[number].readers)
                exchanges += self.edges[number].exchanges
        return sorted(exchanges)

    def state(self) -> State:
        """Return the state, for a checkpoint."""
        state: State = {"limits": np.array(StoredLimits(self.memory_mb, self.untracked_oversized), np.int64)}
        for number, runner in self.runners.items():
            state |= encode_node(number, runner.state())
        return state | {"purges": np.array(sorted(self.pending_purges), np.int64)}

    def restore(self, arrays: Arrays) -> None:
        """Take over what `state` has returned."""
        self.pending_purges = set(arrays["purges"].tolist())
        limits = StoredLimits(*arrays["limits"].tolist())
        self.untracked_oversized = limits.untracked_oversized
        self.set_memory(limits.memory_mb)
        for number, runner in self.runners.items():
            runner.restore(decode_node(number, arrays))
        self.update_statuses(self.runners)


def _list_edges(view: PlannedView) -> list[Edges]:
    edges = {node: Edges(list_sources(view, node), [], []) for node in view.nodes}
    for number, node in enumerate(view.nodes):
        is_receiver = number in edges[node].sources
        for source in node.inputs:
            (edges[source].exchanges if is_receiver else edges[source].readers).append(number)
    return list(edges.values())


def list_ancestors(view: PlannedView) -> list[frozenset[int]]:
    """Return for each node its own number, and those of the nodes that it depends on, as far as the nearest exchanges."""
    ancestors = [frozenset([number]) for number in range(len(view.nodes))]
    for number, edges in enumerate(_list_edges(view)):
        for reader in edges.readers:
            ancestors[reader] |= ancestors[number]
    return ancestors
