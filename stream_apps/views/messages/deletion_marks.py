"""A "deletion mark" removes the events that a ``DELETE`` has selected. It lists them, so that no reader evaluates a condition.

Events are named by their offsets, which no edit changes. Renumbered events, whose offsets are unknown or belong to another
partition, have numbers that differ from one rebuild to the next. They are named by hashes of their values instead, in every
partition, because their records may be in any.

A lasting mark names events by their values too. It is in the table's own topic, for a rebuild that lacks the other marks.
"""

import json
import logging
from collections.abc import Collection, Mapping
from dataclasses import dataclass

import numpy as np
import pyarrow as pa

from fluvial.base.formats.columnar.records import I64, Mask, RecordColumns
from fluvial.base.formats.record_batches import header_value, header_values
from fluvial.base.transport.publisher import ProducerRecord
from fluvial.stream_apps.declare.sql.definitions import SqlTable
from fluvial.stream_apps.plan.plans import TopicPlan
from fluvial.stream_apps.plan.views.nodes import ID
from fluvial.stream_apps.views.messages.marks import mark_record
from fluvial.stream_apps.views.storage.changes import is_among_sorted, numbers_of
from fluvial.stream_apps.views.storage.hashing import fingerprint_rows
from fluvial.stream_apps.views.storage.store import ALL_POSITIONS
from fluvial.stream_apps.views.tables.events import offset_of_event

log = logging.getLogger(__name__)

# The first header has a `DeletionMark` without its events, as a JSON object. The second has the events, as little-endian int64.
DELETION_HEADER = "fluvial-delete"
EVENTS_HEADER = "fluvial-delete-events"
# A lasting mark has this header instead of `DELETION_HEADER`.
LASTING_HEADER = "fluvial-delete-lasting"


@dataclass(frozen=True, eq=False)
class DeletionMark:
    """Removes some events of one partition. Columns have the names and types that they had when the mark was written.

    Attributes:
        statement: a random id, which all marks of one ``DELETE`` share.
        events: the ascending offsets of the events, or with ``hashed_columns`` their ascending `fingerprint_rows`. It is never
            empty.
        end_offset: the statement has not seen the events from this offset on, so they stay.
        identity: the columns of the table's identity.
        time_column: the name and type of the table's time column, if it has one. The events have positions from
            ``first_position`` through ``last_position`` in that column.
    """

    statement: str
    events: I64
    hashed_columns: Mapping[str, str]
    end_offset: int
    identity: tuple[str, ...]
    time_column: Mapping[str, str]
    first_position: int
    last_position: int

    def as_record(self, plan: TopicPlan, partition: int, header: str = DELETION_HEADER) -> ProducerRecord:
        """Return the record for its partition."""
        fields = {name: value for name, value in vars(self).items() if name != "events"}
        mark = mark_record(plan, partition, header, json.dumps(fields).encode())
        events_header = (EVENTS_HEADER, self.events.astype("<i8").tobytes())
        return ProducerRecord(mark.key, None, (*mark.headers, events_header), partition)

    def fits(self, table: SqlTable) -> bool:
        """Return whether it is sure to remove the same events under a declaration, which may have been edited since."""
        identity = {table.new_names.get(name, name) for name in self.identity}
        has_same_values = _rename(self.hashed_columns, table).items() <= describe_types(table).items()
        return not table.primary_key and identity == set(table.identity_columns) and has_same_values

    def find_positions(self, table: SqlTable) -> range:
        """Return the positions that its events can have in a table."""
        if _rename(self.time_column, table) != describe_time(table):
            return ALL_POSITIONS
        return range(self.first_position, self.last_position + 1)

    def matches(self, table: SqlTable, rows: pa.Table) -> Mask:
        """Return which stored rows it names."""
        offsets = offset_of_event(numbers_of(rows, ID))
        columns = list(_rename(self.hashed_columns, table))
        if not set(columns) <= set(rows.schema.names):
            return np.zeros(len(rows), np.bool_)
        numbers = fingerprint_rows(rows, columns) if columns else offsets
        return is_among_sorted(numbers, self.events) & (offsets < self.end_offset)


def describe_types(table: SqlTable) -> dict[str, str]:
    """Return the type of each column, with any precision of a time."""
    return {
        column.name: column.type if column.time_digits is None else f"{column.type}({column.time_digits})"
        for column in table.columns
    }


def describe_time(table: SqlTable) -> dict[str, str]:
    """Return the name and the type of a table's time column, or an empty mapping if it has none."""
    return {table.time: describe_types(table)[table.time]} if table.time else {}


def read_deletion_marks(records: RecordColumns, header: str = DELETION_HEADER) -> dict[int, DeletionMark]:
    """Return the deletion marks among some records, by their offsets."""
    headers = header_values(records, header)
    if headers is None:
        return {}
    marks = {}
    for row in np.flatnonzero((headers.length >= 0) & (records.value.length < 0)).tolist():
        offset = int(records.offset[row])
        try:
            marks[offset] = _parse_mark(headers.bytes_at(row) or b"", header_value(records, row, EVENTS_HEADER) or b"")
        except ValueError, KeyError, TypeError, OverflowError, RecursionError:
            log.warning("ignoring %s[%d]@%d: it is no valid deletion mark", records.topic, records.partition, offset)
    return marks


def list_undone_marks(records: RecordColumns, statements: Collection[str]) -> list[int]:
    """Return the offsets of the deletion marks that belong to some ``DELETE`` statements, which have been undone."""
    marks = read_deletion_marks(records) if statements else {}
    return [offset for offset, mark in marks.items() if mark.statement in statements]


def _parse_mark(description: bytes, events: bytes) -> DeletionMark:
    if not events:
        raise ValueError("no events")
    fields = json.loads(description)
    return DeletionMark(
        statement=str(fields["statement"]),
        events=np.sort(np.frombuffer(events, "<i8")),
        hashed_columns=dict(fields["hashed_columns"]),
        end_offset=int(fields["end_offset"]),
        identity=tuple(map(str, fields["identity"])),
        time_column=dict(fields["time_column"]),
        first_position=int(fields["first_position"]),
        last_position=int(fields["last_position"]),
    )


def _rename(types: Mapping[str, str], table: SqlTable) -> dict[str, str]:
    return {table.new_names.get(name, name): sql_type for name, sql_type in types.items()}
