"""What it costs to read a view by key, and how much other readers delay that."""

import argparse
import asyncio
import json
import multiprocessing
import socket
import statistics
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from datetime import date
from itertools import count
from pathlib import Path

import device_load
import duckdb
import httpx
import processes
import pymysql
from bench import change_settings
from cassandra.cluster import Cluster, Session
from device_load import HttpDevice, connect_devices, format_request
from releases import ROOT, THIS_RELEASE, Release, other_release
from ways_in import deploy, is_ready, print_ratio

from fluvial import Fluvial
from fluvial.base.web.keys import KeyFile
from fluvial.operations.cluster import LocalCluster
from fluvial.settings import Settings

sys.path.insert(0, str(Path(__file__).parents[1]))

from support.ports import PORTS
from support.waiting import until

RIDERS = 300_000
STATIONS = 100
# A ride every 2 s, for a week. Its time has microseconds.
RIDES = f"""
SELECT 'r' || i AS rider, 's' || hash(i) % {STATIONS} AS station,
    TIMESTAMPTZ '2026-03-01 00:00:00Z' + to_microseconds(i * 2000001) AS ended,
    hash(i, 1) % 2000 / 100 AS km, (hash(i, 2) % 3000 / 100)::DECIMAL(8, 2) AS fare
FROM range({RIDERS}) AS numbers(i)
"""
MONTH = date(2026, 3, 1)
LOOKUPS_PER_SECOND = 100
SEARCH_SECONDS = 0.2
SCAN = "SELECT station, sum(paid), max(last_ride) FROM rider_total GROUP BY ALL"


@dataclass(frozen=True, slots=True)
class Options:
    """The sizes of a run."""

    repeats: int
    requests: int
    delay_seconds: int


@dataclass(frozen=True, slots=True)
class RunningApi:
    """`fluvial api` over filled views, with API keys for an application and for an analyst."""

    settings: Settings
    service: processes.Service
    port: int
    mysql_port: int
    key: str
    analyst_key: str

    def format_lookup(self, number: int) -> bytes:
        """Return the request for one row."""
        return format_request(f"/v1/query?table=rider_total&key={choose_rider(number)}", self.key)


def choose_rider(number: int) -> str:
    return f"r{number * 7919 % RIDERS}"


def choose_station(number: int) -> str:
    return f"s{10 + number % 10}"


def write_select(number: int) -> str:
    return f"SELECT * FROM rider_total WHERE rider = '{choose_rider(number)}'"


@contextmanager
def run_api(release: Release, servers: Settings) -> Iterator[RunningApi]:
    """Yield an API with the default limits."""
    port, mysql_port = PORTS.pick(), PORTS.pick()
    api = {"url": f"http://127.0.0.1:{port}", "mysql_url": f"mysql://127.0.0.1:{mysql_port}", "auth": "keys"}
    with deploy(release, change_settings(servers, {"api": api}), "key_lookups.sql") as deployment:
        folder = deployment.log.parent
        duckdb.sql(RIDES).write_parquet(str(folder / "rides.parquet"))
        deployment.run("import", "rides", str(folder / "rides.parquet"), "--wait")
        keys = KeyFile(folder / deployment.settings.api.keys_file)
        key, analyst_key = (keys.add(name, (), tables=("all-views",)) for name in ("application", "analyst"))
        with deployment.start("api") as service:
            until(lambda: is_ready(service, port), 300, "the API is ready")
            yield RunningApi(deployment.settings, service, port, mysql_port, key, analyst_key)


async def measure_costs(api: RunningApi, session: Session, options: Options, suffix: str) -> None:
    """Print the CPU time of requests that are sent one after another, against /healthz and the same read in the driver."""
    requests = options.requests

    def measure(read_cpu_seconds: Callable[[], float], send: Callable[[int], object]) -> float:
        before = read_cpu_seconds()
        for number in range(requests):
            send(number)
        return (read_cpu_seconds() - before) / requests * 1e6

    def measure_driver(cql: str, list_values: Callable[[int], tuple], rows: int) -> float:
        statement = session.prepare(cql)
        statement.fetch_size = None

        def read(number: int) -> None:
            assert len(session.execute(statement, list_values(number)).current_rows) == rows

        return measure(time.process_time, read)

    async def measure_http(format_message: Callable[[int], bytes]) -> float:
        before = api.service.cpu_seconds()
        answers = await device_load.send_back_to_back(clients, requests, format_message)
        assert answers.statuses == {200: requests}, answers.statuses
        return (api.service.cpu_seconds() - before) / requests * 1e6

    def format_latest(view: str) -> Callable[[int], bytes]:
        path = f"/v1/query?table={view}&order=newest&limit=100&key="
        return lambda number: format_request(path + choose_station(number), api.key)

    def format_sql(number: int) -> bytes:
        return format_request("/v1/sql", api.key, json.dumps({"sql": write_select(number)}).encode())

    async def measure_library(read: Callable[[int], object]) -> float:
        before = time.process_time()
        for number in range(requests):
            assert len(await read(number)) == 1
        return (time.process_time() - before) / requests * 1e6

    costs: dict[str, list[tuple[float, float]]] = {}
    mysql = pymysql.connect(host="127.0.0.1", port=api.mysql_port, user="application", password=api.key)
    async with connect_devices(HttpDevice, api.port, 1) as clients, Fluvial(settings=api.settings) as library:
        # The first turn prepares everything.
        for _ in range(options.repeats + 1):
            health = await measure_http(lambda _: format_request("/healthz", api.key))
            one_row = health + measure_driver(
                "SELECT rider, rides, km, paid, last_ride, station FROM rider_total WHERE rider = ?",
                lambda number: (choose_rider(number),),
                1,
            )
            hours = health + measure_driver(
                "SELECT station, hour, rides, paid, rider FROM station_hour WHERE station = ? AND month = ? LIMIT 100",
                lambda number: (choose_station(number), MONTH),
                100,
            )
            rides = health + measure_driver(
                "SELECT station, ended, rider, km, fare FROM station_rides WHERE station = ? LIMIT 100",
                lambda number: (choose_station(number),),
                100,
            )
            turn = {
                "one row": (await measure_http(api.format_lookup), one_row),
                "100 hours": (await measure_http(format_latest("station_hour")), hours),
                "100 rides": (await measure_http(format_latest("station_rides")), rides),
                "SQL": (await measure_http(format_sql), one_row),
                "MySQL": (measure(api.service.cpu_seconds, lambda number: mysql.query(write_select(number))), one_row),
            }
            if not suffix:
                turn["library"] = (
                    await measure_library(lambda n: library.query("rider_total", choose_rider(n))),
                    one_row,
                )
                turn["library, SQL"] = await measure_library(lambda n: library.sql(write_select(n))), one_row
            for name, pair in turn.items():
                costs.setdefault(name, []).append(pair)
    mysql.close()
    for name, pairs in costs.items():
        print_ratio(name + suffix, pairs[1:], "µs")


def scan(api: RunningApi) -> None:
    """Run one statement after another."""
    with open_client(api) as client:
        while True:
            client.post("/v1/sql", json={"sql": SCAN}).raise_for_status()


def export(api: RunningApi) -> None:
    """Download the whole view again and again."""
    with open_client(api) as client:
        while True:
            with client.stream("GET", "/v1/query?table=rider_total&format=csv") as response:
                for _ in response.raise_for_status().iter_raw():
                    pass


def search(api: RunningApi) -> None:
    """Search for keys as someone who types, and abandon each request."""
    for number in count():
        with socket.create_connection(("127.0.0.1", api.port)) as connection:
            connection.sendall(format_request(f"/v1/series?table=rider_total&prefix=r1234{number}", api.analyst_key))
            time.sleep(SEARCH_SECONDS)


def open_client(api: RunningApi) -> httpx.Client:
    headers = {"Authorization": f"Bearer {api.analyst_key}"}
    return httpx.Client(base_url=f"http://127.0.0.1:{api.port}", headers=headers, timeout=600)


@contextmanager
def disturbing(api: RunningApi) -> Iterator[None]:
    """Scan, export and search during a block, each in a process."""
    without_service = RunningApi(api.settings, None, api.port, api.mysql_port, api.key, api.analyst_key)
    context = multiprocessing.get_context("fork")
    readers = [context.Process(target=read, args=(without_service,)) for read in (scan, export, search)]
    with ExitStack() as stack:
        for reader in readers:
            reader.start()
            stack.callback(reader.join)
            stack.callback(reader.kill)
        yield
        assert all(reader.is_alive() for reader in readers), "a reader has failed"


async def measure_delays(api: RunningApi, options: Options, suffix: str) -> None:
    """Print the 99th percentile of lookups at a steady rate beside other readers, against an idle API."""

    async def measure() -> float:
        total = LOOKUPS_PER_SECOND * options.delay_seconds
        answers = await device_load.send_at_rate(clients, total, LOOKUPS_PER_SECOND, api.format_lookup)
        assert answers.statuses == {200: total}, answers.statuses
        return 1000 * statistics.quantiles(answers.seconds, n=100)[-1]

    delays = []
    async with connect_devices(HttpDevice, api.port, 20) as clients:
        for _ in range(options.repeats):
            idle = await measure()
            with disturbing(api):
                delays.append((await measure(), idle))
    print_ratio(f"99th percentile{suffix}", delays, "ms")


def main() -> None:
    """Print the figures of this checkout, and of any other."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--cluster", type=Path, required=True, metavar="FOLDER", help="the .fluvial of `fluvial up`")
    parser.add_argument("--against", metavar="PATH", help="another checkout with .venv/, or a git revision")
    parser.add_argument("--only", default="costs,delays", metavar="NAME,NAME")
    parser.add_argument("--repeats", type=int, default=3, metavar="N")
    parser.add_argument("--requests", type=int, default=2_000, metavar="N", help="of each kind in each turn")
    parser.add_argument("--delay-seconds", type=int, default=20, metavar="N")
    arguments = parser.parse_args()
    servers = LocalCluster(arguments.cluster).settings
    options = Options(arguments.repeats, arguments.requests, arguments.delay_seconds)
    releases = [THIS_RELEASE, *([other_release(arguments.against, ROOT / "build", print)] if arguments.against else [])]
    for release in releases:
        with run_api(release, servers) as api:
            cassandra = api.settings.cassandra
            if "costs" in arguments.only:
                with Cluster(cassandra.contact_points.split(","), cassandra.port) as cluster:
                    asyncio.run(measure_costs(api, cluster.connect(cassandra.keyspace), options, release.suffix))
            if "delays" in arguments.only:
                asyncio.run(measure_delays(api, options, release.suffix))


if __name__ == "__main__":
    main()
