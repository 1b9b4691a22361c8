"""The protocol by which a dataflow runs every kind of node.

At each refresh, the dataflow gives a runner the changes of its inputs, and gets the changes of its output. A runner keeps rows in
stores, and leaves work beyond one portion in queues. The methods named ``adopt_…`` serve commands that move state to other tasks.
"""

import math
from abc import abstractmethod
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple, Self

import pyarrow as pa

from fluvial.base.formats.columnar.records import I64, Mask
from fluvial.stream_apps.checkpoints.snapshots import State, part_of, with_prefix
from fluvial.stream_apps.plan.views.expiry.cutoffs import NodeCutoffs
from fluvial.stream_apps.plan.views.expiry.frontiers import Frontiers
from fluvial.stream_apps.plan.views.nodes import ID, SIGN, Node
from fluvial.stream_apps.views.nodes.expiring import expire_rows
from fluvial.stream_apps.views.nodes.logical_partitions import NodeLogicalPartitions
from fluvial.stream_apps.views.storage.changes import REMOVED, Failure, with_sign
from fluvial.stream_apps.views.storage.queues import ChangeQueue
from fluvial.stream_apps.views.storage.store import Store
from fluvial.stream_apps.views.storage.workspace import Workspace
from fluvial.stream_apps.views.tables.stored import StoredTable
from fluvial.stream_apps.worker.operators.protocol import Arrays

# The changes of each input of a node, if it has any.
Inputs = Sequence[pa.Table | None]
# Rows as additions, in portions that are read on demand.
Rows = Iterator[pa.Table]


class RunnerStatus(NamedTuple):
    """What a node has left to do, or has left out. The defaults describe an idle node."""

    is_dirty: bool = False  # it needs a refresh even without changes
    is_behind: bool = False  # it has work that waiting for more input would not reduce
    is_sorting: bool = False  # its input waits on disk for the end of a backlog
    is_splitting: bool = False  # its input waits because it was too large for one statement
    is_inheriting: bool = False  # it has yet to pass on rows of the frozen state with which it began
    needs_table: bool = False  # it waits until it can read its input again
    needs_memory: bool = False  # a higher limit may bring back what it has left out
    oversized: int = 0  # the rows and groups that are left out because they exceed a limit
    dirty_bytes: int = 0  # the size of its state apart from segments
    clock_due_ms: float = math.inf  # when it wants the next epoch


class RunnerTraits(NamedTuple):
    """What a dataflow must know of a kind of runner in order to feed it."""

    is_row_by_row: bool = False  # larger batches would save it no work
    is_aggregate: bool = False  # its output is usually much smaller than its input, and its time is predictable
    needs_event_order: bool = False  # other runners sort their input, or only round differently in another order
    consolidates: bool = False  # it finds the net effect of its input itself
    tracks_oversized: bool = False  # it notices when an oversized row is removed, and counts these in its status


@dataclass(frozen=True, slots=True)
class RefreshContext:
    """What the nodes share during one pass of a refresh."""

    is_backlog: bool  # whether nodes postpone the scopes that are expensive in relation to their changes
    splits_failed_subqueries: bool  # see `RefreshRequest`
    table: StoredTable | None  # the table of the node's partition, for nodes that must read it again
    failures: list[Failure]  # nodes add the rows and groups that they leave out
    can_wait: Callable[[Node], bool]  # whether a node may get more input in this epoch, and no erasure waits for it
    read_input: Callable[[Node], Rows | None]  # all rows of a node's only input, or None while changes are pending


class NodeRunner:
    """Runs one node of a plan in one partition. Its output and its state must follow from the calls alone.

    Checkpoints include its ``stores`` and ``queues``. Erasures and expiry apply to its stores. The stores of its inputs come
    first.
    """

    traits = RunnerTraits()
    stores: Sequence[Store] = ()
    queues: Sequence[ChangeQueue] = ()

    def __init__(
        self, node: Node, types: Mapping[str, str], workspace: Workspace, logical_partitions: NodeLogicalPartitions
    ) -> None:
        self._node = node
        self._types = types
        self._workspace = workspace
        self._logical_partitions = logical_partitions
        self._output_columns = [ID, SIGN, *node.columns, *logical_partitions.columns]

    @abstractmethod
    def refresh(self, inputs: Inputs, context: RefreshContext) -> pa.Table | None:
        """Do a portion of the work, and return the changes of the output. It is only called with changes, or if dirty."""

    def read_output(self, inputs: Sequence[Rows]) -> Rows:
        """Return all rows that it has passed on; by default from its last store. It must not be dirty."""
        del inputs
        return map(self._select_output, self.stores[-1].scan())

    def unpack(self, side: int, stored: pa.Table) -> pa.Table:
        """Return rows of the store of an input with all columns of that input."""
        del side
        return stored

    def _select_output(self, rows: pa.Table) -> pa.Table:
        """Return rows with only the columns that the node passes on: `ID`, `SIGN`, its own, and any logical partition."""
        return self._logical_partitions.attach(rows).select(self._output_columns)

    @property
    def status(self) -> RunnerStatus:
        """Its present status."""
        return RunnerStatus(is_dirty=any(self.queues))

    @property
    def logical_partition_columns(self) -> tuple[str, ...]:
        """The column `LOGICAL_PARTITION` if its output has it, and otherwise nothing."""
        return self._logical_partitions.columns

    def list_stores(self) -> Sequence[Store]:
        """Return its stores, including the stores that wrappers add. It is safe to call during a refresh."""
        return self.stores

    def unwrap(self) -> "NodeRunner":
        """Return the runner inside all wrappers."""
        return self

    def set_clock(self, time_ms: int) -> None:
        """Set the value of ``now()``."""

    def set_memory(self, memory_mb: int) -> None:
        """Apply a memory limit that the log has set."""

    def forget_keys(self) -> None:
        """Forget any keys that it has noted outside of its stores, because an erasure is under way."""

    def remove_groups(self, select: Callable[[pa.Table], Mask]) -> pa.Table:
        """Drop the selected groups from all stores, and return the removals of their output rows, which the last store has.

        The runner must not be dirty.
        """
        removed = []
        for store in self.stores:
            store.purge()
            removed.append(store.cut_out(select))
        return self._select_output(with_sign(removed[-1], REMOVED)).sort_by(ID)

    def adopt_failures(self, other: Self, scopes: I64) -> None:
        """Note what the same node of another partition has left out of some scopes, whose rows have moved here."""

    def adopt_times(self, other: Self) -> None:
        """Take over how far the clock or the expiry has brought the same node of another partition."""

    def expire(self, frontiers: Frontiers) -> None:
        """Drop the stored rows that no later change can reach. It must not be dirty."""
        if self.stores and (cutoffs := frontiers.cutoffs.get(self._node)) is not None:
            self.apply_cutoffs(cutoffs)

    def apply_cutoffs(self, cutoffs: NodeCutoffs) -> None:
        """Drop the stored rows before the cutoffs. `expire` calls it, and so does a frozen state, which has its own cutoffs."""
        expire_rows(self._node, self.stores, cutoffs)

    def state(self) -> State:
        """Return the state, for a checkpoint."""
        state: State = {}
        for number, store in enumerate(self.stores):
            state |= with_prefix(f"store{number}", store.state())
        for number, queue in enumerate(self.queues):
            state |= with_prefix(f"queue{number}", queue.state())
        return state

    def restore(self, arrays: Arrays) -> None:
        """Take over what `state` has returned."""
        for number, store in enumerate(self.stores):
            store.restore(part_of(f"store{number}", arrays))
        for number, queue in enumerate(self.queues):
            queue.restore(part_of(f"queue{number}", arrays))


class RunnerWrapper(NodeRunner):
    """Holds back a runner's input, or adds to its output. For anything but refreshes and state, callers `unwrap` it."""

    def __init__(self, inner: NodeRunner) -> None:
        super().__init__(inner._node, inner._types, inner._workspace, inner._logical_partitions)
        self._inner = inner
        self.traits = inner.traits
        self.stores = inner.stores

    def refresh(self, inputs: Inputs, context: RefreshContext) -> pa.Table | None:
        has_work = any(changes is not None for changes in inputs) or self._inner.status.is_dirty
        return self._inner.refresh(inputs, context) if has_work else None

    def unwrap(self) -> NodeRunner:
        return self._inner.unwrap()

    def forget_keys(self) -> None:
        self._inner.forget_keys()

    def state(self) -> State:
        return self._inner.state()

    def restore(self, arrays: Arrays) -> None:
        self._inner.restore(arrays)
