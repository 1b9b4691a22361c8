"""Runs a `Reduce`: merges new rows with the stored partial results of their groups.

The node's statement defines the partial results, and computes them for a few rows. For many rows, and for sketches, NumPy's loops
are several times as fast. They add doubles in the statement's order. DuckDB then only builds the sort keys of the rows that can
be picked. A "pick" is an aggregate such as ``arg_max``, whose value comes from a single row of its group.

A `Reduce` is a total that stores only its output. The base class, `SummaryRunner`, reads the previous rows of the changed groups,
calls `_combine`, and stores the difference.
"""

from collections.abc import Mapping

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from fluvial.base.formats.columnar.records import I64
from fluvial.stream_apps.plan.views.nodes import ID, IS_STALE, Partial, Pick, Reduce, columns_in
from fluvial.stream_apps.plan.views.rules.folds import can_fold
from fluvial.stream_apps.plan.views.sketch_macros import QUANTILE_SKETCH
from fluvial.stream_apps.views.nodes.logical_partitions import NodeLogicalPartitions
from fluvial.stream_apps.views.nodes.partials import can_fold_spread, fold_groups, fold_partial, fold_spread
from fluvial.stream_apps.views.nodes.quantiles import fold_sketches
from fluvial.stream_apps.views.nodes.runner import Rows, RunnerTraits
from fluvial.stream_apps.views.nodes.summaries import SummaryRunner
from fluvial.stream_apps.views.storage.changes import ADDED, starts_of, take_rows, with_columns, with_sign
from fluvial.stream_apps.views.storage.equality import make_distinct
from fluvial.stream_apps.views.storage.hashing import LAST, as_array, find_valid, positions_of
from fluvial.stream_apps.views.storage.pairs import ABSENT
from fluvial.stream_apps.views.storage.portions import cut_portions
from fluvial.stream_apps.views.storage.store import FREQUENT_LOOKUPS, KEY_COLUMNS
from fluvial.stream_apps.views.storage.workspace import Workspace, select_list

# From this many changes on, the loops are faster than the statement.
MIN_FOLDED_ROWS = 8_192


class ReduceRunner(SummaryRunner):
    """Maintains picks, variances and sketches of events. A group's scope and id are two hashes of its key."""

    _node: Reduce
    traits = RunnerTraits(is_aggregate=True, needs_event_order=True)

    def __init__(
        self, node: Reduce, types: Mapping[str, str], workspace: Workspace, logical_partitions: NodeLogicalPartitions
    ) -> None:
        super().__init__(node, types, workspace, logical_partitions)
        select = {column: text for column, text in node.select.items() if column != IS_STALE}
        self._compared = [column for column in select if column not in KEY_COLUMNS]
        self._open_output(self._compared, FREQUENT_LOOKUPS, is_by_time=self._access.position is not None)
        self._query = f"SELECT {select_list(select, types)} {node.clauses}"
        columns = set(node.inputs[0].columns)
        partials = node.partials.items()
        self._folded = {column: one for column, one in partials if can_fold(one, columns, types)}
        self._sketches = {column: one.argument for column, one in partials if one.function == QUANTILE_SKETCH}
        spreads = [
            (centre, spread.deviations, spread.squares)
            for centre, spread in node.spreads.items()
            if can_fold_spread(node.partials[centre], columns, types)
        ]
        known = {*node.groups, *node.picks, *self._folded, *self._sketches}.union(*spreads)
        self._can_fold = node.uses_fast_paths and known.issuperset(self._compared)
        # Without a variance, deployed plans add new doubles to the previous sum. With one, they add that sum last.
        self._late_sums = [
            column
            for column, partial in self._folded.items()
            if node.spreads and partial.function == "sum" and types[column] == "DOUBLE"
        ]

    def _combine(self, previous: pa.Table, changes: pa.Table) -> pa.Table:
        is_worth_folding = self._can_fold and (len(changes) >= MIN_FOLDED_ROWS or self._sketches)
        new = self._fold(previous, changes) if is_worth_folding else None
        if new is None:
            new = self._workspace.run(self._query, [changes.combine_chunks(), previous.combine_chunks()], self._types)
        ids = make_distinct(self._logical_partitions.hash_rows(new, self._node.groups, first_seed=1))
        return with_sign(with_columns(new, {ID: ids}), ADDED).select(previous.schema.names)

    def _fold(self, previous: pa.Table, changes: pa.Table) -> pa.Table | None:
        """Return the result of the statement; None if a variance has a number that is not finite."""
        node = self._node
        without_sums = {column: pa.nulls(len(previous), pa.float64()) for column in self._late_sums}
        new, groups = fold_groups(node.groups, self._folded, with_columns(previous, without_sums), changes)

        def extend(column: str) -> pa.Array:
            results = as_array(previous[column])
            return pa.concat_arrays([results, pa.nulls(len(new) - len(previous), results.type)])

        columns = {
            column: fold_partial(Partial("sum", column), as_array(new[column]), previous, np.arange(len(previous)))
            for column in self._late_sums
        }
        for centre, spread in node.spreads.items():
            names = (centre, spread.deviations, spread.squares)
            earlier = [extend(column) for column in (spread.count, *names)]
            if (results := fold_spread(node.partials[centre], earlier, changes, groups)) is None:
                return None
            columns |= zip(names, results, strict=True)
        for column, argument in self._sketches.items():
            columns[column] = fold_sketches(extend(column), as_array(changes[argument]), groups)
        for pick in {pick.sort_key: pick for pick in node.picks.values()}.values():
            columns |= self._pick(pick, previous, changes, groups, len(new))
        return with_columns(new, columns)

    def _pick(
        self, pick: Pick, previous: pa.Table, changes: pa.Table, groups: I64, group_count: int
    ) -> dict[str, pa.Array]:
        """Return the least sort key of each group, and the values of its row. ``groups`` has the group of each change."""
        node = self._node
        picked = [column for column, one in node.picks.items() if one.sort_key == pick.sort_key != column]
        arguments = {column: node.partials[column].argument for column in picked}
        expression = {pick.sort_key: node.row_values[pick.sort_key]}
        rows = _find_candidates(pick, changes, groups, group_count)
        reads = [ID, *sorted(columns_in(*expression.values(), *arguments.values()))]
        candidates = take_rows(changes.select(reads), rows)
        query = f"SELECT {select_list(expression, self._types)} FROM __input0"
        keys = as_array(self._workspace.run(query, [candidates], self._types)[pick.sort_key])
        keys = pa.concat_arrays([as_array(previous[pick.sort_key]), keys])
        winners = _find_least(keys, groups[rows], len(previous), group_count)
        is_absent = winners == ABSENT
        numbers = pa.array(winners, mask=is_absent if is_absent.any() else None)
        values = {
            column: pa.concat_arrays([as_array(previous[column]), as_array(candidates[argument])])
            for column, argument in arguments.items()
        }
        return {column: one.take(numbers) for column, one in {pick.sort_key: keys, **values}.items()}

    def _select_stale(self, portions: Rows) -> Rows:
        return cut_portions(super()._select_stale(portions))


def _find_candidates(pick: Pick, changes: pa.Table, groups: I64, group_count: int) -> I64:
    """Return the indexes of the changes that may be picked, because they have the least position of their group."""
    positions = positions_of(changes, pick.order)
    for column in pick.required:
        if changes[column].null_count:
            positions = np.where(find_valid(as_array(changes[column])), positions, LAST + 1)
    least_positions = np.full(group_count, LAST)
    np.minimum.at(least_positions, groups, positions)
    return np.flatnonzero(positions == least_positions[groups])


def _find_least(keys: pa.Array, groups: I64, previous_groups: int, group_count: int) -> I64:
    """Return the index of each group's least key, or `ABSENT`.

    ``keys`` has one key or null for each previous group, followed by the keys of further rows. ``groups`` has the group of each
    further row.
    """
    least = np.full(group_count, ABSENT)
    least[groups] = previous_groups + np.arange(len(groups))
    if len(tied := np.flatnonzero(np.bincount(groups)[groups] > 1)):
        ties = pa.table({"group": groups[tied], "key": keys.take(previous_groups + tied)})
        tied = tied[pc.sort_indices(ties, [("group", "ascending"), ("key", "ascending")]).to_numpy()]
        firsts = tied[starts_of(groups[tied])]
        least[groups[firsts]] = previous_groups + firsts
    [holders] = find_valid(keys[:previous_groups]).nonzero()
    challengers = np.where(least[holders] == ABSENT, holders, least[holders])
    is_beaten = np.asarray(pc.less(keys.take(challengers), keys.take(holders)))
    least[holders] = np.where(is_beaten, challengers, holders)
    return least
