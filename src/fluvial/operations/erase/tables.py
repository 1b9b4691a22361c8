"""Finding and deleting the rows of an id in Cassandra.

Rows are deleted USING TIMESTAMP the end of the highest generation in use. So a worker or sink cannot restore them, even if it
still has the id in an open window, in a checkpoint or in a result topic; replays can, because they use a higher generation.
Only windows up to the newest erased event are deleted in this way, so later events of the same id are stored as usual. The row of
a latest event has no window in its primary key: it is deleted at the write timestamp of its key's last erased event instead.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import date, datetime
from functools import partial
from typing import Any

import numpy as np
from cassandra.concurrent import execute_concurrent_with_args

from fluvial.base.cassandra.names import protect_name
from fluvial.base.formats.columnar.arrow import key_value
from fluvial.base.formats.columnar.records import EARLIEST_MS, I64, Column, Longs, Spans
from fluvial.base.formats.parsing.timestamps import ms_from_datetime
from fluvial.base.formats.row_versions import generation_of, last_version, version_of
from fluvial.base.query import QueryTable, describe_table, key_text, parse_key
from fluvial.base.query.table_reader import CqlSelect, read_ahead
from fluvial.base.query.tables import all_series, catalogues_of
from fluvial.operations.erase.topics import Subject
from fluvial.sinks.rows import time_buckets
from fluvial.sinks.scans import Lifetime, TimeSlice, expired_range, read_around_expired, select_partitions
from fluvial.sinks.series_catalogue import delete_series
from fluvial.stream_apps.log.replays import MissingReplaysError, ReplayRecords
from fluvial.stream_apps.plan.outlines import PipelineOutline
from fluvial.stream_apps.plan.results import ResultTable

CONCURRENCY = 64
# Each takes a query of all shards of the catalogue. With more ids, one pass over all series is quicker.
MAX_PREFIXES = 16
ALERTS = "alerts"
DAY_MS = 86_400_000
# The last day that Python's dates can hold.
LATEST_MS = 253_402_214_400_000
_EPOCH_ORDINAL = date(1970, 1, 1).toordinal()

Key = tuple[Any, ...]


@dataclass(slots=True)
class ErasedTableRows:
    """The rows of an id in one table.

    Attributes:
        table: the table.
        keys: their partition keys or, if the id is not part of these, their whole primary keys.
        series: the id's entries in the catalogue of series.
        count: the number of rows.
        written: their greatest write timestamp.
        newest_ms: their latest time.
        last_written: in a table of latest events, the greatest write timestamp that each row has or may get.
    """

    table: QueryTable
    keys: set[Key] = field(default_factory=set)
    series: list[str] = field(default_factory=list)
    count: int = 0
    written: int = 0
    newest_ms: int = EARLIEST_MS
    last_written: dict[Key, int] = field(default_factory=dict)

    def expect(self, offsets: Mapping[Key, int], generation: int) -> None:
        """Add the rows of latest events that a worker writes for these offsets."""
        for key, offset in offsets.items():
            self.last_written[key] = max(self.last_written.get(key, 0), version_of(generation, offset))

    def add(self, moment: datetime, written: int | None) -> None:
        """Count a row."""
        self.count += 1
        self.written = max(self.written, written or 0)
        self.newest_ms = max(self.newest_ms, ms_from_datetime(moment))

    def merge(self, other: "ErasedTableRows") -> None:
        """Add other rows of the same table."""
        self.keys |= other.keys
        self.last_written |= other.last_written
        self.count += other.count
        self.written = max(self.written, other.written)
        self.newest_ms = max(self.newest_ms, other.newest_ms)


class SubjectTables:
    """The rows of one subject in a keyspace. Blocking; all methods raise the driver's errors."""

    def __init__(self, session: Any, subject: Subject, pipelines: Sequence[ResultTable]) -> None:
        self._session = session
        self._subject = subject
        self._pipelines = pipelines

    def find(self, table: QueryTable, lifetime: Lifetime | None) -> ErasedTableRows | None:
        """Return the subject's rows of a table; None if the table has no key column with ids."""
        is_partitioned_by_id = self._subject.field in _key_names(table)
        if not is_partitioned_by_id and self._subject.field not in table.then and table.name != ALERTS:
            return None
        expired = expired_range(self._session, table, lifetime)
        read = self._find_partitions if is_partitioned_by_id and table.bucket else self._find_single_rows
        rows = ErasedTableRows(table)
        parts = read_around_expired(partial(read, table), expired)
        for part in parts:
            rows.merge(part)
        if is_partitioned_by_id and catalogues_of(self._session, table.keyspace):
            rows.series = list(self._find_series(table))
        if expired is not None and len(parts) > 1:
            # The time that could not be read may have rows from before the retention was shortened.
            rows.keys |= _partitions_between(table, rows.series, *expired)
        return rows

    def delete(self, rows: ErasedTableRows, until_ms: int, worker_generation: int) -> int:
        """Delete rows and series up to a time. Return the highest generation that cannot write them again."""
        delete = self._delete_windows if rows.table.bucket else self._delete_latest
        generation = delete(rows, until_ms, worker_generation)
        for text in rows.series:
            # The catalogue writes first hours with small positive timestamps, so a deletion before 1971 would not cover them.
            delete_series(self._session, rows.table.keyspace, rows.table.name, text, max(until_ms, 365 * DAY_MS))
        return generation

    def _delete_latest(self, rows: ErasedTableRows, until_ms: int, worker_generation: int) -> int:
        table = rows.table
        where = " AND ".join(f"{protect_name(name)} = ?" for name in (*table.partition_columns, *table.then))
        statement = self._session.prepare(f"DELETE FROM {table.cql_name} USING TIMESTAMP ? WHERE {where}")  # noqa: S608 (quoted)
        values = [(written, *key) for key, written in rows.last_written.items()]
        execute_concurrent_with_args(self._session, statement, values, CONCURRENCY)
        return max(worker_generation, generation_of(rows.written))

    def _delete_windows(self, rows: ErasedTableRows, until_ms: int, worker_generation: int) -> int:
        table = rows.table
        by_row = self._subject.field not in _key_names(rows.table)
        conditions = [f"{protect_name(name)} = ?" for name in table.partition_columns]
        if by_row:
            conditions += [f"{protect_name(name)} = ?" for name in (table.time, *table.then)]
        else:
            conditions.append(f"{protect_name(table.time)} <= ?")
        statement = self._session.prepare(
            f"DELETE FROM {table.cql_name} USING TIMESTAMP ? WHERE {' AND '.join(conditions)}"  # noqa: S608 (quoted)
        )
        if "generation" in dict(table.columns):
            generation = max(worker_generation, generation_of(rows.written), *self._replay_generations(table))
            timestamp = last_version(generation)
        else:  # raw readings are written at their event time in µs
            generation = worker_generation
            timestamp = max(rows.written, until_ms * 1000)
        values = [(timestamp, *key) if by_row else (timestamp, *key, until_ms) for key in sorted(rows.keys, key=str)]
        execute_concurrent_with_args(self._session, statement, values, CONCURRENCY)
        return generation

    def _find_partitions(self, table: QueryTable, times: TimeSlice) -> ErasedTableRows:
        rows = ErasedTableRows(table)
        position = _key_names(table).index(self._subject.field)
        partitions = select_partitions(self._session, table, times)
        rows.keys = {key for key in partitions if self._subject.has(str(key[position]))}
        selection = CqlSelect(table, table.clustering_columns, [_write_time(table)])
        for _, page in read_ahead(partial(times.read_pages, self._session, selection), rows.keys, CONCURRENCY):
            for moment, *_, written in page.decode_rows():
                rows.add(moment, written)
        return rows

    def _find_single_rows(self, table: QueryTable, times: TimeSlice) -> ErasedTableRows:
        rows = ErasedTableRows(table)
        primary_key = [*table.partition_columns, *table.clustering_columns]
        names = list(dict.fromkeys([*primary_key, table.time, *(["pipeline"] if table.name == ALERTS else [])]))
        for *values, written in times.read_rows(self._session, CqlSelect(table, names, [_write_time(table)])):
            row = dict(zip(names, values, strict=True))
            if self._owns(table, row):
                if table.bucket is None:
                    rows.last_written[tuple(row[name] for name in primary_key)] = written or 0
                else:
                    row[table.bucket] = row[table.bucket].date()
                    rows.keys.add(tuple(row[name] for name in primary_key))
                rows.add(row[table.time], written)
        return rows

    def _owns(self, table: QueryTable, row: Mapping[str, Any]) -> bool:
        if table.name == ALERTS:
            return self._subject.owns_alert(self._pipelines, row["pipeline"], row["key"])
        return self._subject.has(str(row[self._subject.field]))

    def _find_series(self, table: QueryTable) -> Iterator[str]:
        position = _key_names(table).index(self._subject.field)
        ids = self._subject.ids
        has_few_prefixes = position == 0 and len(ids) <= MAX_PREFIXES
        for prefix in [key_text((text,)) for text in ids] if has_few_prefixes else [""]:
            for text, _, _ in all_series(self._session, table.keyspace, table=table.name, prefix=prefix):
                if parse_key(text)[position] in ids:
                    yield text

    def _replay_generations(self, table: QueryTable) -> list[int]:
        try:
            return [replay.generation for replay in ReplayRecords(self._session, table.keyspace).of(table.name)]
        except MissingReplaysError:
            return []  # without the table there were no replays


class ExpectedRows:
    """The keys of the rows that an id's records lead to, by table, in the form of `ErasedTableRows`.

    They must be deleted too, although a worker or sink may only write them later. Of tables of latest events, ``offsets`` has
    the last offset of each primary key instead.
    """

    def __init__(self, field_name: str) -> None:
        self._field = field_name
        self.keys: dict[str, set[Key]] = defaultdict(set)
        self.offsets: dict[str, dict[Key, int]] = defaultdict(dict)
        self.newest_ms = EARLIEST_MS

    def add(
        self,
        pipeline: PipelineOutline,
        columns: Mapping[str, Column],
        rows: I64,
        time_field: str,
        offsets: I64 | None = None,
    ) -> None:
        """Add the windows of some events or rows that are the pipeline's input or output.

        ``offsets`` are those of all records in the pipeline's source, if they are known.
        """
        times = columns[time_field]
        table = pipeline.table
        assert isinstance(times, Longs)
        rows = rows[times.valid[rows] & (times.values[rows] >= EARLIEST_MS) & (times.values[rows] < LATEST_MS)]
        self.newest_ms = int(times.values[rows].max(initial=self.newest_ms))
        key_columns = [columns.get(name) for name in (*table.partition_key, *table.clustering)]
        # Computed fields and the items of lists only exist further downstream.
        if not all(isinstance(column, Spans | Longs) for column in key_columns):
            return
        keys = list(zip(*(_values(column, rows) for column in key_columns), strict=True))
        if table.bucket is None:
            last = self.offsets[table.name]
            for key, offset in zip(keys, offsets[rows].tolist(), strict=True) if offsets is not None else ():
                last[key] = max(last.get(key, 0), offset)
            return
        partition_fields = len(table.partition_key)
        for starts in pipeline.window.all_starts(times.values[rows]):
            days = time_buckets(np.maximum(starts, EARLIEST_MS), table.bucket).values
            for key, day, start in zip(keys, days.tolist(), starts.tolist(), strict=True):
                partition = (*key[:partition_fields], _date(day))
                by_row = self._field in table.clustering
                self.keys[table.name].add((*partition, start, *key[partition_fields:]) if by_row else partition)


def read_alert_states(session: Any, lifetime: Lifetime | None) -> set[tuple[str, str, bool]]:
    """Return the rule and key of all alerts in the session's keyspace, each with whether it is active."""
    table = describe_table(session, session.keyspace, ALERTS)

    def read(times: TimeSlice) -> set[tuple[str, str, bool]]:
        rows = times.read_rows(session, CqlSelect(table, ["rule", "key", "resolved_at"]))
        return {(rule, key, resolved_at is None) for rule, key, resolved_at in rows}

    return set().union(*read_around_expired(read, expired_range(session, table, lifetime)))


def _partitions_between(table: QueryTable, series: Iterable[str], begin_ms: int, end_ms: int) -> set[Key]:
    assert table.bucket is not None
    assert table.bucket != "year"  # only views have such buckets
    days = set(time_buckets(np.arange(begin_ms, end_ms + DAY_MS, DAY_MS), table.bucket).values.tolist())
    keys = [
        tuple(key_value(part, kind, name) for part, (name, kind) in zip(parse_key(text), table.key, strict=True))
        for text in series
    ]
    return {(*key, _date(day)) for key in keys for day in days}


def _values(column: Any, rows: I64) -> list[Any]:
    if isinstance(column, Spans):
        return [(text or b"").decode(errors="replace") for text in column.take(rows).tolist()]
    return list(column.values[rows].tolist())


def _date(epoch_day: int) -> date:
    return date.fromordinal(_EPOCH_ORDINAL + epoch_day)


def _write_time(table: QueryTable) -> str:
    return "WRITETIME(window_end)" if "window_end" in dict(table.columns) else "WRITETIME(value)"


def _key_names(table: QueryTable) -> list[str]:
    return [name for name, _ in table.key]
