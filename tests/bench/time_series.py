"""What `increase` and `hold` cost: a backfill on servers, and single readings and the state in memory."""

import argparse
import os
import statistics
import sys
import tempfile
import time
from datetime import UTC, datetime, timedelta
from pathlib import Path

import duckdb

sys.path.insert(0, str(Path(__file__).parents[1]))

from fluvial import Declaration
from fluvial.operations.cluster import LocalCluster
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.views.runtime.view_operator import ViewOperator
from support.dataflows import list_node_stores
from support.moving import Resizable
from support.view_deployments import DEFAULT_PARTITIONS, deployed_views

START = datetime(2026, 1, 1, tzinfo=UTC)
STEP = timedelta(minutes=5)
DAYS = 40
RETENTION = timedelta(days=30)
TURNS = 11
METERS = 10
# Every five minutes of the last 29 days. Meters count 1 to 3 litres in each step.
READINGS = """
SELECT 'm' || meter AS meter, date_trunc('minute', now()) - INTERVAL 29 DAY + to_minutes(5 * step) AS t,
    2 * step + (hash(meter, step) % 2)::BIGINT AS litres
FROM range(29 * 288) AS steps(step), range($count // (29 * 288) + 1) AS meters(meter) ORDER BY t
"""
TABLE = """CREATE TABLE readings (meter VARCHAR NOT NULL, t TIMESTAMPTZ NOT NULL, litres BIGINT NOT NULL)
WITH (key = 'meter', time = 't', identity = 'meter, t', retention = '30 days');"""
SELECTS = {
    "avg": "SELECT meter, time_bucket(INTERVAL 1 HOUR, t) AS hour, avg(litres) AS mean FROM readings GROUP BY ALL",
    "increase": "SELECT meter, window_start, sum(increase) AS used "
    "FROM increase(readings, meter, t, litres, INTERVAL 1 HOUR) GROUP BY ALL",
    "hold": "SELECT meter, window_start, weighted_avg(litres, seconds) AS mean "
    "FROM hold(readings, meter, t, INTERVAL 1 HOUR) GROUP BY ALL",
}


def list_readings(meters, since, until, step=STEP):
    times = (since + number * step for number in range((until - since) // step))
    return [{"meter": f"m{meter}", "t": at, "litres": (at - START) // STEP} for at in times for meter in range(meters)]


def process(worker, rows, now):
    """Return the CPU seconds that some rows take."""
    worker.now_ms = int(1000 * now.timestamp())
    worker.send("readings", rows)
    began = time.process_time()
    worker.settler.drain()
    return time.process_time() - began


def measure_times(catalog, meters):
    """Return the median seconds of a current reading and of one that is a month late."""
    process(Resizable(catalog, 1), list_readings(1, START, START + 99 * STEP), START + RETENTION)  # compiles
    worker = Resizable(catalog, 1)
    now = START + timedelta(days=DAYS)
    process(worker, list_readings(meters, START, now), now)
    current, late = [], []
    for turn in range(TURNS):
        at = now + turn * STEP
        current.append(process(worker, list_readings(1, at, at + STEP), at))
        earlier = at - RETENTION + STEP / 2
        late.append(process(worker, list_readings(1, earlier, earlier + STEP), at))
    return statistics.median(current), statistics.median(late)


def measure_growth(catalog):
    """Return the stored rows after ten retentions, against those after two."""
    worker = Resizable(catalog, 1)
    counts = []
    for number in range(10):
        since = START + number * RETENTION
        process(worker, list_readings(3, since, since + RETENTION, timedelta(hours=1)), since + RETENTION)
        worker.expire("readings", int(1000 * since.timestamp()))
        worker.settler.drain()
        stores = (store for operator in worker.list_operators(ViewOperator) for store in list_node_stores(operator))
        counts.append(sum(store.count_rows() for store in stores))
    return counts[9] / counts[1]


def measure_backfill(servers, sql, file):
    """Return the CPU seconds of the import, and of the run until Cassandra has all rows."""
    with (
        tempfile.TemporaryDirectory() as folder,
        deployed_views(servers, Path(folder), sql, partitions=DEFAULT_PARTITIONS) as views,
    ):
        began = sum(os.times()[:4])
        views.commands.run("import", "readings", file)
        imported = sum(os.times()[:4])
        views.catch_up()
        return imported - began, sum(os.times()[:4]) - imported


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--cluster", type=Path, metavar="FOLDER", help="the .fluvial of `fluvial up`, for backfills")
    parser.add_argument("--readings", type=int, default=10_000_000, metavar="N")
    parser.add_argument("--repeats", type=int, default=1, metavar="N")
    arguments = parser.parse_args()
    declarations = {name: f"{TABLE} CREATE MATERIALIZED VIEW v AS {select}" for name, select in SELECTS.items()}
    for name, sql in declarations.items():
        catalog = Catalog([Declaration.from_sql(sql)])
        current, late = (f"{1000 * seconds:.0f} ms" for seconds in measure_times(catalog, METERS))
        print(f"{name}: current {current}, late {late}, state {measure_growth(catalog):.2f}", flush=True)
    if arguments.cluster:
        servers = LocalCluster(arguments.cluster).settings
        with tempfile.NamedTemporaryFile(suffix=".parquet") as file:
            duckdb.sql(READINGS, params={"count": arguments.readings}).write_parquet(file.name)
            for name, sql in [*declarations.items()] * arguments.repeats:
                imported, ran = measure_backfill(servers, sql, file.name)
                print(f"{name}: import {imported:.1f} s, run {ran:.1f} s", flush=True)


if __name__ == "__main__":
    main()
