"""Runs a `DynamicFilter`, which compares the rows of its first input with bounds from its second, such as a global average.

Each change of the bounds starts a "sweep" (see `sweeping`), which visits the stored rows between the old and the new bounds, a
portion at each refresh.
"""

from collections.abc import Mapping, Sequence

import numpy as np
import pyarrow as pa

from fluvial.stream_apps.checkpoints.snapshots import State
from fluvial.stream_apps.plan.views.nodes import ID, SIGN, DynamicFilter, columns_in, is_time
from fluvial.stream_apps.views.nodes.logical_partitions import NodeLogicalPartitions
from fluvial.stream_apps.views.nodes.runner import Inputs, NodeRunner, RefreshContext, Rows, RunnerStatus, RunnerTraits
from fluvial.stream_apps.views.nodes.sweeping import ALL_ROWS, BoundValues, Sweeper, SweepProgress, add_keys
from fluvial.stream_apps.views.storage.changes import chain_changes, consolidate, drop_unchanged
from fluvial.stream_apps.views.storage.queues import ChangeQueue
from fluvial.stream_apps.views.storage.store import KEY_COLUMNS, Store
from fluvial.stream_apps.views.storage.workspace import Workspace
from fluvial.stream_apps.worker.operators.protocol import Arrays


class DynamicFilterRunner(NodeRunner):
    """Filters rows by the bounds in its second store. Unless it is dirty, its two stores are all of its state."""

    _node: DynamicFilter
    traits = RunnerTraits(consolidates=True)

    def __init__(
        self,
        node: DynamicFilter,
        types: Mapping[str, str],
        workspace: Workspace,
        logical_partitions: NodeLogicalPartitions,
    ) -> None:
        super().__init__(node, types, workspace, logical_partitions)
        row_schema, bound_schema = (workspace.schema_of([*KEY_COLUMNS, *one.columns], types) for one in node.inputs)
        row_store = Store(workspace, row_schema, is_by_time=is_time(types[node.accesses[0].position or ID]))
        self._bound_store = Store(workspace, bound_schema, is_by_time=False)
        self.stores = [row_store, self._bound_store]
        self._bound_columns = [column for column in node.inputs[1].columns if column in columns_in(node.clauses)]
        self._waiting_rows, self._waiting_bounds = (
            ChangeQueue(workspace, [ID, SIGN, *one.columns]) for one in node.inputs
        )
        # The bounds at which an unfinished sweep has begun. It leads to the stored bounds.
        self._old_bounds = ChangeQueue(workspace, self._bound_columns)
        self.queues = [self._waiting_rows, self._waiting_bounds, self._old_bounds]
        self._sweeper = Sweeper(node, types, workspace, row_store, [ID, SIGN, *node.columns])

    @property
    def status(self) -> RunnerStatus:
        is_behind = self._sweeper.is_sweeping or bool(self._waiting_rows)
        return RunnerStatus(is_dirty=is_behind or bool(self._waiting_bounds), is_behind=is_behind)

    def refresh(self, inputs: Inputs, context: RefreshContext) -> pa.Table:
        self._waiting_rows.append(inputs[0])
        self._waiting_bounds.append(inputs[1])
        outputs = [self._sweeper.no_changes]
        bounds = self._read_bounds()
        if self._sweeper.is_sweeping:
            outputs.append(self._sweep(self._old_bounds.take() if self._old_bounds else None, bounds))
        else:
            if self._waiting_rows:
                outputs.append(self._sweeper.apply(consolidate(self._waiting_rows.take()), bounds))
            # The next records of a backlog would move the bounds again.
            if self._waiting_bounds and not context.is_backlog:
                self._bound_store.write(add_keys(consolidate(self._waiting_bounds.take()), self._node.accesses[1]))
                outputs.append(self._sweep(bounds, self._read_bounds()))
        for queue in self.queues:
            queue.spill()
        return self._select_output(drop_unchanged(chain_changes(outputs)))

    def read_output(self, inputs: Sequence[Rows]) -> Rows:
        del inputs
        return map(self._select_output, self._sweeper.read_output(self._read_bounds()))

    def _read_bounds(self) -> BoundValues:
        rows = self._bound_store.read(ALL_ROWS)
        return rows.select(self._bound_columns) if len(rows) == 1 else None

    def _sweep(self, old_bounds: BoundValues, bounds: BoundValues) -> pa.Table:
        changes = self._sweeper.sweep(old_bounds, bounds)
        if self._sweeper.is_sweeping:
            self._old_bounds.append(old_bounds)
        return changes

    def state(self) -> State:
        region, key = self._sweeper.progress
        return super().state() | {"sweep": np.array([region, *key], np.int64)}

    def restore(self, arrays: Arrays) -> None:
        super().restore(arrays)
        region, *key = arrays["sweep"].tolist()
        self._sweeper.progress = SweepProgress(region, tuple(key))
