"""Execute queries of views, whose tables may lack a time or a key, and may spread a time bucket over shards.

Each row gets a `RANK`: its time, negated; or its token, if the whole table is read. Rank, Kafka partition and id then ascend
in the order in which Cassandra stores the rows of a key. That order merges shards, and is what a `Position` continues.
"""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from datetime import date
from typing import Any

import numpy as np
import pyarrow as pa

from fluvial.formats.parsing.timestamps import ms_from_datetime
from fluvial.serving.query.cells import RawPage, decoded, time_bound
from fluvial.serving.query.key_ranges import KeyRange
from fluvial.serving.query.pages import AHEAD_WITH_LIMIT, BATCH_BYTES, Page
from fluvial.serving.query.plan import ALL_TIME, DAY_MS, Query, QueryTable
from fluvial.serving.query.table_reader import PAGE_ROWS, CqlSelect, KeyRangeReader, read_ahead
from fluvial.serving.query.tables import find_seen_hours
from fluvial.serving.query.view_table import ViewQueryTable
from fluvial.stream_apps.views.results.layout import EXACT, FIRST_MS, LAST_MS, NULL_KEY, PARTITION, ROW_ID
from fluvial.stream_apps.views.results.values import key_cells, read_values

RANK = "fluvial_rank"
_KEY_NUMBER = "fluvial_key"
# In the last row of a shard's page, the number of the shard; otherwise −1.
_ENDED_SHARD = "fluvial_ended"
_ORDER = (RANK, PARTITION, ROW_ID)
# A page for a small limit has room for rows that are skipped.
_LEAST_PAGE_ROWS = 100


def scan_cells(session: Any, table: QueryTable, columns: Sequence[str]) -> Iterator[pa.Table]:
    """Yield some cells of all rows of a view, with their tokens as `RANK`, in pages that may be empty.

    Raises:
        DRIVER_ERRORS: Cassandra does not answer.
    """
    return _scan(session, CqlSelect(table, columns), None)


def _scan(session: Any, selection: CqlSelect, position: Sequence[int] | None) -> Iterator[pa.Table]:
    table = selection.table
    fetched = table.with_primary_key(selection.columns)
    reader = KeyRangeReader(session, replace(selection, columns=fetched, expressions=[f"{table.cql_token} AS {RANK}"]))
    ranges = [KeyRange()]
    if position is not None:
        token, *row = position
        ranges = [*KeyRange().at_token(token).after_row(reader.clustering, row), KeyRange().after_token(token)]
    for page in reader.read(*ranges):
        yield _decode(table, page, [*fetched, RANK]).select([*selection.columns, RANK])


class ViewReader:
    """Executes one query. ``level`` is its consistency level, and ``ahead`` the number of concurrent requests."""

    def __init__(self, session: Any, query: Query, level: int | None, ahead: int) -> None:
        assert isinstance(query.table, ViewQueryTable)
        self._session = session
        self._query = query
        self._ahead = min(ahead, max(query.limit, AHEAD_WITH_LIMIT)) if query.limit else ahead
        self._layout = layout = query.table.layout
        self._keys = key_cells(layout, query.keys)
        self._is_reversed = query.order == "oldest" and layout.time is not None
        needed = {*query.columns, *layout.key, *layout.clustering, EXACT}
        self._fetched = [name for name in layout.cql_types if name in needed]
        page_rows = min(PAGE_ROWS, max(query.limit or PAGE_ROWS, _LEAST_PAGE_ROWS))
        self._selection = CqlSelect(query.table, self._fetched, order=query.order, page_rows=page_rows, level=level)
        self._reader = KeyRangeReader(session, self._selection)

    def read_pages(self, batch_rows: int) -> Iterator[Page]:
        """Yield the rows in order, about ``batch_rows`` at a time.

        Raises:
            DRIVER_ERRORS: Cassandra does not answer.
        """
        left = self._query.limit or None
        selected = (self._select(number, cells) for number, cells in self._read_cells() if len(cells))
        for cells in _gather(selected, min(batch_rows, left or batch_rows)):
            cells = cells.slice(0, left)
            last_row = tuple(cells[name][-1].as_py() for name in _ORDER)
            values = read_values(self._layout, cells, self._query.columns)
            yield Page.of(values, cells[_KEY_NUMBER].to_numpy(), last_row)
            if left is not None:
                left -= len(cells)
                if not left:
                    return

    def _read_cells(self) -> Iterator[tuple[int, pa.Table]]:
        """Yield ranked cells in order, with the number of their key."""
        query = self._query
        if self._layout.time is None and not self._keys[0]:
            for cells in _scan(self._session, self._selection, query.after.row if query.after else None):
                yield 0, cells
        elif self._layout.shards:
            for number, ranges in self._list_partitions():
                shards = [self._read_shard(shard, ranges) for shard in range(self._layout.shards)]
                for cells in self._merge(shards):
                    yield number, cells
        else:
            pages = read_ahead(lambda request: self._reader.read(*request[1]), self._list_partitions(), self._ahead)
            for (number, _), page in pages:
                if page.rows:
                    yield number, self._rank(page)

    def _list_partitions(self) -> Iterator[tuple[int, list[KeyRange]]]:
        """Yield for each partition the number of its key, and the ranges after the query's position. They lack the shard."""
        query = self._query
        clustering = self._reader.clustering
        for number in range(query.after.key if query.after else 0, len(self._keys)):
            key = self._keys[number]
            position = query.after.row if query.after and query.after.key == number else None
            if self._layout.time is None:
                yield number, KeyRange(key).after_row(clustering, position[1:]) if position else [KeyRange(key)]
                continue
            time_type = self._layout.cql_types[self._layout.time]
            begin = ms_from_datetime(query.range.begin)
            end = LAST_MS + 1 if query.range.end == ALL_TIME.end else ms_from_datetime(query.range.end)
            last_row = None
            if position:
                time_ms = -position[0]
                begin = time_ms if self._is_reversed else begin
                end = end if self._is_reversed else time_ms + 1
                last_row = (time_bound(time_ms, time_type), *position[1:]) if begin < end else None
            for bucket in self._list_buckets(key, begin, end):
                times = KeyRange((*key, bucket), begin=time_bound(begin, time_type), end=time_bound(end, time_type))
                yield number, times.after_row(clustering, last_row) if last_row else [times]
                last_row = None  # it can only be in the first bucket

    def _list_buckets(self, key: tuple[Any, ...], begin: int, end: int) -> Iterator[date]:
        ranges = [(begin, end)]
        if self._query.is_open_ended:
            ranges = [(FIRST_MS, FIRST_MS + 1), (LAST_MS, LAST_MS + 1)]
            if hours := find_seen_hours(self._session, self._query.table, key):
                # The sink may store a row before it has updated the last hour.
                ranges.append((ms_from_datetime(hours[0]), ms_from_datetime(hours[1]) + DAY_MS))
        unit = "datetime64[M]" if self._layout.bucket == "month" else "datetime64[D]"
        numbers = np.zeros(0, np.int64)
        for low, high in ranges:
            first, last = np.array([max(low, begin), min(high, end) - 1], "datetime64[ms]").astype(unit).view(np.int64)
            numbers = np.union1d(numbers, np.arange(first, last + 1))
        buckets = numbers.astype(unit)
        return (bucket.item() for bucket in (buckets if self._is_reversed else buckets[::-1]))

    def _read_shard(self, shard: int, ranges: Sequence[KeyRange]) -> Iterator[pa.Table]:
        pages = self._reader.read(*(replace(part, partition=(shard, *(part.partition or ()))) for part in ranges))
        return (self._rank(page) for page in pages if page.rows)

    def _rank(self, page: RawPage) -> pa.Table:
        cells = _decode(self._query.table, page, self._fetched)
        ranks = np.zeros(len(cells), np.int64)
        if self._layout.time:
            ranks = -cells[self._layout.time].to_numpy().astype("datetime64[ms]").astype(np.int64)
        return cells.append_column(RANK, pa.array(ranks))

    def _merge(self, shards: Sequence[Iterator[pa.Table]]) -> Iterator[pa.Table]:
        """Yield the rows of ordered shards in one order. No later page has a row before the earliest end of a page."""
        order = [(name, "descending" if self._is_reversed else "ascending") for name in _ORDER]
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

    def _select(self, number: int, cells: pa.Table) -> pa.Table:
        """Return the rows that have exactly the key with this number."""
        is_selected = np.ones(len(cells), np.bool_)
        for name, part in zip(self._layout.key, self._query.keys[number], strict=False):
            # Null shares its partition with false, or with the least value. Only as a text can it not be told from that.
            if part is False or (part == NULL_KEY and self._layout.cql_types[name] != "text"):
                values = read_values(self._layout, cells.select([name, EXACT]), [name])[name]
                is_selected &= np.asarray(values.is_null()) == (part == NULL_KEY)
        return cells.append_column(_KEY_NUMBER, [np.full(len(cells), number)]).filter(pa.array(is_selected))


def _decode(table: QueryTable, page: RawPage, columns: Sequence[str]) -> pa.Table:
    cql_types = {**table.cell_types, RANK: "bigint"}
    return pa.table(decoded([page], [(name, cql_types[name]) for name in columns]), names=list(columns))


def _gather(parts: Iterable[pa.Table], batch_rows: int) -> Iterator[pa.Table]:
    """Collect rows until there are enough: restoring their values takes milliseconds, however few they are."""
    waiting = []
    rows = size = 0
    for part in filter(len, parts):
        waiting.append(part)
        rows += len(part)
        size += part.nbytes
        if rows >= batch_rows or size >= BATCH_BYTES:
            yield pa.concat_tables(waiting)
            waiting = []
            rows = size = 0
    if waiting:
        yield pa.concat_tables(waiting)
