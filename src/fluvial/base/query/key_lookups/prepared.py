"""Executes lookups in plain Python, for the `ViewLookup` of a view.

A `PreparedLookup` serves one "shape" of query: its columns and its order. The keys, range and limit may vary. Whenever it cannot
answer exactly and cheaply, it raises `UnusualValueError`, and the general reader (`query.views.queries`) takes over.

For each key, it requests a few buckets at a time until it has enough rows, and then decodes and sorts them. A "group" is the rows
that Cassandra returns together, such as those of one time. Groups arrive in the wanted order, but the rows within one must be
sorted here. A `Position` says where the next page continues, and clients get it as a cursor. ``level`` is a consistency level, or
None for that of the session.
"""

import math
import operator
from collections.abc import Awaitable, Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from datetime import date
from functools import partial
from itertools import chain, islice
from typing import Any

from fluvial.base.cassandra import max_in_values
from fluvial.base.cassandra.names import protect_name
from fluvial.base.query.cells import RawPage, time_bound, to_driver
from fluvial.base.query.key_lookups.buckets import find_bucket, have_same_buckets, list_buckets
from fluvial.base.query.key_lookups.decoding import (
    Cell,
    Decoder,
    UnusualValueError,
    decode_column,
    decode_epoch_ms,
    decode_numbers,
    find_decoder,
    join_cells,
    restore_exact_values,
    split_cells,
)
from fluvial.base.query.key_lookups.rows import LookupRows, PlainColumn
from fluvial.base.query.key_lookups.statements import BlockingSession, Select
from fluvial.base.query.plan import ALL_TIME, Position, Query
from fluvial.base.query.view_table import ViewQueryTable
from fluvial.base.query.views.bucket_index import FEW_BUCKETS
from fluvial.base.query.views.ordering import choose_sort, list_position_columns, scans_table
from fluvial.base.query.views.partitions import DirectedSlice, list_open_ranges
from fluvial.base.query.views.queries import CELLS_POSITION
from fluvial.base.results.layout import EXACT, PARTITION, ROW_ID

# All other requests wait while the event loop decodes rows. So larger results are left to threads.
MAX_ROWS = 500
MAX_BYTES = 256 << 10
# The most requests for the buckets of one key.
MAX_REQUESTS = 4
# The cells of a position must fit into a cursor.
MAX_POSITION_BYTES = 2_000
# Rows that are read beyond a limit, so that the group of the last wanted one is probably complete.
_SPARE_ROWS = 8
# How many buckets are expected to reach a limit, until a lookup has shown it.
_FIRST_BUCKETS = 16
# Python orders the values of these types as SQL does, apart from NaN.
_SORTED_TYPES = frozenset(
    ("tinyint", "smallint", "int", "bigint", "varint", "decimal", "float", "double", "boolean", "date", "timestamp")
)

# Ascending ranges of epoch ms.
_Ranges = Sequence[tuple[int, int]]
# Returns the first and the last hour of a key in the catalogue, in epoch ms.
FindHours = Callable[[tuple[Any, ...], int | None], Awaitable[tuple[int, int] | None]]
# Returns the buckets in a range that can have rows of a key, ascending; None if they are unknown or many.
FindBuckets = Callable[[tuple[Any, ...], date, date, int | None], Awaitable[list[date] | None]]


@dataclass(frozen=True, slots=True)
class _KeyRows:
    """The fetched rows of one key: their cells row after row, and their decoded values by column.

    ``order`` has the numbers of the rows that may be returned, in the order of the result.
    """

    cells: list[Cell]
    values: dict[str, list[Any]]
    order: Sequence[int]


class PreparedLookup:
    """A lookup by key, prepared once for a view and the shape of a query."""

    def __init__(
        self, session: BlockingSession, query: Query, find_hours: FindHours, find_buckets: FindBuckets
    ) -> None:
        """Prepare for queries like this one.

        Raises:
            UnusualValueError: they need a column that only DuckDB can restore or sort.
        """
        assert isinstance(query.table, ViewQueryTable)
        self._session = session
        self._table = table = query.table
        self._layout = layout = table.layout
        self._find_hours = find_hours
        self._find_buckets = find_buckets
        # A view without a key, such as a total, is spread over many partitions. It is only read while it is small.
        self._scans_table = scans_table(layout, query)
        self._is_too_large = False
        self._sort = sort = choose_sort(layout, table.hints, query)
        self._is_reversed = sort.is_reversed if sort else query.order == "oldest" and table.is_sorted_by_time
        self._is_ascending = not sort.keys[0].is_descending if sort and sort.follows_time else query.order == "oldest"
        sorted_names = [key.column for key in sort.keys] if sort else []
        if any(
            layout.cql_types[name] not in _SORTED_TYPES and layout.sql_types[name] not in ("VARCHAR", "UUID")
            for name in sorted_names
        ):
            raise UnusualValueError
        self._decoders = {name: self._find_decoder(name) for name in (*query.columns, *sorted_names)}
        self._columns = [(name, table.arrow_types[name]) for name in query.columns]
        self._position_columns = list_position_columns(layout, sort, table.time) if sort else []
        needed = {*self._decoders, *self._position_columns, table.time, PARTITION, ROW_ID, EXACT}
        self._fetched = [name for name in layout.cql_types if name in needed]
        self._numbers = {name: number for number, name in enumerate(self._fetched)}
        self._group_columns = self._list_group_columns()
        self._select = Select(session, self._write_select())
        self._checked_types: tuple[tuple[str, Any], ...] = ()
        self._max_buckets = max_in_values(session.driver)
        # How many buckets the last lookup has needed to reach its limit. Further ones would cost Cassandra's time.
        self._expected_buckets = min(_FIRST_BUCKETS, self._max_buckets)
        self._last_ranges: _Ranges = []
        self._are_ranges_steady = False

    def _find_decoder(self, name: str) -> Decoder:
        is_column = name in self._layout.sql_types
        if not is_column or not (decoder := find_decoder(self._layout, name, self._table.arrow_types[name])):
            raise UnusualValueError
        return decoder

    def _list_group_columns(self) -> tuple[str, ...] | None:
        """Return the columns that the rows of a group share; None if all rows must be read to find the first ones."""
        sort = self._sort
        if self._scans_table:
            return None
        if sort is None:
            return self._layout.clustering
        if sort.group == "time":
            # Cassandra has null times last in the order of the table.
            return (self._table.time,) if sort.keys[0].has_nulls_first == sort.is_reversed else None
        return tuple(key.column for key in sort.cells) or None

    def _write_select(self) -> str:
        layout = self._layout
        conditions = [f"{protect_name(name)} = ?" for name in self._table.partition_columns]
        if layout.bucket_column:
            conditions[-1] = f"{protect_name(layout.bucket_column)} IN ?"
        if self._table.is_sorted_by_time:
            conditions += [f"{protect_name(self._table.time)} {comparison} ?" for comparison in (">=", "<")]
        cql = f"SELECT {', '.join(map(protect_name, self._fetched))} FROM {self._table.cql_name}"  # noqa: S608 (quoted)
        if not self._scans_table:
            cql += f" WHERE {' AND '.join(conditions)}"
        orders_buckets = bool(layout.bucket and self._group_columns)
        if self._is_reversed or orders_buckets:
            name, direction = layout.clustering_order[0]
            cql += f" ORDER BY {protect_name(name)} {'DESC' if (direction == 'desc') != self._is_reversed else 'ASC'}"
        # To order several partitions, Cassandra reads them up to their own limit.
        return f"{cql} PER PARTITION LIMIT ? LIMIT ?"

    async def read(self, query: Query, level: int | None) -> LookupRows:
        """Return the rows of a query.

        Raises:
            UnusualValueError: they are too many, or only DuckDB can restore or sort them.
            DRIVER_ERRORS: Cassandra does not answer.
        """
        if self._is_too_large:
            raise UnusualValueError
        keys = await self._session.gather(partial(self._read_key, query, level), query.keys)
        columns = [PlainColumn(name, kind, []) for name, kind in self._columns]
        runs: list[tuple[int, int]] = []
        count = 0
        last_row = 0
        for number, rows in enumerate(keys):
            taken = rows.order[: query.limit - count] if query.limit else rows.order
            if taken:
                for name, _, values in columns:
                    values.extend(map(rows.values[name].__getitem__, taken))
                count += len(taken)
                runs.append((number, count))
                last_row = taken[-1]
            if len(taken) < len(rows.order):
                last_key = runs[-1][0]
                return LookupRows(columns, tuple(runs), Position(last_key, self._locate(keys[last_key], last_row)))
        return LookupRows(columns, tuple(runs))

    async def _read_key(self, query: Query, level: int | None, key: tuple[Any, ...]) -> _KeyRows:
        """Return all rows of a key, or enough of its first rows to exceed the query's limit."""
        most_rows = MAX_ROWS // len(query.keys)
        stops_early = self._group_columns is not None and 0 < query.limit <= most_rows
        needed_rows = query.limit + (_SPARE_ROWS if self._sort else 1) if stops_early else most_rows + 1
        times = DirectedSlice.of(query, self._is_ascending)
        partition = [to_driver(part, cql_type) for part, (_, cql_type) in zip(key, self._table.key, strict=False)]
        if self._layout.shards and not self._scans_table:
            partition.append(0)
        if self._layout.bucket:
            fetch = partial(self._fetch_buckets, key, partition, times, needed_rows, level, stops_early=stops_early)
            is_open = query.is_open_ended
            cells = await (self._fetch_catalogued(key, level, fetch) if is_open else fetch([(times.begin, times.end)]))
        else:
            cells = await self._fetch(partition, times, needed_rows, level)
        count = len(cells) // len(self._fetched)
        is_complete = count < needed_rows
        if not is_complete and not stops_early:
            self._is_too_large = self._scans_table
            raise UnusualValueError
        values = {name: decode_column(decoder, self._cut(cells, name)) for name, decoder in self._decoders.items()}
        restore_exact_values(self._layout, self._table.time, values, self._cut(cells, EXACT))
        order: Sequence[int] = range(count)
        if self._sort:
            order = order if is_complete else self._drop_last_group(cells, count)
            order = self._sort_rows(cells, values, self._select_times(query, times, cells, order))
            if not is_complete and len(order) <= query.limit:
                raise UnusualValueError
        return _KeyRows(cells, values, order)

    async def _fetch_catalogued(
        self, key: tuple[Any, ...], level: int | None, fetch: Callable[[_Ranges], Awaitable[list[Cell]]]
    ) -> list[Cell]:
        """Fetch the buckets that the catalogue has for a key.

        While lookups need the same buckets, these are read at the same time as the catalogue, which saves a round trip.
        """
        assert self._layout.bucket
        find_ranges = partial(self._find_ranges, key, level)
        expected = self._last_ranges
        if not self._are_ranges_steady:
            return await fetch(await find_ranges())
        requests: list[Callable[[], Awaitable[Any]]] = [find_ranges, partial(fetch, expected)]
        ranges, cells = await self._session.gather(operator.call, requests)
        return list(cells) if have_same_buckets(self._layout.bucket, ranges, expected) else await fetch(ranges)

    async def _find_ranges(self, key: tuple[Any, ...], level: int | None) -> _Ranges:
        assert self._layout.bucket
        ranges = list_open_ranges(await self._find_hours(key, level))
        self._are_ranges_steady = have_same_buckets(self._layout.bucket, ranges, self._last_ranges)
        self._last_ranges = ranges
        return ranges

    async def _fetch_buckets(
        self,
        key: tuple[Any, ...],
        partition: list[Any],
        times: DirectedSlice,
        needed_rows: int,
        level: int | None,
        ranges: _Ranges,
        *,
        stops_early: bool,
    ) -> list[Cell]:
        """Return the cells of up to ``needed_rows`` rows from the buckets in some ranges, in at most `MAX_REQUESTS` requests."""
        assert self._layout.bucket
        buckets = list_buckets(self._layout.bucket, ranges, times)
        cells: list[Cell] = []
        requested: list[date] = []
        count = self._expected_buckets if stops_early else self._max_buckets
        for request in range(MAX_REQUESTS):
            # Most lookups with a limit end with their first request, and need not wait for the index.
            if request == (1 if stops_early else 0):
                buckets = await self._skip_empty_buckets(key, buckets, ranges, times, level)
            some = list(islice(buckets, count))
            if not some:
                return cells
            requested += some
            missing = needed_rows - len(cells) // len(self._fetched)
            cells += await self._fetch([*partition, some], times, missing, level)
            if len(cells) == needed_rows * len(self._fetched):
                if stops_early:
                    self._note_last_bucket(cells, requested)
                return cells
            count = self._max_buckets
        if next(buckets, None):
            raise UnusualValueError
        return cells

    async def _skip_empty_buckets(
        self, key: tuple[Any, ...], buckets: Iterator[date], ranges: _Ranges, times: DirectedSlice, level: int | None
    ) -> Iterator[date]:
        """Return the remaining buckets that can have rows. The index is only asked if they are many."""
        assert self._layout.bucket
        upcoming = list(islice(buckets, FEW_BUCKETS + 1))
        if len(upcoming) <= FEW_BUCKETS:
            return iter(upcoming)
        final = next(list_buckets(self._layout.bucket, ranges, replace(times, is_ascending=not times.is_ascending)))
        occupied = await self._find_buckets(key, min(upcoming[0], final), max(upcoming[0], final), level)
        if occupied is None:
            return chain(upcoming, buckets)
        return iter(occupied if times.is_ascending else occupied[::-1])

    def _note_last_bucket(self, cells: list[Cell], requested: list[date]) -> None:
        """Remember how many buckets it took to reach the limit, so that the next lookup requests about as many at first."""
        assert self._layout.bucket
        [time_ms] = self._decode_times(self._cut(cells, self._table.time)[-1:])
        needed = requested.index(find_bucket(self._layout.bucket, time_ms)) + 1
        self._expected_buckets = min(needed + 1, self._max_buckets)

    async def _fetch(self, partition: list[Any], times: DirectedSlice, limit: int, level: int | None) -> list[Cell]:
        bounds = []
        if self._table.is_sorted_by_time and not self._scans_table:
            cql_type = self._layout.cql_types[self._table.time]
            bounds = [time_bound(times.begin, cql_type), time_bound(times.end, cql_type)]
        page = await self._select.execute([*partition, *bounds, limit, limit], level)
        if page.columns != self._checked_types:
            self._check_types(page)
        if len(page.body) > MAX_BYTES:
            raise UnusualValueError
        return split_cells(page)

    def _check_types(self, page: RawPage) -> None:
        """Check the column types of a response. The table may have been replaced, which the driver only learns a moment later."""
        actual = [_simplify_type(kind.cql_parameterized_type()) for _, kind in page.columns]
        if actual != [_simplify_type(self._layout.cql_types[name]) for name in self._fetched]:
            raise UnusualValueError
        self._checked_types = page.columns

    def _cut(self, cells: list[Cell], name: str) -> list[Cell]:
        """Return the cells of one column."""
        return cells[self._numbers[name] :: len(self._fetched)]

    def _decode_times(self, cells: Sequence[Cell]) -> list[Any]:
        return decode_column(partial(decode_epoch_ms, self._layout.cql_types[self._table.time]), cells)

    def _drop_last_group(self, cells: list[Cell], count: int) -> range:
        """Return the numbers of the rows before the last group, because the rest of that group may not have been read."""
        groups = list(zip(*(self._cut(cells, name) for name in self._group_columns or ()), strict=True))
        return range(groups.index(groups[count - 1]))

    def _select_times(
        self, query: Query, times: DirectedSlice, cells: list[Cell], rows: Sequence[int]
    ) -> Sequence[int]:
        """Return the rows in the query's range. A null time is only in a range without a start."""
        if query.range == ALL_TIME or (self._table.is_sorted_by_time and not self._scans_table):
            return rows
        times_ms = self._decode_times(self._cut(cells, self._table.time))
        keeps_nulls = query.range.begin == ALL_TIME.begin
        return [
            row for row in rows if (keeps_nulls if times_ms[row] is None else times.begin <= times_ms[row] < times.end)
        ]

    def _sort_rows(self, cells: list[Cell], values: dict[str, list[Any]], rows: Sequence[int]) -> Sequence[int]:
        """Sort as the general reader does: by the values, and then by the logical partition and id of each row."""
        assert self._sort
        if len(rows) <= 1:
            return rows
        ordered = sorted(rows, key=self._list_identities(cells).__getitem__)
        for key in reversed(self._sort.keys):
            column = values[key.column]
            if not all(map(_has_plain_order, column)):
                raise UnusualValueError
            nulls = [row for row in ordered if column[row] is None]
            others = [row for row in ordered if column[row] is not None]
            others.sort(key=column.__getitem__, reverse=key.is_descending)
            ordered = nulls + others if key.has_nulls_first else others + nulls
        return ordered

    def _list_identities(self, cells: list[Cell]) -> list[tuple[int, int]]:
        partitions = decode_column(partial(decode_numbers, "int"), self._cut(cells, PARTITION))
        ids = decode_column(partial(decode_numbers, "bigint"), self._cut(cells, ROW_ID))
        return list(zip(partitions, ids, strict=True))

    def _locate(self, rows: _KeyRows, row: int) -> tuple[Any, ...]:
        """Return the position after a row, in the form from which the general reader continues."""
        if self._scans_table and not self._sort:  # it would need the row's token
            raise UnusualValueError
        width = len(self._fetched)
        cells = rows.cells[row * width : (row + 1) * width]
        if self._sort:
            joined = join_cells([cells[self._numbers[name]] for name in self._position_columns])
            if len(joined) > MAX_POSITION_BYTES:
                raise UnusualValueError
            return None, CELLS_POSITION + joined.hex()
        rank = -self._decode_times(self._cut(cells, self._table.time))[0] if self._table.is_sorted_by_time else 0
        return rank, *self._list_identities(cells)[0]


def _simplify_type(cql_type: str) -> str:
    """Return a CQL type in a comparable form. Results call a text a varchar, and don't say whether a list is frozen."""
    return cql_type.replace("varchar", "text").removeprefix("frozen<").rstrip(">")


def _has_plain_order(value: Any) -> bool:
    """Return whether Python sorts a value like the general reader, which cuts long texts and has an order for NaN."""
    if isinstance(value, float):
        return not math.isnan(value)
    return not isinstance(value, str) or len(value) < MAX_POSITION_BYTES // 10
