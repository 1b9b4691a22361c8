"""Throughput of queries from Cassandra to Arrow: the query layer, and rows of the driver for comparison.

Both read the same sensor_minute rows from one node, key by key: a day of many sensors, with all numeric columns.
"""

import asyncio
import resource
import time
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from typing import Any

import numpy as np
import pyarrow as pa
from sink import DAY_MS, KEYSPACE, Measured, empty_table, minute_rows

from fluvial.base.formats.columnar.arrow import arrow_array
from fluvial.base.query import Query, TimeRange, describe_table, plan, read_batches
from fluvial.base.query.plan import buckets_of
from fluvial.pipelines.shipped import SENSOR_MINUTE
from fluvial.settings import CassandraSettings
from fluvial.sinks.rows import result_timestamps, row_batches, time_buckets
from fluvial.sinks.tables import prepare_insert
from fluvial.sinks.writer import CassandraWriter

SENSORS = 300
MINUTES = 1_440
NUMERIC = ("count", "sum", "mean", "min", "max", "first", "last", "stddev", "p50", "p95", "p99", "duplicates")
AGGREGATES = ("window_start", *NUMERIC)
COLUMNS = ("window_start", "window_end", *NUMERIC, "final", "generation", "source_partition", "source_offset")
WRITTEN_AT_ONCE = 60_000


def fill_table(session: Any) -> None:
    """Write yesterday's rows of all sensors."""
    insert = prepare_insert(session, KEYSPACE, SENSOR_MINUTE.table)

    async def write() -> None:
        writer = CassandraWriter(session)
        for first in range(0, SENSORS * MINUTES, WRITTEN_AT_ONCE):
            n = min(WRITTEN_AT_ONCE, SENSORS * MINUTES - first)
            columns: dict[str, Any] = dict(minute_rows(first, n, SENSORS))
            columns["day"] = time_buckets(columns["window_start"].values, "day")
            stamps = result_timestamps(columns, 0)
            batches = row_batches(insert, columns, np.arange(n), stamps, now_ms=0, rows_per_batch=100)
            await writer.write(batches)

    asyncio.run(write())


def _measured(
    name: str,
    settings: CassandraSettings,
    read: Callable[[Any, Query], int],
    repeats: int,
    columns: tuple[str, ...] = COLUMNS,
) -> Measured:
    """Measure the fastest of several runs; a JVM that has just started is still compiling."""
    with empty_table(settings) as session:
        fill_table(session)
        table = describe_table(session, KEYSPACE, "sensor_minute")
        day = (int(time.time() * 1000) // DAY_MS - 1) * DAY_MS
        begin = datetime.fromtimestamp(day / 1000, UTC)
        keys = [[f"sensor-{k:06d}", "temperature"] for k in range(SENSORS)]
        query = plan(table, keys, TimeRange(begin, begin + timedelta(days=1)), columns=columns)
        best: Measured | None = None
        for _ in range(repeats):
            started, cpu = time.perf_counter(), time.process_time()
            rows = read(session, query)
            took, cpu_took = time.perf_counter() - started, time.process_time() - cpu
            assert rows == SENSORS * MINUTES, rows
            peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1024
            if best is None or took < best.seconds:
                best = Measured(name, rows, took, cpu_took, peak)
    assert best is not None
    return best


def measure_query(settings: CassandraSettings, repeats: int = 5) -> Measured:
    """Measure `fluvial.base.query.read_batches`."""
    return _measured("query", settings, _arrow_rows, repeats)


def measure_numeric(settings: CassandraSettings, repeats: int = 5) -> Measured:
    """Measure the same, but only time and the twelve numeric aggregates."""
    return _measured("query-numeric", settings, _arrow_rows, repeats, AGGREGATES)


def measure_driver(settings: CassandraSettings, repeats: int = 2) -> Measured:
    """Measure rows of the driver, 16 partitions at once, converted to Arrow columns page by page."""
    return _measured("query-driver", settings, _driver_rows, repeats)


def _arrow_rows(session: Any, query: Query) -> int:
    return sum(batch.num_rows for batch in read_batches(session, query))


def _driver_rows(session: Any, query: Query) -> int:
    statement = session.prepare(query.cql)
    statement.fetch_size = 5_000
    kinds = dict(query.table.columns)
    span = [t.replace(tzinfo=None) for t in (query.range.begin, query.range.end)]
    arguments = [(*key, bucket, *span, 2**31 - 1) for key in query.keys for bucket in buckets_of(query)]
    rows = 0
    for first in range(0, len(arguments), 16):
        for future in [session.execute_async(statement, a) for a in arguments[first : first + 16]]:
            page = future.result().all()
            columns = zip(*page, strict=True)
            arrays = [arrow_array(c, kinds[n]) for c, n in zip(columns, query.fetched, strict=True)]
            rows += pa.RecordBatch.from_arrays(arrays, names=list(query.fetched)).num_rows
    return rows


if __name__ == "__main__":
    from fluvial.settings import load_settings

    for measure in (measure_driver, measure_query, measure_numeric):
        print(measure(load_settings().cassandra))
