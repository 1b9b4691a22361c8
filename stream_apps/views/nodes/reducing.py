"""Runs a `Reduce`: DuckDB merges new rows with the stored partial results of their groups.

For ``arg_max`` and the like, it builds a sort key for each row. So of a large batch, it only gets the rows that can be picked.
"""

from collections.abc import Mapping
from dataclasses import replace

import numpy as np
import pyarrow as pa

from fluvial.base.formats.columnar.records import I64, Mask
from fluvial.stream_apps.plan.views.nodes import ID, IS_STALE, Reduce
from fluvial.stream_apps.plan.views.rules.folds import can_fold
from fluvial.stream_apps.views.nodes.logical_partitions import NodeLogicalPartitions
from fluvial.stream_apps.views.nodes.partials import fold_groups
from fluvial.stream_apps.views.nodes.runner import Rows, RunnerTraits
from fluvial.stream_apps.views.nodes.summaries import SummaryRunner
from fluvial.stream_apps.views.storage.changes import ADDED, take_rows, with_columns, with_sign
from fluvial.stream_apps.views.storage.equality import make_distinct
from fluvial.stream_apps.views.storage.hashing import LAST, as_array, find_valid, positions_of
from fluvial.stream_apps.views.storage.portions import cut_portions
from fluvial.stream_apps.views.storage.store import FREQUENT_LOOKUPS, KEY_COLUMNS
from fluvial.stream_apps.views.storage.workspace import Workspace, select_list

# From so many changes on, finding the candidates of picks costs less than it saves.
MIN_FILTERED_ROWS = 8_192


class ReduceRunner(SummaryRunner):
    """Maintains the aggregates of events that only DuckDB can compute. A group's scope and id are two hashes of its key."""

    traits = RunnerTraits(is_aggregate=True, needs_event_order=True)

    def __init__(
        self, node: Reduce, types: Mapping[str, str], workspace: Workspace, logical_partitions: NodeLogicalPartitions
    ) -> None:
        super().__init__(node, types, workspace, logical_partitions)
        select = {column: text for column, text in node.select.items() if column != IS_STALE}
        self._compared = [column for column in select if column not in KEY_COLUMNS]
        self._open_output(self._compared, FREQUENT_LOOKUPS, is_by_time=self._access.position is not None)
        self._query = f"SELECT {select_list(select, types)} {node.clauses}"
        self._groups = node.groups
        self._picks = {pick for column, pick in node.picks.items() if column in select}
        columns = set(node.inputs[0].columns)
        self._folded = {
            column: one for column, one in node.partials.items() if column in select and can_fold(one, columns, types)
        }
        # Plans before version 6 must keep DuckDB's order of additions.
        self._can_filter = node.sorts_backlogs and set(self._compared) <= {*node.groups, *node.picks, *self._folded}

    def _combine(self, previous: pa.Table, changes: pa.Table) -> pa.Table:
        if self._can_filter and len(changes) >= MIN_FILTERED_ROWS:
            new = self._fold_and_pick(previous, changes)
        else:
            new = self._run_statement(previous, changes)
        ids = make_distinct(self._logical_partitions.hash_rows(new, self._groups, first_seed=1))
        return with_sign(with_columns(new, {ID: ids}), ADDED).select(previous.schema.names)

    def _run_statement(self, previous: pa.Table, changes: pa.Table) -> pa.Table:
        return self._workspace.run(self._query, [changes.combine_chunks(), previous.combine_chunks()], self._types)

    def _fold_and_pick(self, previous: pa.Table, changes: pa.Table) -> pa.Table:
        """Like `_run_statement`, but compiled loops compute the results that need all rows."""
        totals, group_of_change = fold_groups(self._groups, self._folded, previous, changes)
        [candidates] = self._find_candidates(changes, group_of_change, len(totals)).nonzero()
        picked = self._run_statement(previous, take_rows(changes, candidates))
        _, group_of_picked = fold_groups(self._groups, {}, totals, with_sign(picked, ADDED))
        return with_columns(picked, {column: totals[column].take(group_of_picked) for column in self._folded})

    def _find_candidates(self, changes: pa.Table, groups: I64, group_count: int) -> Mask:
        """Return which changes may be picked. They include one of each group, so that the statement returns all groups."""
        is_candidate = np.zeros(len(changes), np.bool_)
        distinct_picks = {
            replace(pick, required=tuple(column for column in pick.required if changes[column].null_count))
            for pick in self._picks
        }
        for pick in distinct_picks:
            positions = positions_of(changes, pick.order)
            for column in pick.required:
                positions = np.where(find_valid(as_array(changes[column])), positions, LAST + 1)
            least_positions = np.full(group_count, LAST)
            np.minimum.at(least_positions, groups, positions)
            is_candidate |= positions == least_positions[groups]
        has_candidate = np.zeros(group_count, np.bool_)
        has_candidate[groups[is_candidate]] = True
        is_candidate |= ~has_candidate[groups]
        return is_candidate

    def _select_stale(self, portions: Rows) -> Rows:
        return cut_portions(super()._select_stale(portions))
