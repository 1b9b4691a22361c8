"""Execute queries of views, whose tables may lack a time or a key, and may spread a time bucket over shards.

Each row gets a `RANK`: its time, negated; or its token, if the whole table is read. Rank, Kafka partition and id then ascend
in the order in which Cassandra stores the rows of a key. That order merges shards, and is what a `Position` continues.
"""

from collections.abc import Iterable, Iterator, Sequence
from datetime import date
from typing import Any

import numpy as np
import pyarrow as pa

from fluvial.cassandra import prepare_cached
from fluvial.cassandra.names import protect_name
from fluvial.columnar.records import Mask
from fluvial.columnar.view_layout import EXACT, FIRST_MS, LAST_MS, NULL_KEY, PARTITION, ROW_ID
from fluvial.columnar.view_values import key_cells, read_values
from fluvial.parsing.timestamps import ms_from_datetime
from fluvial.query.cells import RawPage, decoded, execute_raw, time_bound
from fluvial.query.plan import ALL_TIME, DAY_MS, Query, QueryTable
from fluvial.query.reader import AHEAD_WITH_LIMIT, BATCH_BYTES, PAGE_ROWS, Page, pages_ahead
from fluvial.query.tables import find_seen_hours

RANK = "fluvial_rank"
FIRST_TOKEN = -(1 << 63)
_KEY_NUMBER = "fluvial_key"
# In the last row of a shard's page, the number of the shard; otherwise −1.
_ENDED_SHARD = "fluvial_ended"
_ORDER = (RANK, PARTITION, ROW_ID)
# A page for a small limit has room for rows that are skipped.
_LEAST_PAGE_ROWS = 100


def scan_cells(
    session: Any, table: QueryTable, columns: Sequence[str], token: int = FIRST_TOKEN, level: int | None = None
) -> Iterator[pa.Table]:
    """Yield some cells of all rows of a view from a token on, page by page, with their tokens as `RANK`.

    Raises:
        DRIVER_ERRORS: Cassandra does not answer.
    """
    assert table.layout is not None
    row_token = f"token({_join_names(table.layout.partition_key)})"
    cql = f"SELECT {_join_names(columns)}, {row_token} AS {RANK} FROM {table.cql_name} WHERE {row_token} >= ?"  # noqa: S608 (quoted)
    for page in _follow_pages(_send(session, cql, [token], PAGE_ROWS, level)):
        yield _decode(table, page, [*columns, RANK])


class ViewReader:
    """Executes one query. ``level`` is its consistency level, and ``ahead`` the number of concurrent requests."""

    def __init__(self, session: Any, query: Query, level: int | None, ahead: int) -> None:
        assert query.table.layout is not None
        self._session = session
        self._query = query
        self._level = level
        self._ahead = min(ahead, max(query.limit, AHEAD_WITH_LIMIT)) if query.limit else ahead
        self._layout = layout = query.table.layout
        self._keys = key_cells(layout, query.keys)
        self._is_reversed = query.order == "oldest" and layout.time is not None
        needed = {*query.columns, *layout.key, *layout.clustering, EXACT}
        self._fetched = [name for name in layout.cql_types if name in needed]

    def read_pages(self, batch_rows: int) -> Iterator[Page]:
        """Yield the rows in order, about ``batch_rows`` at a time.

        Raises:
            DRIVER_ERRORS: Cassandra does not answer.
        """
        left = self._query.limit or None
        selected = (self._select(number, cells) for number, cells in self._read_cells())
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
            token = query.after.row[0] if query.after else FIRST_TOKEN
            for cells in scan_cells(self._session, query.table, self._fetched, token, self._level):
                yield 0, cells
        elif self._layout.shards:
            for number, values in self._list_partitions():
                futures = [self._request((number, (shard, *values))) for shard in range(self._layout.shards)]
                for cells in self._merge([map(self._rank, _follow_pages(future)) for future in futures]):
                    yield number, cells
        else:
            for (number, _), (page,) in pages_ahead(self._request, self._list_partitions(), self._ahead):
                if page.rows:
                    yield number, self._rank(page)

    def _list_partitions(self) -> Iterator[tuple[int, tuple[Any, ...]]]:
        """Yield for each partition the number of its key, and the parameters of its statement but for the shard."""
        query = self._query
        for number in range(query.after.key if query.after else 0, len(self._keys)):
            key = self._keys[number]
            if self._layout.time is None:
                yield number, key
                continue
            begin = ms_from_datetime(query.range.begin)
            end = LAST_MS + 1 if query.range.end == ALL_TIME.end else ms_from_datetime(query.range.end)
            if query.after and query.after.key == number:
                time_ms = -query.after.row[0]
                begin = time_ms if self._is_reversed else begin
                end = end if self._is_reversed else time_ms + 1
            bounds = [time_bound(bound, self._layout.cql_types[self._layout.time]) for bound in (begin, end)]
            for bucket in self._list_buckets(key, begin, end):
                yield number, (*key, bucket, *bounds)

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

    def _request(self, partition: tuple[Any, ...]) -> Any:
        table = self._query.table
        where = " AND ".join(f"{protect_name(name)} = ?" for name in table.partition_columns)
        if table.time:
            time = protect_name(table.time)
            where += f" AND {time} >= ? AND {time} < ? ORDER BY {time} {'ASC' if self._is_reversed else 'DESC'}"
        cql = f"SELECT {_join_names(self._fetched)} FROM {table.cql_name} WHERE {where}"  # noqa: S608 (quoted)
        page_rows = min(PAGE_ROWS, max(self._query.limit or PAGE_ROWS, _LEAST_PAGE_ROWS))
        return _send(self._session, cql, partition[1], page_rows, self._level)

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
        """Return the rows that follow the query's position, and have exactly the key with this number."""
        after = self._query.after
        is_selected = (
            self._follows(cells, after.row) if after and after.key == number else np.ones(len(cells), np.bool_)
        )
        for name, part in zip(self._layout.key, self._query.keys[number], strict=False):
            # Null shares its partition with false, or with the least value. Only as a text can it not be told from that.
            if part is False or (part == NULL_KEY and self._layout.cql_types[name] != "text"):
                values = read_values(self._layout, cells.select([name, EXACT]), [name])[name]
                is_selected &= np.asarray(values.is_null()) == (part == NULL_KEY)
        return cells.append_column(_KEY_NUMBER, [np.full(len(cells), number)]).filter(pa.array(is_selected))

    def _follows(self, cells: pa.Table, position: Sequence[int]) -> Mask:
        follows = np.zeros(len(cells), np.bool_)
        is_equal = ~follows
        for name, value in zip(_ORDER, position, strict=True):
            column = cells[name].to_numpy()
            follows |= is_equal & (column < value if self._is_reversed else column > value)
            is_equal &= column == value
        return follows


def _join_names(names: Iterable[str]) -> str:
    return ", ".join(map(protect_name, names))


def _send(session: Any, cql: str, values: Sequence[Any], page_rows: int, level: int | None) -> Any:
    bound = prepare_cached(session, cql).bind(values)
    bound.fetch_size = page_rows
    if level is not None:
        bound.consistency_level = level
    return execute_raw(session, bound)


def _follow_pages(future: Any) -> Iterator[RawPage]:
    return (page for _, (page,) in pages_ahead(lambda _: future, [()], 1) if page.rows)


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
