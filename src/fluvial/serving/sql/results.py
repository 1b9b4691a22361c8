"""Lets SQL statements read Cassandra tables: finds the partitions that have the demanded rows, and reads them.

The catalogue of series, which is stored in several shards, says which buckets each key has. It is not read if a statement names
its keys and covers few buckets. A ``prefix`` restricts the caller to keys that begin with it.
"""

from collections.abc import Iterator, Sequence
from datetime import date
from functools import cached_property
from typing import Any

import numpy as np
import pyarrow as pa

from fluvial.base.formats.columnar.records import I64
from fluvial.base.query import QueryTable
from fluvial.base.query.tables import SHARDS
from fluvial.base.results.layout import BUCKET_DTYPES
from fluvial.serving.alerts.stored import TABLE as ALERTS
from fluvial.serving.sql.conditions import Condition, listed_keys
from fluvial.serving.sql.demands import Demand
from fluvial.serving.sql.series import DistinctSeries, catalogued_series, listed_series, series_filter
from fluvial.serving.sql.sources import Advance, Permissions, Source, TableScan
from fluvial.serving.sql.store import Partitions, ScanOptions, Store

# Up to this number of buckets per key, reading them all is quicker than asking the catalogue which ones exist.
FEW_BUCKETS = 8
# If one shard of the catalogue has so many entries, it represents the others, and the estimate does not wait for them.
SAMPLED_SERIES = 2_000
SAMPLED_PARTITIONS = 32
# Reading an empty partition takes about as long as reading this number of rows.
ROWS_PER_EMPTY_PARTITION = 10
# The assumed maximum size of a partition. Rows are only counted in a sample if a statement could exceed its limit at this size.
MAX_PARTITION_ROWS = 100_000


def table_schema(table: QueryTable) -> pa.Schema:
    """Return the columns of a table without its bucket."""
    types = table.arrow_types
    return pa.schema([(name, types[name]) for name, _ in table.visible_columns])


class ResultSource(Source):
    """A plain table in Cassandra, such as ``alerts``. The subclass `ViewTable` overrides the methods that differ for views.

    `serving.sql.sources` explains how a statement uses a `Source` and its `TableScan`.
    """

    def __init__(self, store: Store, table: QueryTable) -> None:
        self.store = store
        self.table = table
        self.schema = table_schema(table)
        self.key = tuple(name for name, _ in table.key)
        self.time = table.time or None

    def scan(self, demand: Demand, permissions: Permissions, advance: Advance) -> TableScan:
        """Find the partitions to read."""
        return ResultScan(self, demand, permissions, advance)

    def spread_series(self, series: DistinctSeries) -> DistinctSeries:
        """Return each series once for each range of partitions that can have its rows."""
        return series

    def translate_condition(self, condition: Condition, prefix: str) -> Condition:
        """Return a condition on the stored cells, for a caller with this prefix."""
        return condition

    def list_keys_of(self, cells: tuple[Any, ...]) -> Sequence[tuple[Any, ...]]:
        """Return the keys of a stored series, as a query names them."""
        return [cells]


class _Reads:
    """The partitions to read for some series. Series i has ``counts[i]`` consecutive buckets, from the number ``first[i]``."""

    def __init__(self, source: ResultSource, series: DistinctSeries) -> None:
        self._table = table = source.table
        self._unit = BUCKET_DTYPES[table.bucket or "day"]
        series = source.spread_series(series)
        if table.bucket is not None:
            series = series.filter(np.maximum(series.begin, series.first) < np.minimum(series.end, series.after))
        self.series = series
        # The catalogue only chooses buckets. A bucket is read for the whole range, in case its entry is being written.
        begin, end = np.maximum(series.begin, series.first), np.minimum(series.end, series.after)
        self.first = self._bucket_numbers(begin)
        self.counts = self._bucket_numbers(end - 1) - self.first + 1
        self.total = int(self.counts.sum())

    def sample(self) -> list[Partitions]:
        """Return a random sample of the partitions. The same series always give the same sample."""
        ends = np.cumsum(self.counts)
        numbers = np.random.default_rng(0).choice(self.total, min(self.total, SAMPLED_PARTITIONS), replace=False)
        partitions = []
        for number, i in zip(numbers.tolist(), np.searchsorted(ends, numbers, side="right").tolist(), strict=True):
            key = tuple(column[i].as_py() for column in self.series.keys.columns)
            bucket = self._bucket(self.first[i] + number - (ends[i] - self.counts[i]))
            partitions.append(Partitions([key], 0, bucket, int(self.series.begin[i]), int(self.series.end[i])))
        return partitions

    def grouped(self) -> Iterator[Partitions]:
        """Yield all partitions, in groups that one request can read: equal in bucket, time range and all but one key column."""
        keys = self.series.key_tuples()
        distinct = [len(column.unique()) for column in self.series.keys.columns]
        varying = distinct.index(max(distinct)) if distinct else 0
        groups: dict[tuple[object, ...], list[int]] = {}
        for i, (key, *span) in enumerate(zip(keys, self.series.begin.tolist(), self.series.end.tolist(), strict=True)):
            groups.setdefault((*span, *key[:varying], *key[varying + 1 :]), []).append(i)
        for numbers in groups.values():
            members, first = np.array(numbers), self.first[numbers]
            after = first + self.counts[numbers]
            begin, end = int(self.series.begin[numbers[0]]), int(self.series.end[numbers[0]])
            bucket = int(after.max()) - 1
            while True:
                present = members[(first <= bucket) & (bucket < after)].tolist()
                yield Partitions([keys[i] for i in present], varying, self._bucket(bucket), begin, end)
                if not (earlier := first < bucket).any():
                    break
                bucket = min(bucket, int(after[earlier].max())) - 1

    def _bucket_numbers(self, times: I64) -> I64:
        if self._table.bucket is None:
            return np.zeros_like(times)
        return times.astype("datetime64[ms]").astype(self._unit).astype(np.int64)

    def _bucket(self, number: int) -> date | None:
        start: date = np.array(number).astype(self._unit).astype("datetime64[D]").item()
        return None if self._table.bucket is None else start


class ResultScan(TableScan):
    """Reads the cells of the partitions that can have demanded rows."""

    def __init__(self, source: ResultSource, demand: Demand, permissions: Permissions, advance: Advance) -> None:
        self._source = source
        self._table = table = source.table
        self._demand = demand
        self._permissions = permissions
        self._advance = advance
        # A partition has the alerts of one rule on all series, so the prefix applies to each row.
        self._filters_alerts = table.name == ALERTS and bool(permissions.prefix)
        self._prefix = "" if table.name == ALERTS else permissions.prefix
        self._entries: list[pa.Table] = []
        # Estimates are based on the `_known` partitions. The whole scan has about `_scale` times as many.
        self._known, self._scale = self._first_reads()
        self.most_rows = self._scale * self._known.total * MAX_PARTITION_ROWS

    @property
    def most_buckets(self) -> int:
        """The greatest known number of buckets that are read for one series."""
        return int(self._known.counts.max(initial=0))

    def estimate_rows(self) -> float:
        """Count the rows of a sample of the partitions."""
        if not self._known.total:
            return 0
        sample = self._known.sample()
        per_partition = self._source.store.count(self._table, sample) / len(sample)
        return min(self.most_rows, self._scale * self._known.total * max(per_partition, ROWS_PER_EMPTY_PARTITION))

    def batches(self, advance: Advance) -> Iterator[pa.RecordBatch]:
        """Yield the rows."""
        table, reads = self._table, self._all_reads
        needed = self._demand.columns | ({"pipeline", "key"} if self._filters_alerts else set())
        # In the table's order, so that there are fewer statements to prepare.
        columns = [name for name in table.cell_types if name in needed]
        reading = ScanOptions(table, columns, lambda done: advance(done / reads.total), self._demand.stops_early)
        for batch in self._source.store.read(reading, reads.grouped()):
            if self._filters_alerts:
                alerts = zip(batch["pipeline"].to_pylist(), batch["key"].to_pylist(), strict=True)
                batch = batch.filter(pa.array([self._permissions.may_read_alert(*a) for a in alerts], pa.bool_()))
            yield batch

    def _first_reads(self) -> tuple[_Reads, int]:
        """Return all partitions to read and 1; or those of one shard of a large catalogue, and the number of shards."""
        table, condition = self._table, self._demand.condition
        if (keys := listed_keys(condition, self._source.key)) is not None:
            reads = _Reads(self._source, listed_series(table, keys, condition, self._prefix))
            if reads.total <= FEW_BUCKETS * len(keys):
                return reads, 1
        selection = series_filter(table, condition, self._prefix)
        self._shards = self._source.store.series(table, selection)
        self._entries.append(next(self._shards))
        if len(self._entries[0]) >= SAMPLED_SERIES and (second := next(self._shards, None)) is not None:
            sample = _Reads(self._source, catalogued_series(table, self._entries[0], condition, self._prefix))
            self._entries.append(second)
            return sample, SHARDS
        return self._read_catalogue(), 1

    @cached_property
    def _all_reads(self) -> _Reads:
        return self._known if self._scale == 1 else self._read_catalogue()

    def _read_catalogue(self) -> _Reads:
        for shard in self._shards:
            self._advance(0)
            self._entries.append(shard)
        entries = pa.concat_tables(self._entries)
        return _Reads(self._source, catalogued_series(self._table, entries, self._demand.condition, self._prefix))
