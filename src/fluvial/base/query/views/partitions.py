"""Reads the cells of a view's rows in Cassandra's order, either for the whole table or for some keys, bucket by bucket.

The partition key of a view may have a "shard", a number that spreads the rows of a view without a key. Shards are merged into one
order. The catalogue of series and the index of buckets tell which buckets need to be read.

Pages get the further column `RANK`, which ascends in the stored order: a row's token in a scan, and otherwise its negated time.
"""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from datetime import date
from typing import Any

import numpy as np
import pyarrow as pa

from fluvial.base.cassandra import prepare_cached
from fluvial.base.cassandra.names import protect_name
from fluvial.base.formats.columnar.records import I64
from fluvial.base.formats.durations import DAY_MS
from fluvial.base.formats.parsing.timestamps import ms_from_datetime
from fluvial.base.query.cells import RawPage, decoded, time_bound
from fluvial.base.query.key_ranges import KeyRange
from fluvial.base.query.plan import ALL_TIME, Query, QueryTable
from fluvial.base.query.table_reader import CqlSelect, KeyRangeReader, read_ahead
from fluvial.base.query.tables import find_seen_hours
from fluvial.base.query.view_table import ViewQueryTable
from fluvial.base.query.views.bucket_index import FEW_BUCKETS, BucketIndex
from fluvial.base.query.views.sorting import RANK
from fluvial.base.results.layout import BUCKET_DTYPES, FIRST_MS, LAST_MS, PARTITION, ROW_ID

# The order in which Cassandra stores the rows of a key, if it sorts them only by time. The rank is the time, negated.
STORED_ORDER = (RANK, PARTITION, ROW_ID)
# In the last row of a shard's page, the number of the shard; otherwise −1.
_ENDED_SHARD = "fluvial_ended"


@dataclass(frozen=True, slots=True)
class DirectedSlice:
    """The rows whose cells have ``begin`` ≤ time < ``end`` (epoch ms), and the direction in which their buckets are read."""

    begin: int
    end: int
    is_ascending: bool

    @classmethod
    def of(cls, query: Query, is_ascending: bool | None = None) -> "DirectedSlice":
        """Return the slice of a query's range, by default in its order."""
        end = LAST_MS + 1 if query.range.end == ALL_TIME.end else ms_from_datetime(query.range.end)
        return cls(
            ms_from_datetime(query.range.begin), end, query.order == "oldest" if is_ascending is None else is_ascending
        )

    def continue_at(self, time_ms: int) -> "DirectedSlice":
        """Return the part that remains at a time, including that time."""
        if self.is_ascending:
            return replace(self, begin=max(self.begin, time_ms))
        return replace(self, end=min(self.end, time_ms + 1))


def list_open_ranges(hours: tuple[int, int] | None) -> list[tuple[int, int]]:
    """Return the ascending ranges of epoch ms in which a key can have rows, given its first and last hour in the catalogue.

    The first and the last possible time are always included, because rows with null or infinite times are stored there.
    """
    # The sink may store a row before it has updated the last hour.
    catalogued = [(hours[0], hours[1] + DAY_MS)] if hours else []
    return [(FIRST_MS, FIRST_MS + 1), *catalogued, (LAST_MS, LAST_MS + 1)]


def scan_cells(session: Any, table: QueryTable, columns: Sequence[str]) -> Iterator[pa.Table]:
    """Yield some cells of all rows of a view, with their tokens as `RANK`, in pages that may be empty.

    Raises:
        DRIVER_ERRORS: Cassandra does not answer.
    """
    return scan_ranges(session, CqlSelect(table, columns), [KeyRange()])


def scan_ranges(session: Any, selection: CqlSelect, ranges: Sequence[KeyRange]) -> Iterator[pa.Table]:
    """Yield the selected cells in some ranges of tokens, page by page. The further column `RANK` has the token."""
    table = selection.table
    fetched = table.with_primary_key(selection.columns)
    reader = KeyRangeReader(session, replace(selection, columns=fetched, expressions=[f"{table.cql_token} AS {RANK}"]))
    for page in reader.read(*ranges):
        yield _decode(table, page, [*fetched, RANK]).select([*selection.columns, RANK])


def to_epoch_ms(cells: pa.ChunkedArray) -> I64:
    """Return cells of dates or timestamps as numbers. A null is the least number."""
    numbers: I64 = cells.to_numpy().astype("datetime64[ms]").view(np.int64)
    return numbers


class CqlPartitionReader:
    """Reads the partitions of a query's keys. ``ahead`` is the number of concurrent requests."""

    def __init__(self, session: Any, query: Query, selection: CqlSelect, ahead: int) -> None:
        assert isinstance(query.table, ViewQueryTable)
        self._session = session
        self._query = query
        self._layout = query.table.layout
        self._selection = selection
        self._ahead = ahead
        self._reader = KeyRangeReader(session, selection)
        self._index = BucketIndex(session, query.table.keyspace, query.table.name)
        self.clustering = self._reader.clustering

    def list_partitions(self, key: tuple[Any, ...], times: DirectedSlice) -> Iterator[KeyRange]:
        """Yield the ranges that can have the rows of a key in a time slice, in its direction. They lack the shard."""
        layout = self._layout
        if times.begin >= times.end:
            return
        bounds = KeyRange()
        if layout.time and self._query.table.is_sorted_by_time:
            begin, end = (time_bound(ms, layout.cql_types[layout.time]) for ms in (times.begin, times.end))
            bounds = KeyRange(begin=begin, end=end)
        if layout.bucket is None:
            yield replace(bounds, partition=key)
        else:
            yield from (replace(bounds, partition=(*key, bucket)) for bucket in self._list_buckets(key, times))

    def read[Label](self, requests: Iterable[tuple[Label, Sequence[KeyRange]]]) -> Iterator[tuple[Label, pa.Table]]:
        """Yield pages with a `RANK` as in `STORED_ORDER`, each with the label of its request: some ranges of one partition."""
        if self._layout.shards > 1:
            for label, ranges in requests:
                shards = [self._rank_pages(self._read_shard(shard, ranges)) for shard in range(self._layout.shards)]
                yield from ((label, cells) for cells in self._merge(shards))
            return
        for (label, _), page in read_ahead(lambda request: self._read_shard(0, request[1]), requests, self._ahead):
            if page.rows:
                yield label, self._rank(page)

    def _list_buckets(self, key: tuple[Any, ...], times: DirectedSlice) -> Iterator[date]:
        assert self._layout.bucket
        ranges = [(times.begin, times.end)]
        if self._query.is_open_ended:
            hours = find_seen_hours(self._session, self._query.table, key)
            ranges = list_open_ranges(hours and (ms_from_datetime(hours[0]), ms_from_datetime(hours[1])))
        unit = BUCKET_DTYPES[self._layout.bucket]
        numbers = np.zeros(0, np.int64)
        for low, high in ranges:
            edges = np.array([max(low, times.begin), min(high, times.end) - 1], "datetime64[ms]")
            first, last = edges.astype(unit).view(np.int64)
            numbers = np.union1d(numbers, np.arange(first, last + 1))
        buckets = numbers.astype(unit)
        if len(buckets) > FEW_BUCKETS:
            occupied = self._index.find_buckets(key, buckets[0].item(), buckets[-1].item())
            if occupied is not None:
                buckets = np.intersect1d(buckets, np.array(occupied, "datetime64[D]").astype(unit))
        return (bucket.item() for bucket in (buckets if times.is_ascending else buckets[::-1]))

    def _read_shard(self, shard: int, ranges: Sequence[KeyRange]) -> Iterator[RawPage]:
        if self._layout.shards:
            ranges = [replace(part, partition=(shard, *(part.partition or ()))) for part in ranges]
        return self._reader.read(*ranges)

    def _rank_pages(self, pages: Iterator[RawPage]) -> Iterator[pa.Table]:
        return (self._rank(page) for page in pages if page.rows)

    def _rank(self, page: RawPage) -> pa.Table:
        aliases = [expression.rpartition(" AS ")[2] for expression in self._selection.expressions]
        cells = _decode(self._query.table, page, [*self._selection.columns, *aliases])
        ranks = np.zeros(len(cells), np.int64)
        if self._query.table.is_sorted_by_time:
            ranks = -to_epoch_ms(cells[self._query.table.time])
        return cells.append_column(RANK, pa.array(ranks))

    def _merge(self, shards: Sequence[Iterator[pa.Table]]) -> Iterator[pa.Table]:
        """Yield the rows of ordered shards in one order. No later page has a row before the earliest end of a page."""
        order = [(name, "descending" if self._selection.is_reversed else "ascending") for name in STORED_ORDER]
        pending: list[pa.Table] = []
        due: Iterable[int] = range(len(shards))
        while True:
            for shard in due:
                if (page := next(shards[shard], None)) is not None:
                    marks = np.append(np.full(len(page) - 1, -1), shard)
                    pending.append(page.append_column(_ENDED_SHARD, [marks]))
            if not any(map(len, pending)):
                return
            rows = pa.concat_tables(pending).sort_by(order)
            ended = rows[_ENDED_SHARD].to_numpy()
            last = int(np.argmax(ended >= 0))
            yield rows.slice(0, last + 1)
            pending = [rows.slice(last + 1)]
            due = [int(ended[last])]


def decode_row(session: Any, table: QueryTable, columns: Sequence[str], encoded: bytes) -> pa.Table:
    """Return some cells of one row, from the bytes in which Cassandra has sent them.

    Raises:
        QueryError: the table has other columns by now.
        DRIVER_ERRORS: Cassandra does not answer.
    """
    cql = f"SELECT {', '.join(map(protect_name, columns))} FROM {table.cql_name}"  # noqa: S608 (quoted)
    types = tuple((name, driver_type) for _, _, name, driver_type in prepare_cached(session, cql).result_metadata)
    return _decode(table, RawPage(types, 1, encoded, session.cluster.protocol_version), columns)


def _decode(table: QueryTable, page: RawPage, columns: Sequence[str]) -> pa.Table:
    """Decode a page. Columns that the table lacks are expressions, such as tokens and write times, and are read as bigint."""
    cql_types = [(name, table.cell_types.get(name, "bigint")) for name in columns]
    return pa.table(decoded([page], cql_types), names=list(columns))
