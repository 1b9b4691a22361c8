"""Runs a `Total`: DuckDB adds the changes to the previous output, and only reads a group's rows if that is not enough."""

from collections.abc import Sequence

import pyarrow as pa

from fluvial.formats.columnar.records import I64
from fluvial.stream_apps.views.nodes.recomputing import RecomputeRunner
from fluvial.stream_apps.views.nodes.runner import RefreshContext
from fluvial.stream_apps.views.plan.memory_meter import Limits
from fluvial.stream_apps.views.plan.nodes import ID, IS_STALE, SCOPE
from fluvial.stream_apps.views.storage.changes import (
    ADDED,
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
from fluvial.stream_apps.views.storage.workspace import ExpressionError


class TotalRunner(RecomputeRunner):
    """Maintains the counts, sums and extremes of rows that can change."""

    def _update_directly(self, changes: pa.Table) -> pa.Table:
        if len(self.dirty):
            changes = take_rows(changes, ~is_among(numbers_of(changes, SCOPE), self.dirty.scopes))
        if not len(changes):
            return self._output.empty
        regions = Regions.of_sorted(keys_of(changes))
        old = self._output.read(regions)
        try:
            new = self._workspace.run(self._query, [changes, old], self._types)
        except ExpressionError:  # recomputing finds the group
            self.dirty |= regions
            return self._output.empty
        if as_array(new[IS_STALE]).true_count:
            stale = numbers_of(new.filter(new[IS_STALE]), SCOPE)
            self.dirty |= regions[is_among(regions.scopes, stale)]
            old, new = (take_rows(rows, ~is_among(numbers_of(rows, SCOPE), stale)) for rows in (old, new))
        return self._replace(old, [new])

    def _compute_portion(
        self, turn: I64, needed: list[Regions], costs: I64, max_rows: int, context: RefreshContext
    ) -> pa.Table:
        if costs[turn[0]] <= max_rows:
            return super()._compute_portion(turn, needed, costs, max_rows, context)
        self.rows_read = int(costs[turn[0]])
        return self._fold_total(self._take_dirty(turn[:1]), max_rows, context)

    def _fold_total(self, group: Regions, max_rows: int, context: RefreshContext) -> pa.Table:
        """Compute a large group anew, by adding one portion of its rows after the other."""
        previous = self._output.empty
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

    def _run_statement(self, inputs: Sequence[pa.Table], limits: Limits, context: RefreshContext) -> pa.Table:
        return super()._run_statement([*inputs, self._output.empty], limits, context)

    def _note_failure(self, region: Regions, inputs: Sequence[pa.Table], error: Exception) -> Failure:
        self._failed |= region
        return super()._note_failure(region, inputs, error)
