"""Keeps a value that makes the statement of a `Recompute` fail from stopping other rows.

Most expressions are computed row by row beforehand, in a `Map`, and never get here. The others are isolated like this:

    a join                  the pairs of rows for which the condition fails count as no match
    a scalar subquery       is run without the outer rows for which it has several rows
    an undivided query      is run without the input rows that make it fail
    any other node          its regions are halved, until one group or position remains to be left out

`RecomputeRunner` and `DeltaJoinRunner` run their statements through a `FailureIsolator`. What it leaves out is reported as a
`Failure`, which becomes a dead letter.
"""

from bisect import bisect_left
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import replace

import numpy as np
import pyarrow as pa

from fluvial.base.formats.columnar.records import I64
from fluvial.stream_apps.plan.views.memory_meter import LimitExceededError, StatementLimits
from fluvial.stream_apps.plan.views.nodes import ID, IDENTITY, POSITION, Join, Recompute, columns_in
from fluvial.stream_apps.plan.views.syntax import parse_expression, print_query
from fluvial.stream_apps.views.nodes.neighbours import replace_windows
from fluvial.stream_apps.views.storage.changes import Failure, numbers_of, take_rows, with_columns
from fluvial.stream_apps.views.storage.equality import group_equal_rows
from fluvial.stream_apps.views.storage.hashing import hash_rows
from fluvial.stream_apps.views.storage.regions import Regions
from fluvial.stream_apps.views.storage.workspace import ExpressionError, Workspace, format_rows, select_list

# One bad row can fail with any number of partners.
MAX_REPORTED_PAIRS = 50
# The most rows that an undivided query leaves out. Each costs a binary search with the whole query. If more rows fail, the node
# has no rows at all.
MAX_OMITTED_ROWS = 32


class FailureIsolator:
    """Handles the failures of one node. Its choices follow from the input rows alone."""

    def __init__(self, node: Recompute, types: Mapping[str, str], workspace: Workspace) -> None:
        self._node = node
        self._types = types
        self._workspace = workspace
        self._select = f"SELECT {select_list(node.select, types)}"
        self._without_windows = replace_windows(node, types)

    def run(
        self,
        inputs: Sequence[pa.Table],
        failures: list[Failure],
        limits: StatementLimits,
        *,
        splits_failed_subqueries: bool = False,
    ) -> pa.Table:
        """Return the result of the node's statement, and add what is left out to ``failures``.

        With ``splits_failed_subqueries``, a scalar subquery with several rows raises an error too; see `RefreshRequest`.

        Raises:
            ExpressionError: the statement fails, and the regions must be halved.
            LimitExceededError: the statement exceeds the limits, and the regions must be halved.
        """
        try:
            return self._run(inputs, limits)
        except (ExpressionError, LimitExceededError) as error:
            with suppress(ExpressionError):  # the first error is the one that users can understand
                if isinstance(self._node, Join) and isinstance(error, ExpressionError):
                    return self._join_valid_pairs(self._node, inputs, str(error), failures, limits)
                has_several_rows = self._node.kind == "subquery" and "More than one row returned" in str(error)
                if has_several_rows and not splits_failed_subqueries:
                    return self._run_on_single_matches(inputs, str(error), failures, limits)
                if self._node.kind.startswith("whole"):
                    return self._run_on_valid_rows(inputs, failures, limits)
            raise

    def halve(self, regions: Regions, inputs: Sequence[pa.Table]) -> list[Regions]:
        """Return the two halves of some regions, or an empty list if the regions cannot be divided any further."""
        if len(regions) > 1:
            return [regions[: len(regions) // 2], regions[len(regions) // 2 :]]
        if not inputs:
            return []
        positions = np.unique(np.concatenate([numbers_of(_rows_inside(regions, rows), POSITION) for rows in inputs]))
        if len(positions) < 2 or any(access.head for access in self._node.accesses):
            return []
        middle = positions[[len(positions) // 2]]
        return [Regions(regions.scopes, regions.firsts, middle - 1), Regions(regions.scopes, middle, regions.lasts)]

    def describe(self, region: Regions, inputs: Sequence[pa.Table], error: Exception) -> Failure:
        """Return the report for a region that cannot be halved: with the values of its row, or the key of its group."""
        is_row = any(column.startswith(IDENTITY) for column in self._node.select)
        for rows, source, access in zip(inputs, self._node.inputs, self._node.accesses, strict=True):
            if len(own := _rows_inside(region, rows)):
                return self._report(own[:1], source.columns if is_row else access.scope, _explain(error))[0]
        return _explain(error)

    def _run(self, inputs: Sequence[pa.Table], limits: StatementLimits, clauses: str = "") -> pa.Table:
        if (statement := self._without_windows) is not None and statement.accepts(inputs[0]):
            rows = statement.add_neighbours(inputs[0])
            with suppress(ExpressionError):  # only the planned statement decides what is left out
                return self._workspace.run(statement.query, [rows], statement.types, limits)
        return self._workspace.run(f"{self._select} {clauses or self._node.clauses}", inputs, self._types, limits)

    def _report(self, rows: pa.Table, columns: Sequence[str], cause: Failure) -> list[Failure]:
        texts = format_rows(self._workspace, rows, list(dict.fromkeys(columns)), self._types)
        return [replace(cause, values=values) for values in texts]

    def _join_valid_pairs(
        self, join: Join, inputs: Sequence[pa.Table], message: str, failures: list[Failure], limits: StatementLimits
    ) -> pa.Table:
        safe = f"JOIN __input1 ON {join.safe_condition}"
        rows = self._run(inputs, limits, f"FROM __input0 {join.join_type} {safe} AND try({join.fallible_condition})")
        columns = {column: column for source in join.inputs for column in source.columns}
        query = (
            f"SELECT {select_list(columns, self._types)} FROM __input0 {safe} "
            f"WHERE try(hash({join.fallible_condition})) IS NULL LIMIT {MAX_REPORTED_PAIRS}"
        )
        pairs = self._workspace.run(query, inputs, self._types, limits)
        cause = Failure(message if len(pairs) == 1 else f"an error such as {message}", {})
        failures += self._report(pairs, list(columns), cause)
        return rows

    def _run_on_single_matches(
        self, inputs: Sequence[pa.Table], message: str, failures: list[Failure], limits: StatementLimits
    ) -> pa.Table:
        outer, inner = inputs
        *_, text = self._node.select.values()
        expression = parse_expression(text)
        if expression.get("subquery_type") != "SCALAR":
            raise ExpressionError(message)
        count = f"SELECT count(*) FROM ({print_query(expression['subquery']['node'])})"
        numbered = with_columns(outer, {ID: np.arange(len(outer))})
        query = f"SELECT {ID} FROM __input0 WHERE ({count}) > 1"
        is_failing = np.zeros(len(outer), np.bool_)
        is_failing[numbers_of(self._workspace.run(query, [numbered, inner], self._types, limits), ID)] = True
        # DuckDB runs an uncorrelated subquery even without outer rows.
        rows = self._run([take_rows(outer, ~is_failing), inner[:0] if is_failing.all() else inner], limits)
        if is_failing.any():
            failures += self._report_by_arguments(take_rows(outer, is_failing), text, message)
        return rows

    def _report_by_arguments(self, rows: pa.Table, subquery: str, message: str) -> list[Failure]:
        """Report one row for each group of rows that give a subquery the same arguments."""
        columns = self._node.inputs[0].columns
        arguments = sorted(columns_in(subquery).intersection(columns))
        groups = group_equal_rows(rows.select(arguments), hash_rows(rows, arguments), np.zeros(len(rows), np.int64))
        reports = self._report(take_rows(rows, groups.first_rows), columns, Failure(message, {}))
        return [
            replace(report, message=f"for {count:,} rows such as this one: {message}") if count > 1 else report
            for report, count in zip(reports, np.bincount(groups.numbers).tolist(), strict=True)
        ]

    def _run_on_valid_rows(
        self, inputs: Sequence[pa.Table], failures: list[Failure], limits: StatementLimits
    ) -> pa.Table:
        # The rows of all inputs are numbered consecutively. If a pair fails, the later row is blamed, so each input is last once.
        starts = np.cumsum([0, *map(len, inputs)])
        choices = []
        for start in starts[:-1]:
            with suppress(ExpressionError):
                choices.append(self._find_invalid_rows(inputs, np.roll(np.arange(starts[-1]), -start), limits))
        errors = min(choices, key=len, default={})
        rows = self._run(_take_numbered(inputs, np.setdiff1d(np.arange(starts[-1]), list(errors))), limits)
        for number, cause in errors.items():
            side = int(starts.searchsorted(number, "right")) - 1
            failures += self._report(
                inputs[side].slice(number - starts[side], 1), self._node.inputs[side].columns, cause
            )
        return rows

    def _find_invalid_rows(self, inputs: Sequence[pa.Table], order: I64, limits: StatementLimits) -> dict[int, Failure]:
        """Return the error of each row with which the statement begins to fail, when rows are added in some order."""

        def find_error(count: int) -> Failure | None:
            try:
                self._run(_take_numbered(inputs, order[:count]), limits)
            except (ExpressionError, LimitExceededError) as error:
                return _explain(error)
            return None

        errors: dict[int, Failure] = {}
        count = 0
        while cause := find_error(len(order)):
            count = bisect_left(range(len(order)), True, count, key=lambda count: bool(find_error(count)))
            if count == 0 or len(errors) == MAX_OMITTED_ROWS:
                raise ExpressionError(cause.message)
            errors[int(order[count - 1])] = find_error(count) or cause
            order = np.delete(order, count - 1)
        return errors


def _explain(error: Exception) -> Failure:
    if isinstance(error, LimitExceededError):
        return Failure(f"a row or group is too large: {error}", {}, is_oversized=True)
    return Failure(str(error), {})


def _rows_inside(region: Regions, rows: pa.Table) -> pa.Table:
    positions = numbers_of(rows, POSITION)
    return take_rows(rows, (positions >= region.firsts[0]) & (positions <= region.lasts[0]))


def _take_numbered(inputs: Sequence[pa.Table], numbers: I64) -> list[pa.Table]:
    ends = np.cumsum([len(rows) for rows in inputs])
    return list(map(take_rows, inputs, np.split(np.isin(np.arange(ends[-1]), numbers), ends[:-1]), strict=True))
