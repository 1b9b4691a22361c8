"""Reads the copy of a table that a view of 0.3 has stored. It has only the columns that the view needs.

The events of a `Fold` are in nested rows, and have no ids unless one of its expressions can fail. They are numbered anew, in an
order that keeps that of each key and period, on which sums of doubles depend.

`first_state` builds a table from such copies, and the operator of such a view converts its own. A `Fold` is a node that
aggregates events by key and period. A "nested" (packed) row holds many of its events, in lists. Here, a "fork" is a view's own
version of a stored table, in the present format.
"""

from collections.abc import Callable, Collection, Iterable, Iterator
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Self

import numpy as np
import pyarrow as pa

from fluvial.stream_apps.declare.sql.definitions import SqlTable
from fluvial.stream_apps.plan.views.nodes import ID, POSITION, SCOPE
from fluvial.stream_apps.views.storage.changes import numbers_of, take_rows, with_columns
from fluvial.stream_apps.views.storage.segments import Segment
from fluvial.stream_apps.views.storage.store import KEY_COLUMNS, MergePolicy, Store
from fluvial.stream_apps.views.storage.workspace import Workspace
from fluvial.stream_apps.views.tables.events import FIRST_RENUMBERED_OFFSET, SEALED_BYTES, EventTable, offset_of_event
from fluvial.stream_apps.views.tables.fold_input import EVENT_IDS, unnest_events
from fluvial.stream_apps.views.tables.history import Period
from fluvial.stream_apps.views.tables.stored import StoredTable, match_names
from fluvial.stream_apps.worker.operators.protocol import Arrays, ignore_progress

# The prefix of a copy among the arrays of a view.
COPY = "input"
_SHORT_RUN_PAGES = 4


@dataclass(frozen=True, slots=True)
class CopySummary:
    """What one pass over a copy shows. ``first_offset`` is that of its oldest event, if it has events."""

    rows: int
    first_offset: int | None
    columns_with_nulls: Collection[str]


@dataclass
class CopiedRows:
    """The rows of a copy or fork. They are read a segment at a time, with a call of ``report_progress`` for each."""

    table: SqlTable
    store: Store
    workspace: Workspace
    report_progress: Callable[[], None] = ignore_progress

    @classmethod
    def open(cls, arrays: Arrays, table: SqlTable, workspace: Workspace) -> Self:
        """Return the copy whose store has these arrays. It must not be empty."""
        store = Store(workspace, Segment.of_state(workspace, arrays["0.0"]).open().schema, is_by_time=True)
        store.restore(arrays)
        return cls(table, store, workspace)

    @property
    def columns(self) -> list[str]:
        """The columns of the table among its own."""
        return [name for name in self.store.schema.names if not name.startswith("__")]

    @property
    def is_packed(self) -> bool:
        """Whether its store has nested rows."""
        return self.table.time in self.columns and pa.types.is_large_list(self.store.schema.field(self.table.time).type)

    @property
    def has_ids(self) -> bool:
        """Whether each row has the same id as in all other copies."""
        return EVENT_IDS in self.store.schema.names if self.is_packed else (self.summary.first_offset or 0) >= 0

    @property
    def ordered_by(self) -> set[str]:
        """Events that agree in these columns are read in the order of the log."""
        if self.has_ids:
            return set()
        keys = {name for name in self.columns if not pa.types.is_large_list(self.store.schema.field(name).type)}
        return {*(self.table.identity_columns or keys), str(self.table.time)}

    @cached_property
    def summary(self) -> CopySummary:
        """The number of rows, the first offset, and the columns with nulls. Computing it reads the whole copy."""
        row_count = 0
        first_offsets = []
        columns_with_nulls = set()
        for rows in map(self._unnest, self._read_stored()):
            row_count += len(rows)
            columns_with_nulls |= {name for name in self.columns if rows[name].null_count}
            if not self.table.primary_key:
                first_offsets.append(int(offset_of_event(numbers_of(rows, ID)).min()))
        return CopySummary(row_count, min(first_offsets, default=None), columns_with_nulls)

    def read(self, end_offset: int | None = None) -> Iterator[pa.Table]:
        """Yield the rows. Events are sorted by id, and end before ``end_offset``; those without an id have their nested row's."""
        if self.table.primary_key:
            return self._read_stored()
        if EVENT_IDS in self.store.schema.names:
            return self._sort_by_id(map(self._unnest, self._read_stored()), end_offset)
        return map(self._unnest, self._sort_by_id(self._read_stored(), end_offset))

    def add_to(self, table: StoredTable, parts: Iterable[pa.Table]) -> None:
        """Fill an empty table with what `read` has yielded, which may have got further columns."""
        next_offset = FIRST_RENUMBERED_OFFSET
        for rows in parts:
            if not isinstance(table, EventTable):
                table.note_keys(rows)
                table.store.write(match_names(rows, table.store.schema))
                continue
            offsets = offset_of_event(numbers_of(rows, ID)) if self.has_ids else next_offset + np.arange(len(rows))
            table.add_distinct(match_names(rows, table.store.schema).drop_columns(list(KEY_COLUMNS)), offsets)
            next_offset += len(rows)

    def _read_stored(self) -> Iterator[pa.Table]:
        runs = self.store.runs
        # Unlike a scan, the runs are roughly in the order of ids already.
        pages = (page.open() for run in runs for page in run.pages)
        for rows in self.store.scan() if any(run.removals for run in runs) else pages:
            self.report_progress()
            yield rows

    def _unnest(self, rows: pa.Table) -> pa.Table:
        if not self.is_packed:
            return rows
        events = unnest_events(rows, rows.schema.names)
        return with_columns(events, {ID: events[EVENT_IDS]}) if EVENT_IDS in events.schema.names else events

    def _sort_by_id(self, parts: Iterable[pa.Table], end_offset: int | None) -> Iterator[pa.Table]:
        """Sort on disk, so that a copy need not fit into the memory."""
        # Each segment of a long run has events of all ages. Left unmerged, each would be read again for every range of ids.
        is_nearly_sorted = all(len(run.pages) <= _SHORT_RUN_PAGES and not run.removals for run in self.store.runs)
        store = None
        for part in parts:
            rows = part if end_offset is None else take_rows(part, offset_of_event(numbers_of(part, ID)) < end_offset)
            store = store or Store(
                self.workspace, rows.schema, is_by_time=is_nearly_sorted, policy=MergePolicy(sealed_bytes=SEALED_BYTES)
            )
            store.write(with_columns(rows, dict.fromkeys((SCOPE, POSITION), np.zeros(len(rows), np.int64))))
        for rows in () if store is None else store.scan():
            self.report_progress()
            yield rows


def convert_copy(arrays: Arrays, table: StoredTable, workspace: Workspace) -> None:
    """Fill an empty table with the rows of a view's copy, whose store has these arrays."""
    if not arrays:
        return
    copy = CopiedRows.open(arrays, table.declared, workspace)
    table.history = replace(table.history, periods=(Period(tuple(sorted(copy.columns))),))
    if table.declared.primary_key:
        table.store.restore(arrays)
    else:
        copy.add_to(table, copy.read())
