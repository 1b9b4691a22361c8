"""Leads an erasure mark through the nodes of all tasks, so that each node can remove the orphans of the erased id.

No removal will ever arrive for an orphan, because the node before has dropped it with its expired events. Each node has a turn at
which it removes its orphans, after the turns of its inputs.

The "remaining rows" of a node are the rows with the id that it still has after its turn, for example from events after the mark.
To the next node, all other rows with the id are orphans. A node cannot read an input in another task or view, so the remaining
rows travel in a `Purge`. Tasks get their marks in different epochs, so the receiver keeps each sender's remaining rows up to
date. In this example, ``|10`` is the barrier of epoch 10:

    sender 0:   Purge(none)   +(ann, 5 May)   |10
    sender 1:                                 |10   Purge(none)

After the last purge, the receiver's nodes remove all rows of ann except the row of 5 May. No epoch waits for a missing sender.
"""

from collections.abc import Iterable, Mapping, Sequence, Set

import numpy as np
import pyarrow as pa

from fluvial.stream_apps.checkpoints.snapshots import State, part_of, with_prefix
from fluvial.stream_apps.plan.views.expiry.first_stateful_nodes import list_first_stateful_nodes
from fluvial.stream_apps.plan.views.expiry.id_copies import trace_id_columns
from fluvial.stream_apps.plan.views.nodes import ID, SIGN, Exchange, Node, Recompute, Scan, ViewScan
from fluvial.stream_apps.plan.views.planned import PlannedView
from fluvial.stream_apps.plan.views.readable import trace_output
from fluvial.stream_apps.views.dataflow.inbox import TABLE
from fluvial.stream_apps.views.messages.marks import ErasureMark
from fluvial.stream_apps.views.messages.shuffle import Purge, Sender
from fluvial.stream_apps.views.nodes.runner import NodeRunner
from fluvial.stream_apps.views.storage.changes import consolidate, take_rows
from fluvial.stream_apps.views.storage.file_format import deserialize_rows, serialize_taken
from fluvial.stream_apps.worker.operators.protocol import Arrays

# An interrupted command leaves some tasks without the mark, and its repetition writes a new mark. So an erasure is given up after
# this time.
MAX_WAIT_MS = 86_400_000


class PendingErasure:
    """How far one mark has got in one partition. Nodes are named by their numbers.

    Attributes:
        unreached: the scans and exchanges that lack the mark of some sender.
        unswept: the nodes that have yet to remove their orphans.
        unsent: the nodes whose remaining rows have yet to go to exchanges, or to the readers of the view.
        deadline_ms: the time of the epoch at which it is given up; 0 until an epoch has ended.
    """

    def __init__(self, mark: ErasureMark, view: PlannedView, runners: Mapping[int, NodeRunner]) -> None:
        self.mark = mark
        self._view = view
        self._runners = runners
        self.id_columns = trace_id_columns(view, mark.column, mark.expiring_tables)
        self.unreached: set[int] = set()
        self.unswept: set[int] = set()
        self.unsent: set[int] = set()
        self.deadline_ms = 0
        # The remaining rows of the last node wait under this name until the view has published the changes before them.
        self._output = Sender(len(view.nodes) - 1, -1)
        self._remaining_rows: dict[Sender, pa.Table | None] = {}
        self._list_work()

    def _list_work(self) -> None:
        nodes = self._view.nodes
        first_nodes = {
            stateful.node for stateful in list_first_stateful_nodes(self._view)
        }  # their frozen states correct them
        senders = {nodes[-1], *(node.inputs[0] for node in nodes if isinstance(node, Exchange))}
        for number in self._runners:
            node = nodes[number]
            if isinstance(node, Scan | ViewScan | Exchange) and self.id_columns[node]:
                self.unreached.add(number)
            if isinstance(node, Recompute) and node not in first_nodes and self._list_inputs_with_id(node):
                self.unswept.add(number)
            if node in senders and self.id_columns[node]:
                self.unsent.add(number)

    def _list_inputs_with_id(self, node: Node) -> list[Node]:
        """Return the inputs with a column for the id that are in this partition."""
        return [] if isinstance(node, Exchange) else [source for source in node.inputs if self.id_columns[source]]

    # --- turns

    def list_due_sweeps(self) -> list[int]:
        """Return the nodes of which all inputs have had their turns."""
        inputs = {number: self._list_inputs_with_id(self._view.nodes[number]) for number in sorted(self.unswept)}
        return [number for number, sources in inputs.items() if all(map(self._has_had_turn, sources))]

    def list_due_senders(self) -> list[int]:
        """Return the nodes whose remaining rows can be sent."""
        return [number for number in sorted(self.unsent) if self._has_had_turn(self._view.nodes[number])]

    def _has_had_turn(self, node: Node) -> bool:
        number = self._view.nodes.index(node)
        is_waiting = number in self.unreached or number in self.unswept
        return not is_waiting and all(map(self._has_had_turn, self._list_inputs_with_id(node)))

    @property
    def needs_table(self) -> bool:
        """Whether any remaining rows that are needed now must be read from the table."""
        nodes = self._view.nodes
        needed = [nodes[number] for number in self.list_due_senders()]
        needed += [source for number in self.list_due_sweeps() for source in self._list_inputs_with_id(nodes[number])]
        return any(isinstance(origin, Scan) for node in needed for origin in trace_output(node))

    @property
    def is_finished(self) -> bool:
        """Whether this partition has nothing left to do."""
        return not (self.unreached or self.unswept or self.unsent or self._output in self._remaining_rows)

    # --- remaining rows

    def receive(self, sender: Sender, remaining_rows: pa.Buffer | None, sender_count: int) -> bool:
        """Take the purge of one of a channel's senders. Return whether any node has waited for it."""
        if sender.channel == TABLE:
            scans = {number for number in self.unreached if isinstance(self._view.nodes[number], Scan)}
            self.unreached -= scans
            return bool(scans)
        if sender.channel not in self.unreached:
            return False
        self._remaining_rows[sender] = None
        if remaining_rows is not None:
            self.follow(sender, deserialize_rows(remaining_rows))
        if sum(known.channel == sender.channel for known in self._remaining_rows) == sender_count:
            self.unreached.remove(sender.channel)
        return True

    def follow(self, sender: Sender, changes: pa.Table) -> None:
        """Apply the changes of a sender to its remaining rows, if these have arrived. Their columns can have any names."""
        if sender in self._remaining_rows:
            earlier = self._remaining_rows[sender]
            changes = changes.rename_columns(self._list_columns(sender))
            self._remaining_rows[sender] = self.collect(
                sender.channel, [changes] if earlier is None else [earlier, changes]
            )

    def _list_columns(self, sender: Sender) -> list[str]:
        number = sender.channel
        if sender != self._output and number in self._view.exchanges:
            return [ID, SIGN, *self._view.exchanges[number].columns]
        return [ID, SIGN, *self._view.nodes[number].columns, *self._runners[number].logical_partition_columns]

    def collect(self, number: int, batches: Iterable[pa.Table]) -> pa.Table | None:
        """Return the net effect of a node's changes that have the id, in an order that does not depend on files."""
        columns = self.id_columns[self._view.nodes[number]]
        matches = (take_rows(rows, self.mark.find_rows(rows, columns)) for rows in batches)
        filled = list(filter(len, matches))
        rows = consolidate(pa.concat_tables(filled)) if filled else None
        return rows if rows is not None and len(rows) else None

    def read_channel(self, channel: int) -> list[pa.Table]:
        """Return the remaining rows of the senders of an exchange, or of a scanned view."""
        senders = sorted(
            sender for sender in self._remaining_rows if sender.channel == channel and sender != self._output
        )
        return [rows for sender in senders if (rows := self._remaining_rows[sender]) is not None]

    def hold_output(self, remaining_rows: pa.Table | None) -> None:
        """Keep the remaining rows of the last node for the readers of the view."""
        self._remaining_rows[self._output] = None
        self.follow_output(remaining_rows)

    def follow_output(self, last_changes: pa.Table | None) -> None:
        """Apply changes of the last node to its remaining rows, if these are being held for the readers of the view."""
        if last_changes is not None:
            self.follow(self._output, last_changes.select(self._list_columns(self._output)))

    def take_output(self) -> dict[ErasureMark, pa.Table | None]:
        """Remove and return what `hold_output` has kept, if anything."""
        return {self.mark: self._remaining_rows.pop(self._output)} if self._output in self._remaining_rows else {}

    # --- checkpoints

    def state(self) -> State:
        """Return the state, for a checkpoint."""
        state: State = {
            "mark": np.frombuffer(self.mark.to_json(), np.uint8),
            "unreached": np.array(sorted(self.unreached), np.int64),
            "unswept": np.array(sorted(self.unswept), np.int64),
            "unsent": np.array(sorted(self.unsent), np.int64),
            "deadline": np.array([self.deadline_ms], np.int64),
        }
        for sender, rows in self._remaining_rows.items():
            stream = b"" if rows is None else serialize_taken(rows, np.arange(len(rows)))
            state[f"survivors.{sender.channel}.{sender.partition}"] = np.frombuffer(stream, np.uint8)
        return state

    def restore(self, arrays: Arrays) -> None:
        """Take over what `state` has returned."""
        self.unreached = set(arrays["unreached"].tolist())
        self.unswept = set(arrays["unswept"].tolist())
        self.unsent = set(arrays["unsent"].tolist())
        self.deadline_ms = arrays["deadline"].item()
        for name, stream in part_of("survivors", arrays).items():
            sender = Sender(*map(int, name.split(".")))
            self._remaining_rows[sender] = None
            if len(stream):
                self.follow(sender, deserialize_rows(pa.py_buffer(stream.tobytes())))


class Erasures:
    """The erasures that are ``pending`` in one partition of a view, the oldest first. Without any, it has no state."""

    def __init__(self, view: PlannedView, runners: Mapping[int, NodeRunner]) -> None:
        self._view = view
        self._runners = runners
        self.pending: Sequence[PendingErasure] = ()

    def receive(self, sender: Sender, purge: Purge, sender_count: int) -> None:
        """Take the purge of one of a channel's senders."""
        if purge.mark is None:
            return
        known = next((erasure for erasure in self.pending if erasure.mark == purge.mark), None)
        erasure = known or PendingErasure(purge.mark, self._view, self._runners)
        if erasure.receive(sender, purge.remaining_rows, sender_count) and known is None:
            self.pending = (*self.pending, erasure)

    def list_due_nodes(self) -> Set[int]:
        """Return the nodes that have work for an erasure, and wait for no sender."""
        return {number for one in self.pending for number in (*one.list_due_sweeps(), *one.list_due_senders())}

    def take_output(self) -> dict[ErasureMark, pa.Table | None]:
        """Return the remaining rows for the view's readers, once it has published all changes. Forget the finished erasures."""
        remaining_rows = {mark: rows for erasure in self.pending for mark, rows in erasure.take_output().items()}
        self.pending = [erasure for erasure in self.pending if not erasure.is_finished]
        return remaining_rows

    def end_epoch(self, time_ms: int) -> None:
        """Give up the erasures that have waited too long for a sender."""
        for erasure in self.pending:
            erasure.deadline_ms = erasure.deadline_ms or time_ms + MAX_WAIT_MS
        self.pending = [erasure for erasure in self.pending if time_ms < erasure.deadline_ms]

    def state(self) -> State:
        """Return the state, for a checkpoint."""
        state: State = {}
        for number, erasure in enumerate(self.pending):
            state |= with_prefix(str(number), erasure.state())
        return state

    def restore(self, arrays: Arrays) -> None:
        """Take over what `state` has returned."""
        self.pending = ()
        while stored := part_of(str(len(self.pending)), arrays):
            erasure = PendingErasure(ErasureMark.from_json(stored["mark"].tobytes()), self._view, self._runners)
            erasure.restore(stored)
            self.pending = (*self.pending, erasure)
