"""What it costs to scan a large view, and to search its keys."""

import argparse
import statistics
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import duckdb
import httpx
import processes
from bench import change_settings
from deployments import Deployment
from releases import ROOT, THIS_RELEASE, Release, other_release
from ways_in import deploy, is_ready, print_ratio

from fluvial.base.web.keys import KeyFile
from fluvial.operations.cluster import LocalCluster

sys.path.insert(0, str(Path(__file__).parents[1]))

from support.ports import PORTS
from support.waiting import until

# Each rider has one ride in each file, so at first the table and the view have the same number of rows.
RIDES = """
SELECT 'r' || i AS rider, 'station ' || hash(i, $seed) % 2000 AS station, (hash(i, 1) % 5000 / 100)::DECIMAL(10, 2) AS fare,
    TIMESTAMPTZ '2026-03-01 00:00:00Z' + to_microseconds((i * 100003 + $seed)::BIGINT) AS started
FROM range($rows) AS numbers(i)
"""
GROUP_BY = "SELECT station, count(*), sum(fare), max(started) FROM {} GROUP BY station"
EXPORT = "FROM {}"
TABLE, VIEW = "rides", "riders"
TAIL_ROWS = 20_000
SEARCHES = 50


@dataclass(frozen=True, slots=True)
class Api:
    """A running API, a client with a key, and the processes of Kafka and Cassandra."""

    service: processes.Service
    client: httpx.Client
    server_ids: tuple[int, ...]

    def measure(self, request: Callable[[], object], count: int = 1) -> float:
        """Return the CPU seconds of the API, its sandboxes and the servers for each of some requests."""
        before = self._read_cpu_seconds()
        for _ in range(count):
            request()
        return (self._read_cpu_seconds() - before) / count

    def run_sql(self, statement: str) -> bytes:
        """Return a result as CSV."""
        return self.client.post("/v1/sql", json={"sql": statement, "format": "csv"}).raise_for_status().content

    def measure_sql(self, statement: str) -> float:
        """Return the CPU seconds of a statement."""
        return self.measure(lambda: self.run_sql(statement))

    def search(self, prefix: str) -> int:
        """Return how many keys the first page has."""
        answer = self.client.get("/v1/series", params={"table": VIEW, "prefix": prefix}).raise_for_status()
        return len(answer.json()["series"])

    def _read_cpu_seconds(self) -> float:
        return self.service.cpu_seconds() + sum(map(processes.cpu_seconds, self.server_ids))


@contextmanager
def run_api(deployment: Deployment, key: str, server_ids: tuple[int, ...]) -> Iterator[Api]:
    """Yield `fluvial api` with its defaults."""
    url = httpx.URL(deployment.settings.api.url)
    headers = {"Authorization": f"Bearer {key}"}
    with deployment.start("api") as service, httpx.Client(base_url=url, headers=headers, timeout=600) as client:
        until(lambda: is_ready(service, url.port or 0), 300, "the API is ready")
        api = Api(service, client, server_ids)
        api.run_sql("SELECT 1")
        yield api


def import_rides(deployment: Deployment, rows: int, seed: int) -> processes.Usage:
    """Give the first riders a further ride, and wait until Cassandra has their rows."""
    path = deployment.log.parent / f"rides-{seed}.parquet"
    duckdb.sql(RIDES, params={"rows": rows, "seed": seed}).write_parquet(str(path))
    return deployment.run("import", TABLE, str(path), "--wait")


def compare_scans(api: Api, name: str, statement: str, repeats: int) -> None:
    """Print the cost of a statement over the view, against the table."""
    costs = [
        (api.measure_sql(statement.format(VIEW)), api.measure_sql(statement.format(TABLE))) for _ in range(repeats)
    ]
    print_ratio(name, costs, "CPU s")


def measure_searches(api: Api, rows: int, repeats: int) -> None:
    """Print the cost of prefixes that have the same number of keys in any view."""
    rare_prefix = f"r{rows // 20}"
    print(f"{'first search':<26}{api.measure(lambda: api.search(rare_prefix)):8.2f} CPU s", flush=True)
    for prefix in (rare_prefix, "r1"):
        start = time.monotonic()
        key_count = api.search(prefix)
        count = SEARCHES if time.monotonic() - start < 1 else 1
        costs = [1000 * api.measure(lambda prefix=prefix: api.search(prefix), count) for _ in range(repeats)]
        spread = f"{min(costs):.1f} to {max(costs):.1f}"
        print(f"{f'search, {key_count} keys':<26}{statistics.median(costs):8.1f} CPU ms ({spread})", flush=True)


def measure_size(release: Release, cluster: LocalCluster, rows: int, repeats: int) -> None:
    """Print all figures for a view with so many rows."""
    print(f"{rows:,} rows{release.suffix}", flush=True)
    servers = change_settings(cluster.settings, {"api": {"url": f"http://127.0.0.1:{PORTS.pick()}"}})
    server_ids = list_server_ids(cluster)
    with deploy(release, servers, "scans.sql") as deployment:
        folder = deployment.log.parent
        key = KeyFile(folder / deployment.settings.api.keys_file).add("analyst", (), tables=(VIEW, f"table:{TABLE}"))
        usage = import_rides(deployment, rows, 0)
        print(f"{'import --wait':<26}{usage.cpu_seconds:8.2f} CPU s of the command", flush=True)
        with run_api(deployment, key, server_ids) as api:
            compare_scans(api, "first GROUP BY", GROUP_BY, 1)
            results = [sorted(api.run_sql(GROUP_BY.format(name)).splitlines()[1:]) for name in (VIEW, TABLE)]
            assert results[0] == results[1], "the view differs from the table"
            compare_scans(api, "GROUP BY", GROUP_BY, repeats)
            measure_searches(api, rows, repeats)
            for name, pattern in (("saved rows", f"views/{VIEW}/*"), ("table", f"tables/{TABLE}/*/*")):
                size_bytes = sum(file.stat().st_size for file in folder.glob(f"storage/*/*/{pattern}.parquet"))
                print(f"{'files of the ' + name:<26}{size_bytes / rows:8.1f} bytes a row", flush=True)
            commands = [deployment.run("sql", GROUP_BY.format(name)).cpu_seconds for name in (VIEW, TABLE)]
            print_ratio("fluvial sql", [(commands[0], commands[1])], "CPU s of the command")
            exports = [
                deployment.run("sql", EXPORT.format(name), "--output", str(folder / f"{name}.parquet")).cpu_seconds
                for name in (VIEW, TABLE)
            ]
            print_ratio("export to Parquet", [(exports[0], exports[1])], "CPU s of the command")
            import_rides(deployment, TAIL_ROWS, 1)
            compare_scans(api, "first, after changes", GROUP_BY, 1)
            compare_scans(api, "with unsaved changes", GROUP_BY, repeats)
            print(f"{'peak memory':<26}{api.service.peak_mb():8.0f} MB", flush=True)


def list_server_ids(cluster: LocalCluster) -> tuple[int, ...]:
    """Return the process ids of Kafka and Cassandra."""
    return tuple(server.pid for server in cluster.status() if server.pid and server.name != "registry")


def main() -> None:
    """Print the figures of this checkout, and of any other."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--cluster", type=Path, required=True, metavar="FOLDER", help="the .fluvial of `fluvial up`")
    parser.add_argument("--against", metavar="PATH", help="another checkout with .venv/, or a git revision")
    parser.add_argument("--rows", default="300000,3000000", metavar="N,N")
    parser.add_argument("--repeats", type=int, default=5, metavar="N")
    arguments = parser.parse_args()
    releases = [THIS_RELEASE]
    if arguments.against:
        releases.append(other_release(arguments.against, ROOT / "build", print))
    for rows in map(int, arguments.rows.split(",")):
        for release in releases:
            measure_size(release, LocalCluster(arguments.cluster), rows, arguments.repeats)


if __name__ == "__main__":
    main()
