"""What the shipped tables of sensors must contain after a backfill, as SQL over the readings of some sensors."""

from collections.abc import Mapping
from typing import Any

import pyarrow as pa
from cassandra.concurrent import execute_concurrent_with_args
from expected_rows import Row, differences, query, select_list

from fluvial.cassandra import connected
from fluvial.declare.durations import DAY_MS, HOUR_MS, MINUTE_MS
from fluvial.settings import CassandraSettings

_DISTINCT = "(SELECT *, count(*) AS copies FROM readings GROUP BY ALL)"
# A quantile is the value whose rank, counted from 0, is the integer part of q · (n − 1).
_QUANTILES = "".join(
    f", list_sort(list(value))[1 + floor({percent / 100}::DOUBLE * (count(*) - 1))::BIGINT] AS p{percent}"
    for percent in (50, 95, 99)
)


def _windows(key: str, size_ms: int, quantiles: str = "") -> str:
    return f"""
        SELECT {key}, event_time // {size_ms} * {size_ms} AS window_start, window_start + {size_ms} AS window_end,
            count(*) AS count, sum(value) AS sum, avg(value) AS mean, min(value) AS min, max(value) AS max,
            arg_min(value, event_time) AS first, arg_max(value, event_time) AS last, stddev_pop(value) AS stddev,
            sum(copies - 1)::BIGINT AS duplicates, window_end + {MINUTE_MS} <= max(newest) AS final {quantiles}
        FROM (SELECT *, max(event_time) OVER (PARTITION BY sensor_id, metric) AS newest FROM {_DISTINCT})
        GROUP BY {key}, window_start"""


STATEMENTS = {
    "sensor_minute": _windows("sensor_id, metric", MINUTE_MS, _QUANTILES),
    "sensor_hour": _windows("sensor_id, metric", HOUR_MS, _QUANTILES),
    "site_day": _windows("site, sensor_id, metric", DAY_MS),
    "sensor_latest": """
        SELECT sensor_id, metric, event_time AS window_start, value, unit, site FROM readings
        QUALIFY row_number() OVER (PARTITION BY sensor_id, metric ORDER BY event_time DESC) = 1""",
}
# The columns of each partition key. All readings are of one day.
PARTITION_KEYS = {
    "sensor_minute": ("sensor_id", "metric", "day"),
    "sensor_hour": ("sensor_id", "metric", "month"),
    "site_day": ("site", "day"),
    "sensor_latest": ("sensor_id", "metric"),
}


def check_tables(cassandra: CassandraSettings, readings: pa.Table) -> tuple[dict[str, int], dict[str, str]]:
    """Compare the rows of the sensors in ``readings``, which has all sensors of its sites.

    Return the number of rows of each table, and the differences of the tables that have any.
    """
    [buckets] = query(
        "SELECT epoch_ms(min(event_time))::DATE AS day, date_trunc('month', day)::DATE AS month FROM readings",
        readings=readings,
    )
    counts, problems = {}, {}
    with connected(cassandra, "read", keyspace=cassandra.keyspace) as session:
        for table, statement in STATEMENTS.items():
            if table not in session.cluster.metadata.keyspaces[cassandra.keyspace].tables:
                problems[table] = f"there is no table {table}"
                continue
            expected_rows = query(statement, readings=readings)
            stored_rows = _read_partitions(session, table, expected_rows, buckets)
            if problem := differences(table, ("sensor_id", "metric", "window_start"), stored_rows, expected_rows):
                problems[table] = problem
            counts[table] = len(expected_rows)
    return counts, problems


def _read_partitions(session: Any, table: str, rows: list[dict[str, Any]], buckets: Mapping[str, Any]) -> list[Row]:
    key = PARTITION_KEYS[table]
    select = session.prepare(
        f"SELECT {select_list(rows[0])} FROM {table} WHERE {' AND '.join(f'{name} = ?' for name in key)}"
    )
    partitions = {tuple(buckets.get(name) or row[name] for name in key) for row in rows}
    results = execute_concurrent_with_args(session, select, list(partitions), concurrency=16)
    return [dict(zip(rows[0], stored, strict=True)) for _, result in results for stored in result]
