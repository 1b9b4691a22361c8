"""Turns the events that a ``DELETE`` has selected into the marks that remove exactly these. It only reads the table's files.

A mark names events by their offsets where these are known, and otherwise by hashes of their values. "Lasting" marks always use
values, so that a rebuild can repeat them after the offsets have changed. `ID` is the id of a stored event, and `POSITION` its
time.
"""

from collections.abc import Iterator, Sequence
from dataclasses import replace

import numpy as np
import pyarrow as pa

from fluvial.base.formats.columnar.records import I64
from fluvial.errors import DeletionError
from fluvial.stream_apps.plan.views.nodes import ID, POSITION
from fluvial.stream_apps.views.deployment.table_reader import TablePartition
from fluvial.stream_apps.views.messages.deletion_marks import DeletionMark, describe_time, describe_types
from fluvial.stream_apps.views.storage.changes import is_among_sorted, numbers_of, take_rows
from fluvial.stream_apps.views.storage.hashing import fingerprint_rows
from fluvial.stream_apps.views.tables.events import offset_of_event, partition_of_event

# This many events take 800 kB, and Kafka's usual limit of a record is 1 MB.
EVENTS_PER_MARK = 100_000
# A worker has the removed rows of one mark in memory.
ROW_BYTES_PER_MARK = 16 << 20
# Greater than the number of any event.
_NO_END = 1 << 62


class DeletedEvents:
    """The events of one statement. ``partitions`` are all of the table in order; ``selected`` has `ID` and `POSITION`."""

    def __init__(self, partitions: Sequence[TablePartition], selected: pa.Table, statement: str) -> None:
        self._partitions = partitions
        self._table = partitions[0].table.declared
        self._statement = statement
        self._end_numbers = [partition.table.number_at(partition.next_offset) for partition in partitions]
        # Files cover short times, so each mark then rewrites other ones.
        self._selected = selected.sort_by([(POSITION, "ascending"), (ID, "ascending")])
        self._ids = np.sort(numbers_of(selected, ID))

    def list_marks(self) -> list[tuple[int, DeletionMark]]:
        """Return pairs of a partition's number and a mark for it.

        Raises:
            DeletionError: no mark can tell a selected event from another.
        """
        ids = numbers_of(self._selected, ID)
        has_offset = np.zeros(len(ids), np.bool_)
        marks = []
        for number, partition in enumerate(self._partitions):
            # The id of an event from an earlier log names neither its task nor a record.
            is_own = (partition_of_event(ids) == number) & (offset_of_event(ids) >= partition.table.number_at(0))
            # Which record of an identity counts would change if a replacement were undone, or an edit made it a repetition.
            is_own &= not partition.table.history.has_replacements
            has_offset |= is_own
            for events in self._divide(take_rows(self._selected, is_own)):
                offsets = offset_of_event(numbers_of(events, ID))
                marks.append((number, self._build_mark(events, offsets, ())))
        for events in self._divide(take_rows(self._selected, ~has_offset)):
            if (mark := self._name_by_values(events, self._list_column_choices())) is None:
                raise DeletionError(
                    f"the condition selects only some of several equal events of {self._table.name}, so nothing was deleted",
                    hint="delete all of them, and insert those again that should stay",
                )
            marks += [(number, mark) for number in range(len(self._partitions))]
        return [(number, replace(mark, end_offset=self._end_numbers[number])) for number, mark in marks]

    def list_lasting_marks(self) -> list[DeletionMark]:
        """Return marks that name all events by their values; none if these do not tell them from the others."""
        choices = self._list_column_choices()
        if not self._table.time and not self._table.identity:  # a key alone would also name the events that arrive now
            choices = choices[1:]
        marks = [self._name_by_values(events, choices) for events in self._divide(self._selected)]
        return [replace(mark, end_offset=_NO_END) for mark in marks if mark] if all(marks) else []

    def _divide(self, events: pa.Table) -> Iterator[pa.Table]:
        stores = [partition.table.store for partition in self._partitions]
        row_bytes = sum(store.size_bytes for store in stores) // max(sum(store.count_rows() for store in stores), 1)
        count = min(EVENTS_PER_MARK, 1 + ROW_BYTES_PER_MARK // max(row_bytes, 1))
        return (events.slice(first, count) for first in range(0, len(events), count))

    def _build_mark(self, events: pa.Table, numbers: I64, hashed_columns: Sequence[str]) -> DeletionMark:
        types = describe_types(self._table)
        positions = numbers_of(events, POSITION)
        return DeletionMark(
            self._statement,
            events=np.unique(numbers),
            hashed_columns={name: types[name] for name in hashed_columns},
            end_offset=max(self._end_numbers),
            identity=tuple(self._table.identity_columns),
            time_column=describe_time(self._table),
            first_position=int(positions[0]),
            last_position=int(positions[-1]),
        )

    def _name_by_values(self, events: pa.Table, column_choices: Sequence[list[str]]) -> DeletionMark | None:
        """Return a mark with hashes of the first set of columns that matches no unselected event; None if no set does."""
        own_ids = np.sort(numbers_of(events, ID))
        for columns in filter(None, column_choices):
            hashes = [
                fingerprint_rows(take_rows(rows, is_among_sorted(numbers_of(rows, ID), own_ids)), columns)
                for rows in self._read_around(events, columns)
            ]
            mark = self._build_mark(events, np.concatenate(hashes), columns)
            named_ids = (
                numbers_of(rows, ID)[mark.matches(self._table, rows)] for rows in self._read_around(events, columns)
            )
            if all(is_among_sorted(ids, self._ids).all() for ids in named_ids):
                return mark
        return None

    def _list_column_choices(self) -> list[list[str]]:
        """Return the sets of columns to try for hashes, the smallest first: fewer edits then concern the mark."""
        table = self._table
        names = [column.name for column in table.columns]
        periods = [period for partition in self._partitions for period in partition.table.history.periods]
        return [
            [name for name in names if name in (table.key, table.time, *table.identity_columns)],
            [name for name in names if all(name in period.columns for period in periods)],
            names,
        ]

    def _read_around(self, events: pa.Table, columns: Sequence[str]) -> Iterator[pa.Table]:
        """Yield the files of all partitions that cover the time of some events."""
        positions = numbers_of(events, POSITION)
        pages = (page for partition in self._partitions for run in partition.table.store.runs for page in run.pages)
        for page in pages:
            if page.greatest_position >= positions[0] and page.least_position <= positions[-1]:
                yield page.open([ID, *columns])
