"""Passes changes through the nodes of a view that run in one partition. It knows nothing of Kafka."""

from dataclasses import dataclass, field

import pyarrow as pa

from fluvial.engine.snapshots import State, part_of, with_prefix
from fluvial.plan.views.nodes import ID, SIGN, Exchange, Fold, Map, Node, Recompute, Scan
from fluvial.plan.views.planned import PlannedView
from fluvial.stream_apps.operators.protocol import Arrays
from fluvial.stream_apps.operators.views.cache import ViewResourceError
from fluvial.stream_apps.operators.views.changes import Failure, consolidate, measure_rows, numbers_of, with_columns
from fluvial.stream_apps.operators.views.erasure import Purges
from fluvial.stream_apps.operators.views.folding import Folder
from fluvial.stream_apps.operators.views.hashing import mix
from fluvial.stream_apps.operators.views.mapping import Mapper
from fluvial.stream_apps.operators.views.packing import can_wait
from fluvial.stream_apps.operators.views.portions import count_portion_rows
from fluvial.stream_apps.operators.views.recomputing import Recomputer
from fluvial.stream_apps.operators.views.segments import Segment, serialize_rows
from fluvial.stream_apps.operators.views.workspace import MEMORY_HINT, TooManyRowsError, Workspace

# Where the changes of the table arrive. Those of an exchange arrive under its number.
TABLE = -1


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

    def __init__(self, view: PlannedView, place: str, partition: int, workspace: Workspace) -> None:
        self._view = view
        self._place = place
        self._workspace = workspace
        own = {number: node for number, node in enumerate(view.nodes) if node.traits.place == place}
        self._mappers = {
            number: Mapper(node, view.types, workspace) for number, node in own.items() if isinstance(node, Map)
        }
        self.recomputers = {
            number: Folder(node, view.types, workspace, partition)
            if isinstance(node, Fold)
            else Recomputer(node, view.types, workspace, partition)
            for number, node in own.items()
            if isinstance(node, Recompute)
        }
        self.purges = Purges(view, place)
        #: The changes since the last refresh, and under its number those that a multiplying `Map` has postponed.
        self.inbox: dict[int, list[Segment]] = {}

    @property
    def is_dirty(self) -> bool:
        """Whether a refresh has anything to do."""
        return bool(self.inbox or self.purges.pending) or any(
            len(recomputer.dirty) for recomputer in self.recomputers.values()
        )

    def receive(self, channel: int, changes: pa.Buffer) -> None:
        """Keep serialized changes of `TABLE` or of an exchange for the next refresh. No bytes mean a purge."""
        if not changes.size:
            self.purges.pending.add(channel)
            return
        self.inbox.setdefault(channel, []).append(Segment(self._workspace, changes, is_brief=True))

    def refresh(self, *, is_backlog: bool) -> Refreshed:
        """Run all nodes once. In a backlog, they postpone the scopes that are expensive in relation to their changes."""
        view = self._view
        packs = self.inbox.get(TABLE) if is_backlog and view.fold_of(self._place) else None
        if packs and can_wait(pa.concat_tables(one.open() for one in packs)):
            return Refreshed()
        arrived = {
            channel: consolidate(pa.concat_tables(one.open(self._columns_of(channel)) for one in segments))
            for channel, segments in self.inbox.items()
            if channel not in self._mappers
        }
        self.inbox = {channel: segments for channel, segments in self.inbox.items() if channel in self._mappers}
        refreshed = Refreshed()
        outputs: dict[Node, pa.Table] = {}
        for number, node in enumerate(view.nodes):
            inputs = [outputs.pop(one, None) for one in node.inputs]
            if isinstance(node, Exchange) and inputs[0] is not None:
                refreshed.exchanged[number] = inputs[0]
            if node.traits.place != self._place:
                continue
            if isinstance(node, Recompute):
                changes = self.recomputers[number].refresh(inputs, refreshed.failures, is_backlog=is_backlog)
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
        if (result := outputs.get(view.nodes[-1])) is not None:
            refreshed.last_changes = result
            refreshed.result = _rename(result, list(view.outputs), [column.name for column in view.columns])
        refreshed.purged = self.purges.advance(self.recomputers, self.inbox)
        return refreshed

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
        for number, recomputer in self.recomputers.items():
            state |= with_prefix(f"node{number}", recomputer.state())
        return state | self.purges.state()

    def restore(self, arrays: Arrays) -> None:
        """Take over what `state` has returned."""
        self.purges.restore(arrays)
        for channel, number in sorted(tuple(map(int, name.split("."))) for name in part_of("inbox", arrays)):
            self.inbox.setdefault(channel, []).append(
                Segment.of_state(self._workspace, arrays[f"inbox.{channel}.{number}"])
            )
        for number, recomputer in self.recomputers.items():
            recomputer.restore(part_of(f"node{number}", arrays))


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
