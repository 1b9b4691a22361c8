"""Checks that every row which a view has ever published in a simulation was correct at some moment.

The "prefix" of an epoch is all records up to its end. `PrefixQuery` runs the view's SQL in DuckDB over a prefix, as the
reference. `check_epochs` requires that the rows of each published version are in the result for one prefix. The reference skips
the events that a table refuses because they are before its horizon.
"""

from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import cache
from typing import Any, NamedTuple

import duckdb
import numpy as np
import pyarrow as pa

from fluvial.base.formats.avro.decoder import Decoder
from fluvial.base.formats.columnar.records import I64, Mask
from fluvial.base.results.layout import PARTITION, carrier_type
from fluvial.base.results.rows import fields_to_cells, restore_rows, run_query
from fluvial.base.transport.deletions import DELETED_HEADER
from fluvial.base.transport.messages import PlainRecord, columns_of
from fluvial.operations.audit.views.reference import OFFSET, Row, ViewReference, compare_rows, list_rows
from fluvial.stream_apps.plan.views.alerts import write_alert_key
from fluvial.stream_apps.plan.views.database import open_database
from fluvial.stream_apps.plan.views.function_registry import install_functions
from fluvial.stream_apps.plan.views.memory_meter import LimitExceededError
from fluvial.stream_apps.plan.views.nodes import SHUFFLE
from fluvial.stream_apps.plan.views.planned import PlannedView
from fluvial.stream_apps.upgrade.marks import is_legacy_barrier
from fluvial.stream_apps.views.messages.deletion_marks import read_deletion_marks
from fluvial.stream_apps.views.messages.epoch_numbers import MAX_AHEAD_MS, time_of
from fluvial.stream_apps.views.messages.expiry_marks import RETENTION_HEADER, compute_horizon
from fluvial.stream_apps.views.messages.marks import EPOCH_HEADER, REFRESH_HEADER
from fluvial.stream_apps.views.messages.sender_headers import with_sender_columns
from fluvial.stream_apps.views.nodes.logical_partitions import LogicalPartitions, find_by_record_key
from fluvial.stream_apps.views.runtime.table_operator import TableOperator
from fluvial.stream_apps.views.storage.hashing import hash_rows
from fluvial.stream_apps.views.tables.changing import ChangingTable
from fluvial.stream_apps.views.tables.decoding import events_to_arrow
from fluvial.stream_apps.worker.operators.batch import EVENT, StageBatch
from fluvial.stream_apps.worker.stage import PartitionStage

REFERENCE_BYTES = 1 << 30
# A topic and a partition.
Place = tuple[str, int]


class Prefix(NamedTuple):
    """The beginning of the logs. ``ends`` has the offset before which records count, by place; other places have none.

    ``clock_ms`` is the value of ``now()``.
    """

    ends: Mapping[Place, int]
    clock_ms: int = 0


@cache
def _open_shared_database() -> Any:
    """Opening a database takes longer than most queries. A reference only creates temporary objects."""
    return open_database(REFERENCE_BYTES)


class PrefixQuery:
    """Runs the SQL of a view in DuckDB over prefixes of its tables' logs, independently of the view's plan and operators.

    ``new_stage`` creates a worker's stage for a topic and partition. It is only used to decode and validate the records.
    """

    def __init__(
        self,
        view: PlannedView,
        logs: Mapping[Place, Sequence[PlainRecord]],
        new_stage: Callable[[str, int], PartitionStage],
    ) -> None:
        self._view = view
        topics = {table.topic for table in view.tables.values()}
        self._partition_counts = Counter(topic for topic, _ in logs)
        self._logs = {place: log for place, log in logs.items() if place[0] in topics}
        ends = {place: log[-1].offset + 1 if log else 0 for place, log in self._logs.items()}
        self._records = records = {place: columns_of(*place, log, ends[place]) for place, log in self._logs.items()}
        self._batches = {place: new_stage(*place).validate(records[place])[0] for place in records}
        self._deletions = {place: read_deletion_marks(records[place]) for place in records}
        # Events that expire later still count.
        self._is_accepted = {
            place: (batch.kind == EVENT) & ~_find_late(self._logs[place], batch, new_stage(*place))
            for place, batch in self._batches.items()
        }
        self.whole_logs = Prefix(ends, time_of(max(self.list_epochs(0), default=0)))
        self._database = install_functions(_open_shared_database()).cursor()
        self._results: dict[tuple[int, ...], list[Row]] = {}

    def close(self) -> None:
        """Close the connection."""
        self._database.close()

    def compute(self, prefix: Prefix) -> list[Row]:
        """Return the rows of the view. Raises DuckDB's error if an expression fails, or a `LimitExceededError`."""
        events = {
            place: np.flatnonzero(self._is_accepted[place] & (batch.offset < prefix.ends.get(place, 0)))
            for place, batch in self._batches.items()
        }
        deletions = {
            place: [offset for offset in marks if offset < prefix.ends.get(place, 0)]
            for place, marks in self._deletions.items()
        }
        inputs = (
            *map(len, events.values()),
            *map(len, deletions.values()),
            prefix.clock_ms if self._view.has_clock else 0,
        )
        if inputs not in self._results:
            self._results[inputs] = self._run_query(events, deletions, prefix.clock_ms)
        return self._results[inputs]

    def _run_query(
        self, events: Mapping[Place, I64], deletions: Mapping[Place, Sequence[int]], clock_ms: int
    ) -> list[Row]:
        view = self._view
        with self._database.cursor() as cursor:
            reference = ViewReference(cursor, view.tables.values(), (*view.upstream, view.declared))
            if view.has_clock:
                reference.set_clock(clock_ms)
            for table in view.tables.values():
                schema = reference.schema_of(table.name)
                for (topic, partition), rows in events.items():
                    if topic == table.topic and len(rows):
                        batch = self._batches[topic, partition]
                        records = events_to_arrow(table, batch.events, rows, schema)
                        records = records.append_column(OFFSET, [batch.offset[rows]])
                        records = with_sender_columns(records, self._records[topic, partition], batch.offset[rows])
                        reference.add_records(table.name, records, partition)
                        for offset in deletions[topic, partition]:
                            mark = self._deletions[topic, partition][offset]
                            reference.delete_events(table, partition, mark.events, offset)
            texts = [column.name for column in view.columns if carrier_type(column.type) != column.type]
            return list_rows(reference.compute(view.name, texts))

    def list_epochs(self, generation: int, partition: int | None = None) -> dict[int, Prefix]:
        """Return the prefix of each epoch whose barrier is in all partitions, or in ``partition``. The earliest is first."""
        prefixes = defaultdict[int, dict[Place, int]](dict)
        logs = {place: log for place, log in self._logs.items() if place[0] in self._view.topics.values()}
        logs = {place: log for place, log in logs.items() if partition in (None, place[1])}
        for place, log in logs.items():
            for mark in self._list_marks(place, generation):
                if epoch := int(dict(mark.headers).get(EPOCH_HEADER) or 0):
                    prefixes[epoch].setdefault(place, _find_cut(log, mark, time_of(epoch)))
        return {
            epoch: Prefix(prefixes[epoch], time_of(epoch))
            for epoch in sorted(prefixes)
            if len(prefixes[epoch]) == len(logs)
        }

    def find_tasks(self, values: pa.Table) -> I64:
        """Return the partition that computes each of some rows, for a view whose records do not say it."""
        view = self._view
        traits = view.nodes[-1].traits
        assert traits.partitioning is not None
        count = self._partition_counts[view.topics[traits.place]]
        if view.declared.alert:
            columns = (
                values.select(list(view.key)).columns or values.columns
            )  # without a key, they only give the length
            key_text = write_alert_key([f"c{number}" for number in range(len(view.key))])
            texts = run_query(f"FROM input SELECT {key_text}", columns)[0]
            return hash_rows(pa.table({"key": texts}), ["key"]) % count
        names = {output: name for name, output in view.output_by_name.items()}
        key = [names[column] for column in traits.partitioning]
        if traits.place == SHUFFLE or not key:
            return hash_rows(values, key) % count
        return find_by_record_key(LogicalPartitions(count), key, values)

    def list_local_epochs(self, partition: int, offset: int) -> list[Prefix]:
        """Return the prefixes whose rows a view without barriers may publish at an offset, the latest first."""
        [topic] = self._view.topics.values()
        place = (topic, partition)
        ends = [record.offset + 1 for record in self._logs.get(place, ()) if record.offset <= offset]
        return [Prefix({place: end}) for end in reversed(ends)] or [Prefix({})]

    def _list_marks(self, place: Place, generation: int) -> list[PlainRecord]:
        header = REFRESH_HEADER + self._view.name
        marks = [record for record in self._logs[place] if header in dict(record.headers)]
        if self._view.has_shared_shuffle:
            return marks
        return [mark for mark in marks if (header, b"%d" % generation) in mark.headers]


def _find_cut(log: Sequence[PlainRecord], barrier: PlainRecord, time_ms: int) -> int:
    """Return the offset of the first record that has arrived after a time, or else the barrier's offset."""
    is_legacy = is_legacy_barrier(columns_of("", 0, [barrier], barrier.offset + 1), 0)
    max_time_ms = np.inf if is_legacy else barrier.timestamp + MAX_AHEAD_MS
    return next(record.offset for record in log if record is barrier or time_ms < record.timestamp <= max_time_ms)


def _find_late(log: Sequence[PlainRecord], batch: StageBatch, stage: PartitionStage) -> Mask:
    """Return which records a table refuses as late.

    In a changing table that depends on its rows, so the table itself decides it.
    """
    marks = [(record, int(value)) for record in log if (value := dict(record.headers).get(RETENTION_HEADER))]
    table = next((operator.table for operator in stage.operators_of(TableOperator)), None)
    if not marks or not isinstance(table, ChangingTable):
        return find_refused(log, batch, stage.plan.event_time)
    is_refused = np.zeros(len(batch), np.bool_)
    marks_before = np.searchsorted([record.offset for record, _ in marks], batch.offset)
    for number, mark in enumerate([None, *marks]):
        if mark and (horizon_ms := compute_horizon(mark[0].timestamp, mark[1])) > table.history.horizon_ms:
            table.expire(horizon_ms, mark[0].timestamp)
        if len(rows := np.flatnonzero((batch.kind == EVENT) & (marks_before == number))):
            records = events_to_arrow(table.declared, batch.events, rows, table.schema)
            for late in table.receive(records, rows).late_changes:
                is_refused[late.offsets] = not late.is_applied
    return is_refused


def find_refused(log: Sequence[PlainRecord], batch: StageBatch, event_time: str) -> Mask:
    """Return which valid records of a whole log are events that have arrived behind the horizon."""
    is_refused = np.zeros(len(batch), np.bool_)
    for record in log:
        if retention := dict(record.headers).get(RETENTION_HEADER):
            is_old = batch.events.longs(event_time).values < compute_horizon(record.timestamp, int(retention))
            is_refused |= (batch.kind == EVENT) & (batch.offset > record.offset) & is_old
    return is_refused


def check_epochs(
    view: PlannedView, query: PrefixQuery, results: Sequence[PlainRecord], decoder: Decoder
) -> Iterator[str]:
    """Check that the upserts of each version are rows of one epoch, and that no partition returns to an earlier one."""
    remaining: dict[tuple[int, int], list[Prefix]] = {}
    for (generation, partition, offset), rows in sorted(_group_upserts(view, query, results, decoder).items()):
        if not view.has_barriers:
            remaining[generation, partition] = query.list_local_epochs(partition, offset)
        elif (generation, partition) not in remaining:
            epochs = query.list_epochs(generation, None if SHUFFLE in view.topics else partition)
            remaining[generation, partition] = list(epochs.values())
        prefixes = remaining[generation, partition]
        while prefixes and not _can_have_rows(query, prefixes[0], rows):
            del prefixes[0]
        if not prefixes:
            yield f"I8: {view.name} has published rows of no epoch in partition {partition} at offset {offset}: {rows[:3]}"
            return


def _can_have_rows(query: PrefixQuery, prefix: Prefix, rows: Sequence[Row]) -> bool:
    try:
        return not compare_rows(query.compute(prefix), rows).unexpected
    except duckdb.Error, LimitExceededError:
        return True  # SQL cannot say what remains without the rows that are left out


def _group_upserts(
    view: PlannedView, query: PrefixQuery, results: Sequence[PlainRecord], decoder: Decoder
) -> dict[tuple[int, ...], list[Row]]:
    """Return the distinct rows by generation, partition and offset."""
    values = dict.fromkeys(record.value for record in results if DELETED_HEADER not in dict(record.headers))
    if not values:
        return {}
    upserts = [PlainRecord(offset, 0, None, value) for offset, value in enumerate(values)]
    fields = decoder.decode(columns_of(view.result_topic, 0, upserts, len(upserts)))
    exact_rows = restore_rows(view.layout, fields_to_cells(view.layout, fields.columns))
    rows = list_rows(exact_rows)
    generations, partitions, offsets = (
        fields.longs(name).values for name in ("generation", view.layout.fields[PARTITION], "source_offset")
    )
    if not view.publishes_partitions:
        partitions = query.find_tasks(exact_rows)
    versions = (generations.tolist(), partitions.tolist(), offsets.tolist())
    groups = defaultdict[tuple[int, ...], list[Row]](list)
    for row, *version in zip(rows, *versions, strict=True):
        groups[tuple(version)].append(row)
    return groups
