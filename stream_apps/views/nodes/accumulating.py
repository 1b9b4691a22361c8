"""Runs an `Accumulate`: adds changes to the stored partial results of their groups, without DuckDB.

An `Accumulate` is a total that stores only its output. The base class, `SummaryRunner`, reads the previous rows of the changed
groups, calls `_combine`, and stores the difference.
"""

from collections.abc import Mapping

import numpy as np
import pyarrow as pa

from fluvial.stream_apps.plan.views.nodes import ID, Accumulate, Distinct
from fluvial.stream_apps.views.nodes.logical_partitions import NodeLogicalPartitions
from fluvial.stream_apps.views.nodes.partials import fold_groups
from fluvial.stream_apps.views.nodes.runner import RunnerTraits
from fluvial.stream_apps.views.nodes.summaries import SummaryRunner
from fluvial.stream_apps.views.storage.changes import (
    ADDED,
    drop_unchanged,
    numbers_of,
    take_rows,
    with_columns,
    with_sign,
)
from fluvial.stream_apps.views.storage.equality import make_distinct
from fluvial.stream_apps.views.storage.store import FREQUENT_LOOKUPS
from fluvial.stream_apps.views.storage.workspace import Workspace


class AccumulateRunner(SummaryRunner):
    """Maintains counts, sums and extremes by group. A group's scope and id are two hashes of its key."""

    _node: Accumulate
    traits = RunnerTraits(is_aggregate=True, consolidates=True)

    def __init__(
        self,
        node: Accumulate,
        types: Mapping[str, str],
        workspace: Workspace,
        logical_partitions: NodeLogicalPartitions,
    ) -> None:
        super().__init__(node, types, workspace, logical_partitions)
        self._compared = list(node.partials)
        self._open_output(
            [*node.groups, *node.partials], FREQUENT_LOOKUPS, is_by_time=self._access.position is not None
        )
        self._can_subtract = node.can_subtract
        hides_partials = not set(node.partials) <= set(node.columns)
        self._drops_unchanged = isinstance(node, Distinct) or (node.uses_fast_paths and hides_partials)

    def _combine(self, previous: pa.Table, changes: pa.Table) -> pa.Table:
        """Return the groups with the changes added. Previous groups keep their ids, and groups without rows are dropped."""
        node = self._node
        groups, _ = fold_groups(node.groups, node.partials, previous, changes)
        new_ids = self._logical_partitions.hash_rows(groups[len(previous) :], node.groups, first_seed=1)
        ids = make_distinct(np.concatenate([numbers_of(previous, ID), new_ids]))
        new = with_sign(with_columns(groups, {ID: ids}), ADDED).select(previous.schema.names)
        return take_rows(new, numbers_of(new, next(iter(node.partials))) > 0)

    def _replace(self, old: pa.Table, new: pa.Table) -> pa.Table:
        changes = super()._replace(old, new)
        return drop_unchanged(changes) if self._drops_unchanged else changes
