"""Evaluates a `Map`: DuckDB filters the changes and computes new columns, and the other columns bypass DuckDB.

A `Map` filters, extends or multiplies each row on its own. `MapRunner` uses a `Mapper` for that, and so does the runner of a
`Fold` for its filter and arguments. `Mapper.apply` first tries the shortcuts of `buckets`, `sketch_calls` and `copies`.
"""

from collections.abc import Mapping
from dataclasses import replace

import numpy as np
import pyarrow as pa

from fluvial.base.formats.columnar.records import I64
from fluvial.stream_apps.plan.views.memory_meter import DEFAULT_LIMITS, LimitExceededError, StatementLimits
from fluvial.stream_apps.plan.views.nodes import ID, SIGN, Map, Node, Scan, columns_in
from fluvial.stream_apps.views.nodes.buckets import compute_buckets, find_buckets
from fluvial.stream_apps.views.nodes.copies import copy_columns, find_copies
from fluvial.stream_apps.views.nodes.sketch_calls import SketchCalls, may_read_sketches
from fluvial.stream_apps.views.storage.changes import (
    ADDED,
    Failure,
    measure_each_row,
    measure_rows,
    number_repetitions,
    numbers_of,
    split_rows,
    take_rows,
    with_columns,
)
from fluvial.stream_apps.views.storage.hashing import hash_rows, mix
from fluvial.stream_apps.views.storage.workspace import ExpressionError, Workspace, format_rows, select_list
from fluvial.stream_apps.views.tables.events import offset_of_event

# Getting a row's own error message costs a statement. Beyond this many rows, failing rows share the first message.
MAX_EXPLAINED_ROWS = 50


class Mapper:
    """Evaluates a `Map` without a state: the removal of a row yields the removal of what its addition has yielded."""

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
        self._empty = workspace.find_empty_table(workspace.schema_of([ID, *self._computed], types))
        self._scan = _find_scan(node.inputs[0])
        self._copies = find_copies(node, self._computed, types)
        self._buckets = find_buckets(node, types)
        others = {column: text for column, text in node.computed.items() if column not in self._buckets}
        self._after_buckets = Mapper(replace(node, computed=others), types, workspace) if self._buckets else None
        self._after_sketches: tuple[SketchCalls, Mapper] | None = None
        if may_read_sketches(node) and (calls := SketchCalls(node, types)):
            self._after_sketches = calls, Mapper(calls.node, calls.types, workspace)

    def apply(self, changes: pa.Table, failures: list[Failure], limits: StatementLimits) -> pa.Table:
        """Return the changes of the output. Rows for which an expression fails are left out, and added to ``failures``.

        Raises:
            LimitExceededError: the changes together exceed the limits.
        """
        if self._after_buckets is not None and (buckets := compute_buckets(changes, self._buckets)):
            return self._after_buckets.apply(with_columns(changes, buckets), failures, limits)
        if (output := self._apply_with_sketches(changes, limits)) is not None:
            return output
        node = self._node
        copied = copy_columns(changes, self._copies, self._empty.schema)
        if copied:  # the limits apply as they would to the result of the statement
            limits.check_result_rows(len(changes))
            limits.check_result_bytes(8 * len(changes) * self._empty.num_columns)
        names = [ID, SIGN, *node.columns]
        if copied or not (self._computed or node.where):
            sources = [self._renamed.get(name, name) for name in names]
            return with_columns(changes, copied).select(sources).rename_columns(names)
        changes = with_columns(changes, {column: changes[source] for column, source in self._renamed.items()})
        # In the statement, the id is the number of the change.
        numbered = with_columns(changes.select(self._reads), {ID: np.arange(len(changes))})
        errors: dict[int, str] = {}
        output = self._attach(changes, self._compute(numbered, errors, limits), limits)
        failures += self._describe_failures(changes, errors)
        return output.select(names)

    def _apply_with_sketches(self, changes: pa.Table, limits: StatementLimits) -> pa.Table | None:
        """Return the output, with sketches read outside DuckDB, or None if the original statement must run instead.

        That is the case if `SketchCalls` cannot read all sketches, or if a row fails: its report would name the wrong columns.
        """
        if self._after_sketches is None:
            return None
        calls, mapper = self._after_sketches
        if (extended := calls.add_results(changes, self._workspace, limits)) is None:
            return None
        failures: list[Failure] = []
        output = mapper.apply(extended, failures, limits)
        return None if failures else output

    def apply_in_parts(self, changes: pa.Table, failures: list[Failure]) -> pa.Table:
        """Return the changes of the output. Changes that exceed a limit are divided, and a row that does so alone is left out."""
        try:
            return self.apply(changes, failures, DEFAULT_LIMITS)
        except LimitExceededError as error:
            reason = str(error)
        if len(changes) > 1:
            return pa.concat_tables([self.apply_in_parts(part, failures) for part in split_rows(changes)])
        failures += self.describe_oversized(changes, reason)
        return self.apply(changes[:0], failures, DEFAULT_LIMITS)

    def describe_oversized(self, row: pa.Table, reason: str) -> list[Failure]:
        """Return the report of a single change that exceeds a limit; none for a removal."""
        row_id = int(numbers_of(row, ID)[0]) if self._scan else None
        failures = self._describe_failures(row, {0: f"a row is too large: {reason}"})
        return [replace(failure, table_row_id=row_id, is_oversized=True) for failure in failures]

    def _attach(self, changes: pa.Table, computed: pa.Table, limits: StatementLimits) -> pa.Table:
        """Add the computed columns to the changes that they belong to. The `ID` of a computed row is the index of its change."""
        numbers = numbers_of(computed, ID)
        if (numbers[1:] < numbers[:-1]).any():
            computed = take_rows(computed, np.argsort(numbers, kind="stable"))
            numbers = numbers_of(computed, ID)
        columns = {column: computed[column] for column in self._computed}
        changes = changes.select([ID, SIGN, *(column for column in self._node.columns if column not in columns)])
        copied_bytes = int(measure_each_row(changes)[numbers].sum()) if self._node.multiplies else 0
        limits.check_result_bytes(measure_rows(computed) + copied_bytes)
        if self._node.multiplies or len(computed) < len(changes):
            changes = take_rows(changes, numbers)
        if self._node.multiplies:
            columns[ID] = mix(numbers_of(changes, ID), number_repetitions(numbers, hash_rows(computed, self._computed)))
        return with_columns(changes, columns)

    def _compute(self, rows: pa.Table, errors: dict[int, str], limits: StatementLimits) -> pa.Table:
        """Return the result of the statement without the rows for which it fails, and add their messages to ``errors``.

        After a failure, a second statement with ``TRY`` finds the failing rows. If it finds none, the rows are halved instead.
        """
        try:
            return self._workspace.run(self._query, [rows], self._types, limits) if len(rows) else self._empty
        except ExpressionError as error:
            message = str(error)
        numbers = numbers_of(rows, ID)
        if len(rows) == 1:
            errors[int(numbers[0])] = message
            return self._empty
        is_failing = np.isin(numbers, self._find_failing(rows, limits))
        failing = np.flatnonzero(is_failing)
        parts = [rows[: len(rows) // 2], rows[len(rows) // 2 :]]
        if len(failing):
            errors |= dict.fromkeys(
                numbers[failing[MAX_EXPLAINED_ROWS:]].tolist(), f"an error like that of another row: {message}"
            )
            parts = [
                take_rows(rows, ~is_failing),
                *(rows.slice(row, 1) for row in failing[:MAX_EXPLAINED_ROWS].tolist()),
            ]
        results = []
        result_bytes = 0
        for part in parts:
            results.append(self._compute(part, errors, limits))
            result_bytes += measure_rows(results[-1])
            limits.check_result_bytes(result_bytes)
        return pa.concat_tables(results)

    def _find_failing(self, rows: pa.Table, limits: StatementLimits) -> I64:
        try:
            return numbers_of(self._workspace.run(self._failing_query, [rows], self._types, limits), ID)
        except ExpressionError:  # TRY does not cover everything, such as unnest
            return np.zeros(0, np.int64)

    def _describe_failures(self, changes: pa.Table, errors: Mapping[int, str]) -> list[Failure]:
        if not errors:
            return []
        numbers = np.array(sorted(errors))
        numbers = numbers[numbers_of(changes, SIGN)[numbers] == ADDED]
        rows = take_rows(changes, numbers)
        values = format_rows(self._workspace, rows, self._node.inputs[0].columns, self._types)
        has_events = self._scan is not None and not self._scan.traits.is_changing
        offsets = offset_of_event(numbers_of(rows, ID)).tolist() if has_events else [None] * len(rows)
        return list(map(Failure, map(errors.__getitem__, numbers.tolist()), values, offsets, strict=False))


def _find_scan(node: Node) -> Scan | None:
    """Return the scan whose ids the rows of a node still have."""
    while isinstance(node, Map) and not node.multiplies:
        node = node.inputs[0]
    return node if isinstance(node, Scan) else None
