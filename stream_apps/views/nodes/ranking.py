"""Runs `Leaders`, a top N of events. It ranks new rows together with the stored top rows, and forgets all that do not qualify.

The base class, `SummaryRunner`, stores the output and calls `_take_portion`, `_combine` and `_limit_scopes` in this order. A
scope is one partition of the ranking, and a row's position follows the first column of its ``ORDER BY`` if that is a number or a
time.
"""

from collections.abc import Mapping

import numpy as np
import pyarrow as pa

from fluvial.base.formats.columnar.records import I64
from fluvial.stream_apps.plan.views.nodes import ID, IDENTITY, POSITION, SCOPE, Leaders, columns_in
from fluvial.stream_apps.views.nodes.logical_partitions import NodeLogicalPartitions
from fluvial.stream_apps.views.nodes.summaries import SummaryRunner
from fluvial.stream_apps.views.storage.changes import (
    Failure,
    concat_rows,
    measure_each_row,
    measure_rows,
    number_repetitions,
    numbers_of,
    starts_of,
    take_rows,
    with_columns,
)
from fluvial.stream_apps.views.storage.equality import group_equal_rows
from fluvial.stream_apps.views.storage.hashing import mix, positions_of
from fluvial.stream_apps.views.storage.kernels import find_nth_least, sort_keys
from fluvial.stream_apps.views.storage.pairs import PairIndex
from fluvial.stream_apps.views.storage.portions import BYTES_PER_REFRESH, INITIAL_MEMORY_MB, count_portion_rows
from fluvial.stream_apps.views.storage.queues import ChangeQueue
from fluvial.stream_apps.views.storage.regions import Regions
from fluvial.stream_apps.views.storage.store import KEY_COLUMNS, WIDE_ROWS
from fluvial.stream_apps.views.storage.workspace import MEMORY_HINT, Workspace, format_rows, select_list

# The id that a row has in the input. It decides ties, and stands for the row's values, which never change.
SOURCE_ID = "__source"
# The index of a row among those that are being ranked.
_NUMBER = "__number"


class AppendOnlyTopNRunner(SummaryRunner):
    """Maintains a top N of events. Output rows are identified by their ranks. DuckDB only decides ties of positions."""

    def __init__(
        self, node: Leaders, types: Mapping[str, str], workspace: Workspace, logical_partitions: NodeLogicalPartitions
    ) -> None:
        super().__init__(node, types, workspace, logical_partitions)
        values = node.inputs[0].columns
        self._ranks = {column: node.select[column] for column in node.columns if column not in values}
        self._types = {**types, SOURCE_ID: "BIGINT", _NUMBER: "BIGINT"}
        self._compared = [SOURCE_ID, *self._ranks]
        self._open_output([SOURCE_ID, *values, *self._ranks], WIDE_ROWS, is_by_time=False)
        select = {_NUMBER: _NUMBER, IDENTITY: node.select[IDENTITY], **self._ranks}
        self._query = f"SELECT {select_list(select, self._types)} {node.clauses}"
        self._deciding = [ID, *(column for column in values if column in columns_in(self._query))]
        # Without ties, the stored rows of a few scopes need not be counted first.
        has_ties = not node.select[IDENTITY].startswith("row_number(")
        self._max_scope_rows = node.rank_limit if node.uses_fast_paths and not has_ties else np.inf
        # If the positions in a scope differ, these functions all number its rows.
        self._has_plain_ranks = self._access.head == node.rank_limit and all(
            text.startswith(("row_number()", "rank()")) for text in (node.select[IDENTITY], *self._ranks.values())
        )
        self._input_columns = [*KEY_COLUMNS, *values]
        self._waiting = ChangeQueue(workspace, self._input_columns)
        self.queues = [self._waiting]
        self.set_memory(INITIAL_MEMORY_MB)

    def set_memory(self, memory_mb: int) -> None:
        self._scope_bytes = max((memory_mb << 20) // 8, 2 * BYTES_PER_REFRESH)

    def _take_portion(self, changes: pa.Table | None) -> pa.Table | None:
        """Return the changes of the scopes that have waited longest, and whose stored rows make about a portion."""
        self._waiting.append(changes)
        if not self._waiting:
            return None
        changes = self._waiting.take()
        scopes = numbers_of(changes, SCOPE)
        index = PairIndex(scopes, np.zeros_like(scopes))
        max_rows = count_portion_rows(self._output.row_bytes)
        if len(index.first_rows) * self._max_scope_rows <= max_rows:
            self._waiting.spill()
            return changes
        regions = Regions.of_rows(scopes[index.first_rows], numbers_of(changes, POSITION)[index.first_rows])
        costs = self._output.count(regions)[regions.scopes.searchsorted(scopes[index.first_rows])]
        is_due = (np.cumsum(costs) - costs < max_rows)[index.numbers]
        if not is_due.all():
            self._waiting.put_back(take_rows(changes, ~is_due))
        self._waiting.spill()
        return take_rows(changes, is_due)

    def _combine(self, previous: pa.Table, changes: pa.Table) -> pa.Table:
        """Return the new top rows of the changed scopes, from their previous top rows and the added rows."""
        parts = [with_columns(previous, {ID: previous[SOURCE_ID]}), changes]
        rows = concat_rows([part.select(self._input_columns) for part in parts])
        ranked = self._rank(rows)
        rows = take_rows(rows, numbers_of(ranked, _NUMBER))
        sources = numbers_of(rows, ID)
        ids = mix(mix(numbers_of(rows, SCOPE), self._logical_partitions.find(rows)), numbers_of(ranked, IDENTITY))
        columns = {
            ID: mix(ids, number_repetitions(ids, sources)),
            SOURCE_ID: sources,
            IDENTITY: ranked[IDENTITY],
            **{column: ranked[column] for column in self._ranks},
        }
        return with_columns(rows, columns).select([*previous.schema.names, IDENTITY])

    def _limit_scopes(self, rows: pa.Table, failures: list[Failure]) -> pa.Table:
        """Leave out the last rows of a scope with too many ties. Better rows still displace the others."""
        ranks = numbers_of(rows, IDENTITY)
        rows = rows.select(self._output.schema.names)
        if measure_rows(rows) <= self._scope_bytes:
            return rows
        sizes = measure_each_row(rows)
        _, scope_of_row = np.unique(numbers_of(rows, SCOPE), return_inverse=True)
        is_fitting = np.ones(len(rows), np.bool_)
        for scope in np.flatnonzero(np.bincount(scope_of_row, sizes) > self._scope_bytes):
            members = np.flatnonzero(scope_of_row == scope)
            members = members[np.lexsort((numbers_of(rows, SOURCE_ID)[members], ranks[members]))]
            excess = members[np.cumsum(sizes[members]) > self._scope_bytes]
            is_fitting[excess] = False
            [key] = format_rows(self._workspace, take_rows(rows, excess[:1]), self._access.scope, self._types)
            message = f"a group is too large: its top N leaves out {len(excess):,} rows ({MEMORY_HINT})"
            failures.append(Failure(message, key, is_oversized=True))
        return take_rows(rows, is_fitting)

    def _rank(self, rows: pa.Table) -> pa.Table:
        """Return the indexes of the rows that qualify, with their ranks.

        Positions first narrow the rows down to the contenders. A group whose contenders all have different positions is numbered
        here, and the others go to the node's statement.
        """
        if not self._access.head:
            return self._run_statement(rows, np.arange(len(rows)))
        contenders, groups, positions = self._find_contenders(rows)
        if not self._has_plain_ranks:
            return self._run_statement(rows, contenders)
        order = sort_keys((groups, positions, positions))
        contenders = contenders[order]
        groups = groups[order]
        has_ties = np.zeros(len(rows), np.bool_)
        has_ties[groups[~starts_of(groups, positions[order])]] = True
        is_decided = ~has_ties[groups]
        ranks = 1 + np.arange(len(groups)) - np.flatnonzero(starts_of(groups))[groups]
        rank_columns = dict.fromkeys([IDENTITY, *self._ranks], ranks[is_decided])
        decided = pa.table({_NUMBER: contenders[is_decided], **rank_columns})
        if is_decided.all():
            return decided
        return concat_rows([decided, self._run_statement(rows, contenders[~is_decided])])

    def _run_statement(self, rows: pa.Table, numbers: I64) -> pa.Table:
        numbered = with_columns(take_rows(rows.select(self._deciding), numbers), {_NUMBER: numbers})
        return self._workspace.run(self._query, [numbered], self._types)

    def _find_contenders(self, rows: pa.Table) -> tuple[I64, I64, I64]:
        """Return the indexes, groups and positions of each group's first rows by position, including their ties."""
        scopes = numbers_of(rows, SCOPE)
        positions = positions_of(rows, self._access)
        index = group_equal_rows(rows.select(self._access.scope), scopes, np.zeros_like(scopes))
        order, bounds = index.group_rows()
        last_positions = find_nth_least(positions[order], bounds, self._access.head)
        [contenders] = (positions <= last_positions[index.numbers]).nonzero()
        return contenders, index.numbers[contenders], positions[contenders]
