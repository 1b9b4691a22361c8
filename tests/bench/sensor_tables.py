"""What the shipped tables of sensors must contain after a backfill, as SQL over the readings.

``final`` is left out: views set it by the clock, and Flink and release 0.6 by the readings.
"""

from collections.abc import Mapping

import duckdb
import pyarrow as pa
from expected_rows import describe_differences, read_table

from fluvial.base.cassandra import connected
from fluvial.base.formats.durations import DAY_MS, HOUR_MS, MINUTE_MS
from fluvial.settings import CassandraSettings

KEY = ("sensor_id", "metric", "window_start")
_DISTINCT = """
    CREATE TABLE distinct_readings AS
    FROM (SELECT DISTINCT * FROM readings)
    JOIN (SELECT sensor_id, metric, max(event_time) AS newest FROM readings GROUP BY ALL) USING (sensor_id, metric)"""
# A quantile is the value whose rank, counted from 0, is the integer part of q · (n − 1).
_QUANTILES = "".join(
    f", list_sort(list(value))[1 + floor({percent / 100}::DOUBLE * (count(*) - 1))::BIGINT] AS p{percent}"
    for percent in (50, 95, 99)
)


def _select_windows(key: str, size_ms: int, quantiles: str = "") -> str:
    return f"""
        SELECT {key}, event_time // {size_ms} * {size_ms} AS window_start, window_start + {size_ms} AS window_end,
            count(*) AS count, sum(value) AS sum, avg(value) AS mean, min(value) AS min, max(value) AS max,
            arg_min(value, event_time) AS first, arg_max(value, event_time) AS last, stddev_pop(value) AS stddev {quantiles}
        FROM distinct_readings GROUP BY {key}, window_start"""


STATEMENTS = {
    "sensor_minute": _select_windows("sensor_id, metric", MINUTE_MS, _QUANTILES),
    "sensor_hour": _select_windows("sensor_id, metric", HOUR_MS, _QUANTILES),
    "site_day": _select_windows("site, sensor_id, metric", DAY_MS),
    "sensor_latest": """
        SELECT sensor_id, metric, event_time AS window_start, value, unit, site FROM distinct_readings
        WHERE event_time = newest""",
}


def compute_tables(readings: pa.Table) -> dict[str, pa.Table]:
    """Return DuckDB's rows of each table."""
    with duckdb.connect() as connection:
        connection.register("readings", readings)
        connection.execute(_DISTINCT)
        return {name: connection.sql(statement).to_arrow_table() for name, statement in STATEMENTS.items()}


def read_tables(cassandra: CassandraSettings) -> dict[str, pa.Table]:
    """Return Cassandra's rows of each table that exists."""
    with connected(cassandra, "read", keyspace=cassandra.keyspace) as session:
        existing_tables = session.cluster.metadata.keyspaces[cassandra.keyspace].tables
        return {name: read_table(session, name) for name in STATEMENTS if name in existing_tables}


def compare_tables(stored: Mapping[str, pa.Table], expected: Mapping[str, pa.Table]) -> dict[str, str]:
    """Return the differences of the tables that have any."""
    problems = {}
    for name, rows in expected.items():
        if name not in stored:
            problems[name] = f"there is no table {name}"
        elif problem := describe_differences(name, KEY, stored[name], rows):
            problems[name] = problem
    return problems
