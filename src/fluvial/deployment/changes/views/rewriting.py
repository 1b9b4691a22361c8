"""Copies the rows of a stored table into new files during a rebuild: under an edited declaration, or into other partitions.

Rows are copied in batches. A table of events gives each event an id, whose "number" follows from the event's offset. Events that
move to another partition are "renumbered" with negative offsets. A changing table stores the newest "version" of each key, which
may be a deletion. With change data from a database, it also stores the newest "truncation" (``TRUNCATE``) of the source.
"""

import heapq
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import chain
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from fluvial.base.formats.avro.sql_types import IS_TRUNCATION
from fluvial.base.formats.avro.tables import TableRules
from fluvial.base.formats.columnar.keys import record_keys
from fluvial.base.formats.columnar.records import I64
from fluvial.base.transport.partitioner import partition_for
from fluvial.deployment.changes.views.edits.conversion import RowConversion
from fluvial.producers.convert.sql_columns import convert_field
from fluvial.producers.convert.times import TimeRules
from fluvial.producers.event_topics import event_fields
from fluvial.producers.files.rejections import InvalidRows
from fluvial.stream_apps.declare.sql.definitions import SqlTable
from fluvial.stream_apps.plan.views.nodes import ID, Access
from fluvial.stream_apps.plan.views.table_schemas import find_event_time
from fluvial.stream_apps.views.storage.changes import numbers_of, take_rows
from fluvial.stream_apps.views.storage.hashing import positions_of
from fluvial.stream_apps.views.storage.regions import Regions
from fluvial.stream_apps.views.tables.events import FIRST_RENUMBERED_OFFSET, EventTable, offset_of_event
from fluvial.stream_apps.views.tables.stored import KEY_TYPES, StoredTable, match_names

# Takes rows and their partition, and returns the partition in which each belongs.
ChoosePartitions = Callable[[pa.Table, int], I64]


class TableRewriter:
    """Adds another table's rows to ``table``. Rows without an offset in this partition are renumbered in call order."""

    def __init__(self, table: StoredTable) -> None:
        self.table = table
        # Not `table.schema`: columns that are no longer declared keep their values.
        self._schema = pa.schema(field for field in table.store.schema if field.name not in KEY_TYPES)
        self._next_offset = FIRST_RENUMBERED_OFFSET

    def add(self, rows: pa.Table, offsets: I64 | None = None) -> None:
        """Apply rows as if they were the next records."""
        if offsets is None:
            offsets = self._next_offset + np.arange(len(rows))
            self._next_offset += len(rows)
        if len(rows):
            self.table.apply(match_names(rows, self._schema), offsets)

    def copy_events(self, events: pa.Table) -> None:
        """Add events with their ids. After a resize, those of several previous partitions have equal numbers."""
        if isinstance(self.table, EventTable):
            self.table.add_with_ids(match_names(events, self._schema), numbers_of(events, ID))
        else:
            self.add(events)


def copy_events_before(parts: Iterable[pa.Table], target: StoredTable, first: int, end: int) -> int:
    """Copy the events before offset ``first``, because the records from there to ``end`` will be read from the log again.

    Return the offset at which that reading must begin. It is later than ``first`` if these records may include renumbered events
    that were just copied, which would then count twice.
    """
    writer = TableRewriter(target)
    last_offset = 0
    for events in parts:
        numbers = offset_of_event(numbers_of(events, ID))
        count = int(numbers.searchsorted(target.number_at(first)))
        if count:
            writer.copy_events(events[:count])
            last_offset = target.offset_of(int(numbers[count - 1]))
        if count < len(events):
            end = target.offset_of(int(numbers[count]))
            break
    _shorten_periods(target)
    may_have_renumbered = last_offset < 0 and first and not target.declared.division.is_routed
    return max(first, end) if may_have_renumbered else first


def copy_versions(source: StoredTable, target: StoredTable, cleared_names: Collection[str] = ()) -> None:
    """Copy a partition of a changing table, and convert its rows to the declaration of the target."""
    writer = TableRewriter(target)
    conversion = RowConversion.between(source, target, cleared_names)
    declared = target.declared
    copy_truncation(source, writer)
    has_dropped_key = not set(source.declared.primary_key).isdisjoint(cleared_names)
    for rows in source.scan() if has_dropped_key else read_versions(source, declared):
        if declared.version or declared.has_change_data:  # an older version may still arrive, and must not count
            writer.add(conversion.convert(rows).delete_invalid())
        else:
            writer.add(conversion.select_valid(rows))


def drop_events_after(table: StoredTable, time_ms: int) -> None:
    """Remove the later events of a table that has event times."""
    if find_event_time(table.declared):
        table.erase(lambda rows: positions_of(rows, Access(position=table.declared.time)) // 1_000 > time_ms)


def read_versions(source: StoredTable, target: SqlTable) -> Iterator[pa.Table]:
    """Yield the rows of ``source`` in the order in which to apply them to ``target``.

    If the primary key stays the same, deletions are included, so that they go on rejecting older records of their keys.
    """
    old_key = tuple(target.new_names.get(name, name) for name in source.declared.primary_key)
    if not target.primary_key or target.primary_key != old_key:
        yield from source.scan()
        return
    for rows in source.store.scan():
        if IS_TRUNCATION in rows.schema.names:  # `copy_truncation` deletes these keys
            yield rows.filter(pc.invert(rows[IS_TRUNCATION].fill_null(False)))
        else:
            yield rows


def copy_truncation(source: StoredTable, writer: TableRewriter) -> None:
    """Repeat the newest truncation of each table of the source database, in a table that has no rows yet."""
    if source.declared.has_change_data and writer.table.declared.has_change_data:
        rows = source.store.read(Regions(*np.zeros((3, 1), np.int64)))
        writer.add(take_rows(rows, rows[IS_TRUNCATION].fill_null(False).to_numpy()))


def redistribute(sources: Sequence[StoredTable], targets: Sequence[StoredTable], choose: ChoosePartitions) -> None:
    """Fill the empty partitions ``targets`` with the rows of ``sources``, as ``choose`` assigns them.

    The rows that move are added first. If a key already has rows in its new partition, these were published later, and must win.
    """
    writers = [TableRewriter(target) for target in targets]
    for writer in writers:
        copy_truncation(sources[0], writer)
    for is_moving in (True, False):
        for partition, rows in _interleave(sources):
            destinations = choose(rows, partition)
            for destination in np.unique(destinations).tolist():
                if (destination != partition) == is_moving:
                    writers[destination].add(take_rows(rows, destinations == destination))


def keep_partition(rows: pa.Table, partition: int) -> I64:
    """Leave rows where they are."""
    return np.full(len(rows), partition)


def partition_like_producers(table: SqlTable, schema: Mapping[str, Any], partitions: int) -> ChoosePartitions:
    """Return a function that assigns rows to partitions as producers do for the records of a table with this Avro schema."""
    rules = TableRules.of(schema)
    key = list(rules.record_key if rules else filter(None, [table.key]))
    names = list(dict.fromkeys([*key, *([rules.time] if rules and rules.time else [])]))
    fields = [field for field in event_fields(schema) if field.name in names]

    def choose(rows: pa.Table, partition: int) -> I64:
        if not key:
            return keep_partition(rows, partition % partitions)
        columns = {
            field.name: convert_field(
                rows[field.name].combine_chunks(), field, TimeRules(), (), InvalidRows(len(rows)), field.name
            )
            for field in fields
        }
        keys = rules.record_keys(rules.split_time(columns)) if rules else record_keys(columns, key)
        return partition_for(keys, partitions)

    return choose


def _shorten_periods(table: StoredTable) -> None:
    """Let the table's history of stored columns end with its newest event. Later events are read again, with all columns."""
    times = [page.greatest_position // 1_000 for run in table.store.runs for page in run.pages]
    if times and find_event_time(table.declared):
        periods = (
            replace(one, newest_ms=one.newest_ms and min(one.newest_ms, max(times))) for one in table.history.periods
        )
        table.history = replace(table.history, periods=tuple(periods))


def _interleave(sources: Sequence[StoredTable]) -> Iterator[tuple[int, pa.Table]]:
    """Yield the parts of all partitions, events roughly by time, so that each new file covers a short time too."""
    declared = sources[0].declared

    def read(source: StoredTable) -> Iterator[tuple[int, pa.Table]]:
        return ((source.partition, rows) for rows in read_versions(source, declared) if len(rows))

    def find_time(part: tuple[int, pa.Table]) -> float:
        return float(np.median(positions_of(part[1], Access(position=declared.time))))

    if declared.primary_key or not declared.time:
        return chain.from_iterable(map(read, sources))
    return iter(heapq.merge(*map(read, sources), key=find_time))
