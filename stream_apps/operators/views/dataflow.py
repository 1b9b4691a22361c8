"""Passes changes through the nodes of a view that run in one partition. It knows nothing of Kafka."""

from collections.abc import Iterator
from dataclasses import dataclass, field

import pyarrow as pa

from fluvial.engine.snapshots import State, part_of, with_prefix
from fluvial.plan.views.nodes import (
    ID,
    SIGN,
    Accumulate,
    DeltaJoin,
    Exchange,
    Fold,
    Leaders,
    Map,
    Node,
    Recompute,
    Scan,
)
from fluvial.plan.views.planned import PlannedView
from fluvial.stream_apps.operators.protocol import Arrays
from fluvial.stream_apps.operators.views.accumulating import Accumulator
from fluvial.stream_apps.operators.views.cache import ViewResourceError
from fluvial.stream_apps.operators.views.changes import (
    Failure,
    chain_changes,
    consolidate,
    measure_rows,
    numbers_of,
    with_columns,
)
from fluvial.stream_apps.operators.views.erasure import Purges
from fluvial.stream_apps.operators.views.folding import Folder
from fluvial.stream_apps.operators.views.hashing import mix
from fluvial.stream_apps.operators.views.joining import Joiner
from fluvial.stream_apps.operators.views.mapping import Mapper
from fluvial.stream_apps.operators.views.packing import can_wait
from fluvial.stream_apps.operators.views.portions import count_portion_rows
from fluvial.stream_apps.operators.views.ranking import Ranker
from fluvial.stream_apps.operators.views.recomputing import Recomputer
from fluvial.stream_apps.operators.views.segments import Segment, serialize_rows
from fluvial.stream_apps.operators.views.stateful import StatefulNode
from fluvial.stream_apps.operators.views.summaries import Summary
from fluvial.stream_apps.operators.views.tables import StoredTable
from fluvial.stream_apps.operators.views.workspace import MEMORY_HINT, TooManyRowsError, Workspace

# Where the changes of the table arrive. Those of an exchange arrive under its number.
TABLE = -1
# While a node is behind, a refresh runs the nodes again: at most so often, and until it has so much to publish.
PASSES_PER_REFRESH = 8
OUTPUT_BYTES = 8 << 20


@dataclass(slots=True)
class Refreshed:
    """The outcome of a refresh.

    Attributes:
        result: the changes of the view, with the names of its columns. An id has at most one removal and then one addition.
        exchanged: the changes to send, by the number of their exchange.
        purged: the exchanges whose receivers must purge their stores after these changes.
        last_changes: ``result`` with all columns of the last node, under their names in the plan.
    """

    result: pa.Table | None = None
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
        self._workspace = workspace
        own = {number: node for number, node in enumerate(view.nodes) if node.traits.place == place}
        self._mappers = {
            number: Mapper(node, view.types, workspace) for number, node in own.items() if isinstance(node, Map)
        }
        self._table = table
        self._last_readers = {one: node for node in view.nodes for one in node.inputs}
        self.stateful = {
            number: self._open_node(node, partition) for number, node in own.items() if isinstance(node, Recompute)
        }
        self.purges = Purges(view, place)
        #: The changes since the last refresh, and under its number those that a multiplying `Map` has postponed.
        self.inbox: dict[int, list[Segment]] = {}

    def _open_node(self, node: Recompute, partition: int) -> StatefulNode:
        arguments = (self._view.types, self._workspace, partition)
        match node:
            case Fold():
                return Folder(node, *arguments)
            case Accumulate():
                return Accumulator(node, *arguments)
            case Leaders():
                return Ranker(node, *arguments)
            case DeltaJoin():
                return Joiner(node, *arguments)
        return Recomputer(node, *arguments)

    @property
    def is_dirty(self) -> bool:
        """Whether a refresh has anything to do."""
        return bool(self.inbox or self.purges.pending) or any(runner.is_dirty for runner in self.stateful.values())

    @property
    def is_behind(self) -> bool:
        """Whether the last refresh has left work that waiting would not reduce."""
        return any(runner.is_behind() for runner in self.stateful.values())

    def receive(self, channel: int, changes: pa.Buffer) -> None:
        """Keep serialized changes of `TABLE` or of an exchange for the next refresh. No bytes mean a purge."""
        if not changes.size:
            self.purges.pending.add(channel)
            return
        self.inbox.setdefault(channel, []).append(Segment(self._workspace, changes, is_brief=True))

    def refresh(self, *, is_backlog: bool) -> Refreshed:
        """Run all nodes. In a backlog, they postpone the scopes that are expensive in relation to their changes."""
        view = self._view
        packs = self.inbox.get(TABLE) if is_backlog and view.fold_of(self._place) else None
        if packs and can_wait(pa.concat_tables(one.open() for one in packs)):
            return Refreshed()
        arrived = {channel: self._read_inbox(channel) for channel in self.inbox if channel not in self._mappers}
        self.inbox = {channel: segments for channel, segments in self.inbox.items() if channel in self._mappers}
        passes = [self._run_nodes(arrived, is_backlog=is_backlog)]
        # Joined rows are larger than their records, but later nodes often reduce them again.
        while self.is_behind and len(passes) < PASSES_PER_REFRESH and _measure_output(passes) < OUTPUT_BYTES:
            passes.append(self._run_nodes({}, is_backlog=is_backlog))
        refreshed = Refreshed(failures=[failure for one in passes for failure in one.failures])
        for number in sorted({number for one in passes for number in one.exchanged}):
            if len(changes := chain_changes([one.exchanged[number] for one in passes if number in one.exchanged])):
                refreshed.exchanged[number] = changes
        results = [one.last_changes for one in passes if one.last_changes is not None]
        if results and len(result := chain_changes(results)):
            refreshed.last_changes = result
            refreshed.result = _rename(result, list(view.outputs), [column.name for column in view.columns])
        refreshed.purged = self.purges.advance(self.stateful, self.inbox)
        return refreshed

    def _read_inbox(self, channel: int) -> pa.Table:
        changes = pa.concat_tables(segment.open(self._columns_of(channel)) for segment in self.inbox[channel])
        # These find the net effect themselves, and the order of an exchange's changes follows from the log.
        if channel != TABLE and isinstance(self._last_readers.get(self._view.nodes[channel]), DeltaJoin | Accumulate):
            return changes
        return consolidate(changes)

    def _run_nodes(self, arrived: dict[int, pa.Table], *, is_backlog: bool) -> Refreshed:
        """Let each node do one portion. The outcome has neither ``result`` nor ``purged``."""
        view = self._view
        refreshed = Refreshed()
        outputs: dict[Node, pa.Table] = {}
        for number, node in enumerate(view.nodes):
            inputs = [outputs.get(one) for one in node.inputs]
            outputs = {one: changes for one, changes in outputs.items() if self._last_readers[one] is not node}
            if isinstance(node, Exchange) and inputs[0] is not None:
                refreshed.exchanged[number] = inputs[0]
            if node.traits.place != self._place:
                continue
            if isinstance(node, Recompute):
                changes = self._refresh_node(number, inputs, refreshed.failures, is_backlog=is_backlog)
            elif isinstance(node, Exchange):
                changes = arrived.get(number)
            elif isinstance(node, Scan) and view.fold_of(node.table):
                changes = arrived.get(TABLE)
            elif isinstance(node, Scan):
                changes = _rename(arrived[TABLE], list(node.fields.values()), list(node.fields)) if arrived else None
            elif isinstance(node, Map) and node.multiplies:
                changes = self._multiply(number, inputs[0], refreshed.failures)
            elif isinstance(node, Map):
                changes = None if inputs[0] is None else self._mappers[number].apply(inputs[0], refreshed.failures)
            else:
                changes = _unite(inputs)
            if changes is not None and len(changes):
                outputs[node] = changes
        refreshed.last_changes = outputs.get(view.nodes[-1])
        return refreshed

    def _refresh_node(
        self, number: int, inputs: list[pa.Table | None], failures: list[Failure], *, is_backlog: bool
    ) -> pa.Table:
        runner = self.stateful[number]
        changes = runner.refresh(inputs, failures, is_backlog=is_backlog)
        if isinstance(runner, Summary) and runner.needs_input:
            parts = self._read_again(self._view.nodes[number].inputs[0])
            if parts is not None:
                return pa.concat_tables([changes, runner.recompute_stale(parts)])
        return changes

    def _read_again(self, node: Node) -> Iterator[pa.Table] | None:
        """Return all rows that a node has passed on, in parts; None while a join has changes left."""
        number = self._view.nodes.index(node)
        if isinstance(node, Scan):
            assert self._table is not None
            return (_rename(rows, list(node.fields.values()), list(node.fields)) for rows in self._table.store.scan())
        if isinstance(node, Map):
            parts = self._read_again(node.inputs[0])
            # Failures were reported the first time.
            return None if parts is None else (self._mappers[number].apply(rows, []) for rows in parts)
        joiner = self.stateful[number]
        assert isinstance(joiner, Joiner)
        return None if joiner.is_dirty else joiner.read_output()

    def _columns_of(self, channel: int) -> list[str] | None:
        """Return the names of a channel's columns; None for those of the table."""
        if channel == TABLE:
            return None
        node = self._view.nodes[channel]
        return [ID, SIGN, *(node.columns if isinstance(node, Exchange) else node.inputs[0].columns)]

    def _multiply(self, number: int, changes: pa.Table | None, failures: list[Failure]) -> pa.Table | None:
        """Run a `Map` such as ``unnest`` over its oldest changes, until it has produced the rows of one refresh."""
        if changes is not None:
            self.receive(number, serialize_rows(changes.select(self._columns_of(number))))
        queue = self.inbox.pop(number, [])
        outputs: list[pa.Table] = []
        while queue:
            rows = queue[0].open(self._columns_of(number))
            row_bytes = measure_rows(rows) // len(rows)
            most_rows = count_portion_rows(row_bytes)
            if 2 * sum(map(len, outputs)) > most_rows:
                self.inbox[number] = queue
                break
            if len(rows) == 1:
                # Its size may be that of the list which is unnested.
                most_rows = self._workspace.count_fitting_rows(8 * rows.num_columns)
            try:
                outputs.append(self._mappers[number].apply(rows, failures, most_rows))
                del queue[0]
            except TooManyRowsError:
                if len(rows) == 1:
                    raise ViewResourceError(f"one row yields more than {most_rows:,} rows", hint=MEMORY_HINT) from None
                size = -(-len(rows) // 4)
                parts = (rows.slice(first, size) for first in range(0, len(rows), size))
                queue[:1] = [Segment(self._workspace, serialize_rows(part), is_brief=True) for part in parts]
        return consolidate(pa.concat_tables(outputs)) if len(outputs) > 1 else next(iter(outputs), None)

    def state(self) -> State:
        """Return the state, for a checkpoint."""
        state: State = {
            f"inbox.{channel}.{number}": segment.state()
            for channel, segments in self.inbox.items()
            for number, segment in enumerate(segments)
        }
        for number, runner in self.stateful.items():
            state |= with_prefix(f"node{number}", runner.state())
        return state | self.purges.state()

    def restore(self, arrays: Arrays) -> None:
        """Take over what `state` has returned."""
        self.purges.restore(arrays)
        for channel, number in sorted(tuple(map(int, name.split("."))) for name in part_of("inbox", arrays)):
            self.inbox.setdefault(channel, []).append(
                Segment.of_state(self._workspace, arrays[f"inbox.{channel}.{number}"])
            )
        for number, runner in self.stateful.items():
            runner.restore(part_of(f"node{number}", arrays))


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
