"""Reads Cassandra for SQL statements: the series of a table, and many of its partitions at once. All calls block.

The catalogue of series is stored in `SHARDS` parts. Several keys of a view can have the same cells.
"""

import math
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import date
from functools import cache
from itertools import groupby, islice
from typing import Any, Protocol

import numpy as np
import pyarrow as pa

from fluvial.base.cassandra import DRIVER_ERRORS, max_in_values, prepare_cached
from fluvial.base.cassandra.names import protect_name
from fluvial.base.formats.columnar.arrow import UTC_MS, arrow_array
from fluvial.base.query import Page, Query, QueryError, QueryTable, describe_tables, key_text, read_pages
from fluvial.base.query.cells import RawPage, decoded, execute_raw, time_bound, to_driver
from fluvial.base.query.key_ranges import FIRST_TOKEN, KeyRange
from fluvial.base.query.pages import AHEAD, AHEAD_WITH_LIMIT, BATCH_BYTES, BATCH_ROWS
from fluvial.base.query.table_reader import (
    ABORTED_READS,
    PAGE_ROWS,
    CqlSelect,
    KeyRangeReader,
    follow_pages,
    list_partitions,
    read_ahead,
)
from fluvial.base.query.tables import (
    CATALOGUE,
    SHARDS,
    all_series,
    catalogues_of,
    find_catalogue_shard,
    from_driver,
    no_answer,
)
from fluvial.base.query.view_table import ViewQueryTable
from fluvial.base.query.views.bucket_index import BucketIndex
from fluvial.base.query.views.listed_keys import find_keys
from fluvial.base.query.views.read_blocks import require_readable
from fluvial.base.results.layout import BUCKET_DTYPES

SERIES_SCHEMA = pa.schema([("key", pa.string()), ("first_seen", UTC_MS), ("last_seen", UTC_MS)])
# Small partitions are requested together, up to about this number of rows: a request costs as much as fifty rows.
ROWS_PER_REQUEST = 2_000
# Of a table that is not in the catalogue, at most so many partitions are listed.
MAX_UNLISTED_PARTITIONS = 50_000
_CATALOGUE_COLUMNS = (("series", "text"), ("first_seen", "timestamp"), ("last_seen", "timestamp"))
_LAST_CHARACTER = "\U0010ffff"

# Returns the buckets between two dates that can have rows of a key, ascending; None if that is unknown.
FindBuckets = Callable[[Sequence[Any], date, date], list[date] | None]


@dataclass(frozen=True, slots=True)
class SeriesFilter:
    """Series by the text form of their keys: those of ``keys`` or, if that is None, all that begin with one of ``prefixes``."""

    keys: Sequence[str] | None = None
    prefixes: Sequence[str] = ("",)


@dataclass(frozen=True, slots=True)
class Partitions:
    """The same slice, ``begin`` ≤ time < ``end`` (epoch ms), of the partitions of some keys in one bucket.

    The ``keys`` differ only in the column with the index ``varying``, so one request with IN can read them.
    """

    keys: Sequence[tuple[Any, ...]]
    varying: int
    bucket: date | None
    begin: int
    end: int


@dataclass(frozen=True, slots=True)
class ScanOptions:
    """How partitions are read. ``done`` is told the number of partitions of each completed request."""

    table: QueryTable
    columns: Sequence[str]
    done: Callable[[int], None]
    stops_early: bool = False


class Store(Protocol):
    """The result tables. All methods raise `fluvial.base.query.QueryError` if they cannot be read."""

    def tables(self) -> Sequence[QueryTable]:
        """Return the tables."""

    def series(self, table: QueryTable, selection: SeriesFilter) -> Iterator[pa.Table]:
        """Yield at least these series with `SERIES_SCHEMA`, some more than once, in `SHARDS` random parts or in one."""

    def count(self, table: QueryTable, partitions: Sequence[Partitions]) -> int:
        """Return the total number of rows in the partition of the first key of each group."""

    def read(self, reading: ScanOptions, partitions: Iterable[Partitions]) -> Iterator[pa.RecordBatch]:
        """Yield the rows of some partitions."""

    def pages(self, query: Query) -> Iterator[Page]:
        """Yield the rows of a query in order."""

    def scan(self, table: QueryTable, columns: Sequence[str]) -> Iterator[tuple[pa.Table, float]]:
        """Yield some cells of all rows of a view, and the share of the table that has been read with them."""

    def find_keys(self, table: QueryTable, cells: tuple[Any, ...]) -> Sequence[tuple[Any, ...]]:
        """Return all keys of a view that are stored as these cells, in the form in which queries name them."""

    def open_bucket_index(self, table: QueryTable) -> FindBuckets:
        """Return a function that finds the buckets in which a key of a view has rows. It is for one statement."""

    def require_readable(self, table: QueryTable) -> None:
        """Raise a `QueryError` if a view has a read block."""


class CassandraStore:
    """Implements `Store`."""

    def __init__(self, session: Any, keyspace: str) -> None:
        self._session = session
        self._keyspace = keyspace

    def tables(self) -> Sequence[QueryTable]:
        """Return the tables that can be read by key and time."""
        return describe_tables(self._session, self._keyspace)

    def pages(self, query: Query) -> Iterator[Page]:
        """Yield the rows of a query in order."""
        return read_pages(self._session, query)

    def scan(self, table: QueryTable, columns: Sequence[str]) -> Iterator[tuple[pa.Table, float]]:
        """Yield some cells of all rows of a view, in the order of their tokens."""
        from fluvial.base.query.views.partitions import scan_cells  # loads DuckDB
        from fluvial.base.query.views.sorting import RANK

        share = 0.0
        with _answered(table.name):
            for cells in scan_cells(self._session, table, columns):
                if len(cells):
                    share = (cells[RANK][-1].as_py() - FIRST_TOKEN) / 2**64
                yield cells, share

    def find_keys(self, table: QueryTable, cells: tuple[Any, ...]) -> Sequence[tuple[Any, ...]]:
        """Return all keys of a view that are stored as these cells, in the form in which queries name them."""
        assert isinstance(table, ViewQueryTable)
        return find_keys(self._session, table, cells, math.inf)

    def open_bucket_index(self, table: QueryTable) -> FindBuckets:
        """Return a function that finds the buckets in which a key of a view has rows. It is for one statement."""
        return _answered(CATALOGUE)(BucketIndex(self._session, self._keyspace, table.name).find_buckets)

    def require_readable(self, table: QueryTable) -> None:
        """Raise a `QueryError` if a view has a read block."""
        require_readable(self._session, table)

    def series(self, table: QueryTable, selection: SeriesFilter) -> Iterator[pa.Table]:
        """Yield series from the catalogue, shard by shard; from the table itself if the catalogue has none of it."""
        if not table.is_catalogued:
            scanned = all_series(self._session, self._keyspace, table=table.name)
            while entries := [{"key": text} for text, _, _ in islice(scanned, PAGE_ROWS)]:
                yield pa.Table.from_pylist(entries, SERIES_SCHEMA)
            return
        with _answered(CATALOGUE):
            shards = self._catalogue_shards(table, selection)
            leading = []
            for shard in shards:
                leading.append(shard)
                if len(shard):
                    yield from leading
                    yield from shards
                    return
            is_listed = catalogues_of(self._session, self._keyspace) and any(
                all_series(self._session, self._keyspace, table=table.name, page=1)
            )
            yield SERIES_SCHEMA.empty_table() if is_listed else self._unlisted_series(table)

    def count(self, table: QueryTable, partitions: Sequence[Partitions]) -> int:
        """Return the total number of rows in the partition of the first key of each group."""
        ranges = [_key_range(table, group, group.keys[:1]) for group in partitions]
        with _answered(table.name):
            counter = KeyRangeReader(self._session, CqlSelect(table, (), ["count(*)"], recovers=False))
            try:
                answers = [counter.read_rows(key_range) for key_range in ranges]
                return sum(count for answer in answers for (count,) in answer)
            except ABORTED_READS:
                reader = KeyRangeReader(self._session, CqlSelect(table, table.with_primary_key()))
                return sum(page.rows for _, page in read_ahead(reader.read, ranges, AHEAD))

    def read(self, reading: ScanOptions, partitions: Iterable[Partitions]) -> Iterator[pa.RecordBatch]:
        """Yield the rows of some partitions, of which `AHEAD` requests are read at a time."""
        table = reading.table
        needed = dict.fromkeys((*reading.columns, *table.clustering_columns))
        # The bucket is only needed if it is a column of a view.
        known = {name for name in table.partition_columns if name != table.bucket_column}
        regular = [name for name in needed if name not in known] or [table.time]
        read_partitions = read_rows = 0

        def requests() -> Iterator[tuple[Partitions, Sequence[tuple[Any, ...]]]]:
            for group in partitions:
                keys = iter(group.keys)
                while True:
                    together = ROWS_PER_REQUEST * read_partitions // (read_rows + 1)
                    if not (some := list(islice(keys, max(1, min(together, max_in_values(self._session)))))):
                        break
                    yield group, some

        @cache
        def open_reader(varying: str | None) -> KeyRangeReader:
            return KeyRangeReader(self._session, CqlSelect(table, [*regular, *filter(None, [varying])]))

        def send(request: tuple[Partitions, Sequence[tuple[Any, ...]]]) -> Iterator[RawPage]:
            group, keys = request
            varying = table.partition_columns[group.varying] if len(keys) > 1 else None
            return open_reader(varying).read(_key_range(table, group, keys))

        # The pages that are not decoded yet, by the index of the varying key column that they include, if any.
        waiting: dict[int | None, list[tuple[tuple[Any, ...], RawPage]]] = {}
        rows = size = 0
        previous = None
        with _answered(table.name):
            for request, page in read_ahead(send, requests(), AHEAD_WITH_LIMIT if reading.stops_early else AHEAD):
                group, keys = request
                completed = 0 if request is previous else len(keys)
                previous, read_partitions, read_rows = request, read_partitions + completed, read_rows + page.rows
                reading.done(completed)
                if page.rows:
                    waiting.setdefault(group.varying if len(keys) > 1 else None, []).append((keys[0], page))
                    rows, size = rows + page.rows, size + len(page.body)
                # The first rows may be enough for a LIMIT.
                if rows >= BATCH_ROWS or size >= BATCH_BYTES or (reading.stops_early and 2 * rows > read_rows):
                    yield from (_decode(reading, regular, varying, pages) for varying, pages in waiting.items())
                    waiting, rows, size = {}, 0, 0
            yield from (_decode(reading, regular, varying, pages) for varying, pages in waiting.items())

    def _catalogue_shards(self, table: QueryTable, selection: SeriesFilter) -> Iterator[pa.Table]:
        if selection.keys is None:
            condition = "series >= ? AND series < ?"
            reads: list[tuple[Any, ...]] = [
                (shard, prefix, prefix + _LAST_CHARACTER) for shard in range(SHARDS) for prefix in selection.prefixes
            ]
        else:
            condition, most, reads = "series IN ?", max_in_values(self._session), []
            for shard, in_shard in groupby(sorted(selection.keys, key=find_catalogue_shard), find_catalogue_shard):
                texts = list(in_shard)
                reads += [(shard, texts[at : at + most]) for at in range(0, len(texts), most)]

        def send(request: tuple[Any, ...]) -> Iterator[RawPage]:
            catalogue, *values = request
            statement = prepare_cached(
                self._session,
                f"SELECT series, first_seen, last_seen FROM {protect_name(self._keyspace)}.{catalogue} "  # noqa: S608 (quoted)
                f"WHERE table_name = ? AND shard = ? AND {condition}",
            )
            bound = statement.bind((table.name, *values))
            bound.fetch_size = PAGE_ROWS
            return follow_pages(execute_raw(self._session, bound))

        catalogues = catalogues_of(self._session, self._keyspace)
        answers = read_ahead(send, ((catalogue, *read) for read in reads for catalogue in catalogues), AHEAD)
        for _, of_shard in groupby(answers, lambda answer: answer[0][1] if selection.keys is None else None):
            pages = [page for _, page in of_shard]
            yield pa.Table.from_arrays(decoded(pages, _CATALOGUE_COLUMNS), schema=SERIES_SCHEMA)

    def _unlisted_series(self, table: QueryTable) -> pa.Table:
        """Return the series of a table that the catalogue lacks, because its rows are older than the catalogue."""
        partitions = list_partitions(self._session, table, MAX_UNLISTED_PARTITIONS + 1)
        if len(partitions) > MAX_UNLISTED_PARTITIONS:
            raise QueryError(
                f"{table.name} is not in the catalogue of series", hint=f"fluvial series {table.name} --rebuild"
            )
        keys = [key_text(from_driver(partition[: len(table.key)])) for partition in partitions]
        if table.bucket is None:
            return pa.table([keys, [None] * len(keys), [None] * len(keys)], schema=SERIES_SCHEMA)
        first = np.array([partition[-1].date() for partition in partitions], "datetime64[D]")
        unit = BUCKET_DTYPES[table.bucket]
        following = (first.astype(unit).astype(np.int64) + 1).astype(unit)
        hours = (first.astype("datetime64[h]"), following.astype("datetime64[h]") - np.timedelta64(1, "h"))
        times = [pa.array(hour.astype("datetime64[ms]"), UTC_MS) for hour in hours]
        return pa.table([keys, *times], schema=SERIES_SCHEMA)


@contextmanager
def _answered(about: str) -> Iterator[None]:
    try:
        yield
    except DRIVER_ERRORS as error:
        raise no_answer(about, error) from None


def _key_range(table: QueryTable, group: Partitions, keys: Sequence[tuple[Any, ...]]) -> KeyRange:
    values = list(keys[0])
    if len(keys) > 1:
        cql_type = table.cell_types[table.partition_columns[group.varying]]
        values[group.varying] = sorted({to_driver(key[group.varying], cql_type) for key in keys})
    partition = (*values, *filter(None, [group.bucket]))
    if not table.is_sorted_by_time:
        return KeyRange(partition)
    begin, end = (time_bound(ms, table.cell_types[table.time]) for ms in (group.begin, group.end))
    return KeyRange(partition, begin=begin, end=end)


def _decode(
    reading: ScanOptions, regular: Sequence[str], varying: int | None, pages: Sequence[tuple[tuple[Any, ...], RawPage]]
) -> pa.RecordBatch:
    """Return the rows of some pages, each given with the first key of its request.

    ``regular`` are the columns that all pages have. Key columns that a page lacks are filled in from its key.
    """
    table = reading.table
    kinds = table.cell_types
    names = [*regular, *([] if varying is None else [table.partition_columns[varying]])]
    arrays = decoded([page for _, page in pages], [(name, kinds[name]) for name in names])
    columns = dict(zip(names, arrays, strict=True))
    page_of_row = pa.array(np.repeat(np.arange(len(pages)), [page.rows for _, page in pages]))
    for part, (name, kind) in enumerate(table.key):
        if name in reading.columns and name not in columns:
            columns[name] = arrow_array([key[part] for key, _ in pages], kind).take(page_of_row)
    return pa.record_batch(columns).select([name for name in columns if name in reading.columns] or names[:1])
