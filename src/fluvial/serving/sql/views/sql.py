"""Lets SQL statements read views: from Cassandra, from their saved rows, or from an archive.

Conditions on values are translated into conditions on cells, and the cells that are read become values again. Where a cell is
only an approximation, the column `EXACT` has the value. A view without a key can be spread over several partitions, called
"shards". A ``prefix`` restricts the caller to keys that begin with it.
"""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from functools import cached_property, partial
from typing import Any

import numpy as np
import pyarrow as pa

from fluvial.base.formats.columnar.arrow import arrow_type
from fluvial.base.formats.durations import DAY_MS
from fluvial.base.formats.parsing.timestamps import datetime_from_ms
from fluvial.base.formats.quoting import quote_name
from fluvial.base.query import Page, Query, QueryTable, TimeRange
from fluvial.base.query.plan import ALL_TIME, MAX_READS
from fluvial.base.query.view_table import ViewQueryTable
from fluvial.base.query.views.hints import SortKey
from fluvial.base.query.views.ordering import choose_sort
from fluvial.base.query.views.read_blocks import read_unless_blocked
from fluvial.base.query.views.sorting import readable_type
from fluvial.base.results.cell_values import convert_cells
from fluvial.base.results.key_cells import KEPT_CHARACTERS
from fluvial.base.results.key_names import are_cells_ambiguous
from fluvial.base.results.layout import (
    DELETED,
    EXACT,
    GENERATION,
    LAST_MS,
    OFFSET,
    ROW,
    SHARD,
    VERSION_FIELDS,
    ViewLayout,
)
from fluvial.base.results.rows import store_keys
from fluvial.serving.sql.archives import ArchiveFiles, NewestGenerationScan
from fluvial.serving.sql.conditions import (
    ALWAYS,
    MAX_MS,
    MIN_MS,
    Alternative,
    Condition,
    KeyTest,
    any_of,
    listed_keys,
    time_hull,
)
from fluvial.serving.sql.demands import Demand
from fluvial.serving.sql.results import ResultScan, ResultSource
from fluvial.serving.sql.series import DistinctSeries, has_prefix
from fluvial.serving.sql.sources import Advance, Permissions, Source, TableScan
from fluvial.serving.sql.store import FindBuckets, Store
from fluvial.serving.sql.views.occupied_buckets import skip_empty_buckets
from fluvial.serving.sql.views.saved_readers import LazyViewReader
from fluvial.serving.sql.views.saved_scans import SelectedRowsScan, WholeViewScan

# The length of the first and of the last possible bucket.
_EDGE_BUCKET_DAYS = {"day": 1, "month": 31, "year": 365}
_FIRST_ROWS = 2_048


class ViewTable(ResultSource):
    """The rows of a view in Cassandra. With a ``reader``, large scans read its saved rows instead.

    The methods without a docstring are documented in `ResultSource`.
    """

    def __init__(self, store: Store, table: QueryTable, reader: LazyViewReader | None = None) -> None:
        assert isinstance(table, ViewQueryTable)
        super().__init__(store, table)
        self.layout = table.layout
        self.hints = table.hints
        self.zone = table.zone
        self._reader = reader
        # Conditions on another time would not select partitions.
        self.time = table.time if table.is_catalogued else None
        self.sql_types = {name: readable_type(sql_type) for name, sql_type in table.layout.columns}

    def scan(self, demand: Demand, permissions: Permissions, advance: Advance) -> TableScan:
        """Choose how to read the demanded rows.

        The first rows of one key come from an ordered query. Otherwise, a `ResultScan` reads the partitions that the condition
        selects, or a `_TableScan` the whole table. A scan of the saved rows may wrap either, and a `_ValueScan` converts the
        cells.
        """
        check = partial(self.store.require_readable, self.table)
        check()
        condition = self.translate_condition(demand.condition, permissions.prefix)
        keys = listed_keys(condition, self.key)
        order = self._choose_order(demand, keys)
        names = self.columns_for(replace(demand, columns=demand.columns | {key.column for key in order}), permissions)
        if order and demand.stops_early and (query := self._plan_ordered_query(condition, keys, names)):
            return _OrderedScan(self, query, permissions.prefix)
        # Binary keys cannot be taken from the catalogue.
        lists_series = self.time and "blob" not in dict(self.table.key).values()
        cells: TableScan = _TableScan(self, [*names, EXACT])
        if condition != ALWAYS and (lists_series or keys is not None):
            on_cells = Demand(frozenset({*names, EXACT}), condition, demand.stops_early and not order)
            partitions = ResultScan(self, on_cells, Permissions(), advance)
            # Nearly all buckets of a series that spans centuries are empty.
            cells = partitions if partitions.most_buckets <= MAX_READS else cells
        needs_all_rows = bool(order) or not demand.stops_early
        if self._reader and needs_all_rows:
            if isinstance(cells, _TableScan):
                cells = WholeViewScan(cells, self._reader, self.layout, [*names, EXACT])
            elif keys is None or not self.key:
                cells = SelectedRowsScan(cells, self._reader, self.layout, [*names, EXACT])
        scan = _ValueScan(self.layout, cells, names, permissions.prefix, check)
        if order:
            # DuckDB orders equal rows differently for each LIMIT, so pages would overlap.
            ties = map(quote_name, names if demand.stops_early else ())
            scan.order_by = ", ".join([*(key.sql for key in order), *ties])
        return scan

    def spread_series(self, series: DistinctSeries) -> DistinctSeries:
        spread = spread_series(self.layout, series)
        return skip_empty_buckets(self.layout, spread, self._find_buckets) if self.layout.bucket else spread

    @cached_property
    def _find_buckets(self) -> FindBuckets:
        return self.store.open_bucket_index(self.table)

    def translate_condition(self, condition: Condition, prefix: str) -> Condition:
        return _condition_on_cells(self.layout, condition, prefix)

    def list_keys_of(self, cells: tuple[Any, ...]) -> Sequence[tuple[Any, ...]]:
        return self.store.find_keys(self.table, cells) if are_cells_ambiguous(self.layout, cells) else [cells]

    def _choose_order(self, demand: Demand, keys: Sequence[tuple[Any, ...]] | None) -> tuple[SortKey, ...]:
        """Return the order in which the statement gets the rows: the view's own, if the order can affect the result.

        SQL promises no order for a view that only ranks its rows. So a LIMIT without keys need not read and sort all of it.
        """
        is_sample = self.hints.is_ranking and demand.stops_early and keys is None
        return self.table.own_order if demand.shows_order and not is_sample else ()

    def _plan_ordered_query(
        self, condition: Condition, keys: Sequence[tuple[Any, ...]] | None, names: Sequence[str]
    ) -> Query | None:
        """Return the query for the rows of a single key, if Cassandra has them in the view's order."""
        if keys is None or len(keys) != 1 or not condition:
            return None
        # `keys` are cells, but a query takes exact keys. If several keys share the cells, the two differ, except for false.
        if are_cells_ambiguous(self.layout, [cell is False or cell for cell in keys[0]]):
            return None
        span = TimeRange(*map(datetime_from_ms, time_hull(condition)))
        if self.layout.bucket and span != ALL_TIME:  # there may be very many empty buckets
            return None
        query = Query(self.table, tuple(keys), span, tuple(names), prefers_view_order=True)
        sort = choose_sort(self.layout, self.hints, query)
        return query if sort and sort.has_groups else None

    def columns_for(self, demand: Demand, permissions: Permissions) -> list[str]:
        """Return the columns that must be read, at least one."""
        needed = demand.columns | set(self.key[:1] if permissions.prefix else ())
        return [name for name in self.schema.names if name in needed] or [self.schema.names[0]]


class ArchivedView(Source):
    """The newest version of each archived row of a view, unless it is a deletion."""

    internal = tuple(pa.schema({ROW: pa.string(), GENERATION: pa.int64(), OFFSET: pa.int64(), DELETED: pa.bool_()}))
    view = f"""FROM {{rows}} SELECT * EXCLUDE ({ROW}, {GENERATION}, {OFFSET}, {DELETED}) QUALIFY NOT {DELETED}
        AND 1 = row_number() OVER (PARTITION BY {ROW} ORDER BY {OFFSET} DESC, {DELETED} DESC)"""

    def __init__(self, location: str, topic: str, store: Store, table: QueryTable) -> None:
        self._archive = ArchiveFiles(location, topic, "results", f"fluvial archive --results {table.name}")
        self._stored = stored = ViewTable(store, table)
        self.schema = stored.schema
        self.sql_types = stored.sql_types
        # All versions of a row have the same cells there, so conditions on these keep all of them or none.
        self.key = stored.key
        self.time = stored.time
        self.zone = stored.zone

    def scan(self, demand: Demand, permissions: Permissions, advance: Advance) -> TableScan:
        """List the files."""
        from fluvial.base.archive.events import column_name  # loads the decoder

        layout = self._stored.layout
        names = self._stored.columns_for(demand, permissions)
        needed = dict.fromkeys((*names, *layout.row_columns, EXACT))
        schema = pa.schema([*((name, arrow_type(layout.cql_types[name])) for name in needed), *self.internal[1:]])
        in_files = {name: column_name(layout.fields[name]) for name in needed}
        in_files |= dict(zip((GENERATION, OFFSET), VERSION_FIELDS, strict=True))
        condition = _condition_on_cells(layout, demand.condition, "")
        cells = NewestGenerationScan(self._archive, self, schema, condition, "", in_files)
        return _ValueScan(layout, cells, [*names, ROW], permissions.prefix, check=lambda: None)


def _condition_on_cells(layout: ViewLayout, condition: Condition, prefix: str) -> Condition:
    """Translate a condition on values, and the caller's prefix, into a condition on cells. It may match more rows."""
    if prefix and layout.key and dict(layout.columns)[layout.key[0]] == "VARCHAR":
        condition = tuple(
            replace(one, tests=(*one.tests, KeyTest(layout.key[0], "prefix", prefix))) for one in condition
        )
    return any_of((replace(one, tests=tuple(_test_cells(layout, one))),) for one in condition)


def _test_cells(layout: ViewLayout, alternative: Alternative) -> Iterator[KeyTest]:
    for name in layout.key:
        sql_type = dict(layout.columns)[name]
        values = alternative.values_of(name)
        if values is not None and sql_type != "JSON":
            if sql_type == "VARCHAR":
                values = frozenset(value for value in values if str(value).startswith(alternative.prefix_of(name)))
            cells = store_keys(layout, pa.table({name: pa.array(map(str, values), pa.string())}))
            yield KeyTest(name, "in", frozenset(cells[name].to_pylist()))
        elif sql_type == "VARCHAR" and (prefix := alternative.prefix_of(name)):
            yield KeyTest(name, "prefix", prefix[:KEPT_CHARACTERS])
        elif layout.cql_types[name] in ("tinyint", "smallint", "int", "bigint"):
            yield from (test for test in alternative.tests if test.column == name)


class _TableScan(TableScan):
    """Scans a whole Cassandra table. Its size is extrapolated from the share of the token ring that has been read."""

    is_estimated = False

    def __init__(self, source: ViewTable, columns: list[str]) -> None:
        self._source = source
        self._columns = columns
        self._estimate = 0.0

    def estimate_rows(self) -> float:
        return self._estimate

    def batches(self, advance: Advance) -> Iterator[pa.RecordBatch]:
        rows = 0
        done = 0.0
        for cells, share in self._source.store.scan(self._source.table, self._columns):
            advance(share - done)
            done = share
            if not len(cells):
                continue
            rows += len(cells)
            self._estimate = rows / share
            yield from cells.to_batches()


class _OrderedScan(TableScan):
    """Reads a query for a statement with a LIMIT, which probably needs only its first rows."""

    is_estimated = False

    def __init__(self, source: ViewTable, query: Query, prefix: str) -> None:
        self._source = source
        self._query = query
        self._prefix = prefix

    def batches(self, advance: Advance) -> Iterator[pa.RecordBatch]:
        for page in self._read_pages():
            advance(0)
            yield _keep_readable(self._source.layout, page.batch, self._prefix)

    def _read_pages(self) -> Iterator[Page]:
        first_pages = list(self._source.store.pages(replace(self._query, limit=_FIRST_ROWS)))
        yield from first_pages
        if sum(len(page.batch) for page in first_pages) == _FIRST_ROWS:
            yield from self._source.store.pages(replace(self._query, after=first_pages[-1].last))


class _ValueScan(TableScan):
    """Restores the values of the cells that another scan reads. Versions of archived rows pass through."""

    def __init__(
        self, layout: ViewLayout, cells: TableScan, names: list[str], prefix: str, check: Callable[[], None]
    ) -> None:
        self._check = check
        self._layout = layout
        self._cells = cells
        self._names = names
        self._prefix = prefix
        self.most_rows = cells.most_rows
        self.is_estimated = cells.is_estimated

    def estimate_rows(self) -> float:
        return self._cells.estimate_rows()

    def batches(self, advance: Advance) -> Iterator[pa.RecordBatch]:
        for cells in read_unless_blocked(self._cells.batches(advance), self._check):
            rows = convert_cells(self._layout, pa.table(cells), self._names)
            for name in {GENERATION, OFFSET, DELETED}.intersection(cells.schema.names):
                rows = rows.append_column(name, cells[name])
            yield _keep_readable(self._layout, rows, self._prefix)


def _keep_readable(layout: ViewLayout, rows: pa.RecordBatch, prefix: str) -> pa.RecordBatch:
    return rows.filter(has_prefix(rows[layout.key[0]], prefix)) if prefix else rows


def spread_series(layout: ViewLayout, series: DistinctSeries) -> DistinctSeries:
    """Return the series of a view once for each shard, and for each range of buckets that can have their rows.

    The first and the last possible bucket are ranges of their own: they have null and infinite times, which the hours in the
    catalogue do not cover.
    """
    end = np.where(series.end == MAX_MS, LAST_MS + 1, series.end)
    if layout.bucket is None:
        keys = pa.table({SHARD: np.zeros(len(series), np.int64)}) if layout.shards else series.keys
        return replace(series, keys=keys, end=end)
    bucket_ms = _EDGE_BUCKET_DAYS[layout.bucket] * DAY_MS
    edges = np.array([MIN_MS, MIN_MS + bucket_ms, LAST_MS + 1 - bucket_ms, LAST_MS + 1])
    number, part, shard = np.indices((len(series), 3, layout.shards or 1)).reshape(3, -1)
    is_middle = part == 1
    return DistinctSeries(
        pa.table({SHARD: shard} if layout.shards else {name: series.keys[name].take(number) for name in layout.key}),
        np.where(is_middle, np.maximum(series.first[number], edges[1]), edges[part]),
        np.where(is_middle, np.minimum(series.after[number], edges[2]), edges[part + 1]),
        series.begin[number],
        end[number],
    )
