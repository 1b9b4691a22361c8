"""Comparing recomputed rows with a table, and writing those that differ to the result topic or to a side table."""

import asyncio
import os
import pickle
import time
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import date, datetime
from itertools import islice
from tempfile import SpooledTemporaryFile
from typing import Any, Protocol

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from cassandra import ReadFailure
from cassandra.metadata import protect_name
from cassandra.query import SimpleStatement
from confluent_kafka.admin import AdminClient

from fluvial.cassandra import DRIVER_ERRORS, max_in_values
from fluvial.columnar.arrow import arrow_array
from fluvial.columnar.arrow_columns import column_to_arrow, spans_from_arrow
from fluvial.columnar.columns import longs, repeat_text
from fluvial.columnar.records import I64, Column, Longs, Spans, take
from fluvial.correct.replay.merged_sessions import is_merged
from fluvial.correct.replay.recompute import ReplayCounts, ReplayedRows, WindowRange
from fluvial.declare.durations import DAY_MS
from fluvial.diagnostics.progress import ProgressStep, ReportProgress
from fluvial.engine.hashing import Interner, joined
from fluvial.log.replays import WRITING, ReplayError, ReplayRecord, ReplayRecords
from fluvial.parsing.timestamps import datetime_from_ms, iso_from_ms
from fluvial.plan.planned import PlannedPipeline
from fluvial.query import QueryError, QueryTable
from fluvial.query.cells import RawPage, decoded, execute_raw
from fluvial.query.reader import pages_ahead
from fluvial.query.tables import TOMBSTONES_HINT
from fluvial.settings import KafkaSettings, Settings
from fluvial.sinks.rows import row_batches, writable_rows
from fluvial.sinks.tables import prepare_insert, replica_owner, result_target
from fluvial.sinks.writer import CassandraWriter
from fluvial.stream_apps.repair.protocol import Correction, without_states
from fluvial.transport.admin import GroupProgress, admin_client, group_members

PROVENANCE = ("generation", "source_partition", "source_offset")
PAGE_ROWS = 5_000
# A request costs the driver and the node more than the rows of a small partition. The node reads the partitions of one request
# in turn, within one timeout.
PARTITIONS_PER_REQUEST = 25
AHEAD = 16
BATCH_ROWS = 50_000
# Above this size, the rows of a replay wait in a temporary file.
SPOOL_BYTES = 64 << 20


@dataclass(frozen=True, slots=True)
class RowDifferences:
    """The result of comparing two tables with the same columns, as row numbers.

    ``same`` and ``changed`` are pairs int64[n, 2] (left, right), ordered by the left number. ``left`` and ``right`` are
    rows that exist only on that side.
    """

    same: I64
    changed: I64
    left: I64
    right: I64


def read_rows(session: Any, table: QueryTable, span: WindowRange) -> pa.Table:
    """Return all rows of `scan_rows`. Blocking."""
    return pa.concat_tables(scan_rows(session, table, span))


def scan_rows(session: Any, table: QueryTable, span: WindowRange) -> Iterator[pa.Table]:
    """Yield, in one or more parts, the rows whose time (first clustering column) is in a span; see `plain_table` for the types.

    Blocking. Lists the table's partitions, then reads those with matching time buckets, several per request. Of a table of
    latest events, all rows are yielded: a key's row can be from before or after the span.

    Raises:
        QueryError: Cassandra does not answer.
    """
    name = f"{protect_name(table.keyspace)}.{protect_name(table.name)}"
    partition_key = table.partition_columns
    shown = ", ".join(protect_name(c) for c in partition_key)
    columns = [n for n, _ in table.columns if n != table.bucket]
    kinds = dict(table.columns)
    time = protect_name(table.time)
    select = f"SELECT {', '.join(protect_name(c) for c in columns)} FROM {name}"  # noqa: S608 — identifiers quoted
    try:
        if table.bucket is None:
            everything = SimpleStatement(select, fetch_size=PAGE_ROWS)
            scan = pages_ahead(lambda _: execute_raw(session, everything), [()], 1)
            yield from _decoded_parts(list(table.columns), (page for _, pages in scan for page in pages))
            return
        listed = session.execute(SimpleStatement(f"SELECT DISTINCT {shown} FROM {name}", fetch_size=PAGE_ROWS))  # noqa: S608
        first, last = _bucket_of(span.begin, table.bucket), _bucket_of(span.end - 1, table.bucket)
        keys = (key for key in listed if first <= key[-1].date() <= last)
        groups = group_keys(keys, min(PARTITIONS_PER_REQUEST, max_in_values(session)))
        where = " AND ".join(f"{protect_name(c)} IN ?" for c in partition_key)
        statement = session.prepare(f"{select} WHERE {where} AND {time} >= ? AND {time} < ?")
        statement.fetch_size = PAGE_ROWS
        bounds = _naive(span.begin), _naive(span.end)
        results = pages_ahead(lambda group: execute_raw(session, statement.bind((*group, *bounds))), groups, AHEAD)
        yield from _decoded_parts([(n, kinds[n]) for n in columns], (page for _, pages in results for page in pages))
    except DRIVER_ERRORS as e:
        hint = TOMBSTONES_HINT if isinstance(e, ReadFailure) else "check Cassandra with `fluvial status`"
        raise QueryError(f"cannot read {table.name}: {type(e).__name__}: {e}", hint=hint) from None


def group_keys(keys: Iterable[Sequence[Any]], max_keys: int) -> Iterator[tuple[list[Any], ...]]:
    """Yield groups of distinct keys that differ in one column, as the values of each column. `PAGE_ROWS` keys are in memory."""
    remaining = iter(keys)
    while page := [tuple(key) for key in islice(remaining, PAGE_ROWS)]:
        distinct = [len(set(column)) for column in zip(*page, strict=True)]
        varying = distinct.index(max(distinct))
        groups: dict[tuple[Any, ...], list[Any]] = defaultdict(list)
        for key in page:
            groups[key[:varying] + key[varying + 1 :]].append(key[varying])
        for others, values in groups.items():
            lists = [[value] for value in others]
            for first in range(0, len(values), max_keys):
                yield (*lists[:varying], values[first : first + max_keys], *lists[varying:])


def result_table(columns: Mapping[str, Column]) -> pa.Table:
    """Convert result columns to an Arrow table; see `plain_table` for the types."""
    return plain_table(pa.table({name: column_to_arrow(c) for name, c in columns.items()}))


def plain_table(table: pa.Table) -> pa.Table:
    """Convert texts to ``string``, and times (epoch ms), booleans and integers to ``int64``."""
    columns = []
    for c in table.columns:
        kind = c.type
        if pa.types.is_large_string(kind):
            c = c.cast(pa.string())
        elif pa.types.is_timestamp(kind) or pa.types.is_boolean(kind) or pa.types.is_integer(kind):
            c = c.cast(pa.int64())
        elif pa.types.is_list(kind) and pa.types.is_large_string(kind.value_type):
            c = c.cast(pa.list_(pa.string()))
        columns.append(c)
    return pa.Table.from_arrays(columns, names=table.column_names)


def compare_rows(primary_key: Sequence[str], left: pa.Table, right: pa.Table) -> RowDifferences:
    """Match rows by primary key and compare values by the bit, except `PROVENANCE` and columns of one side only."""
    keys = list(primary_key)
    a = left.select(keys).append_column("left", pa.array(np.arange(len(left))))
    b = right.select(keys).append_column("right", pa.array(np.arange(len(right))))
    both = a.join(b, keys, join_type="full outer")
    mine, theirs = (both[side].fill_null(-1).to_numpy().astype(np.int64) for side in ("left", "right"))
    paired = (mine >= 0) & (theirs >= 0)
    pairs = np.stack([mine[paired], theirs[paired]], axis=1)
    pairs = pairs[np.argsort(pairs[:, 0], kind="stable")]
    values = [n for n in left.column_names if n in right.column_names and n not in keys and n not in PROVENANCE]
    same = np.ones(len(pairs), np.bool_)
    for name in values:
        same &= _equal(left[name].take(pairs[:, 0]), right[name].take(pairs[:, 1]))
    return RowDifferences(pairs[same], pairs[~same], np.sort(mine[theirs < 0]), np.sort(theirs[mine < 0]))


def primary_key(table: QueryTable) -> list[str]:
    """Return the columns that identify a row, without the bucket."""
    return [*(name for name, _ in table.key), *table.then, *([table.time] if table.bucket else [])]


def only_newer(differences: RowDifferences, recomputed: pa.Table, present: pa.Table) -> RowDifferences:
    """Return the differences of latest rows, in which a row only counts as changed if its event is newer than the table's."""
    left, right = differences.changed.T
    time, offset = (
        recomputed[name].to_numpy()[left] - present[name].fill_null(0).to_numpy()[right]
        for name in ("window_start", "source_offset")
    )
    is_newer = (time > 0) | ((time == 0) & (offset > 0))
    same = np.concatenate([differences.same, differences.changed[~is_newer]])
    return replace(differences, same=same[np.argsort(same[:, 0])], changed=differences.changed[is_newer])


def _equal(a: pa.ChunkedArray, b: pa.ChunkedArray) -> Any:
    if pa.types.is_list(a.type):
        return np.array(
            [(x or None) == (y or None) for x, y in zip(a.to_pylist(), b.to_pylist(), strict=True)], np.bool_
        )
    if pa.types.is_floating(a.type) and pa.types.is_floating(b.type):
        x, y = (_bits(c) for c in (a, b))
        return np.asarray((x == y) & (a.is_null().to_numpy() == b.is_null().to_numpy()))
    equal = pc.or_(pc.fill_null(pc.equal(a, b), False), pc.and_(a.is_null(), b.is_null()))
    return np.asarray(equal.to_numpy(), np.bool_)


def _bits(column: pa.ChunkedArray) -> I64:
    numbers = column.fill_null(0.0).to_numpy().astype(np.float64)
    numbers = np.where(np.isnan(numbers), np.nan, numbers)
    return numbers.view(np.int64)


def _decoded_parts(columns: list[tuple[str, str]], pages: Iterable[RawPage]) -> Iterator[pa.Table]:
    names = [name for name, _ in columns]
    held, rows = list[RawPage](), 0
    for page in pages:
        if page.rows:
            held.append(page)
            rows += page.rows
        if rows >= BATCH_ROWS:
            yield plain_table(pa.Table.from_arrays(decoded(held, columns), names=names))
            held, rows = [], 0
    arrays = decoded(held, columns) if held else [arrow_array([], kind) for _, kind in columns]
    yield plain_table(pa.Table.from_arrays(arrays, names=names))


def _bucket_of(ms: int, bucket: str) -> date:
    day = datetime_from_ms(ms).date()
    return day if bucket == "day" else day.replace(day=1)


def _naive(ms: int) -> datetime:
    """Convert epoch milliseconds to a datetime as the driver expects it."""
    return datetime_from_ms(ms).replace(tzinfo=None)


CHUNK_ROWS = 50_000
POLL_SECONDS = 0.5
# After this time without progress, or without members, the sink is considered stopped.
STUCK_SECONDS = 60.0
MEMBERLESS_SECONDS = 3.0
# Without this, librdkafka logs discarded responses on stderr.
QUIET = {"log_level": 4}

Columns = Mapping[str, Column]

SHOWN_KEYS = 5


class Destination(Protocol):
    """Stores rows durably: when `publish` returns, they are acknowledged. See `fluvial.correct.replay.cascade.Cascade`."""

    async def publish(self, changed: Correction, recomputed: Columns, partition: int) -> None: ...


class SideTable:
    """A side table, written in the same way as by the sink."""

    def __init__(self, settings: Settings, pipeline: PlannedPipeline, session: Any, name: str) -> None:
        """Use the session for writing. Blocking."""
        table = replace(pipeline.table, name=name)
        self._rows_per_batch = settings.sink.rows_per_batch
        self._plan = prepare_insert(session, settings.cassandra.keyspace, table)
        self._owner = replica_owner(session, settings.cassandra.keyspace)
        self._target = result_target(table)
        self._writer = CassandraWriter(
            session,
            max_in_flight=settings.sink.max_in_flight,
            timeout_seconds=settings.cassandra.request_timeout_seconds,
        )

    async def publish(self, changed: Correction, recomputed: Columns, partition: int) -> None:
        """Write the changed rows; return when Cassandra has acknowledged all of them. Nothing else reads a side table."""
        await self._writer.write(await asyncio.to_thread(self._batches, changed.result_rows))

    def _batches(self, part: Columns) -> Any:
        columns, stamps = self._target.rows(part)
        return row_batches(
            self._plan, columns, np.flatnonzero(writable_rows(columns, self._plan)), stamps,
            now_ms=int(time.time() * 1000), rows_per_batch=self._rows_per_batch, owner=self._owner,
        )  # fmt: skip


async def publish_in_chunks(destination: Destination, recomputed: Correction, changed: I64, partition: int) -> None:
    """Publish the recomputed rows of a source partition, of which those with ascending numbers have ``changed``."""
    count, deleted = len(recomputed.rows["window_start"]), recomputed.deleted
    for first in range(0, max(count, 1), CHUNK_ROWS):
        numbers = np.arange(first, min(first + CHUNK_ROWS, count))
        rows = _take_rows(recomputed.rows, changed[(changed >= first) & (changed < first + CHUNK_ROWS)])
        correction = Correction(recomputed.pipeline, rows, deleted)
        await destination.publish(correction, _take_rows(recomputed.rows, numbers), partition)
        deleted = _take_rows(deleted, numbers[:0])


def deletion_columns(pipeline: PlannedPipeline, rows: pa.Table, generation: int) -> dict[str, Column]:
    """Return the columns that delete stored rows: all versions of them before a generation."""
    columns: dict[str, Column] = {}
    for name in (*pipeline.key, "window_start", "window_end", "source_partition"):
        column = rows[name].combine_chunks()
        is_integer = pa.types.is_integer(column.type)
        columns[name] = (
            longs(column.fill_null(0).to_numpy()) if is_integer else spans_from_arrow(column.cast(pa.string()))
        )
    return columns | {"generation": longs(np.full(len(rows), generation)), "source_offset": longs(np.zeros(len(rows)))}


def _take_rows(columns: Columns, rows: I64) -> dict[str, Column]:
    return {name: take(column, rows) for name, column in columns.items()}


async def wait_for_sink(settings: Settings, topic: str, verb: str, report: ReportProgress) -> bool:
    """Wait until the sink has written the current records of a result topic; return False if it is stopped or stuck."""
    return await wait_for_group(settings.kafka, settings.sink.group, topic, ProgressStep("sink", verb), report)


async def wait_for_group(
    kafka: KafkaSettings, group: str, topic: str, step: ProgressStep, report: ReportProgress
) -> bool:
    """Wait until a consumer group has processed the current records of a topic; return False if it is stopped or stuck.

    ``step`` has the name of the process for ``report``, and the verb for what it does with the records.
    """
    progress = GroupProgress(kafka)
    admin = admin_client(kafka, QUIET)
    ends = {p.partition: p.end for p in await asyncio.to_thread(progress.positions, group, {topic})}
    total = least = -1
    since = time.monotonic()
    while True:
        positions = await asyncio.to_thread(progress.positions, group, {topic})
        left = sum(max(ends[p.partition] - max(p.committed, p.begin), 0) for p in positions if p.partition in ends)
        total = max(total, left)
        if left == 0:
            report(replace(step, message=f"ready: all records of {topic}", done=total, total=total))
            return True
        report(replace(step, message=f"{step.message} {left:,} records of {topic}", done=total - left, total=total))
        if least < 0 or left < least:
            least, since = left, time.monotonic()
        idle = time.monotonic() - since
        if idle > STUCK_SECONDS or (
            idle > MEMBERLESS_SECONDS and not await asyncio.to_thread(has_members, admin, group)
        ):
            return False
        await asyncio.sleep(POLL_SECONDS)


def has_members(admin: AdminClient, group: str) -> bool:
    """Return whether a consumer group has members. Blocking.

    Raises:
        TransportError: Kafka does not answer.
    """
    return bool(group_members(admin, group))


@dataclass(slots=True)
class RowCounts:
    """The number of rows by outcome.

    ``earlier`` were written by the same run before it was interrupted, ``expired`` are past the table's retention.
    ``merged`` are sessions that have become part of an earlier one.
    """

    changed: int = 0
    added: int = 0
    unchanged: int = 0
    earlier: int = 0
    expired: int = 0
    merged: int = 0


def check_table_generation(present: pa.Table, record: ReplayRecord) -> None:
    """Check that no row in the range has a higher generation than the run.

    Raises:
        ReplayError: a row has, because a worker runs with a higher generation than the settings.
    """
    highest = pc.max(present["generation"]).as_py() or 0  # rows written manually may have none
    if highest > record.generation > 0:
        raise ReplayError(
            f"the table has rows of generation {highest}, above this replay's {record.generation}: they would remain",
            hint=f"a worker was started with --generation {highest}: set worker.generation={highest} in fluvial.toml",
        )


class RowSpool:
    """The recomputed rows and those of the table by source partition, in a temporary file. Only keys stay in memory."""

    # Stands for the partition of keys that have no recomputed rows.
    _NONE = -2

    def __init__(self, pipeline: PlannedPipeline) -> None:
        self._pipeline = pipeline
        self._file = _Pickles()
        # Rows of the table whose partitions are not known yet.
        self._unassigned = _Pickles()
        self._keys = Interner()
        # Keys get consecutive ids, so those of each partition are a range.
        self._key_ends: list[int] = []
        self._recomputed: dict[int, int] = {}
        self._present: dict[int, list[int]] = defaultdict(list)
        self._no_rows = pa.table({})
        self.counts = ReplayCounts()

    def close(self) -> None:
        """Delete the files."""
        self._file.close()
        self._unassigned.close()

    @property
    def partitions(self) -> list[int]:
        """The recomputed partitions."""
        return list(self._recomputed)

    def add_recomputed(self, partition: int, rows: ReplayedRows, generation: int) -> None:
        """Store the result of a partition.

        Raises:
            ReplayError: a key also has events in another partition; each alone would produce an incomplete row.
        """
        keys = rows.keys()
        others = self._partitions_of(keys)
        if len(shared := np.flatnonzero(others != self._NONE)):
            key = (keys.bytes_at(int(shared[0])) or b"").decode(errors="replace")
            raise ReplayError(
                f"key {key} has events in partitions {others[shared[0]]} and {partition} of {self._pipeline.source}: "
                "partitions were added, or producers use different partitioners",
                hint="use --across-partitions to combine a key's events from all partitions",
            )
        self._key_ends.append(self._keys.count)
        self._recomputed[partition] = self._file.store(rows.columns(generation))
        self.counts += rows.counts

    def add_present(self, rows: pa.Table) -> None:
        """Store rows of the table, before or after the recomputed ones."""
        self._no_rows = rows.schema.empty_table()
        if len(rows):
            self._unassigned.store(rows)

    def assign_present(self) -> None:
        """Assign the rows of the table so far to partitions. All recomputed rows must have been added."""
        for position in self._unassigned.positions:
            self._assign(self._unassigned.load(position))
        self._unassigned.clear()

    def _assign(self, rows: pa.Table) -> None:
        """Store rows of the table by partition. Their keys decide, because source partitions may change."""
        parts = [spans_from_arrow(rows[name].cast(pa.string()).fill_null("")) for name in self._pipeline.key]
        keys = joined(parts) if parts else repeat_text("", len(rows))
        partitions = self._partitions_of(keys)
        for p in np.unique(partitions).tolist():
            self._present[p].append(self._file.store(rows.filter(partitions == p)))

    def load(self, partition: int) -> tuple[Columns, pa.Table]:
        """Return the recomputed rows of a partition, and the table's rows with its keys."""
        self.assign_present()
        present = pa.concat_tables([self._no_rows, *map(self._file.load, self._present[partition])])
        return self._file.load(self._recomputed[partition]), present.combine_chunks()

    def other_rows(self) -> Iterator[pa.Table]:
        """Yield the table's rows with keys of no recomputed partition."""
        self.assign_present()
        return map(self._file.load, self._present[self._NONE])

    def _partitions_of(self, keys: Spans) -> I64:
        at = np.searchsorted(np.array(self._key_ends, np.int64), self._keys.ids([keys]), side="right")
        return np.array([*self._recomputed, self._NONE], np.int64)[at]


class _Pickles:
    """Objects in a temporary file, at their ``positions``."""

    def __init__(self) -> None:
        self._file = SpooledTemporaryFile(SPOOL_BYTES)  # noqa: SIM115 — see `close`
        self.positions: list[int] = []

    def close(self) -> None:
        self._file.close()

    def clear(self) -> None:
        self._file.truncate(0)
        self.positions = []

    def store(self, rows: object) -> int:
        try:
            position = self._file.seek(0, os.SEEK_END)
            pickle.dump(rows, self._file, pickle.HIGHEST_PROTOCOL)
        except OSError as e:
            raise ReplayError(
                f"cannot write the replay's temporary file: {e.strerror or e}",
                hint="set TMPDIR to a directory with more space, or replay a shorter range",
            ) from None
        self.positions.append(position)
        return position

    def load(self, position: int) -> Any:
        self._file.seek(position)
        return pickle.load(self._file)  # noqa: S301 — written by this process, and the file has no name


class RowWriter:
    """Writes the rows of one run. ``everything`` also writes rows that the table already contains.

    Rows that are past the table's retention at ``now_ms`` are not written. With
    ``deletes_merged``, the rows of sessions that are part of a recomputed one are deleted.
    """

    def __init__(
        self,
        pipeline: PlannedPipeline,
        table: QueryTable,
        records: ReplayRecords,
        destination: Destination | None,
        *,
        everything: bool,
        now_ms: int,
        report: ReportProgress,
        deletes_merged: bool = False,
    ) -> None:
        self._table = table
        self._pipeline = pipeline
        self._deletes_merged = deletes_merged
        self._records = records
        self._destination = destination
        self._everything = everything
        retention_days = pipeline.table.retention_days
        self._alive_after = now_ms - retention_days * DAY_MS if retention_days else None
        self._report = report
        self._kept = 0
        self._kept_keys: list[str] = []
        self.tally = RowCounts()
        self.written = 0

    async def write(self, spool: RowSpool, record: ReplayRecord) -> ReplayRecord:
        """Write the rows that differ, partition by partition; return the updated record.

        Without a destination, rows are only counted.
        """
        at_start = record
        for present in spool.other_rows():
            self._count_kept(present, at_start)
        t = self.tally = RowCounts(record.changed, record.added, record.unchanged)
        for n, p in enumerate(spool.partitions, 1):
            columns, present = spool.load(p)
            generations = present["generation"].to_numpy()
            recomputed = result_table(without_states(self._pipeline, columns))
            found = compare_rows(primary_key(self._table), recomputed, present)
            if self._table.bucket is None and not self._everything:
                found = only_newer(found, recomputed, present)
            unmatched = present.take(found.right)
            merged = (
                is_merged(self._table, unmatched, recomputed)
                if self._deletes_merged
                else np.zeros(len(unmatched), np.bool_)
            )
            t.merged += int(merged.sum())
            self._count_kept(unmatched.filter(~merged), at_start)
            before = (generations[found.same[:, 1]] == record.generation) & (record.generation > 0)
            t.earlier += int(before.sum())
            t.unchanged += int((~before).sum())
            added = self._unexpired(columns, found.left)
            t.changed += len(found.changed)
            t.added += len(added)
            t.expired += len(found.left) - len(added)
            rows = np.sort(np.concatenate([found.changed[:, 0], added]))
            if self._everything:
                rows = self._unexpired(columns, np.arange(len(columns["window_end"])))
            if self._destination is not None:
                deleted = deletion_columns(self._pipeline, unmatched.filter(merged), record.generation)
                await publish_in_chunks(self._destination, Correction(self._pipeline, columns, deleted), rows, p)
                self.written += len(rows) + int(merged.sum())
                record = replace(
                    record, status=WRITING, finished=record.finished | {p},
                    changed=t.changed, added=t.added, unchanged=t.unchanged,
                )  # fmt: skip
                record = await asyncio.to_thread(self._records.update, record)
            verb = "" if self._destination is not None else "would be "
            self._report(ProgressStep("write", f"{verb}{len(rows):,} rows of partition {p}", n, len(spool.partitions)))
        return record

    def _unexpired(self, columns: Mapping[str, Column], rows: I64) -> I64:
        ends = columns["window_end"]
        assert isinstance(ends, Longs)
        return rows if self._alive_after is None else rows[ends.values[rows] > self._alive_after]

    def not_recomputed(self) -> tuple[int, tuple[str, ...]]:
        """Return the number of final rows in the table that the replay did not produce, and some of their keys."""
        return self._kept, tuple(self._kept_keys)

    def _count_kept(self, unmatched: pa.Table, record: ReplayRecord) -> None:
        """Count final rows, except those that the run handled before it was interrupted."""
        handled = np.isin(unmatched["source_partition"].to_numpy(), list(record.finished))
        handled |= (unmatched["generation"].to_numpy() == record.generation) & (record.generation > 0)
        at = np.flatnonzero(~handled & (unmatched["final"].to_numpy() == 1))
        self._kept += len(at)
        *names, start = primary_key(self._table)
        for row in unmatched.take(at[: SHOWN_KEYS - len(self._kept_keys)]).to_pylist():
            self._kept_keys.append(" ".join([*(str(row[n]) for n in names), iso_from_ms(row[start])]))
