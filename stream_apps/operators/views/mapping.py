"""Runs a `Map`: DuckDB filters the changes and computes new columns, and the other columns pass it by."""

from collections.abc import Mapping

import numpy as np
import pyarrow as pa

from fluvial.columnar.records import I64
from fluvial.plan.views.nodes import ID, SIGN, Map, Node, Scan, columns_in
from fluvial.stream_apps.operators.views.changes import (
    ADDED,
    Failure,
    number_repetitions,
    numbers_of,
    take_rows,
    with_columns,
)
from fluvial.stream_apps.operators.views.hashing import hash_rows, mix
from fluvial.stream_apps.operators.views.tables import offset_of_event
from fluvial.stream_apps.operators.views.workspace import ExpressionError, Workspace, format_rows, select_list

# An error message of its own costs a statement. Further rows that fail in one refresh share the first message.
MOST_EXPLAINED_ROWS = 50


class Mapper:
    """Has no state: the removal of a row yields the removal of what its addition has yielded."""

    def __init__(self, node: Map, types: Mapping[str, str], workspace: Workspace) -> None:
        self._node = node
        self._types = types
        self._workspace = workspace
        self._renamed = {column: text for column, text in node.computed.items() if text in node.inputs[0].columns}
        self._computed = {column: text for column, text in node.computed.items() if column not in self._renamed}
        mentioned = columns_in(node.where, node.source, *self._computed.values())
        self._reads = [column for column in node.inputs[0].columns if column in mentioned]
        where = node.where or "true"
        self._query = f"SELECT {select_list({ID: ID, **self._computed}, types)} FROM {node.source} WHERE {where}"
        outcome = f"CASE WHEN {where} THEN hash({', '.join([ID, *self._computed.values()])}) ELSE 0 END"
        self._failing_query = f"SELECT {ID} FROM {node.source} WHERE try({outcome}) IS NULL"
        self._empty = workspace.schema_of([ID, *self._computed], types).empty_table()

    def apply(self, changes: pa.Table, failures: list[Failure], most_rows: int | None = None) -> pa.Table:
        """Return the changes of the output. Rows for which an expression fails are left out, and added to ``failures``.

        Raises:
            TooManyRowsError: they are more than ``most_rows``.
        """
        node = self._node
        changes = with_columns(changes, {column: changes[source] for column, source in self._renamed.items()})
        if self._computed or node.where:
            # In the statement, the id is the number of the change.
            numbered = with_columns(changes.select(self._reads), {ID: np.arange(len(changes))})
            errors: dict[int, str] = {}
            computed = self._compute(numbered, errors, most_rows)
            failures += self._describe_failures(changes, errors)
            changes = self._attach(changes, computed)
        return changes.select([ID, SIGN, *node.columns])

    def _attach(self, changes: pa.Table, computed: pa.Table) -> pa.Table:
        numbers = numbers_of(computed, ID)
        if (numbers[1:] < numbers[:-1]).any():
            computed = take_rows(computed, np.argsort(numbers, kind="stable"))
            numbers = numbers_of(computed, ID)
        columns = {column: computed[column] for column in self._computed}
        changes = changes.select([ID, SIGN, *(column for column in self._node.columns if column not in columns)])
        if self._node.multiplies or len(computed) < len(changes):
            changes = take_rows(changes, numbers)
        if self._node.multiplies:
            columns[ID] = mix(numbers_of(changes, ID), number_repetitions(numbers, hash_rows(computed, self._computed)))
        return with_columns(changes, columns)

    def _compute(self, rows: pa.Table, errors: dict[int, str], most_rows: int | None) -> pa.Table:
        try:
            return self._workspace.run(self._query, [rows], self._types, most_rows) if len(rows) else self._empty
        except ExpressionError as error:
            message = str(error)
        numbers = numbers_of(rows, ID)
        if len(rows) == 1:
            errors[int(numbers[0])] = message
            return self._empty
        is_failing = np.isin(numbers, self._find_failing(rows))
        failing = np.flatnonzero(is_failing)
        parts = [rows[: len(rows) // 2], rows[len(rows) // 2 :]]
        if len(failing):
            errors |= dict.fromkeys(
                numbers[failing[MOST_EXPLAINED_ROWS:]].tolist(), f"an error like that of another row: {message}"
            )
            parts = [
                take_rows(rows, ~is_failing),
                *(rows.slice(row, 1) for row in failing[:MOST_EXPLAINED_ROWS].tolist()),
            ]
        return pa.concat_tables([self._compute(part, errors, most_rows) for part in parts])

    def _find_failing(self, rows: pa.Table) -> I64:
        try:
            return numbers_of(self._workspace.run(self._failing_query, [rows], self._types), ID)
        except ExpressionError:  # TRY does not cover everything, such as unnest
            return np.zeros(0, np.int64)

    def _describe_failures(self, changes: pa.Table, errors: Mapping[int, str]) -> list[Failure]:
        if not errors:
            return []
        numbers = np.array(sorted(errors))
        numbers = numbers[numbers_of(changes, SIGN)[numbers] == ADDED]
        rows = take_rows(changes, numbers)
        values = format_rows(self._workspace, rows, self._node.inputs[0].columns, self._types)
        offsets = (
            offset_of_event(numbers_of(rows, ID)).tolist() if _has_events(self._node.inputs[0]) else [None] * len(rows)
        )
        return list(map(Failure, map(errors.__getitem__, numbers.tolist()), values, offsets))


def _has_events(node: Node) -> bool:
    """Return whether the rows of a node still have the ids of events."""
    if isinstance(node, Map):
        return not node.multiplies and _has_events(node.inputs[0])
    return isinstance(node, Scan) and not node.traits.is_changing
