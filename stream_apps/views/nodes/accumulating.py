"""Runs an `Accumulate`: adds changes to the stored partial results of their groups, without DuckDB."""

from collections.abc import Mapping

import numpy as np
import pyarrow as pa

from fluvial.stream_apps.views.nodes.partials import fold_partial
from fluvial.stream_apps.views.nodes.runner import RunnerTraits
from fluvial.stream_apps.views.nodes.summaries import SummaryRunner
from fluvial.stream_apps.views.plan.nodes import ID, POSITION, SCOPE, SIGN, Accumulate, Distinct
from fluvial.stream_apps.views.storage.changes import (
    ADDED,
    drop_unchanged,
    numbers_of,
    take_rows,
    with_columns,
    with_sign,
)
from fluvial.stream_apps.views.storage.equality import group_equal_rows, make_distinct
from fluvial.stream_apps.views.storage.hashing import hash_rows
from fluvial.stream_apps.views.storage.store import FREQUENT_LOOKUPS
from fluvial.stream_apps.views.storage.workspace import Workspace


class AccumulateRunner(SummaryRunner):
    """Maintains counts, sums and extremes by group. A group's scope and id are two hashes of its key."""

    _node: Accumulate
    traits = RunnerTraits(is_aggregate=True, consolidates=True)

    def __init__(self, node: Accumulate, types: Mapping[str, str], workspace: Workspace, partition: int) -> None:
        super().__init__(node, types, workspace, partition)
        self._compared = list(node.partials)
        self._open_output(
            [*node.groups, *node.partials], FREQUENT_LOOKUPS, is_by_time=self._access.position is not None
        )
        self._can_subtract = node.can_subtract
        hides_partials = not set(node.partials) <= set(node.columns)
        self._drops_unchanged = isinstance(node, Distinct) or (node.sorts_backlogs and hides_partials)

    def _combine(self, previous: pa.Table, changes: pa.Table) -> pa.Table:
        node = self._node
        keys = pa.concat_tables([rows.select([SCOPE, POSITION, *node.groups]) for rows in (previous, changes)])
        # The previous rows come first, so their groups keep their numbers.
        index = group_equal_rows(keys.select(node.groups), numbers_of(keys, SCOPE), numbers_of(keys, POSITION))
        groups = take_rows(keys, index.first_rows)
        group_of_change = index.numbers[len(previous) :]
        signs = numbers_of(changes, SIGN).astype(np.int64)
        new_ids = hash_rows(groups[len(previous) :], node.groups, seed=1 + self._partition)
        columns = {ID: make_distinct(np.concatenate([numbers_of(previous, ID), new_ids]))}
        for column, partial in node.partials.items():
            of_new_groups = pa.nulls(len(groups) - len(previous), previous[column].type)
            results = pa.concat_arrays([*previous[column].chunks, of_new_groups])
            columns[column] = fold_partial(partial, results, changes, group_of_change, signs)
        new = with_sign(with_columns(groups, columns), ADDED).select(previous.schema.names)
        return take_rows(new, numbers_of(new, next(iter(node.partials))) > 0)

    def _replace(self, old: pa.Table, new: pa.Table) -> pa.Table:
        changes = super()._replace(old, new)
        return drop_unchanged(changes) if self._drops_unchanged else changes
