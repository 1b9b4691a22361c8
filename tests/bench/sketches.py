"""What it costs to merge a year of daily sketches through the API, against the mean from the same rows."""

import argparse
import sys
import tempfile
import time
from pathlib import Path

import duckdb
import httpx
from ways_in import print_ratio

from fluvial.operations.cluster import LocalCluster

sys.path.insert(0, str(Path(__file__).parents[1]))

from support.ports import PORTS
from support.settings import configured
from support.view_deployments import DEFAULT_PARTITIONS, deployed_views

DECLARATIONS = """
CREATE TABLE requests (service VARCHAR NOT NULL, event_time TIMESTAMPTZ NOT NULL, visitor VARCHAR, ms DOUBLE)
WITH (key = 'service', time = 'event_time');

CREATE MATERIALIZED VIEW service_day AS
SELECT service, event_time::DATE AS day, count(*) AS n, avg(ms) AS mean,
       quantile_sketch(ms) AS latencies, distinct_sketch(visitor) AS visitors
FROM requests GROUP BY ALL;
"""
# Each service is named after its requests of a day. They take 1 to 148 ms, and come from ten times as many visitors.
REQUESTS = """
SELECT daily::VARCHAR AS service, TIMESTAMPTZ '2025-01-01 00:00:00Z' + to_seconds(i * 86400 // daily) AS event_time,
    'v' || hash(i) % (10 * daily) AS visitor, exp(hash(i, 1) % 5000 / 1000) AS ms
FROM unnest($sizes) AS sizes(daily), range(365 * daily) AS numbers(i)
"""
MEAN = "sum(mean * n) / sum(n)"
ESTIMATES = {
    "p95": "sketch_quantile(merge_sketches(latencies), 0.95)",
    "distinct": "sketch_count(merge_sketches(visitors))",
}


def measure_ms(client: httpx.Client, select: str, service: int) -> float:
    """Return the time until the API has answered."""
    sql = f"SELECT {select} FROM service_day WHERE service = '{service}' AND day BETWEEN '2025-01-01' AND '2025-12-31'"
    start = time.perf_counter()
    client.post("/v1/sql", json={"sql": sql}).raise_for_status()
    return 1000 * (time.perf_counter() - start)


def main() -> None:
    """Print the figures for each size."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--cluster", type=Path, required=True, metavar="FOLDER", help="the .fluvial of `fluvial up`")
    parser.add_argument("--sizes", type=int, nargs="+", default=[24, 1_000], metavar="N", help="events of a day")
    parser.add_argument("--repeats", type=int, default=21, metavar="N")
    arguments = parser.parse_args()
    servers = configured(LocalCluster(arguments.cluster).settings, api={"url": f"http://127.0.0.1:{PORTS.pick()}"})
    with (
        tempfile.TemporaryDirectory() as folder,
        deployed_views(servers, Path(folder), DECLARATIONS, partitions=DEFAULT_PARTITIONS) as views,
    ):
        file = f"{folder}/requests.parquet"
        duckdb.sql(REQUESTS, params={"sizes": arguments.sizes}).write_parquet(file)
        views.commands.run("import", "requests", file)
        views.catch_up()
        with views.serving_api() as client:
            for size in arguments.sizes:
                for name, select in ESTIMATES.items():
                    # The first turn prepares everything.
                    turns = range(arguments.repeats + 1)
                    times = [(measure_ms(client, select, size), measure_ms(client, MEAN, size)) for _ in turns]
                    print_ratio(f"{name}, {size:,} a day", times[1:], "ms")


if __name__ == "__main__":
    main()
