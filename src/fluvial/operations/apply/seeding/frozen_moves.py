"""Moves the frozen states of a node along with the events of their table, when these get other partitions or ids.

`fluvial apply` does this when it rebuilds a table. If the node relies on having all rows of a key, its rows follow their keys.
Other nodes compute partial results that a later node merges, so theirs can stay in any partition.
"""

from collections.abc import Iterator, Sequence

import numpy as np
import pyarrow as pa

from fluvial.base.formats.columnar.records import I64
from fluvial.deployment.changes.views.rewriting import ChoosePartitions
from fluvial.operations.apply.moving.partials import PartialMerge
from fluvial.operations.apply.moving.stores import find_heir
from fluvial.stream_apps.plan.views.expiry.first_stateful_nodes import FirstStatefulNode
from fluvial.stream_apps.plan.views.nodes import ID, SCOPE, KeptEvents
from fluvial.stream_apps.plan.views.placement import is_partial
from fluvial.stream_apps.views.dataflow.frozen import FrozenState
from fluvial.stream_apps.views.nodes.logical_partitions import LogicalPartitions
from fluvial.stream_apps.views.nodes.ranking import SOURCE_ID
from fluvial.stream_apps.views.storage.changes import numbers_of, take_rows, with_columns
from fluvial.stream_apps.views.storage.workspace import Workspace
from fluvial.stream_apps.views.tables.stored import StoredTable

# Expired events get new ids from here on, below those of all stored events. The stored events may get their previous ids.
_FIRST_EXPIRED_ID = -(3 << 61)
_NO_SCOPES = np.zeros(0, np.int64)


def open_frozen_state(stateful: FirstStatefulNode, workspace: Workspace, table: StoredTable) -> FrozenState:
    """Return the empty state of a node, for a view that begins with a partition of a table."""
    return FrozenState(
        stateful, workspace, table.partition, LogicalPartitions() if table.declared.division.is_routed else None
    )


class FrozenMove:
    """Divides the frozen state of one node among the new partitions of its table.

    Attributes:
        states: the new state of each partition.
        split_scopes: how many scopes were in several old partitions. Only the rows of the first of these are kept.
    """

    def __init__(
        self, stateful: FirstStatefulNode, workspace: Workspace, tables: Sequence[StoredTable], choose: ChoosePartitions
    ) -> None:
        self.states = [open_frozen_state(stateful, workspace, table) for table in tables]
        self.split_scopes = 0
        self._stateful = stateful
        self._table = tables[0]
        self._choose = choose
        self._scopes = [_NO_SCOPES] * len(tables)
        self._next_id = _FIRST_EXPIRED_ID

    def add(self, source: FrozenState, partition: int) -> None:
        """Distribute the state of a previous partition. Call it in the order of their numbers."""
        if partition >= len(self.states) and is_partial(self._stateful.node):
            task = find_heir(partition, len(self.states))
            PartialMerge(self._stateful.node, self._stateful.plan).add(source.runner, self.states[task].runner, task)
            self.states[task].adopt_gaps(source)
            return
        scope_parts = [[_NO_SCOPES] for _ in self.states]
        stores = source.runner.stores
        for number, store in enumerate(stores):
            moved_scopes = [np.concatenate(parts) for parts in scope_parts]
            for stored_rows in store.scan():
                rows = self._renumber(stored_rows, SOURCE_ID if store is stores[-1] else ID)
                if isinstance(self._stateful.node, KeptEvents):
                    rows = self._renumber(rows, ID)
                    rows = with_columns(rows, {SCOPE: rows[ID]})
                for target, own_rows in self._divide(rows, partition, moved_scopes):
                    scopes = numbers_of(own_rows, SCOPE)
                    scope_parts[target].append(np.unique(scopes))
                    is_split = np.isin(scopes, self._scopes[target])
                    self.states[target].runner.stores[number].write(take_rows(own_rows, ~is_split))
        for target, state in enumerate(self.states):
            scopes = np.concatenate(scope_parts[target])
            self.split_scopes += len(np.intersect1d(scopes, self._scopes[target]))
            self._scopes[target] = np.union1d(scopes, self._scopes[target])
            state.adopt_gaps(source)
            state.runner.adopt_failures(source.runner, scopes)

    def _renumber(self, rows: pa.Table, column: str) -> pa.Table:
        """Replace the ids of events, if the rows have any. Their order stays, because it decides ties."""
        if column not in rows.schema.names:
            return rows
        ids = self._next_id + numbers_of(rows, column).argsort().argsort()
        self._next_id += len(rows)
        return with_columns(rows, {column: ids})

    def _divide(self, rows: pa.Table, partition: int, moved_scopes: Sequence[I64]) -> Iterator[tuple[int, pa.Table]]:
        """Yield the rows of each new partition.

        Rows without the key go to the partition that has got input with their scope. ``moved_scopes`` lists these by partition.
        """
        key = self._stateful.key_column
        if key is not None and key in rows.schema.names:
            time = self._table.schema.field(self._table.declared.time)
            any_times = pa.repeat(pa.scalar(0, time.type), len(rows))
            targets = self._choose(
                pa.table({time.name: any_times, self._stateful.scan.fields[key]: rows[key]}), partition
            )
        else:
            targets = np.full(len(rows), partition % len(self.states))
            for target, scopes in enumerate(moved_scopes):
                targets[np.isin(numbers_of(rows, SCOPE), scopes)] = target
        for target in np.unique(targets).tolist():
            yield target, take_rows(rows, targets == target)
