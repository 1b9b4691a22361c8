"""Speed of SQL: a chart of one key against ``/v1/query``, and a scan of all keys against cassandra-driver with pandas.

Usage: python tests/bench/sql_speed.py. It needs pandas and a running Cassandra.
The alternatives take turns, and medians are compared.
"""

import asyncio
import statistics
import time
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta
from typing import Any

import httpx
import pandas
from queries import MINUTES, SENSORS, fill_table
from sink import DAY_MS, KEYSPACE, empty_table

from fluvial.base.query import iso
from fluvial.base.query.cells import load
from fluvial.services.api import build_api
from fluvial.serving.api.app import api_app
from fluvial.serving.api.reader import CassandraReader
from fluvial.serving.api.statements import StatementRunner
from fluvial.serving.sql import Database, TooMuchToReadError
from fluvial.settings import ApiSettings, Settings, load_settings
from fluvial.sinks.series_catalogue import rebuild_series
from fluvial.stream_apps.plan.loading import load_catalog

CHARTS, SCANS = 60, 3
BEGIN = datetime.fromtimestamp((time.time() * 1000 // DAY_MS - 1) * DAY_MS / 1000, UTC)


def compare(title: str, repeats: int, ways: Mapping[str, Callable[[int], object]]) -> None:
    """Print the median time of each way, and its ratio to the first one. A first run of each is not counted."""
    seconds: dict[str, list[float]] = {name: [] for name in ways}
    for turn in range(repeats + 1):
        for name, run in ways.items():
            began = time.perf_counter()
            run(turn)
            seconds[name].append(time.perf_counter() - began)
    medians = {name: statistics.median(times[1:]) for name, times in seconds.items()}
    first = next(iter(medians.values()))
    print(
        f"{title}: " + "; ".join(f"{name} {s * 1000:,.1f} ms ({s / first:.2f} ×)" for name, s in medians.items()),
        flush=True,
    )


def compare_charts(session: Any, settings: Settings, database: Database) -> None:
    """Request mean, minimum and maximum as JSON from the API's application, each time of another key."""
    with ThreadPoolExecutor(settings.api.threads) as pool, asyncio.Runner() as loop:
        api = build_api(
            ApiSettings(auth="none"), CassandraReader(session, KEYSPACE), pool, live=None, pipeline=None, rules=tuple
        )
        api.sql = StatementRunner(database)
        http = httpx.AsyncClient(transport=httpx.ASGITransport(api_app(api)), base_url="http://api")
        for minutes in (MINUTES, 60):
            span = {"from": iso(BEGIN), "to": iso(BEGIN + timedelta(minutes=minutes))}

            def by_key(turn: int, span: Mapping[str, str] = span, rows: int = minutes) -> None:
                query = {"table": "sensor_minute", "key": f"sensor-{turn:06d},temperature", "columns": "mean,min,max"}
                assert len(loop.run(http.get("/v1/query", params={**query, **span})).json()["rows"]) == rows

            def by_sql(turn: int, span: Mapping[str, str] = span, rows: int = minutes) -> None:
                statement = (
                    f"SELECT window_start, mean, min, max FROM sensor_minute WHERE sensor_id = 'sensor-{turn + 100:06d}' AND "
                    f"metric = 'temperature' AND window_start >= '{span['from']}' AND window_start < '{span['to']}' ORDER BY 1"
                )
                assert len(loop.run(http.post("/v1/sql", json={"sql": statement})).json()["rows"]) == rows

            compare(f"chart of {minutes:,} rows", CHARTS, {"/v1/query": by_key, "/v1/sql": by_sql})


def compare_scans(session: Any, database: Database) -> None:
    """Find the sensors with the highest mean. Both ways read only the columns that they need."""
    tops: dict[str, list[float]] = {}

    def by_sql(_: int) -> None:
        statement = (
            "SELECT sensor_id, sum(sum) / sum(count) AS mean FROM sensor_minute "
            f"WHERE window_start >= '{iso(BEGIN)}' GROUP BY sensor_id ORDER BY mean DESC LIMIT 10"
        )
        tops["sql"] = database.query(statement)["mean"].to_pylist()

    def by_driver(_: int) -> None:
        cql = f"SELECT sensor_id, sum, count FROM {KEYSPACE}.sensor_minute WHERE window_start >= %s ALLOW FILTERING"
        frame = pandas.DataFrame(list(session.execute(cql, (BEGIN,))), columns=["sensor_id", "sum", "count"])
        totals = frame.groupby("sensor_id").sum()
        tops["pandas"] = (totals["sum"] / totals["count"]).nlargest(10).tolist()

    def refused(_: int) -> None:
        try:
            database.query("SELECT max(mean) FROM sensor_minute", max_read=1_000)
        except TooMuchToReadError:
            return
        raise AssertionError("not refused")

    compare(f"scan of {SENSORS * MINUTES:,} rows", SCANS, {"SQL": by_sql, "driver and pandas": by_driver})
    assert all(abs(a - b) <= 1e-9 * abs(a) for a, b in zip(tops["sql"], tops["pandas"], strict=True)), tops
    compare("refusal", SCANS, {"SQL": refused})


def main() -> None:
    """Fill a table and measure."""
    settings = load_settings({"cassandra.keyspace": KEYSPACE})
    load()
    with empty_table(settings.cassandra) as session:
        fill_table(session)
        list(rebuild_series(settings.cassandra, "sensor_minute"))
        with Database(session, settings, load_catalog(settings)) as database:
            compare_scans(session, database)
            compare_charts(session, settings, database)


if __name__ == "__main__":
    main()
