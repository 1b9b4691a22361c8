"""The tables of views in SQL. Conditions on their values become conditions on cells, and cells become values again."""

from collections.abc import Iterator
from dataclasses import replace

import numpy as np
import pyarrow as pa

from fluvial.declare.durations import DAY_MS
from fluvial.formats.columnar.arrow import arrow_type
from fluvial.serving.query import QueryTable
from fluvial.serving.query.plan import MAX_READS
from fluvial.serving.query.view_table import ViewQueryTable
from fluvial.serving.sql.archives import ArchivedTopic, NewestGenerationScan
from fluvial.serving.sql.conditions import ALWAYS, MAX_MS, MIN_MS, Alternative, Condition, KeyTest, any_of, listed_keys
from fluvial.serving.sql.demands import Demand
from fluvial.serving.sql.results import ResultScan, ResultSource
from fluvial.serving.sql.series import Series, has_prefix
from fluvial.serving.sql.sources import Advance, Permissions, Scan, Source
from fluvial.serving.sql.store import Store
from fluvial.stream_apps.views.results.layout import (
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
from fluvial.stream_apps.views.results.rows import store_keys
from fluvial.stream_apps.views.results.values import read_values

# The cell of a long key begins with at least so many of its characters.
_STORED_CHARACTERS = 200


class ViewTable(ResultSource):
    """The rows of a view in Cassandra."""

    def __init__(self, store: Store, table: QueryTable) -> None:
        assert isinstance(table, ViewQueryTable)
        super().__init__(store, table, None)
        self.layout = table.layout
        # The text of a union or a variant does not say which type its value had.
        self.sql_types = {
            name: "VARCHAR" if "UNION(" in kind or "VARIANT" in kind else kind for name, kind in table.layout.columns
        }

    def scan(self, demand: Demand, permissions: Permissions, advance: Advance) -> Scan:
        """Find the partitions to read, or else plan to read the whole table."""
        names = self.columns_for(demand, permissions)
        condition = _condition_on_cells(self.layout, demand.condition, permissions.prefix)
        is_selective = condition != ALWAYS and (self.time or listed_keys(condition, self.key) is not None)
        cells: Scan = _TableScan(self, [*names, EXACT])
        if is_selective:
            on_cells = Demand(frozenset({*names, EXACT}), condition, demand.stops_early)
            partitions = ResultScan(self, on_cells, Permissions(), advance)
            # Nearly all buckets of a series that spans centuries are empty.
            cells = partitions if partitions.most_buckets <= MAX_READS else cells
        return _ValueScan(self.layout, cells, names, permissions.prefix)

    def spread_series(self, series: Series) -> Series:
        return spread_series(self.layout, series)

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
        self._archive = ArchivedTopic(location, topic, "results", f"fluvial archive --results {table.name}")
        self._stored = stored = ViewTable(store, table)
        self.schema = stored.schema
        self.sql_types = stored.sql_types
        # All versions of a row have the same cells there, so conditions on these keep all of them or none.
        self.key = stored.key
        self.time = stored.time

    def scan(self, demand: Demand, permissions: Permissions, advance: Advance) -> Scan:
        """List the files."""
        from fluvial.storage.archive.events import column_name  # loads the decoder

        layout = self._stored.layout
        names = self._stored.columns_for(demand, permissions)
        needed = dict.fromkeys((*names, *layout.key, *layout.clustering, EXACT))
        schema = pa.schema([*((name, arrow_type(layout.cql_types[name])) for name in needed), *self.internal[1:]])
        in_files = {name: column_name(layout.fields[name]) for name in needed}
        in_files |= dict(zip((GENERATION, OFFSET), VERSION_FIELDS, strict=True))
        condition = _condition_on_cells(layout, demand.condition, "")
        cells = NewestGenerationScan(self._archive, self, schema, condition, "", in_files)
        return _ValueScan(layout, cells, [*names, ROW], permissions.prefix)


def _condition_on_cells(layout: ViewLayout, condition: Condition, prefix: str) -> Condition:
    """Return a condition that the cells of all rows pass whose values pass this one, and whose id begins with a prefix."""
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
            cells = store_keys(layout, pa.table({name: pa.array(map(str, values), pa.string())}))
            yield KeyTest(name, "in", frozenset(cells[name].to_pylist()))
        elif sql_type == "VARCHAR" and (prefix := alternative.prefix_of(name)):
            yield KeyTest(name, "prefix", prefix[:_STORED_CHARACTERS])
        elif layout.cql_types[name].endswith("int"):
            yield from (test for test in alternative.tests if test.column == name)


class _TableScan(Scan):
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


class _ValueScan(Scan):
    """Restores the values of the cells that another scan reads. Versions of archived rows pass through."""

    def __init__(self, layout: ViewLayout, cells: Scan, names: list[str], prefix: str) -> None:
        self._layout = layout
        self._cells = cells
        self._names = names
        self._prefix = prefix
        self.most_rows = cells.most_rows
        self.is_estimated = cells.is_estimated

    def estimate_rows(self) -> float:
        return self._cells.estimate_rows()

    def batches(self, advance: Advance) -> Iterator[pa.RecordBatch]:
        for cells in self._cells.batches(advance):
            rows = read_values(self._layout, pa.table(cells), self._names)
            for name in {GENERATION, OFFSET, DELETED}.intersection(cells.schema.names):
                rows = rows.append_column(name, cells[name])
            yield rows.filter(has_prefix(rows[self._layout.key[0]], self._prefix)) if self._prefix else rows


def spread_series(layout: ViewLayout, series: Series) -> Series:
    """Return the series of a view once for each shard, and for each range of buckets that can have their rows.

    The first and the last possible bucket are ranges of their own: they have null and infinite times, which the hours in the
    catalogue do not cover.
    """
    bucket_ms = (31 if layout.bucket == "month" else 1) * DAY_MS
    edges = np.array([MIN_MS, MIN_MS + bucket_ms, LAST_MS + 1 - bucket_ms, LAST_MS + 1])
    number, part, shard = np.indices((len(series), 3, layout.shards or 1)).reshape(3, -1)
    is_middle = part == 1
    return Series(
        pa.table({SHARD: shard} if layout.shards else {name: series.keys[name].take(number) for name in layout.key}),
        np.where(is_middle, np.maximum(series.first[number], edges[1]), edges[part]),
        np.where(is_middle, np.minimum(series.after[number], edges[2]), edges[part + 1]),
        series.begin[number],
        np.where(series.end == MAX_MS, LAST_MS + 1, series.end)[number],
    )
