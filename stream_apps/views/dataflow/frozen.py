"""The frozen state of a first stateful node: a second copy of the node, which gets each event when it expires.

The node's own state mixes expired and present events. An erasure or a rebuild needs this copy to compute it again.

`expiry` feeds these copies in a worker, and rebuilds and resizes move them. A scope is "stale" if it must be computed again.
"""

from collections.abc import Iterable, Mapping, Sequence
from itertools import zip_longest

import numpy as np
import pyarrow as pa

from fluvial.base.formats.columnar.records import I64, Mask
from fluvial.stream_apps.checkpoints.frozen_states import (
    BEGAN_LATE,
    COMPLETE_FROM,
    CONTENTS,
    LACKING_BEFORE,
    rank_completeness,
    read_complete_from,
)
from fluvial.stream_apps.checkpoints.snapshots import State, arrays_of, part_of, with_prefix
from fluvial.stream_apps.plan.views.expiry.contents import describe_contents
from fluvial.stream_apps.plan.views.expiry.cutoffs import NodeCutoffs
from fluvial.stream_apps.plan.views.expiry.first_stateful_nodes import FirstStatefulNode
from fluvial.stream_apps.plan.views.expiry.frontiers import Frontiers
from fluvial.stream_apps.plan.views.nodes import ID, LOGICAL_PARTITION, POSITION, SCOPE, SIGN
from fluvial.stream_apps.views.dataflow.dataflow import Dataflow, RefreshRequest
from fluvial.stream_apps.views.messages.deletion_marks import DeletionMark
from fluvial.stream_apps.views.messages.marks import ErasureMark
from fluvial.stream_apps.views.nodes.logical_partitions import LogicalPartitions, NodeLogicalPartitions
from fluvial.stream_apps.views.nodes.runner import NodeRunner
from fluvial.stream_apps.views.storage.changes import ADDED, is_among, numbers_of, with_sign
from fluvial.stream_apps.views.storage.hashing import LAST
from fluvial.stream_apps.views.storage.portions import cut_portions
from fluvial.stream_apps.views.storage.regions import Regions
from fluvial.stream_apps.views.storage.store import Store
from fluvial.stream_apps.views.storage.workspace import Workspace
from fluvial.stream_apps.views.tables.stored import StoredTable
from fluvial.stream_apps.worker.operators.protocol import Arrays

_NO_SCOPES = np.zeros(0, np.int64)


class FrozenState:
    """A copy of a node that has got only the expired events. It changes together with the table, however far the node is behind.

    Attributes:
        complete_from: the time before which its output lacks rows or events, if there is such a time.
        began_late: whether any of its rows may lack events that expired before this state began.
        lacking_before: for each of its values, the time before which that value lacks events, or 0. It is empty unless an edit
            has added some of its columns.
        stale_scopes: the scopes that `correct` must compute again in the node, after an erasure.
    """

    def __init__(
        self,
        stateful: FirstStatefulNode,
        workspace: Workspace,
        partition: int,
        logical_partitions: LogicalPartitions | None = None,
    ) -> None:
        self.stateful = stateful
        self._workspace = workspace
        self._partition = partition
        self._logical_partitions = logical_partitions
        self._dataflow, self.runner = self._open_copy()
        self.complete_from: int | None = None
        self.began_late = False
        self.lacking_before: Sequence[int] = ()
        self.stale_scopes: I64 = _NO_SCOPES

    def _open_copy(self) -> tuple[Dataflow, NodeRunner]:
        """Return empty copies of the nodes from the table to the node, and the runner of the last."""
        stateful = self.stateful
        dataflow = Dataflow(
            stateful.plan,
            stateful.scan.table,
            self._partition,
            self._workspace,
            None,
            self._logical_partitions,
            is_append_only=True,
        )
        return dataflow, dataflow.runners[max(dataflow.runners)].unwrap()

    def add_events(self, events: Iterable[pa.Table], memory_mb: int) -> None:
        """Add events that expire, in the order of their ids."""
        self._feed(self._dataflow, events, memory_mb)

    def _feed(self, dataflow: Dataflow, events: Iterable[pa.Table], memory_mb: int) -> None:
        """Pass events through a copy of the nodes. Failures are ignored, because the original nodes have reported them."""
        dataflow.set_memory(memory_mb)
        names = [ID, SIGN, *self.stateful.plan.fields_of(self.stateful.scan.table)]
        for portion in cut_portions(rows.select(names) for rows in events):
            dataflow.inbox.receive_rows(portion)
            while dataflow.is_dirty:
                dataflow.refresh(RefreshRequest(is_backlog=False))

    def expire(self, cutoffs: NodeCutoffs) -> None:
        """Drop the rows that the node has dropped."""
        self.runner.apply_cutoffs(cutoffs)
        if cutoffs.output is not None:
            self.complete_from = max(cutoffs.output.time, self.complete_from or -LAST)

    # --- erasures

    def erase(self, mark: ErasureMark | DeletionMark | None, removals: pa.Table | None) -> None:
        """Drop the groups and top rows of an erased id, and mark the scopes that the node must correct as stale.

        These are the scopes that have had the id. If the node stores only its output, they also include the scopes of
        ``removals`` that have expired events, which the node cannot read again from the table.
        """
        node = self.stateful.node
        scopes = [self.stale_scopes]
        if isinstance(mark, ErasureMark):
            id_columns = self.stateful.list_erasable_columns(mark.column, mark.expiring_tables)
            scopes += [self._drop_id(mark, column) for column in id_columns]
            for store in self.runner.stores:
                store.purge()
        if node.stores_only_output and removals is not None:
            dataflow, of_removals = self._open_copy()
            self._feed(dataflow, [with_sign(removals, ADDED)], self._dataflow.memory_mb)
            for rows in of_removals.stores[-1].scan():
                frozen_rows = self.runner.stores[-1].read(Regions.of_scopes(np.unique(numbers_of(rows, SCOPE))))
                scopes.append(numbers_of(frozen_rows, SCOPE))
        self.stale_scopes = np.unique(np.concatenate(scopes))

    def _drop_id(self, mark: ErasureMark, column: str) -> I64:
        """Drop the rows that have an erased id in a column, and return their scopes."""
        stores = self.runner.stores

        def find_erased(rows: pa.Table) -> Mask:
            return mark.matches(rows[column].combine_chunks())

        parts = (rows for store in stores if column in store.schema.names for rows in store.scan())
        scopes = np.concatenate([_NO_SCOPES, *(numbers_of(rows, SCOPE)[find_erased(rows)] for rows in parts)])
        for store in stores:
            store.purge()
            has_column = column in store.schema.names
            store.drop_rows(find_erased if has_column else lambda rows: is_among(numbers_of(rows, SCOPE), scopes))
        return scopes

    def correct(
        self,
        stores: Sequence[Store],
        logical_partitions: NodeLogicalPartitions,
        table: StoredTable,
        horizons: Mapping[str, int],
    ) -> pa.Table:
        """Compute the stale scopes of the node from this state and the table, and return the changes of its last store."""
        dataflow, exact = self._open_copy()
        exact.restore(arrays_of(self.runner.state()))
        self._feed(dataflow, table.scan(), self._dataflow.memory_mb)
        exact.expire(Frontiers(self.stateful.plan, horizons, 0))
        regions = Regions.of_scopes(self.stale_scopes)
        self.stale_scopes = _NO_SCOPES
        changes = []
        for store, exact_store in zip(stores, exact.stores, strict=True):
            compared = [name for name in store.schema.names if name not in (POSITION, ID, SIGN)]
            old = store.read(regions)
            new = exact_store.read(regions)
            if LOGICAL_PARTITION in store.schema.names:
                new = logical_partitions.attach_by_scope(new, [exact.stores[0].read(regions), old])
            changes.append(store.write_difference(old, new, compared))
        return changes[-1]

    # --- checkpoints

    def adopt_gaps(self, other: "FrozenState") -> None:
        """Merge in what the frozen state of another partition lacks, because the rows of that partition move here."""
        self.complete_from = max(self.complete_from, other.complete_from, key=rank_completeness)
        self.began_late |= other.began_late
        self.lacking_before = list(map(max, zip_longest(self.lacking_before, other.lacking_before, fillvalue=0)))

    def describe_completeness(self) -> State:
        """Return the arrays of its state that say what it has and lacks."""
        state: State = {COMPLETE_FROM: np.array([] if self.complete_from is None else [self.complete_from], np.int64)}
        if self.began_late:
            state[BEGAN_LATE] = np.ones(1, np.int64)
        if (contents := describe_contents(self.stateful)) is not None:
            state[CONTENTS] = np.frombuffer(contents.to_json().encode(), np.uint8)
        if any(self.lacking_before):
            state[LACKING_BEFORE] = np.array(self.lacking_before, np.int64)
        return state

    def state(self) -> State:
        """Return the state, for a checkpoint."""
        return {
            **self.describe_completeness(),
            "stale": self.stale_scopes,
            **with_prefix("nodes", self._dataflow.state()),
        }

    def restore(self, arrays: Arrays) -> None:
        """Restore the result of `state`, which may be from a node of another view with the same digest."""
        self.complete_from = read_complete_from(arrays)
        self.began_late = BEGAN_LATE in arrays
        self.lacking_before = list(map(int, arrays.get(LACKING_BEFORE, ())))
        self.stale_scopes = arrays["stale"].copy()
        self._dataflow.restore(part_of("nodes", arrays))
