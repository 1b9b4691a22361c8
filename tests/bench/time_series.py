"""What `increase` and `hold` cost: ``python tests/bench/time_series.py [READINGS]``.

One task runs in memory, without servers. Times are the CPU time until all changes are published, without that of sending.
"""

import statistics
import sys
import time
from datetime import UTC, datetime, timedelta
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1]))

from fluvial import Declaration
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.views.runtime.view_operator import ViewOperator
from support.dataflows import list_node_stores
from support.moving import Resizable

START = datetime(2026, 1, 1, tzinfo=UTC)
STEP = timedelta(minutes=5)
DAYS = 40
RETENTION = timedelta(days=30)
TURNS = 11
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
    """Return the seconds of a backfill, and the median ones of a current reading and of one that is a month late."""
    process(Resizable(catalog, 1), list_readings(1, START, START + 99 * STEP), START + RETENTION)  # compiles
    worker = Resizable(catalog, 1)
    now = START + timedelta(days=DAYS)
    backfill = process(worker, list_readings(meters, START, now), now)
    current, late = [], []
    for turn in range(TURNS):
        at = now + turn * STEP
        current.append(process(worker, list_readings(1, at, at + STEP), at))
        earlier = at - RETENTION + STEP / 2
        late.append(process(worker, list_readings(1, earlier, earlier + STEP), at))
    return backfill, statistics.median(current), statistics.median(late)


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


def main(readings):
    meters = max(1, readings // (timedelta(days=DAYS) // STEP))
    print(f"{meters} meters")
    for name, select in SELECTS.items():
        catalog = Catalog([Declaration.from_sql(f"{TABLE} CREATE MATERIALIZED VIEW v AS {select}")])
        backfill, current, late = measure_times(catalog, meters)
        times = f"backfill {backfill:.2f} s, current {1000 * current:.0f} ms, late {1000 * late:.0f} ms"
        print(f"{name}: {times}, state {measure_growth(catalog):.2f}", flush=True)


if __name__ == "__main__":
    main(int(sys.argv[1]) if sys.argv[1:] else 1_000_000)
