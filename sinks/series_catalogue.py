"""Writes the catalogue of series, which lists the keys of each result table with their first and last hour.

Readers use the catalogue to list the keys, and to know which times to ask for. A sink keeps it up to date through
`SeriesCatalogue`. Commands use `rebuild_series` to compute it again from the tables, and `delete_series`. The catalogue's
partition key is the name of the table and a "shard", which is a hash of the series.

Both hours are registers that converge: the last one is written with a timestamp that grows with it, the first one with one that
falls. So it does not matter how often and in which order they are written. Both timestamps are below the current time, so that an
ordinary DELETE removes a series.

The same table holds the index of buckets, by which readers skip the empty days, months or years of a view. Keys are hashed into
groups, and an entry of that index says that some key of a group has had rows in a bucket.
"""

import asyncio
import logging
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import date
from functools import partial
from itertools import chain, islice
from threading import Lock
from typing import Any
from zlib import crc32

import numpy as np
import pyarrow as pa

from fluvial.base.cassandra import DRIVER_ERRORS, connected, prepare_cached
from fluvial.base.formats.columnar.columns import longs, repeat_text, spans_from_strings
from fluvial.base.formats.columnar.records import I64, Column, Doubles, Longs, Mask, Spans
from fluvial.base.formats.durations import HOUR_MS
from fluvial.base.formats.parsing.timestamps import datetime_from_ms, ms_from_datetime
from fluvial.base.query import QueryError, QueryTable, describe_table, describe_tables
from fluvial.base.query.key_ranges import KeyRange
from fluvial.base.query.plan import key_text
from fluvial.base.query.table_reader import CqlSelect, KeyRangeReader
from fluvial.base.query.tables import (
    CATALOGUE,
    FORMER_CATALOGUE,
    SHARDS,
    catalogues_of,
    find_catalogue_shard,
    no_answer,
)
from fluvial.base.query.view_table import ViewQueryTable
from fluvial.base.query.views.bucket_index import GROUPS, name_index
from fluvial.base.results.layout import CATALOGUED_MS
from fluvial.settings import CassandraSettings
from fluvial.sinks.bucket_entries import NO_ENTRIES, WrittenEntries, format_entries, list_entries, scan_entries
from fluvial.sinks.bulk.loader import BulkLoader
from fluvial.sinks.bulk.series_rows import SeriesRows, build_series_sstable
from fluvial.sinks.rows import (
    MAX_TIME_MS,
    InsertPlan,
    ReplicaOwner,
    RowBatches,
    RowTimestamps,
    composite_keys,
    cql_cells,
    group_keys,
    row_batches,
)
from fluvial.sinks.tables import replica_owner
from fluvial.sinks.waiting_batches import SMALL_RECORDS
from fluvial.sinks.writer import CassandraWriter, create_writer

log = logging.getLogger(__name__)

ROWS_PER_BATCH = 100
# The capacity of the cache of written series, at 40 bytes each.
MAX_REMEMBERED = 5_000_000
# The cache merges its small array of new series into its large array when the small one exceeds this size.
MAX_RECENT = 30_000
# Greater than any number of hours since the epoch, so that the write timestamps of first hours are positive.
_FIRST_TIMESTAMP = 1 << 33
# Earlier versions added this to the write timestamps of last hours.
_FORMER_TIMESTAMP = 1 << 54
_TIMES = ("first_seen", "last_seen")

# While the catalogue is rebuilt: the limit of concurrent writes and of keys being read, and the series in each write.
AHEAD = 64
WRITTEN_AT_ONCE = 10_000

_Key = tuple[Any, ...]
# A key with the times of its first and last rows, in epoch ms.
_Series = tuple[_Key, int, int]


@dataclass(frozen=True, slots=True)
class NewSeries:
    """Series of a table with hours that this process has not written yet.

    Attributes:
        texts: the key of each series as text, in UTF-8.
        seen: int64[_FIELDS, n], the hash, hours and group of each series. It is cached after the write.
        is_new: bool[2, n], whether the first and the last hour must be written.
        entries: the new entries for the index of buckets, including those of series that are already written.
    """

    table: str
    texts: list[bytes]
    seen: I64
    is_new: Mask
    entries: I64


# The rows of an array of series, int64[_FIELDS, n]: the hash of the key, the first and the last hour in epoch ms, 1 if Cassandra
# has rejected the last write, and the key's group in the index of buckets.
_FIELDS = 5
_HASH, _FIRST, _LAST, _REJECTED, _GROUP = range(_FIELDS)
_NO_SERIES = np.empty((_FIELDS, 0), np.int64)


class _SeriesCache:
    """The written hours of series, ordered by hash. When it is full, those with the oldest last hours are evicted."""

    def __init__(self) -> None:
        # New series are collected in a small array, because an insertion copies the whole array.
        self._older = self._recent = _NO_SERIES

    def get(self, hashes: I64) -> I64:
        """Return the series with these hashes; unknown ones have an empty range of hours."""
        series = np.zeros((_FIELDS, len(hashes)), np.int64)
        series[_HASH], series[_FIRST], series[_LAST] = hashes, MAX_TIME_MS, -MAX_TIME_MS
        for cached in (self._older, self._recent):
            if cached.size:
                found, at = _find(cached, hashes)
                series[:, found] = cached[:, at]
        return series

    def add(self, series: I64) -> None:
        """Add distinct series, or extend their hours."""
        for cached in (self._older, self._recent):
            found, at = _find(cached, series[_HASH])
            cached[_FIRST, at] = np.minimum(cached[_FIRST, at], series[_FIRST, found])
            cached[_LAST, at] = np.maximum(cached[_LAST, at], series[_LAST, found])
            cached[_REJECTED, at] = series[_REJECTED, found]
            series = series[:, ~found]
        self._recent = _merged(self._recent, series)
        if self._recent.shape[1] > MAX_RECENT:
            self._older, self._recent = _merged(self._older, self._recent), _NO_SERIES
        if (excess := self._older.shape[1] - MAX_REMEMBERED) > 0:
            evicted = excess + MAX_REMEMBERED // 10
            kept = np.argpartition(self._older[_LAST], evicted)[evicted:]
            self._older = self._older.take(np.sort(kept), axis=1)


def _find(cached: I64, hashes: I64) -> tuple[Mask, I64]:
    """Return which hashes are cached, and the positions of those."""
    at = np.searchsorted(cached[_HASH], hashes)
    found = at < cached.shape[1]
    found[found] = cached[_HASH, at[found]] == hashes[found]
    return found, at[found]


def _merged(cached: I64, new: I64) -> I64:
    new = new[:, np.argsort(new[_HASH])]
    at = np.searchsorted(cached[_HASH], new[_HASH])
    merged = np.empty((_FIELDS, cached.shape[1] + new.shape[1]), np.int64)
    for row in range(_FIELDS):
        merged[row] = np.insert(cached[row], at, new[row])
    return merged


class SeriesCatalogue:
    """Writes each series of each table once per hour of event time; ``writer`` counts the rows.

    For each batch, the sink calls `find_new`, and passes the result to `try_load` or `write`, which then cache it. The ``owner``
    returns a replica of a Cassandra partition, so that rows can be batched by node.
    """

    def __init__(self, session: Any, keyspace: str, writer: CassandraWriter, owner: ReplicaOwner | None) -> None:
        """Prepare the statements. Blocking. `open_catalogue` checks whether the table exists."""
        self._plans = tuple(_plan(session, keyspace, time) for time in _TIMES)
        self.writer = writer
        self._owner = owner
        self._seen = _SeriesCache()
        self._written_entries = WrittenEntries()
        self._lock = Lock()
        self._loader: BulkLoader | None = None

    def enable_bulk_loads(self, open_loader: Callable[[InsertPlan], BulkLoader]) -> None:
        """Allow many rows to be streamed to the replicas as an SSTable, instead of being written with CQL."""
        first, last = self._plans
        self._loader = open_loader(replace(first, columns=(*first.columns, last.columns[-1])))

    @property
    def paused(self) -> bool:
        """Whether Cassandra is unavailable."""
        return self.writer.paused

    def find_new(
        self,
        plan: InsertPlan,
        time: str,
        columns: Mapping[str, Column],
        rows: I64,
        names: Sequence[str],
        catalogued: range | None = None,
        bucket: str | None = None,
    ) -> NewSeries | None:
        """Return the series, hours and index entries of the given rows that this process has not written; None if there are none.

        ``time`` is the column with the time of a row, and ``names`` are the key columns. Times outside of ``catalogued`` do not
        extend the hours of a series, because they would make readers ask for 2,000 years. ``bucket`` is the column with the time
        bucket, if the table has an index of buckets.
        """
        times = columns[time]
        if not len(rows) or not isinstance(times, Longs):
            return None
        catalogued = catalogued or range(-MAX_TIME_MS, MAX_TIME_MS)
        types = dict(plan.columns)
        if types.get(time) == "date":
            times = longs(times.values * 24 * HOUR_MS)
        keys = [(columns[name], types[name]) for name in names]
        cells = [cql_cells(column, cql_type) for column, cql_type in keys]
        packed = composite_keys(cells or [repeat_text("", len(times))], rows)
        groups, count = group_keys(packed)
        hour = np.floor_divide(times.values[rows], HOUR_MS) * HOUR_MS
        first, last = np.full(count, MAX_TIME_MS, np.int64), np.full(count, -MAX_TIME_MS, np.int64)
        first_hours, last_hours = _as_bounds(hour, catalogued)
        np.minimum.at(first, groups, first_hours)
        np.maximum.at(last, groups, last_hours)
        sample = np.empty(count, np.int64)
        sample[groups[::-1]] = np.arange(len(rows))[::-1]
        # 64 bits with a random key per process: producers cannot choose series that hide each other.
        hashes = np.fromiter(map(hash, packed.take(sample).as_iterable()), np.int64, count)
        hashes ^= hash((plan.name,))  # not the hash of any key, even of one that equals the name
        with self._lock:
            known = self._seen.get(hashes)
        later = last > known[_LAST]
        # After a rejection, both rows are written again with the next hour, not with every batch: most causes persist.
        earlier = (first < known[_FIRST]) | (later & (known[_REJECTED] == 1))
        new = np.flatnonzero(earlier | later)
        texts = _texts(keys, rows[sample[new]]) if len(new) else []
        # Groups are also computed for a table without buckets, because an edit may add those while the series is cached.
        known[_GROUP, new] = _find_groups(texts)
        entries = NO_ENTRIES
        if bucket is not None and isinstance(days := columns[bucket], Longs):
            entries = self._select_new_entries(plan.name, list_entries(days.values[rows], groups, known[_GROUP]))
        if not len(new) and not len(entries):
            return None
        low, high = np.minimum(first[new], known[_FIRST, new]), np.maximum(last[new], known[_LAST, new])
        seen = np.stack([known[_HASH, new], low, high, np.zeros_like(low), known[_GROUP, new]])
        return NewSeries(plan.name, texts, seen, np.stack([earlier[new], later[new]]), entries)

    def _select_new_entries(self, table: str, entries: I64) -> I64:
        with self._lock:
            return self._written_entries.select_new(table, entries)

    async def write_entries(self, table: str, entries: I64, now_ms: int | None = None) -> int:
        """Write the new ones among ascending entries for the index of buckets; return how many Cassandra rejects.

        If ``now_ms`` is given and there are enough entries, they are streamed as an SSTable.

        Raises:
            SinkError: Cassandra returns a permanent error.
        """
        if not len(entries := self._select_new_entries(table, entries)):
            return 0
        texts = (
            format_entries(entries)
            if len(entries) <= SMALL_RECORDS
            else await asyncio.to_thread(format_entries, entries)
        )
        shards = entries % SHARDS
        hours = np.zeros((2, len(texts)), np.int64)
        is_streamed = False
        if now_ms is not None and self._loader is not None and self._loader.accepts(len(texts)):
            rows = SeriesRows(
                name_index(table), shards, pa.array(texts, pa.large_binary()), hours, _compute_timestamps(hours)
            )
            is_streamed = await self._loader.try_stream(len(texts), partial(build_series_sstable, rows, now_ms=now_ms))
        rejected: set[int] = set()
        if not is_streamed:
            only_first = np.stack([np.ones(len(texts), np.bool_), np.zeros(len(texts), np.bool_)])
            rejected = await self._write_hours(name_index(table), texts, shards, hours, only_first)
        with self._lock:
            self._written_entries.add(table, np.delete(entries, list(rejected)))
        return len(rejected)

    async def try_load(self, parts: Sequence[NewSeries], now_ms: int) -> bool:
        """Stream new series of one table, if they are many. Return False if they are left to `write`."""
        if self._loader is None or not parts:
            return False
        await self.write_entries(parts[0].table, np.unique(np.concatenate([part.entries for part in parts])), now_ms)
        if not self._loader.accepts(sum(len(part.texts) for part in parts)):
            return False
        rows, seen = await asyncio.to_thread(_combine, parts)
        if not await self._loader.try_stream(len(rows.series), partial(build_series_sstable, rows, now_ms=now_ms)):
            return False
        self.writer.counts.rows += sum(int(part.is_new.sum()) for part in parts)
        await asyncio.to_thread(self._remember, seen)
        return True

    def _remember(self, seen: I64) -> None:
        with self._lock:
            self._seen.add(seen)

    async def write(self, new: NewSeries) -> int:
        """Write new series and their index entries with CQL; return the number of series for which Cassandra rejects a row.

        Raises:
            SinkError: Cassandra returns a permanent error.
        """
        await self.write_entries(new.table, new.entries)
        shards = new.seen[_GROUP] % SHARDS
        rejected = await self._write_hours(new.table, new.texts, shards, new.seen[[_FIRST, _LAST]], new.is_new)
        new.seen[_REJECTED] = np.isin(np.arange(len(new.texts)), list(rejected))
        self._remember(new.seen)
        return len(rejected)

    async def _write_hours(self, table: str, texts: list[bytes], shards: I64, hours: I64, is_new: Mask) -> set[int]:
        """Write the hours that ``is_new`` selects; return the indexes of the series for which Cassandra rejects a row."""
        encode = partial(self._batches, table, texts, shards, hours, is_new)
        encoded = encode() if len(texts) <= SMALL_RECORDS else await asyncio.to_thread(encode)
        errors = [e for batches in encoded for e in await self.writer.try_write(batches)]
        rejected = {e.row for e in errors}
        if errors:
            message = "Cassandra rejects rows of %d series for the catalogue, which `fluvial series` reads: %s"
            log.warning(message, len(rejected), errors[0].message)
        return rejected

    async def write_all(self, table: str, keys: Sequence[Sequence[Any]], first_ms: I64, last_ms: I64) -> int:
        """Write keys of a table with the times of their first and last rows (epoch ms), without using the cache.

        Return the number of keys for which Cassandra rejects a row.

        Raises:
            SinkError: Cassandra returns a permanent error.
        """
        hours = np.stack([first_ms, last_ms]) // HOUR_MS * HOUR_MS
        texts = [key_text(key).encode() for key in keys]
        return len(
            await self._write_hours(table, texts, _find_groups(texts) % SHARDS, hours, np.ones(hours.shape, np.bool_))
        )

    def _batches(self, table: str, texts: list[bytes], shards: I64, hours: I64, is_new: Mask) -> tuple[RowBatches, ...]:
        columns: dict[str, Column] = {
            "table_name": repeat_text(table, len(texts)),
            "shard": longs(shards),
            "series": spans_from_strings(texts),
            "first_seen": longs(hours[0]),
            "last_seen": longs(hours[1]),
        }
        return tuple(
            row_batches(
                plan,
                columns,
                np.flatnonzero(chosen),
                RowTimestamps(stamp, None),
                now_ms=0,
                rows_per_batch=ROWS_PER_BATCH,
                owner=self._owner,
            )
            for plan, stamp, chosen in zip(self._plans, _compute_timestamps(hours), is_new, strict=True)
            if chosen.any()
        )


def _find_groups(texts: Sequence[bytes]) -> I64:
    """Return each series' group in the index of buckets. `GROUPS` is a multiple of `SHARDS`, so the group gives the shard too."""
    return np.fromiter(map(crc32, texts), np.int64, len(texts)) % GROUPS


def _compute_timestamps(hours: I64) -> I64:
    """Return the write timestamps of first and last hours, both int64[2, n].

    The last hour is written at its own time in µs, so a series that was deleted appears again when it gets a later hour.
    """
    return np.stack([_FIRST_TIMESTAMP - hours[0] // HOUR_MS, hours[1] * 1000])


def _combine(parts: Sequence[NewSeries]) -> tuple[SeriesRows, I64]:
    """Return each series once with the hours of all parts, as rows and for the cache."""
    texts = list(chain.from_iterable(part.texts for part in parts))
    all_seen = np.concatenate([part.seen for part in parts], axis=1)
    _, first_places, groups = np.unique(all_seen[_HASH], return_index=True, return_inverse=True)
    seen = all_seen.take(first_places, axis=1)
    np.minimum.at(seen[_FIRST], groups, all_seen[_FIRST])
    np.maximum.at(seen[_LAST], groups, all_seen[_LAST])
    hours = seen[[_FIRST, _LAST]]
    series = pa.array(texts, pa.large_binary()).take(first_places)
    shards = seen[_GROUP] % SHARDS
    return SeriesRows(parts[0].table, shards, series, hours, _compute_timestamps(hours)), seen


def _as_bounds(times: I64, catalogued: range) -> tuple[I64, I64]:
    """Return the times twice: as candidates for a first time, and as candidates for a last time.

    A time outside of ``catalogued`` becomes the end of that range which loses against every other candidate.
    """
    is_inside = (times >= catalogued.start) & (times < catalogued.stop)
    return np.where(is_inside, times, catalogued.stop), np.where(is_inside, times, catalogued.start)


def open_catalogue(
    session: Any, cassandra: CassandraSettings, owner: ReplicaOwner | None, *, max_in_flight: int
) -> SeriesCatalogue | None:
    """Return the keyspace's catalogue; log a warning and return None if its table does not exist. Blocking."""
    keyspace = cassandra.keyspace
    if CATALOGUE not in session.cluster.metadata.keyspaces[keyspace].tables:
        log.warning("keyspace %s has no table %s: run `fluvial init`", keyspace, CATALOGUE)
        return None
    writer = create_writer(session, cassandra, max_in_flight)
    return SeriesCatalogue(session, keyspace, writer, owner)


def delete_series(session: Any, keyspace: str, table: str, text: str, until_ms: int) -> None:
    """Delete a series with all times up to ``until_ms`` from the catalogue. A later row adds the series again. Blocking."""
    written = {CATALOGUE: until_ms * 1000, FORMER_CATALOGUE: _FORMER_TIMESTAMP + until_ms}
    for catalogue in catalogues_of(session, keyspace):
        statement = prepare_cached(
            session,
            f'DELETE FROM "{keyspace}".{catalogue} USING TIMESTAMP ? WHERE table_name = ? AND shard = ? AND series = ?',  # noqa: S608
        )
        session.execute(statement, (written[catalogue], table, find_catalogue_shard(text), text))


def _plan(session: Any, keyspace: str, time: str) -> InsertPlan:
    columns = (("table_name", "text"), ("shard", "int"), ("series", "text"), (time, "timestamp"))
    names = ", ".join(name for name, _ in columns)
    prepared = session.prepare(
        f'INSERT INTO "{keyspace}".{CATALOGUE} ({names}) VALUES (?, ?, ?, ?) USING TIMESTAMP ?'  # noqa: S608 — a checked name
    )
    key = ("table_name", "shard")
    return InsertPlan(keyspace, CATALOGUE, prepared.query_id, columns, key, ("series",), False, prepared)


def _texts(keys: Sequence[tuple[Column, str]], rows: I64) -> list[bytes]:
    match keys:
        case [(Spans() as column, "text")]:
            texts = [text or b"" for text in column.take(rows).tolist()]
            joined = b" ".join(texts)
            if key_text([joined.decode(errors="replace")]).encode() == joined:
                return texts  # as usual, none has a character to escape
    parts = [_part(column, cql_type, rows) for column, cql_type in keys]
    return [key_text(part).encode() for part in zip(*parts, strict=True)] if parts else [b""] * len(rows)


def _part(column: Column, cql_type: str, rows: I64) -> list[Any]:
    """Return some cells of a key as the Python values that readers get from Arrow."""
    if isinstance(column, Doubles):
        return list(column.values[rows].tolist())
    if isinstance(column, Longs) and cql_type == "timestamp":
        return [datetime_from_ms(time_ms) for time_ms in column.values[rows].tolist()]
    if isinstance(column, Longs):
        dtype = {"date": "datetime64[D]", "boolean": "bool"}.get(cql_type, "int64")
        return list(column.values[rows].astype(dtype).tolist())
    assert isinstance(column, Spans)
    if cql_type == "blob":
        return list(column.take(rows).tolist())
    return [(text or b"").decode(errors="replace") for text in column.take(rows).tolist()]


@dataclass(frozen=True, slots=True)
class Rebuilt:
    """What `rebuild_series` has done for one table: how many series it has written, and how many partitions the table has.

    ``rejected`` counts the further series, and the entries of the index of buckets, that Cassandra has rejected.
    """

    table: str
    series: int
    partitions: int
    rejected: int = 0


def rebuild_series(cassandra: CassandraSettings, name: str | None = None) -> Iterator[Rebuilt]:
    """Write every series of a table, or of all tables, into the catalogue. Blocking; can be repeated.

    Reads the key of every partition, and the first and last row of each series. Sinks may run at the same time: for
    each series the earliest first hour and the latest last hour remain.

    Raises:
        QueryError: the table or the catalogue does not exist, or Cassandra does not answer.
        SinkError: Cassandra rejects all rows of the catalogue.
    """
    # One event loop for all tables, because the catalogue's writer is bound to the loop of its first wait.
    with connected(cassandra, "write", keyspace=cassandra.keyspace) as session, asyncio.Runner() as runner:
        space = cassandra.keyspace
        tables = [describe_table(session, space, name)] if name else describe_tables(session, space)
        catalogue = open_catalogue(session, cassandra, replica_owner(session, space), max_in_flight=AHEAD)
        if catalogue is None:
            raise QueryError(f"keyspace {space} has no catalogue of series", hint="`fluvial init` creates it")
        for table in tables:
            try:
                hours, partitions = _read_series(session, table)
                seen = iter(hours)
                written = rejected = 0
                while some := list(islice(seen, WRITTEN_AT_ONCE)):
                    keys, first, last = zip(*some, strict=True)
                    times = np.array(first, np.int64), np.array(last, np.int64)
                    lacking = runner.run(catalogue.write_all(table.name, keys, *times))
                    written, rejected = written + len(keys) - lacking, rejected + lacking
                if isinstance(table, ViewQueryTable) and table.bucket:
                    rejected += runner.run(_index_partitions(session, catalogue, table))
            except DRIVER_ERRORS as e:
                raise no_answer(table.name, e) from None
            yield Rebuilt(table.name, written, partitions, rejected)


def index_stored_buckets(session: Any, cassandra: CassandraSettings, view: str) -> bool:
    """Add all partitions of a view to its index of buckets; return whether Cassandra has accepted every entry. Blocking.

    Raises:
        QueryError: the view does not exist.
        SinkError, DRIVER_ERRORS: Cassandra does not answer.
    """
    table = describe_table(session, cassandra.keyspace, view)
    catalogue = open_catalogue(session, cassandra, replica_owner(session, cassandra.keyspace), max_in_flight=AHEAD)
    if catalogue is None or table.bucket is None:
        return False
    return not asyncio.run(_index_partitions(session, catalogue, table))


async def _index_partitions(session: Any, catalogue: SeriesCatalogue, table: QueryTable) -> int:
    return sum([await catalogue.write_entries(table.name, entries) for entries in scan_entries(session, table)])


def _read_series(session: Any, table: QueryTable) -> tuple[list[_Series], int]:
    """Return the series of a table, and the number of its partitions."""
    if isinstance(table, ViewQueryTable):
        return _read_view_series(session, table) if table.is_catalogued else ([], 0)
    buckets: dict[_Key, tuple[date, date]] = {}
    partitions = 0
    selection = CqlSelect(table, table.partition_columns, is_distinct=True)
    for partition in KeyRangeReader(session, selection).read_rows(KeyRange()):
        key, bucket = partition[:-1], partition[-1].date()
        low, high = buckets.get(key, (bucket, bucket))
        buckets[key] = min(low, bucket), max(high, bucket)
        partitions += 1
    return list(_first_and_last_times(session, table, buckets)), partitions


def _read_view_series(session: Any, table: QueryTable) -> tuple[list[_Series], int]:
    from fluvial.base.query.views.partitions import scan_cells  # loads DuckDB
    from fluvial.base.query.views.sorting import RANK

    names = [name for name, _ in table.key]
    series: dict[_Key, _Series] = {}
    tokens = set()
    for cells in filter(len, scan_cells(session, table, [*names, table.time])):
        first, last = _as_bounds(cells[table.time].to_numpy().astype("datetime64[ms]").view(np.int64), CATALOGUED_MS)
        page_tokens, starts = np.unique(cells[RANK].to_numpy(), return_index=True)
        tokens.update(page_tokens.tolist())
        bounds = np.minimum.reduceat(first, starts).tolist(), np.maximum.reduceat(last, starts).tolist()
        for start, first_ms, last_ms in zip(starts.tolist(), *bounds, strict=True):
            key = tuple(cells[name][start].as_py() for name in names)
            _, known_first, known_last = series.get(key, (key, first_ms, last_ms))
            series[key] = key, min(known_first, first_ms), max(known_last, last_ms)
    return list(series.values()), len(tokens)


def _first_and_last_times(session: Any, table: QueryTable, buckets: dict[_Key, tuple[date, date]]) -> Iterator[_Series]:
    """Yield each key with the times of its first and last rows, in epoch ms."""
    oldest = CqlSelect(table, table.clustering_columns, order="oldest", limit=1)
    newest = CqlSelect(table, table.clustering_columns, order="newest", limit=1)

    def ask(key: _Key, span: tuple[date, date]) -> tuple[_Key, list[Any]]:
        pairs = zip((oldest, newest), span, strict=True)
        return key, [
            KeyRangeReader(session, selection).read_rows(KeyRange((*key, bucket))) for selection, bucket in pairs
        ]

    waiting = iter(buckets.items())
    pending = deque(ask(*item) for item in islice(waiting, AHEAD))
    while pending:
        key, answers = pending.popleft()
        pending.extend(ask(*item) for item in islice(waiting, 1))
        rows = [row for answer in answers for row in islice(answer, 1)]
        # A row may have expired meanwhile.
        if len(rows) == len(answers):
            first, last = (ms_from_datetime(row[0]) for row in rows)
            yield key, first, last
