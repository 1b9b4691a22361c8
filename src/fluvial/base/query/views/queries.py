"""Executes queries of views, in any layout and order. `ordering` decides whether a query must sort.

Rows are read as cells, and converted to values at the end. Keys can share their cells, so the column `EXACT`, which has the true
values, selects the rows of the wanted key. A sorting query gets its rows in groups, such as those of one time. The groups arrive
in order, and each is sorted by a sort key: bytes that order the rows.

A `Position` says where the next page continues. It has one of three forms:

- If Cassandra's order is the result: the last row's rank (its negated time, or its token in a scan), logical partition and id.
- If the query sorts: a value at which Cassandra can continue, and the last row's sort key in hexadecimal.
- After a lookup, which cannot compute those two: None, and the cells of the last row after `CELLS_POSITION`.
"""

import math
from abc import ABC, abstractmethod
from collections.abc import Iterable, Iterator
from dataclasses import replace
from functools import cached_property
from typing import Any, Literal

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from fluvial.base.formats.columnar.records import I64, Mask
from fluvial.base.formats.durations import DAY_MS
from fluvial.base.query.cells import time_bound
from fluvial.base.query.key_ranges import ALL_TOKENS, INTEGER_DOMAINS, KeyRange
from fluvial.base.query.pages import AHEAD_WITH_LIMIT, BATCH_BYTES, BATCH_ROWS, Page
from fluvial.base.query.plan import ALL_TIME, Query
from fluvial.base.query.table_reader import PAGE_ROWS, CqlSelect
from fluvial.base.query.view_table import ViewQueryTable
from fluvial.base.query.views.ordering import Sort, choose_sort, list_position_columns, scans_table
from fluvial.base.query.views.partitions import (
    STORED_ORDER,
    CqlPartitionReader,
    DirectedSlice,
    decode_row,
    scan_ranges,
    to_epoch_ms,
)
from fluvial.base.query.views.sorting import KEY_NUMBER, RANK, SORT_KEY, add_sort_keys, sort_groups
from fluvial.base.results.cell_values import convert_cells
from fluvial.base.results.key_names import are_cells_ambiguous, name_key
from fluvial.base.results.layout import ALL_EXACT, BUCKET_DTYPES, EXACT, FIRST_MS, LAST_MS
from fluvial.base.results.values import key_cells, normalize_names, read_values

CELLS_POSITION = "cells:"
# A page for a small limit has room for rows that are skipped.
_LEAST_PAGE_ROWS = 100
# The time of a row in epoch ms. A null is the first or the last possible time, as the order of the query needs it.
_TIME_MS = "fluvial_time"
_LAST_DAY_MS = LAST_MS + 1 - DAY_MS

_Nulls = Literal["with", "without", "only"]


def read_view(session: Any, query: Query, level: int | None, ahead: int, batch_rows: int) -> Iterator[Page]:
    """Yield the rows of a query in order, about ``batch_rows`` at a time.

    ``level`` is its consistency level, and ``ahead`` the number of concurrent requests.

    Raises:
        DRIVER_ERRORS: Cassandra does not answer.
        QueryError: there is no room to sort the rows.
    """
    assert isinstance(query.table, ViewQueryTable)
    if sort := choose_sort(query.table.layout, query.table.hints, query):
        return _SortingReader(session, query, level, ahead, sort).read_pages(batch_rows)
    return _StoredOrderReader(session, query, level, ahead, None).read_pages(batch_rows)


class _ViewReader(ABC):
    """Executes one query. `read_pages` applies the limit to the ordered cells of a subclass, and converts them to values.

    Subclasses read the columns of ``_selection``, either by key through ``_partitions``, or in a scan of the whole table.
    """

    def __init__(self, session: Any, query: Query, level: int | None, ahead: int, sort: Sort | None) -> None:
        assert isinstance(query.table, ViewQueryTable)
        self._session = session
        self._query = query
        self._layout = layout = query.table.layout
        self._keys = key_cells(layout, query.keys)
        needed = {*query.columns, *layout.row_columns, EXACT}
        is_reversed = query.order == "oldest" and query.table.is_sorted_by_time
        if sort:
            needed.update(list_position_columns(layout, sort, query.table.time))
            is_reversed = sort.is_reversed
        # This many rows are probably enough; 0 if all must be read.
        self._wanted_rows = query.limit if sort is None or sort.has_groups else 0
        page_rows = min(PAGE_ROWS, max(self._wanted_rows or PAGE_ROWS, _LEAST_PAGE_ROWS))
        fetched = [name for name in layout.cql_types if name in needed]
        self._selection = CqlSelect(query.table, fetched, page_rows=page_rows, level=level, is_reversed=is_reversed)
        ahead = min(ahead, max(self._wanted_rows or ahead, AHEAD_WITH_LIMIT))
        self._partitions = CqlPartitionReader(session, query, self._selection, ahead)

    def read_pages(self, batch_rows: int) -> Iterator[Page]:
        left = self._query.limit or None
        for cells in _gather(self._read_ordered(), min(batch_rows, left or batch_rows)):
            cells = cells.slice(0, left)
            values = convert_cells(self._layout, cells, self._query.columns)
            yield Page.of(values, cells[KEY_NUMBER].to_numpy(), self._locate(cells.slice(len(cells) - 1)))
            if left is not None:
                left -= len(cells)
                if not left:
                    return

    @abstractmethod
    def _read_ordered(self) -> Iterator[pa.Table]:
        """Yield the cells of the rows after the query's position, with `KEY_NUMBER`."""

    @abstractmethod
    def _locate(self, row: pa.Table) -> tuple[Any, ...]:
        """Return the values of the position after one of these rows."""

    def _list_keys(self) -> Iterator[tuple[int, tuple[Any, ...], tuple[Any, ...] | None]]:
        """Yield the number and the cells of each remaining key, and the position in it if there is one."""
        after = self._query.after
        for number in range(after.key if after else 0, len(self._keys)):
            yield number, self._keys[number], after.row if after and after.key == number else None

    def _select_key(self, number: int, cells: pa.Table) -> pa.Table:
        """Return the rows that have exactly the key with this number."""
        key = self._keys[number]
        if are_cells_ambiguous(self._layout, key):
            exact = cells[EXACT].fill_null(ALL_EXACT)
            name = self._names[number]
            own = [text for text in exact.unique().to_pylist() if name_key(self._layout, key, text) == name]
            cells = cells.filter(pc.is_in(exact, pa.array(own, exact.type)))
        return cells.append_column(KEY_NUMBER, [np.full(len(cells), number)])

    @cached_property
    def _names(self) -> list[tuple[Any, ...]]:
        return normalize_names(self._layout, self._query.keys)

    def _find_nulls(self, cells: pa.Table, name: str) -> Mask:
        return np.asarray(read_values(self._layout, cells.select([name, EXACT]), [name])[name].is_null())


class _StoredOrderReader(_ViewReader):
    """Returns the rows in Cassandra's order or its reverse, for queries that need no sorting. See `_ViewReader`."""

    def _read_ordered(self) -> Iterator[pa.Table]:
        if scans_table(self._layout, self._query):
            pages = ((0, cells) for cells in scan_ranges(self._session, self._selection, self._list_tokens()))
            return (self._select_key(number, cells) for number, cells in pages if len(cells))
        return (self._select_key(number, cells) for number, cells in self._partitions.read(self._list_requests()))

    def _locate(self, row: pa.Table) -> tuple[Any, ...]:
        return tuple(row[name][0].as_py() for name in STORED_ORDER)

    def _list_tokens(self) -> list[KeyRange]:
        if self._query.after is None:
            return [KeyRange()]
        token, *row = self._query.after.row
        return [*KeyRange().at_token(token).after_row(self._partitions.clustering, row), KeyRange().after_token(token)]

    def _list_requests(self) -> Iterator[tuple[int, list[KeyRange]]]:
        """Yield for each partition the number of its key, and the ranges after the query's position."""
        time = self._layout.time
        for number, key, position in self._list_keys():
            times = DirectedSlice.of(self._query)
            last_row = position[1:] if position else None
            if position and time:
                times = times.continue_at(-position[0])
                last_row = (time_bound(-position[0], self._layout.cql_types[time]), *position[1:])
            for part in self._partitions.list_partitions(key, times):
                yield number, part.after_row(self._partitions.clustering, last_row) if last_row else [part]
                last_row = None  # it can only be in the first bucket


class _SortingReader(_ViewReader):
    """Sorts each group. To continue, it reads from the position's group or earlier, and drops the rows up to its sort key."""

    def __init__(self, session: Any, query: Query, level: int | None, ahead: int, sort: Sort) -> None:
        super().__init__(session, query, level, ahead, sort)
        self._sort = sort
        self._times = DirectedSlice.of(query)
        stores_null_as_last = (self._layout.time, "asc") in self._layout.order
        last_ms = _LAST_DAY_MS if self._layout.cql_types.get(query.table.time) == "date" else LAST_MS
        self._stored_null_ms = self._null_ms = last_ms if stores_null_as_last else FIRST_MS
        if sort.follows_time:
            time = sort.keys[0]
            self._times = replace(self._times, is_ascending=not time.is_descending)
            self._null_ms = last_ms if time.has_nulls_first == time.is_descending else FIRST_MS
        if query.after and query.after.row[1].startswith(CELLS_POSITION):
            cells = bytes.fromhex(query.after.row[1].removeprefix(CELLS_POSITION))
            self._query = replace(query, after=replace(query.after, row=self._locate_cells(query.after.key, cells)))

    def _locate_cells(self, number: int, encoded: bytes) -> tuple[Any, ...]:
        """Return the position after the last row of a lookup."""
        table = self._query.table
        names = list_position_columns(self._layout, self._sort, table.time)
        cells = decode_row(self._session, table, names, encoded)
        cells = cells.append_column(RANK, [[0]]).append_column(KEY_NUMBER, [[number]])
        cells = self._rank(self._select_times(cells, "with") if table.time else cells)
        return self._locate(add_sort_keys(self._layout, self._sort, cells))

    def _read_ordered(self) -> Iterator[pa.Table]:
        # One row more shows that the last wanted one has ended its group.
        parts = _gather(
            self._read_groups(), min(self._wanted_rows + 1, BATCH_ROWS) if self._wanted_rows else BATCH_ROWS
        )
        keyed = (add_sort_keys(self._layout, self._sort, part) for part in parts)
        if self._query.after:
            last_sort_key = bytes.fromhex(self._query.after.row[1])
            keyed = (part.filter(pc.greater(part[SORT_KEY], last_sort_key)) for part in keyed)
        return sort_groups(keyed, self._query.limit)

    def _locate(self, row: pa.Table) -> tuple[Any, ...]:
        seek = None
        if self._sort.follows_time:
            seek = row[_TIME_MS][0].as_py()
        elif self._sort.group == "token":
            seek = row[RANK][0].as_py()
        elif self._sort.cells:
            name = self._sort.cells[0].column
            seek = _to_bound(row[name], self._layout.cql_types[name])
        return seek, row[SORT_KEY][0].as_py().hex()

    def _read_groups(self) -> Iterator[pa.Table]:
        pages: Iterable[tuple[tuple[int, _Nulls], pa.Table]]
        if scans_table(self._layout, self._query):
            after = self._query.after
            tokens = range(after.row[0], ALL_TOKENS.stop) if after and self._sort.group == "token" else ALL_TOKENS
            scanned = scan_ranges(self._session, self._selection, [KeyRange(tokens=tokens)])
            pages = (((0, "with"), cells) for cells in scanned if len(cells))
        else:
            pages = self._partitions.read(self._list_requests())
        for (number, nulls), cells in pages:
            cells = self._select_key(number, cells)
            yield self._rank(self._select_times(cells, nulls) if self._query.table.time else cells)

    def _list_requests(self) -> Iterator[tuple[tuple[int, _Nulls], list[KeyRange]]]:
        for number, key, position in self._list_keys():
            seek = position[0] if position else None
            times = self._times.continue_at(seek) if seek is not None and self._sort.follows_time else self._times
            for nulls, time_slice in self._divide_times(times):
                for part in self._partitions.list_partitions(key, time_slice):
                    yield (number, nulls), [self._seek(part, seek) if self._sort.cells and seek is not None else part]

    def _divide_times(self, times: DirectedSlice) -> list[tuple[_Nulls, DirectedSlice]]:
        """Return the slices to read. If the table has null times at the wrong end, they are read on their own."""
        if self._null_ms == self._stored_null_ms:
            return [("with", times)]
        slices: list[tuple[_Nulls, DirectedSlice]] = [("without", times)]
        if self._query.range.begin == ALL_TIME.begin:
            begin = min(self._stored_null_ms, _LAST_DAY_MS)
            place = 0 if self._sort.keys[0].has_nulls_first else 1
            slices.insert(place, ("only", replace(times, begin=begin, end=begin + DAY_MS)))
        return slices

    def _seek(self, part: KeyRange, bound: Any) -> KeyRange:
        """Return the part of a partition from a cell of its first clustering column on."""
        if not self._sort.cells[0].is_descending:
            return replace(part, begin=bound)
        if isinstance(bound, str):
            return replace(part, end=bound + "\0")
        if isinstance(bound, float):
            return replace(part, end=math.nextafter(bound, math.inf))
        is_greatest = bound + 1 not in INTEGER_DOMAINS[self._partitions.clustering[0].cql_type]
        return part if is_greatest else replace(part, end=bound + 1)

    def _select_times(self, cells: pa.Table, nulls: _Nulls) -> pa.Table:
        """Return the rows in the query's range, with `_TIME_MS`. A null time is only in a range without a start."""
        time = self._query.table.time
        times = to_epoch_ms(cells[time])
        is_null = (times <= FIRST_MS) | (times >= _LAST_DAY_MS)
        if is_null.any():
            is_null = self._find_nulls(cells, time)
        is_in_range = ~is_null & (times >= self._times.begin) & (times < self._times.end)
        is_null_wanted = nulls != "without" and self._query.range.begin == ALL_TIME.begin
        is_selected = (is_in_range & (nulls != "only")) | (is_null & is_null_wanted)
        return cells.append_column(_TIME_MS, [np.where(is_null, self._null_ms, times)]).filter(pa.array(is_selected))

    def _rank(self, cells: pa.Table) -> pa.Table:
        """Replace `RANK` by a number that ascends from group to group."""
        if self._sort.group == "token":
            return cells
        ranks: I64 = np.zeros(len(cells), np.int64)
        if self._sort.follows_time:
            ranks = cells[_TIME_MS].to_numpy()
            if self._sort.group == "bucket" and self._layout.bucket:
                ranks = ranks.astype("datetime64[ms]").astype(BUCKET_DTYPES[self._layout.bucket]).view(np.int64)
            ranks = ranks if self._times.is_ascending else -ranks
        return cells.drop_columns(RANK).append_column(RANK, [ranks])


def _to_bound(cell: pa.ChunkedArray, cql_type: str) -> Any:
    """Return one cell as a bound of a `KeyRange`; None if reading must begin at the start of the partition."""
    if cql_type in ("timestamp", "date"):
        return time_bound(int(to_epoch_ms(cell)[0]), cql_type)
    value = cell[0].as_py()
    if cql_type in INTEGER_DOMAINS:
        return int(value)
    return value if cql_type == "text" or (cql_type == "double" and math.isfinite(value)) else None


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
