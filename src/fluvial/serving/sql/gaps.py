"""The SQL table function ``fill_gaps``, which gives a view a row for every window of every series.

This module finds the series and time ranges that a statement needs, and reads their stored rows from Cassandra.
`fluvial.base.query.fill` computes the values of the added rows.
"""

from collections.abc import Iterator
from dataclasses import replace
from itertools import groupby

import numpy as np
import pyarrow as pa

from fluvial.base.formats.parsing.timestamps import datetime_from_ms
from fluvial.base.query import Query, TimeRange, key_text
from fluvial.base.query.fill import FillingReader, filled_table, parse_fill
from fluvial.errors import FluvialError
from fluvial.serving.sql.conditions import MAX_MS, MIN_MS
from fluvial.serving.sql.demands import Demand
from fluvial.serving.sql.errors import StatementError
from fluvial.serving.sql.results import ResultSource, table_schema
from fluvial.serving.sql.series import DistinctSeries, catalogued_series, series_filter
from fluvial.serving.sql.sources import Advance, Permissions, Source, TableScan
from fluvial.serving.sql.statements import FilledTable
from fluvial.serving.sql.store import SERIES_SCHEMA


class FilledView(Source):
    """A view without gaps. It has rows for all times, so a statement must limit them."""

    def __init__(self, stored: Source, call: FilledTable) -> None:
        """Check the arguments.

        Raises:
            StatementError: the table is no view with regular times, or the method or the age is invalid.
        """
        if not isinstance(stored, ResultSource):
            raise StatementError(f"fill_gaps: {call.table} is no view", hint="name a materialized view")
        try:
            self.fill = parse_fill(stored.table, call.method, call.max_age or None, call.step or None)
            self.table = filled_table(stored.table)
        except FluvialError as error:
            raise StatementError(f"fill_gaps: {error.message}", hint=error.hint) from None
        self.stored = stored
        self.schema = table_schema(self.table)
        self.sql_types = stored.sql_types
        self.key = stored.key
        self.time = stored.table.time
        self.zone = stored.zone

    def scan(self, demand: Demand, permissions: Permissions, advance: Advance) -> TableScan:
        """Find the series, including those without rows in the range."""
        if any(alternative.begin == MIN_MS or alternative.end == MAX_MS for alternative in demand.condition):
            raise StatementError(
                f"fill_gaps of {self.table.name} needs the start and the end of a time range",
                hint=f"add WHERE {self.time} >= '2026-03-01' AND {self.time} < '2026-03-02'",
            )
        table, prefix = self.stored.table, permissions.prefix
        condition = self.stored.translate_condition(demand.condition, prefix)
        shards = [SERIES_SCHEMA.empty_table()]
        for shard in self.stored.store.series(table, series_filter(table, condition, prefix)):
            advance(0)
            shards.append(shard)
        return _FilledScan(self, demand, catalogued_series(table, pa.concat_tables(shards), condition, prefix))


class _FilledScan(TableScan):
    """Reads and fills some series. Those with the same time range share a query."""

    def __init__(self, source: FilledView, demand: Demand, series: DistinctSeries) -> None:
        self._source = source
        self._series = series
        self._columns = tuple(name for name in source.schema.names if name in demand.columns or name == source.time)
        self.most_rows = float(np.ceil((series.end - series.begin) / source.fill.window.step_ms).sum())

    def batches(self, advance: Advance) -> Iterator[pa.RecordBatch]:
        series, keys = self._series, self._series.key_tuples()
        seen = dict(
            zip(map(key_text, keys), zip(series.first.tolist(), series.after.tolist(), strict=True), strict=True)
        )

        def seen_range(key: str) -> tuple[int, int]:
            advance(0)
            return seen[key]

        reader = FillingReader(self._source.fill, self._source.stored.store.pages, seen_range)
        parsed_keys = list(map(self._source.stored.list_keys_of, keys))
        ranges = sorted(zip(series.begin.tolist(), series.end.tolist(), range(len(keys)), strict=True))
        for (begin, end), members in groupby(ranges, lambda entry: entry[:2]):
            span = TimeRange(datetime_from_ms(begin), datetime_from_ms(end))
            query = Query(self._source.table, (), span, self._columns, "oldest")
            named_keys = tuple(key for _, _, i in members for key in parsed_keys[i])
            for page in reader.pages(replace(query, keys=named_keys)) if named_keys else ():
                advance(page.batch.num_rows / self.most_rows)
                yield page.batch
