"""Runs `KeptEvents`, which stores each event beyond its table's retention, and passes it on unchanged."""

from collections.abc import Mapping

import numpy as np
import pyarrow as pa

from fluvial.stream_apps.plan.views.nodes import ID, POSITION, SCOPE, KeptEvents
from fluvial.stream_apps.views.nodes.logical_partitions import NodeLogicalPartitions
from fluvial.stream_apps.views.nodes.runner import Inputs, NodeRunner, RefreshContext
from fluvial.stream_apps.views.storage.changes import with_columns
from fluvial.stream_apps.views.storage.store import KEY_COLUMNS, MergePolicy, Store
from fluvial.stream_apps.views.storage.workspace import Workspace

# The ids of events ascend, so large runs need no merges.
_BY_ASCENDING_IDS = MergePolicy(large_merge_factor=24, has_ordered_scopes=True)


class KeptEventsRunner(NodeRunner):
    """Stores each event as a scope of its own, so that the frozen state can name single events that an erasure has removed."""

    def __init__(
        self,
        node: KeptEvents,
        types: Mapping[str, str],
        workspace: Workspace,
        logical_partitions: NodeLogicalPartitions,
    ) -> None:
        super().__init__(node, types, workspace, logical_partitions)
        schema = workspace.schema_of([*KEY_COLUMNS, *node.inputs[0].columns], types)
        self.stores = [Store(workspace, schema, is_by_time=False, policy=_BY_ASCENDING_IDS)]

    def refresh(self, inputs: Inputs, context: RefreshContext) -> pa.Table:
        del context
        [changes] = inputs
        assert changes is not None
        keys = {SCOPE: changes[ID], POSITION: np.zeros(len(changes), np.int64)}
        return self._select_output(self.stores[0].write(with_columns(changes, keys)))
