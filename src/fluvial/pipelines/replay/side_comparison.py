"""Compare a table with one of its side tables."""

from dataclasses import dataclass
from typing import Any

import numpy as np
import pyarrow as pa

from fluvial.base.cassandra import connected
from fluvial.base.formats.columnar.records import I64
from fluvial.base.formats.parsing.timestamps import EARLIEST, ms_from_datetime
from fluvial.base.query import QueryTable, describe_table
from fluvial.base.query.plan import limited
from fluvial.base.query.table_scan import WindowRange, read_rows
from fluvial.pipelines.replay.comparison import PROVENANCE, RowDifferences, compare_rows, primary_key
from fluvial.pipelines.replay.side_tables import side_name, table_exists
from fluvial.settings import Settings
from fluvial.stream_apps.log.replays import DONE, ReplayError, ReplayRecord, ReplayRecords

# All rows, from the year 1 to 9998.
EVERYTHING = WindowRange(ms_from_datetime(EARLIEST), 253_370_764_800_000)


@dataclass(frozen=True, slots=True)
class CellChange:
    """A cell that differs."""

    key: tuple[Any, ...]
    window_start: int
    column: str
    table: Any
    side: Any


@dataclass(frozen=True, slots=True)
class SideTableComparison:
    """A table and its side table in a time range. ``not_final`` counts rows that the worker will still complete.

    Row numbers in ``differences`` refer to the table (left) and the side table (right).
    """

    table: QueryTable
    side: str
    span: WindowRange
    made_by: ReplayRecord | None
    left: pa.Table
    right: pa.Table
    differences: RowDifferences
    only_table: I64
    not_final: int

    @property
    def equal(self) -> bool:
        """Whether all final rows exist on both sides and have equal values."""
        return not (len(self.differences.changed) or len(self.only_table) or len(self.differences.right))

    def to_promote(self, *, settled: bool) -> I64:
        """Return the side table's rows that are missing or different in the table; all if `wait_for_table` was false."""
        if not settled:
            return np.arange(len(self.right))
        return np.sort(np.concatenate([self.differences.changed[:, 1], self.differences.right]))

    def changes(self, limit: int) -> list[CellChange]:
        """Return the differing cells of the first ``limit`` differing rows."""
        keys = primary_key(self.table)
        values = [
            name
            for name in self.left.column_names
            if name in self.right.column_names and name not in (*keys, *PROVENANCE)
        ]
        changes = []
        for left, right in self.differences.changed[:limit].tolist():
            row = self._shown(self.left, left)
            side_row = self._shown(self.right, right)
            key = tuple(row[name] for name in keys if name != self.table.time)
            changes += [
                CellChange(key, row[self.table.time], name, row[name], side_row[name])
                for name in values
                if row[name] != side_row[name]
            ]
        return changes

    def _shown(self, rows: pa.Table, number: int) -> dict[str, Any]:
        """Return a row as `fluvial query` shows it."""
        one = rows.slice(number, 1)
        columns = limited({name: one[name] for name in one.column_names}, self.table.aggregates)
        return {name: column[0].as_py() for name, column in columns.items()}


def compare_side_table(
    settings: Settings, name: str, suffix: str, begin: int | None, end: int | None
) -> SideTableComparison:
    """Compare a table with its side table, by default in the range of the replay that created it. Blocking.

    Raises:
        ReplayError: the side table does not exist, or its replay is not finished.
        CassandraError, QueryError: Cassandra does not answer.
    """
    keyspace = settings.cassandra.keyspace
    side = side_name(name, suffix)
    with connected(settings.cassandra, "read", keyspace=keyspace) as session:
        table = describe_table(session, keyspace, name)
        if not table_exists(session, keyspace, side):
            raise ReplayError(
                f"table {side} does not exist", hint=f"`fluvial replay {name} --from … --into {suffix}` creates it"
            )
        runs = [r for r in ReplayRecords(session, keyspace).of(name) if r.destination == side]
        made_by = runs[0] if runs else None
        if made_by is not None and made_by.status != DONE:
            raise ReplayError(
                f"the replay into {side} is not finished", hint=f"run `fluvial replay {name} --into {suffix} --resume`"
            )
        whole = (
            WindowRange(ms_from_datetime(made_by.range_begin), ms_from_datetime(made_by.range_end))
            if made_by
            else EVERYTHING
        )
        span = WindowRange(whole.begin if begin is None else begin, whole.end if end is None else end)
        left = read_rows(session, table, span)
        right = read_rows(session, describe_table(session, keyspace, side), span)
    differences = compare_rows(primary_key(table), left, right)
    final = left["final"].to_numpy()[differences.left] == 1
    return SideTableComparison(
        table, side, span, made_by, left, right, differences, differences.left[final], int((~final).sum())
    )
