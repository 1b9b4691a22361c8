"""Runs a `Total`: adds the changes to the previous output, and only reads a group's rows if that is not enough.

The base class, `RecomputeRunner`, stores the input, and offers each batch of changes to `_update_directly`. The node's statement
marks a group as `IS_STALE` if the changes are not enough, for example because its maximum was removed. Such a group becomes
dirty, and the base class computes it again from its stored rows.
"""

from collections.abc import Sequence
from functools import cached_property

import numpy as np
import pyarrow as pa

from fluvial.base.formats.columnar.records import I64
from fluvial.stream_apps.plan.views.nodes import ID, IS_STALE, SCOPE, SIGN, Total, can_be_scope
from fluvial.stream_apps.plan.views.rules.folds import can_fold
from fluvial.stream_apps.plan.views.totals import HIGH_STEPS, MOST_CANCELLATION
from fluvial.stream_apps.views.nodes.partials import fold_groups
from fluvial.stream_apps.views.nodes.recomputing import RecomputeRunner
from fluvial.stream_apps.views.nodes.runner import RefreshContext
from fluvial.stream_apps.views.storage.changes import (
    ADDED,
    MANY_ROWS,
    Failure,
    is_among,
    keys_of,
    numbers_of,
    take_rows,
    with_columns,
    with_sign,
)
from fluvial.stream_apps.views.storage.hashing import as_array
from fluvial.stream_apps.views.storage.regions import Regions
from fluvial.stream_apps.views.storage.store import KEY_COLUMNS
from fluvial.stream_apps.views.storage.workspace import ExpressionError

# The statement does not split larger doubles into high and low bits.
_MAX_TERM = 1e15


class TotalRunner(RecomputeRunner):
    """Maintains the counts, sums and extremes of rows that can change."""

    _node: Total

    def _update_directly(self, changes: pa.Table) -> pa.Table:
        """Add changes to the stored totals, and return the changes of the output. Dirty groups are left to be computed again."""
        if len(self.dirty):
            changes = take_rows(changes, ~is_among(numbers_of(changes, SCOPE), self.dirty.scopes))
        if not len(changes):
            return self._output.empty
        regions = Regions.of_sorted(keys_of(changes))
        old = self._output.read(regions)
        try:
            if (new := self._add_without_statement(changes, old)) is None:
                new = self._workspace.run(self._query, [changes, old], self._types)
        except ExpressionError:  # recomputing finds the group
            self.dirty |= regions
            return self._output.empty
        if as_array(new[IS_STALE]).true_count:
            stale = numbers_of(new.filter(new[IS_STALE]), SCOPE)
            self.dirty |= regions[is_among(regions.scopes, stale)]
            old, new = (take_rows(rows, ~is_among(numbers_of(rows, SCOPE), stale)) for rows in (old, new))
        return self._replace(old, [new])

    @cached_property
    def _has_only_sums(self) -> bool:
        """Whether the node has sums of doubles, and otherwise only counts and sums that NumPy can compute."""
        node = self._node
        explained = {*KEY_COLUMNS, IS_STALE, *node.groups, *node.partials}.union(*node.double_sums.values())
        if not explained.issuperset(node.select) or not all(can_be_scope(self._types[one]) for one in node.groups):
            return False
        columns = set(node.inputs[0].columns)
        return bool(node.double_sums) and all(
            one.function in ("count", "sum") and not one.condition and can_fold(one, columns, self._types)
            for one in node.partials.values()
        )

    def _add_without_statement(self, changes: pa.Table, old: pa.Table) -> pa.Table | None:
        """Compute the sums of `TotalPlanner` for a few changes; None if a double is null, huge or not finite."""
        node = self._node
        if not node.uses_fast_paths or not self._has_only_sums or len(changes) >= MANY_ROWS:
            return None
        exact = {column: one for column, one in node.partials.items() if column not in node.double_sums}
        new, group_of_change = fold_groups(node.groups, exact, old, changes)
        groups = np.concatenate([group_of_change, np.arange(len(old))])
        signs = numbers_of(changes, SIGN)
        has_removals = np.bincount(group_of_change, signs < 0, len(new)) > 0
        columns: dict[str, np.ndarray] = {IS_STALE: np.zeros(len(new), np.bool_)}
        for total, (magnitude, high, low) in node.double_sums.items():
            terms = signs * changes[node.partials[total].argument].to_numpy().astype(np.float64)
            sizes = np.abs(np.concatenate([terms, old[total].to_numpy()]))
            if not sizes.max() < _MAX_TERM:  # null has become NaN
                return None
            sizes[len(terms) :] += old[magnitude].to_numpy()
            columns[magnitude] = np.bincount(groups, sizes)
            high_bits = np.trunc(terms * HIGH_STEPS) / HIGH_STEPS
            for column, bits in ((high, high_bits), (low, terms - high_bits)):
                columns[column] = np.bincount(groups, np.concatenate([bits, old[column].to_numpy()]))
            columns[total] = columns[high] + columns[low]
            columns[IS_STALE] |= has_removals & (columns[magnitude] > MOST_CANCELLATION * np.abs(columns[total]))
        return take_rows(with_columns(new, columns), numbers_of(new, next(iter(exact))) > 0)

    def _compute_portion(
        self, turn: I64, needed: list[Regions], costs: I64, max_rows: int, context: RefreshContext
    ) -> pa.Table:
        if costs[turn[0]] <= max_rows:
            return super()._compute_portion(turn, needed, costs, max_rows, context)
        self.rows_read = int(costs[turn[0]])
        return self._fold_total(self._take_dirty(turn[:1]), max_rows, context)

    def _fold_total(self, group: Regions, max_rows: int, context: RefreshContext) -> pa.Table:
        """Compute a large group anew, by adding one portion of its rows after the other."""
        previous = self._read_starting_totals(group)
        results: list[pa.Table] = []
        for rows in self.stores[0].read_in_parts(group, max_rows):
            try:
                total = self._workspace.run(self._query, [rows, previous], self._types)
            except ExpressionError as error:
                context.failures.append(self._note_failure(group, [rows], error))
                results = []
                break
            results = [total]
            previous = with_sign(with_columns(total, {ID: total[SCOPE]}), ADDED).select(self._output.schema.names)
        return self._replace(self._output.read(group), results)

    def _read_starting_totals(self, _regions: Regions) -> pa.Table:
        """Return the partial results to which the stored input of some groups is added."""
        return self._output.empty

    def _read_other_inputs(self, regions: Regions) -> list[pa.Table]:
        return [self._read_starting_totals(regions)]

    def _note_failure(self, region: Regions, inputs: Sequence[pa.Table], error: Exception) -> Failure:
        self._failed |= region
        return super()._note_failure(region, inputs, error)
