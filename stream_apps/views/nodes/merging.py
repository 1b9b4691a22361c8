"""Runs a `Merge`: folds the partial results of each changed group, as they were before the changes and as they are after.

A `Merge` combines the partial results that each partition has computed for a group, and stores only its input. The rows before
the changes give the removal of the group's old result, and the rows after them give its new result.
"""

from collections.abc import Mapping, Sequence

import numpy as np
import pyarrow as pa

from fluvial.stream_apps.plan.views.nodes import ID, POSITION, SCOPE, SIGN, Merge
from fluvial.stream_apps.views.nodes.logical_partitions import NodeLogicalPartitions
from fluvial.stream_apps.views.nodes.partials import fold_partial
from fluvial.stream_apps.views.nodes.runner import Inputs, NodeRunner, RefreshContext, Rows
from fluvial.stream_apps.views.storage.changes import (
    REMOVED,
    consolidate,
    drop_unchanged,
    numbers_of,
    take_rows,
    with_columns,
    with_sign,
)
from fluvial.stream_apps.views.storage.equality import group_equal_rows
from fluvial.stream_apps.views.storage.hashing import fingerprint_rows, mix, positions_of, scopes_of
from fluvial.stream_apps.views.storage.regions import Regions
from fluvial.stream_apps.views.storage.store import FREQUENT_LOOKUPS, KEY_COLUMNS, Store
from fluvial.stream_apps.views.storage.workspace import Workspace


class MergeRunner(NodeRunner):
    """Merges the partial results of partitions in the order of their ids, so a removal repeats a sum of doubles exactly."""

    _node: Merge

    def __init__(
        self, node: Merge, types: Mapping[str, str], workspace: Workspace, logical_partitions: NodeLogicalPartitions
    ) -> None:
        super().__init__(node, types, workspace, logical_partitions)
        [self._access] = node.accesses
        schema = workspace.schema_of([*KEY_COLUMNS, *node.columns], types)
        self.stores = [Store(workspace, schema, is_by_time=self._access.position is not None, policy=FREQUENT_LOOKUPS)]

    def refresh(self, inputs: Inputs, context: RefreshContext) -> pa.Table:
        del context  # nothing can fail, and no work is worth postponing
        [store] = self.stores
        [changes] = inputs
        scopes = scopes_of(changes, self._access)
        positions = positions_of(changes, self._access)
        old = store.read(Regions.of_rows(scopes, positions))
        changes = store.write(with_columns(changes, {SCOPE: scopes, POSITION: positions}))
        new = consolidate(pa.concat_tables([old, changes])) if len(old) else changes
        return drop_unchanged(self._fold(pa.concat_tables([with_sign(old, REMOVED), new]).combine_chunks()))

    def read_output(self, inputs: Sequence[Rows]) -> Rows:
        del inputs
        [store] = self.stores
        last_scope = store.empty  # it may continue in the next portion
        for portion in filter(len, store.scan()):
            rows = pa.concat_tables([last_scope, portion])
            scopes = numbers_of(rows, SCOPE)
            end = int(scopes.searchsorted(scopes[-1]))
            yield self._fold(rows[:end])
            last_scope = rows[end:]
        yield self._fold(last_scope)

    def _fold(self, rows: pa.Table) -> pa.Table:
        """Return one row for each group and sign."""
        node = self._node
        if len(rows):
            signs = numbers_of(rows, SIGN).astype(np.int64)
            index = group_equal_rows(rows.select(node.groups), numbers_of(rows, SCOPE), signs)
            groups = take_rows(rows.select([SCOPE, SIGN, *node.groups]), index.first_rows)
            hashes = mix(fingerprint_rows(groups, node.groups), numbers_of(groups, SCOPE))
            columns = {ID: mix(hashes, self._logical_partitions.find(groups))}
            for column, partial in node.partials.items():
                columns[column] = fold_partial(partial, pa.nulls(len(groups), rows[column].type), rows, index.numbers)
            rows = with_columns(groups, columns)
        return self._select_output(rows)
