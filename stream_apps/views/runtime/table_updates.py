"""Applies a fetched batch to a stored table, slice by slice.

A "slice" is consecutive records that end where a view refreshes, or at a mark that erases, deletes or expires rows. Each yields a
`TableUpdate` for the views. A `Flow` is the fetched batch, raw and decoded. Each record in a pack is identified by a "slot": the
pack's offset and an index.
"""

import logging
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import cache, partial
from typing import NamedTuple

import numpy as np
import pyarrow as pa

from fluvial.base.formats.avro.decode_kernel import NO_VALUE, frame_ids
from fluvial.base.formats.columnar.columns import read_only
from fluvial.base.formats.columnar.records import I64, RecordColumns
from fluvial.base.formats.parsing.timestamps import iso_from_ms
from fluvial.base.transport.dead_letters import CONFLICT
from fluvial.stream_apps.declare.sql.definitions import SqlTable
from fluvial.stream_apps.plan.views.nodes import ID, SIGN
from fluvial.stream_apps.plan.views.planned import PlannedView
from fluvial.stream_apps.plan.views.table_schemas import find_event_time
from fluvial.stream_apps.views.messages.deletion_marks import DeletionMark
from fluvial.stream_apps.views.messages.expiry_marks import list_fenced_marks, read_mark_time
from fluvial.stream_apps.views.messages.marks import ErasureMark
from fluvial.stream_apps.views.messages.sender_headers import with_sender_columns
from fluvial.stream_apps.views.messages.write_headers import find_undone_records
from fluvial.stream_apps.views.runtime.schedule import BatchSlice, RefreshSchedule, sum_offsets
from fluvial.stream_apps.views.storage.changes import numbers_of, with_columns
from fluvial.stream_apps.views.storage.file_format import serialize_rows
from fluvial.stream_apps.views.storage.segments import Segment
from fluvial.stream_apps.views.storage.workspace import Workspace
from fluvial.stream_apps.views.tables.changing import ChangingTable
from fluvial.stream_apps.views.tables.decoding import events_to_arrow
from fluvial.stream_apps.views.tables.events import EventTable, offset_of_event
from fluvial.stream_apps.views.tables.history import BEFORE_LOG, Period
from fluvial.stream_apps.views.tables.stored import RECORD_OFFSET, RECORD_TIME, StoredTable
from fluvial.stream_apps.views.tables.unpacking import accept_packs
from fluvial.stream_apps.worker.operators.batch import EVENT
from fluvial.stream_apps.worker.operators.protocol import Flow
from fluvial.stream_apps.worker.validation import Rejection

log = logging.getLogger(__name__)

# The type of the dead letters of events behind the horizon.
EXPIRED = "Expired"
# No registry has this id, so a record with it may have had any field.
UNKNOWN_SCHEMA_ID = 2**31 - 1
# From so many changes on, all views keep the same segment until their refreshes. They collect fewer ones themselves.
SHARED_ROWS = 1_000

# Takes rows of `Flow.batch`, and returns the arguments of `StoredTable.apply`.
ReadEvents = Callable[[StoredTable, Flow, I64], tuple[pa.Table, I64]]


class Refusal(NamedTuple):
    """The offsets or slots of events that a table has not stored, and the type and message of their dead letters."""

    offsets: I64
    error_type: str
    message: str


@dataclass(frozen=True, slots=True)
class TableUpdate:
    """What a slice of a batch has done to a table.

    Attributes:
        changes: the changes that the slice's events cause, with `RECORD_OFFSET` and `RECORD_TIME`; None if it has no events.
        erased: the rows that the mark at its end removes; None unless that erases by a column of the table, or deletes events.
        table: a fork of the table after the slice, because the table has processed the whole batch before a view begins.
        before_expiry: a fork from before the expiry, if the slice ends with a mark that moves the horizon.
        refusals: its events behind the horizon, and its conflicts.
        store_changes: returns one segment with the changes for all views; None if each view should store its own columns.
        slots: if it has packs, the slots of their new records. All rows of events are then those of `Unpacked.batch`.
        replaced: the removals of the events that some of the ``changes`` replace, if there are any.
    """

    records: BatchSlice
    changes: pa.Table | None
    erased: pa.Table | Segment | None
    table: StoredTable
    before_expiry: StoredTable | None
    refusals: Sequence[Refusal]
    store_changes: Callable[[], Segment] | None = None
    slots: I64 | None = None
    replaced: pa.Table | None = None

    def open_erased(self) -> pa.Table:
        """Return ``erased``, which must not be None."""
        return self.erased.open() if isinstance(self.erased, Segment) else self.erased

    def concerns(self, schedule: RefreshSchedule) -> bool:
        """Return whether the view with this schedule has anything to do."""
        return self.changes is not None or self.before_expiry is not None or schedule in self.records.refreshes


def open_table(table: SqlTable, workspace: Workspace, partition: int) -> StoredTable:
    """Return an empty partition of a table."""
    return ChangingTable(table, workspace, partition) if table.primary_key else EventTable(table, workspace, partition)


def read_as_declared(table: StoredTable, flow: Flow, rows: I64) -> tuple[pa.Table, I64]:
    """Return events that were decoded with the table's own schema, and their offsets."""
    return events_to_arrow(table.declared, flow.batch.events, rows, table.schema), flow.batch.offset[rows]


def apply_slices(
    table: StoredTable,
    flow: Flow,
    slices: Iterable[BatchSlice],
    read_events: ReadEvents = read_as_declared,
    undone_statements: Collection[str] = (),
) -> Iterator[TableUpdate]:
    """Apply the slices of ``flow.batch``, and yield the outcome of each."""
    fork = None
    events = _unpack_flow(flow)
    undone_offsets = events.records.offset[find_undone_records(events.records, undone_statements)]
    for fetched_slice in slices:
        batch_slice, slots = _unpack_slice(table, flow, _rename_erased_column(table, fetched_slice))
        rows = batch_slice.event_rows
        if len(undone_offsets):
            rows = rows[~np.isin(events.batch.offset[rows], undone_offsets)]
        rows, expired = _divide_at_horizon(table, events, rows)
        changes, conflicts, replaced = (
            _apply_events(table, events, rows, read_events) if len(rows) else (None, [], None)
        )
        erased = _remove_rows(table, flow, batch_slice)
        before_expiry = None
        if _moves_horizon(table, flow.records, batch_slice):
            before_expiry = table.fork()
            if isinstance(table, ChangingTable):
                table.expire(batch_slice.horizon_ms, read_mark_time(flow.records, batch_slice.last_record))
            else:
                table.expire(batch_slice.horizon_ms)
        if fork is None or changes is not None or batch_slice.erasure is not None or before_expiry is not None:
            fork = table.fork()
        yield TableUpdate(
            batch_slice, changes, erased, fork, before_expiry, expired + conflicts, slots=slots, replaced=replaced
        )
        flow.report_progress()


def _moves_horizon(table: StoredTable, records: RecordColumns, batch_slice: BatchSlice) -> bool:
    if batch_slice.horizon_ms <= table.history.horizon_ms:
        return False
    return records.offset[batch_slice.last_record] not in list_fenced_marks(records, table.history.router_generation)


def _unpack_flow(flow: Flow) -> Flow:
    """Return the flow of the table's own records. It shares the rejections."""
    unpacked = flow.batch.unpacked
    return flow if unpacked is None else replace(flow, records=unpacked.packed.records, batch=unpacked.batch)


def _unpack_slice(table: StoredTable, flow: Flow, batch_slice: BatchSlice) -> tuple[BatchSlice, I64 | None]:
    """Return a slice with the new events in the place of its packs, and `TableUpdate.slots`."""
    if (unpacked := flow.batch.unpacked) is None or not len(batch_slice.event_rows):
        return batch_slice, None
    slots = accept_packs(table, unpacked.packed, flow.batch.offset[batch_slice.event_rows])
    batch = unpacked.batch
    rows = np.arange(*batch.offset.searchsorted([slots[0], slots[-1] + 1])) if len(slots) else slots
    if not np.array_equal(batch.offset[rows], slots):
        rows = rows[np.isin(batch.offset[rows], slots)]
    event_rows = rows[batch.kind[rows] == EVENT]
    checksum = sum_offsets(batch.offset[event_rows])
    return replace(batch_slice, event_rows=event_rows, checksum=checksum, filtered=len(rows) - len(event_rows)), slots


def share_changes(update: TableUpdate, views: Iterable[PlannedView], workspace: Workspace) -> TableUpdate:
    """Let some views keep a large update in one segment. In a backlog, a copy for each would flood the cache."""
    if update.changes is None or len(update.changes) < SHARED_ROWS:
        return update
    fields = {field for view in views for field in view.fields_of(update.table.declared.name)}
    changes = update.changes.select([ID, SIGN, RECORD_OFFSET, RECORD_TIME, *sorted(fields)])

    @cache
    def store_changes() -> Segment:
        return Segment(workspace, serialize_rows(changes), is_brief=True)

    return replace(update, store_changes=store_changes)


def report_outcomes(flow: Flow, update: TableUpdate, operator_name: str) -> None:
    """Tell the branch of a table or of one of its views which records it has unpacked, and which events it has refused."""
    if update.slots is not None:
        flow.slots.append(update.slots)
    flow.rejections.extend(Rejection(operator_name, *refusal) for refusal in update.refusals)


def erase_rows(table: StoredTable, mark: ErasureMark) -> pa.Table | None:
    """Remove the rows of a mark, and return the changes; None if the table has never had its column."""
    if mark.column not in table.history.types:
        return None
    return table.erase(lambda rows: mark.matches(rows[mark.column].combine_chunks()))


def _remove_rows(table: StoredTable, flow: Flow, batch_slice: BatchSlice) -> pa.Table | Segment | None:
    """Apply the mark at the end of a slice, and return `TableUpdate.erased`."""
    mark = batch_slice.erasure
    if not isinstance(mark, DeletionMark):
        return None if mark is None else erase_rows(table, mark)
    declared = table.declared
    offset = int(flow.records.offset[batch_slice.last_record])
    if not mark.fits(declared):
        place = f"{declared.task_topic}[{table.partition}]@{offset}"
        log.warning("the DELETE at %s is for another declaration of %s, and may miss events", place, declared.name)
    if not isinstance(table, EventTable):
        return None
    first_offset = BEFORE_LOG if mark.hashed_columns else max(table.offset_of(int(mark.events[0])), BEFORE_LOG)
    table.history = table.history.with_deletion(first_offset, offset)
    return table.delete(partial(mark.matches, declared), mark.find_positions(declared))


def _rename_erased_column(table: StoredTable, batch_slice: BatchSlice) -> BatchSlice:
    """Give the slice's erasure the present name of its column. A mark has the name from the time when it was written."""
    if not isinstance(batch_slice.erasure, ErasureMark) or batch_slice.erasure.column not in table.declared.new_names:
        return batch_slice
    return replace(batch_slice, erasure=batch_slice.erasure.rename_column(table.declared.new_names))


def _divide_at_horizon(table: StoredTable, flow: Flow, rows: I64) -> tuple[I64, list[Refusal]]:
    """Return the events that a table accepts, and the refusal of any others."""
    horizon_ms = table.history.horizon_ms
    if not horizon_ms or not isinstance(table, EventTable) or table.declared.time is None:
        return rows, []
    is_expired = flow.batch.events.longs(table.declared.time).values[rows] < horizon_ms
    if not is_expired.any():
        return rows, []
    message = f"{table.declared.time} is before {iso_from_ms(horizon_ms)}, up to which the table's events have expired"
    return rows[~is_expired], [Refusal(flow.batch.offset[rows[is_expired]], EXPIRED, message)]


def _apply_events(
    table: StoredTable, flow: Flow, rows: I64, read_events: ReadEvents
) -> tuple[pa.Table | None, list[Refusal], pa.Table | None]:
    records, accepted_offsets = read_events(table, flow, rows)
    if not len(records):
        return None, [], None
    offsets = flow.batch.offset[rows]
    record_rows = rows if len(flow.batch) == len(flow.records) else flow.records.offset.searchsorted(offsets)
    declared = table.declared
    timestamps = flow.records.timestamp[record_rows]
    event_time = find_event_time(declared)
    times = timestamps if event_time is None else flow.batch.events.longs(event_time).values[rows]
    period = Period(
        columns=tuple(sorted(column.name for column in declared.columns)),
        schema_ids=tuple(sorted(_list_schema_ids(flow.records, record_rows))),
        newest_ms=int(times.max()),
        first_ms=int(timestamps[0]),
    )
    table.history = table.history.with_records(period)
    if declared.retention_ms and not table.history.horizon_ms:
        if declared.primary_key:
            own_times = flow.batch.events.longs(str(declared.time))
            times = np.where(own_times.valid[rows], own_times.values[rows] // 1000, timestamps)
        imported_ms = timestamps[timestamps - times > declared.retention_ms].max(initial=table.history.imported_ms)
        table.history = replace(table.history, imported_ms=int(imported_ms))
    records = with_sender_columns(records, flow.records, accepted_offsets)
    base = table.history.event_base
    changes, conflicts, replaced, late_changes = table.receive(
        records, accepted_offsets + base if base else accepted_offsets
    )
    if base:
        changes = with_columns(changes, {RECORD_OFFSET: numbers_of(changes, RECORD_OFFSET) - base})
    if declared.primary_key or len(changes) < len(rows):
        timestamps = timestamps[offsets.searchsorted(numbers_of(changes, RECORD_OFFSET))]
    refusals = [Refusal(offset_of_event(one.ids) - base, CONFLICT, one.reason) for one in conflicts]
    refusals += [Refusal(one.offsets - base, EXPIRED, one.reason) for one in late_changes]
    return with_columns(changes, {RECORD_TIME: timestamps}), refusals, replaced


def _list_schema_ids(records: RecordColumns, rows: I64) -> set[int]:
    """Return the ids in front of some values, and `UNKNOWN_SCHEMA_ID` if any has its id in a header."""
    values = records.value.take(rows)
    ids = frame_ids(read_only(values.buffer), values.start, values.length)
    distinct_ids = {*ids[:1].tolist(), *ids[1:][ids[1:] != ids[:-1]].tolist()} - {NO_VALUE}  # a tombstone has no value
    return {UNKNOWN_SCHEMA_ID if schema_id < 0 else schema_id for schema_id in distinct_ids}
