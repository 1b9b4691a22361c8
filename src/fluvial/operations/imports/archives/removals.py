"""Finds the archived records that no longer count: deleted and erased ones, and dead letters that were sent again.

Marks and redriven records follow the records that they concern, so `Removals.learn` must see all records first.

A deletion mark names events by their offsets or by hashes of their values. A "lasting" mark always uses values, and is in the
table's own topic even if the table has a router. A statement is "unusable" if its marks cannot be applied to the importing table.
"""

import re
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cache

import numpy as np
import pyarrow as pa

from fluvial.base.formats.avro.sql_arrow import join_time
from fluvial.base.formats.avro.tables import TableRules
from fluvial.base.formats.columnar.records import I64, Column, EventColumns, Mask, RecordColumns, is_null
from fluvial.base.formats.record_batches import header_values
from fluvial.base.transport.deployment import RecordedEdit
from fluvial.base.transport.erased import NOTHING_ERASED, AnnouncedDeletion, ErasedOffsets
from fluvial.deployment.dead_letters.letters import FROM_HEADER
from fluvial.deployment.snapshots.listed_erasures import ListedErasure
from fluvial.operations.imports.archives.conversion import open_import_workspace
from fluvial.stream_apps.declare.sql.definitions import SqlTable
from fluvial.stream_apps.plan.views.table_schemas import table_schema
from fluvial.stream_apps.views.messages.deletion_marks import (
    LASTING_HEADER,
    DeletionMark,
    describe_types,
    read_deletion_marks,
)
from fluvial.stream_apps.views.messages.marks import ErasureMark, read_erasure_marks
from fluvial.stream_apps.views.messages.write_headers import find_undone_records
from fluvial.stream_apps.views.storage.changes import is_among_sorted
from fluvial.stream_apps.views.storage.hashing import fingerprint_rows
from fluvial.stream_apps.views.tables.decoding import events_to_arrow

_ORIGIN = re.compile(rb"(?P<topic>.+)\[(?P<partition>\d+)\]@(?P<offset>\d{1,18})")


@dataclass(frozen=True, slots=True)
class TopicHistory:
    """What the deployment knows about an archived topic beyond its records. Only ``erasures`` concern other topics too."""

    erased: ErasedOffsets = field(default_factory=lambda: NOTHING_ERASED)
    edits: Sequence[RecordedEdit] = ()
    undone_statements: Sequence[str] = ()
    deletions: Sequence[AnnouncedDeletion] = ()
    erasures: Sequence[ListedErasure] = ()


class Removals:
    """The erasures and deletions of one archived topic, for an import into ``table``.

    Attributes:
        unusable_erasures: the columns by which ids were erased, and that the table lacks.
    """

    def __init__(self, table: SqlTable, history: TopicHistory) -> None:
        self._table = table
        self._types = describe_types(table)
        self._erased = history.erased
        self._undone_statements = history.undone_statements
        self._places = {deletion.statement: deletion.place for deletion in history.deletions}
        # The lasting marks, each with its timestamp. They name events by their values, and concern all partitions.
        self._lasting_deletions: list[tuple[DeletionMark, int]] = []
        # The next two are by partition, and then by the offset of the mark.
        self._deletions: dict[int, dict[int, DeletionMark]] = defaultdict(dict)
        self._erasures: dict[int, dict[int, ErasureMark]] = defaultdict(dict)
        # For each record that has failed, the place of its last redrive.
        self._last_redrives: dict[bytes, tuple[int, int]] = {}
        self._failed_offsets: dict[int, set[int]] = defaultdict(set)
        # For each partition and identity of a deleted event, the offset of its mark.
        self._deleted_until: dict[tuple[int, bytes | None], int] = {}
        self._usable_statements: set[str] = set()
        self._unusable_statements: set[str] = set()
        self._unusable_lasting_statements: set[str] = set()
        self.unusable_erasures: set[str] = set()
        self._listed_erasures = [
            (mark, erasure.time_ms)
            for erasure in history.erasures
            if (mark := self._adapt_erasure(erasure.mark, erasure.column_names))
        ]

    @property
    def applied_statements(self) -> set[str]:
        """The ids of the ``DELETE`` statements whose events it finds."""
        lasting_statements = {mark.statement for mark, _ in self._lasting_deletions}
        return self._statements_by_offset | (lasting_statements - self._unusable_lasting_statements)

    @property
    def unusable_statements(self) -> set[str]:
        """The ids of the ``DELETE`` statements whose marks it has seen, but cannot apply."""
        return (self._unusable_statements | self._unusable_lasting_statements) - self.applied_statements

    @property
    def _statements_by_offset(self) -> set[str]:
        return self._usable_statements - self._unusable_statements

    def learn(self, records: RecordColumns) -> None:
        """Note the marks and the redriven records among some records."""
        for offset, deletion in read_deletion_marks(records).items():
            self._learn_deletion(deletion, records.partition, offset)
        for offset, deletion in read_deletion_marks(records, LASTING_HEADER).items():
            self._learn_lasting_deletion(deletion, int(records.timestamp[records.offset.searchsorted(offset)]))
        for offset, erasure in read_erasure_marks(records, np.flatnonzero(records.value.length < 0)).items():
            if mark := self._adapt_erasure(erasure, [erasure.column]):
                self._erasures[records.partition][offset] = mark
        self._learn_redrives(records)

    def find_superseded(self, records: RecordColumns) -> Mask:
        """Return which records are undone, or were sent again. It does not matter whether they are valid."""
        is_undone = find_undone_records(records, self._undone_statements)
        return is_undone | np.isin(records.offset, list(self._failed_offsets[records.partition]))

    def find_erased_offsets(self, records: RecordColumns) -> Mask:
        """Return which records an erasure has found in Kafka."""
        return np.isin(records.offset, self._erased.get((records.topic, records.partition), ()))

    def find_erased(self, records: RecordColumns, columns: Mapping[str, Column]) -> Iterator[tuple[str, Mask]]:
        """Yield the column of each later erasure, and which rows have one of its ids there."""
        later_erasures = [(mark, records.offset < at) for at, mark in self._erasures[records.partition].items()]
        later_erasures += [(mark, records.timestamp <= time_ms) for mark, time_ms in self._listed_erasures]
        read_column = cache(lambda name: self._to_arrow(columns, [name]))
        for mark, is_earlier in later_erasures:
            if is_earlier.any():
                yield mark.column, mark.find_rows(read_column(mark.column), [mark.column]) & is_earlier

    def find_deleted(self, records: RecordColumns, columns: Mapping[str, Column]) -> Mask:
        """Return which events a later ``DELETE`` removes. The rows of a partition must come in their order."""
        if not len(records):
            return np.zeros(0, np.bool_)
        is_deleted = self._find_deleted_by_offset(records, columns)
        # A table with a router has the other marks in its task topic.
        for mark, time_ms in self._lasting_deletions:
            if mark.statement not in self._statements_by_offset:
                is_named = is_among_sorted(self._number_events(mark, records, columns), mark.events)
                is_deleted |= is_named & self._precede(records, mark, time_ms)
        return is_deleted

    def _precede(self, records: RecordColumns, mark: DeletionMark, time_ms: int) -> Mask:
        if (place := self._places.get(mark.statement)) is None:
            return records.timestamp <= time_ms
        return records.offset < dict(enumerate(place.select_end_offsets(mark.identity))).get(records.partition, 0)

    def _adapt_erasure(self, mark: ErasureMark, column_names: Sequence[str]) -> ErasureMark | None:
        """Return a mark for the table's column; None if it has none."""
        names = [self._rename(name) for name in (mark.column, *column_names)]
        if column := next((name for name in names if name in self._types), None):
            return replace(mark, column=column)
        self.unusable_erasures.update(names)
        return None

    def _adapt_deletion(self, mark: DeletionMark) -> DeletionMark | None:
        """Return a mark for the table's columns; None if it lacks any."""
        hashed_columns = {self._rename(name): sql_type for name, sql_type in mark.hashed_columns.items()}
        identity = tuple(map(self._rename, mark.identity))
        has_columns = hashed_columns.items() <= self._types.items() and set(identity) <= self._types.keys()
        return replace(mark, hashed_columns=hashed_columns, identity=identity) if has_columns else None

    def _learn_deletion(self, mark: DeletionMark, partition: int, offset: int) -> None:
        if mark.statement in self._undone_statements:
            return
        # A table that has continued on a new log adds a number to its offsets, which only its checkpoints have.
        if mark.end_offset <= offset and (adapted := self._adapt_deletion(mark)):
            self._deletions[partition][offset] = adapted
            self._usable_statements.add(mark.statement)
        else:
            self._unusable_statements.add(mark.statement)

    def _learn_lasting_deletion(self, mark: DeletionMark, time_ms: int) -> None:
        if mark.statement in self._undone_statements:
            return
        if adapted := self._adapt_deletion(mark):
            self._lasting_deletions.append((adapted, time_ms))
        else:
            self._unusable_lasting_statements.add(mark.statement)

    def _learn_redrives(self, records: RecordColumns) -> None:
        """Note the records that were redriven. Such a record may be valid by now, and would then count twice."""
        origins = header_values(records, FROM_HEADER)
        if origins is None:
            return
        for row in np.flatnonzero(origins.length >= 0).tolist():
            origin = _ORIGIN.fullmatch(origins.bytes_at(row) or b"")
            if origin is None or origin["topic"] != records.topic.encode():
                continue
            first_place = (int(origin["partition"]), int(origin["offset"]))
            failed_partition, failed_offset = self._last_redrives.get(origin[0], first_place)
            self._failed_offsets[failed_partition].add(failed_offset)
            self._last_redrives[origin[0]] = (records.partition, int(records.offset[row]))

    def _find_deleted_by_offset(self, records: RecordColumns, columns: Mapping[str, Column]) -> Mask:
        marks = {at: mark for at, mark in self._deletions[records.partition].items() if at > records.offset[0]}
        mark_offsets = np.full(len(records), -1)
        for mark_offset, mark in marks.items():
            numbers = self._number_events(mark, records, columns)
            mark_offsets[is_among_sorted(numbers, mark.events) & (records.offset < mark.end_offset)] = mark_offset
        is_deleted: Mask = mark_offsets >= 0
        # The table has dropped the repetitions of an event until its deletion. Without that event, one of them would count.
        for identity in {mark.identity for mark in marks.values() if mark.identity}:
            for row, key in self._list_identities(columns, identity):
                place = (records.partition, key)
                if mark_offsets[row] >= 0:
                    self._deleted_until[place] = int(mark_offsets[row])
                elif records.offset[row] < self._deleted_until.get(place, -1):
                    is_deleted[row] = True
        return is_deleted

    def _number_events(self, mark: DeletionMark, records: RecordColumns, columns: Mapping[str, Column]) -> I64:
        names = list(mark.hashed_columns)
        return fingerprint_rows(self._to_arrow(columns, names), names) if names else records.offset

    def _list_identities(
        self, columns: Mapping[str, Column], identity: tuple[str, ...]
    ) -> Iterable[tuple[int, bytes | None]]:
        """Return the rows that have an identity, each with a text of it."""
        rules = TableRules.of(table_schema(self._table))
        assert rules is not None
        values = {name: join_time(columns, name) if name == rules.time else columns[name] for name in identity}
        keys = replace(rules, record_key=identity).record_keys(values)
        rows = np.flatnonzero(~np.any([is_null(column) for column in values.values()], axis=0))
        return zip(rows.tolist(), keys.take(rows).tolist(), strict=True)

    def _to_arrow(self, columns: Mapping[str, Column], names: list[str]) -> pa.Table:
        """Return some columns as the table stores them, which marks rely on."""
        types = {column.name: column.type for column in self._table.columns}
        count = len(columns[names[0]])
        events = EventColumns(columns, np.ones(count, np.bool_), ())
        return events_to_arrow(self._table, events, np.arange(count), open_import_workspace().schema_of(names, types))

    def _rename(self, name: str) -> str:
        return self._table.new_names.get(name, name)
