"""Keeps a value that makes the statement of a `Recompute` fail from stopping other rows.

Most expressions are computed row by row beforehand, and never get here. Of the others:

    a join                  the pairs of rows for which the condition fails count as no match
    an undivided query      is run without the input rows that make it fail
    any other node          its regions are halved, until one group or position remains to be left out
"""

from bisect import bisect_left
from collections.abc import Mapping, Sequence
from contextlib import suppress

import numpy as np
import pyarrow as pa

from fluvial.columnar.records import I64
from fluvial.plan.views.nodes import IDENTITY, POSITION, Join, Recompute
from fluvial.stream_apps.operators.views.changes import Failure, numbers_of, take_rows
from fluvial.stream_apps.operators.views.regions import Regions
from fluvial.stream_apps.operators.views.workspace import ExpressionError, Workspace, format_rows, select_list

# One bad row can fail with any number of partners.
MOST_REPORTED_PAIRS = 50
# Each costs a binary search with the whole query. With more, the node has no rows.
MOST_OMITTED_ROWS = 32


class FailureIsolator:
    """Handles the failures of one node. Its choices follow from the input rows alone."""

    def __init__(self, node: Recompute, types: Mapping[str, str], workspace: Workspace) -> None:
        self._node = node
        self._types = types
        self._workspace = workspace
        self._select = f"SELECT {select_list(node.select, types)}"

    def run(self, inputs: Sequence[pa.Table], failures: list[Failure], most_rows: int | None = None) -> pa.Table:
        """Return the result of the node's statement, and add what is left out to ``failures``.

        Raises:
            ExpressionError: it fails, and the regions must be halved.
            TooManyRowsError: the result has more than ``most_rows``.
        """
        try:
            return self._run(inputs, most_rows=most_rows)
        except ExpressionError as error:
            with suppress(ExpressionError):  # the first error is the one that users can understand
                if isinstance(self._node, Join):
                    return self._join_valid_pairs(self._node, inputs, str(error), failures, most_rows)
                if self._node.kind.startswith("whole"):
                    return self._run_on_valid_rows(inputs, failures)
            raise

    def halve(self, regions: Regions, inputs: Sequence[pa.Table]) -> list[Regions]:
        """Return two parts of some regions, or none if these have only one position with rows."""
        if len(regions) > 1:
            return [regions[: len(regions) // 2], regions[len(regions) // 2 :]]
        positions = np.unique(np.concatenate([numbers_of(_rows_inside(regions, rows), POSITION) for rows in inputs]))
        if len(positions) < 2 or any(access.head for access in self._node.accesses):
            return []
        middle = positions[[len(positions) // 2]]
        return [Regions(regions.scopes, regions.firsts, middle - 1), Regions(regions.scopes, middle, regions.lasts)]

    def describe(self, region: Regions, inputs: Sequence[pa.Table], message: str) -> Failure:
        """Return the report for a region that cannot be halved: with the values of its row, or the key of its group."""
        is_row = any(column.startswith(IDENTITY) for column in self._node.select)
        for rows, source, access in zip(inputs, self._node.inputs, self._node.accesses, strict=True):
            if len(own := _rows_inside(region, rows)):
                return self._report(own[:1], source.columns if is_row else access.scope, message)[0]
        return Failure(message, {})

    def _run(self, inputs: Sequence[pa.Table], clauses: str = "", most_rows: int | None = None) -> pa.Table:
        return self._workspace.run(f"{self._select} {clauses or self._node.clauses}", inputs, self._types, most_rows)

    def _report(self, rows: pa.Table, columns: Sequence[str], message: str) -> list[Failure]:
        texts = format_rows(self._workspace, rows, list(dict.fromkeys(columns)), self._types)
        return [Failure(message, values) for values in texts]

    def _join_valid_pairs(
        self, join: Join, inputs: Sequence[pa.Table], message: str, failures: list[Failure], most_rows: int | None
    ) -> pa.Table:
        safe = f"JOIN __input1 ON {join.safe_condition}"
        rows = self._run(inputs, f"FROM __input0 {join.join_type} {safe} AND try({join.fallible_condition})", most_rows)
        columns = {column: column for source in join.inputs for column in source.columns}
        query = (
            f"SELECT {select_list(columns, self._types)} FROM __input0 {safe} "
            f"WHERE try(hash({join.fallible_condition})) IS NULL LIMIT {MOST_REPORTED_PAIRS}"
        )
        pairs = self._workspace.run(query, inputs, self._types)
        failures += self._report(pairs, list(columns), message if len(pairs) == 1 else f"an error such as {message}")
        return rows

    def _run_on_valid_rows(self, inputs: Sequence[pa.Table], failures: list[Failure]) -> pa.Table:
        # The rows of all inputs are numbered through. If a pair fails, the later row is blamed, so each input is last once.
        starts = np.cumsum([0, *map(len, inputs)])
        choices = []
        for start in starts[:-1]:
            with suppress(ExpressionError):
                choices.append(self._find_invalid_rows(inputs, np.roll(np.arange(starts[-1]), -start)))
        errors = min(choices, key=len, default={})
        rows = self._run(_take_numbered(inputs, np.setdiff1d(np.arange(starts[-1]), list(errors))))
        for number, message in errors.items():
            side = int(starts.searchsorted(number, "right")) - 1
            failures += self._report(
                inputs[side].slice(number - starts[side], 1), self._node.inputs[side].columns, message
            )
        return rows

    def _find_invalid_rows(self, inputs: Sequence[pa.Table], order: I64) -> dict[int, str]:
        """Return the error of each row with which the statement begins to fail, when rows are added in some order."""

        def find_error(count: int) -> str:
            try:
                self._run(_take_numbered(inputs, order[:count]))
            except ExpressionError as error:
                return str(error)
            return ""

        errors: dict[int, str] = {}
        count = 0
        while message := find_error(len(order)):
            count = bisect_left(range(len(order)), True, count, key=lambda count: bool(find_error(count)))
            if count == 0 or len(errors) == MOST_OMITTED_ROWS:
                raise ExpressionError(message)
            errors[int(order[count - 1])] = find_error(count)
            order = np.delete(order, count - 1)
        return errors


def _rows_inside(region: Regions, rows: pa.Table) -> pa.Table:
    positions = numbers_of(rows, POSITION)
    return take_rows(rows, (positions >= region.firsts[0]) & (positions <= region.lasts[0]))


def _take_numbered(inputs: Sequence[pa.Table], numbers: I64) -> list[pa.Table]:
    ends = np.cumsum([len(rows) for rows in inputs])
    return list(map(take_rows, inputs, np.split(np.isin(np.arange(ends[-1]), numbers), ends[:-1])))
