"""What it costs to get events into SQL tables: single requests, fleets of devices, column types, and imports."""

import argparse
import asyncio
import io
import json
import os
import resource
import statistics
import sys
import tempfile
import time
import uuid
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import AsyncExitStack, contextmanager
from dataclasses import dataclass
from datetime import date
from decimal import Decimal
from pathlib import Path

import device_load
import duckdb
import fastavro
import grpc
import httpx
import load
import processes
from bench import change_settings
from deployments import Deployment, empty_servers
from device_load import Answers, HttpDevice, MqttDevice, connect_devices, format_publish, format_request
from edit_loop import separate_settings
from grpc_health.v1 import health_pb2, health_pb2_grpc
from releases import ROOT, THIS_RELEASE, Release, other_release

from fluvial.base.web.keys import KeyFile
from fluvial.operations.cluster import LocalCluster
from fluvial.schemas import ingest_pb2, ingest_pb2_grpc
from fluvial.settings import Settings

sys.path.insert(0, str(Path(__file__).parents[1]))

from support.mosquitto import Mosquitto
from support.ports import PORTS
from support.waiting import until

HERE = Path(__file__).resolve().parent
CONNECTIONS = 200
REQUESTS = 20_000
LONE_REQUESTS, LONE_REQUESTS_PER_SECOND = 100, 10
DEVICES = 10_000
BATCH_ROWS, BATCHES = 1_000, 500
EVENTS_PATH = "/v1/topics/docks/events"
TRIP = "0f8fad5b-d9cb-469f-a165-70867728950e"
CLICKS = """
SELECT md5('click' || i)::UUID AS click, md5('visitor' || hash(i) % ($rows // 20))::UUID AS visitor,
    TIMESTAMPTZ '2026-03-01 00:00:00Z' + to_milliseconds(i * 100) AS clicked, (hash(i, 1) % 5000)::INTEGER AS product,
    ['view', 'view', 'view', 'cart', 'buy'][(1 + hash(i, 2) % 5)::INTEGER] AS action,
    (hash(i, 3) % 10000 / 100)::DECIMAL(10, 2) AS price
FROM range($rows) AS numbers(i)
"""


@dataclass(frozen=True, slots=True)
class Options:
    """The sizes of a run."""

    repeats: int
    fleet_seconds: int
    clicks: int


@dataclass(frozen=True, slots=True)
class Gateway:
    """A running gateway, and an API key for all of its tables."""

    deployment: Deployment
    service: processes.Service
    port: int
    key: str

    async def measure(self, send: Awaitable[Answers]) -> tuple[float, Answers]:
        """Return the CPU time for each request in µs, and the answers. Exit unless all were accepted."""
        before = self.service.cpu_seconds()
        answers = await send
        if answers.statuses != {200: answers.sent}:
            sys.exit(f"of {answers.sent} requests, the statuses are {dict(answers.statuses)}")
        return (self.service.cpu_seconds() - before) / answers.sent * 1e6, answers

    def count_records(self) -> int:
        """Return the records in the topic of the devices."""
        kafka = self.deployment.settings.kafka
        return load.records_in(kafka, kafka.topic("docks"))


@contextmanager
def deploy(release: Release, servers: Settings, sql_file: str) -> Iterator[Deployment]:
    """Yield a deployment in a folder of its own, and delete it afterwards."""
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        (folder / "views.sql").write_text((HERE / sql_file).read_text())
        settings = separate_settings(servers, f"ways_in_{uuid.uuid4().hex[:8]}", folder)
        deployment = Deployment(settings, release, folder / "fluvial.log")
        try:
            deployment.run("init")
            yield deployment
        finally:
            empty_servers(settings, {})


@contextmanager
def run_gateway(release: Release, servers: Settings, **options: str) -> Iterator[Gateway]:
    """Yield `fluvial gateway` with the default limits. All of its threads share one core."""
    port = PORTS.pick()
    addresses = {"http_url": f"http://127.0.0.1:{port}", "grpc_target": f"127.0.0.1:{PORTS.pick()}"}
    with deploy(release, change_settings(servers, {"gateway": addresses | options}), "ways_in.sql") as deployment:
        keys = KeyFile(deployment.log.parent / deployment.settings.gateway.keys_file)
        key = keys.add("devices", ("docks", "plain_rows", "typed_rows"))
        cores = os.sched_getaffinity(0)
        os.sched_setaffinity(0, {min(cores)})
        with deployment.start("gateway") as service:
            os.sched_setaffinity(0, {max(cores)})
            try:
                until(lambda: is_ready(service, port), 300, "the gateway is ready")
                yield Gateway(deployment, service, port, key)
            finally:
                os.sched_setaffinity(0, cores)


def is_ready(service: processes.Service, port: int) -> bool:
    """Return whether a gateway takes events."""
    service.require_running()
    try:
        return httpx.get(f"http://127.0.0.1:{port}/readyz").is_success
    except httpx.TransportError:
        return False


def format_event(number: int) -> bytes:
    """Return what one of the devices sends now."""
    return (
        f'{{"station": "s{number % DEVICES}", "event_time": {time.time_ns() // 1_000_000}, "bikes": {number % 30}, '
        f'"battery": {number % 997 / 10}, "is_locked": true, "fare": {number % 50}.{number % 100:02}, '
        f'"trip": "{TRIP}", "serviced": "2026-03-01", "note": "all docks work"}}'
    ).encode()


def print_ratio(name: str, costs: list[tuple[float, float]], unit: str) -> None:
    """Print the medians of some pairs of a cost and its floor."""
    cost, floor = (statistics.median(column) for column in zip(*costs, strict=True))
    ratios = [cost / floor for cost, floor in costs]
    spread = f"{min(ratios):.2f} to {max(ratios):.2f}"
    print(f"{name:<26}{cost:8.2f} against {floor:.2f} {unit}: {statistics.median(ratios):.2f} × ({spread})", flush=True)


async def measure_http(release: Release, servers: Settings, options: Options) -> None:
    """One event in each request, against /healthz."""
    with run_gateway(release, servers) as gateway:
        async with connect_devices(HttpDevice, gateway.port, CONNECTIONS) as devices:

            async def measure(format_message: Callable[[int], bytes]) -> float:
                return (await gateway.measure(device_load.send_back_to_back(devices, REQUESTS, format_message)))[0]

            health = format_request("/healthz", gateway.key)
            costs = [
                (
                    await measure(lambda number: format_request(EVENTS_PATH, gateway.key, format_event(number))),
                    await measure(lambda _: health),
                )
                for _ in range(options.repeats)
            ]
        assert gateway.count_records() == options.repeats * REQUESTS
    print_ratio(f"http{release.suffix}", costs, "µs")


async def measure_grpc(release: Release, servers: Settings, options: Options) -> None:
    """One Avro event in each call, against the health check."""
    with run_gateway(release, servers) as gateway:
        settings = gateway.deployment.settings
        request = build_publish_request(settings)
        metadata = (("authorization", f"Bearer {gateway.key}"),)
        async with AsyncExitStack() as stack:
            own_connection = (("grpc.use_local_subchannel_pool", 1),)
            channels = [
                await stack.enter_async_context(grpc.aio.insecure_channel(settings.gateway.grpc_target, own_connection))
                for _ in range(CONNECTIONS)
            ]

            async def publish(channel: grpc.aio.Channel) -> None:
                stub = ingest_pb2_grpc.IngestStub(channel)
                for _ in range(REQUESTS // CONNECTIONS):
                    assert (await stub.Publish(request, metadata=metadata)).accepted == 1

            async def check_health(channel: grpc.aio.Channel) -> None:
                stub = health_pb2_grpc.HealthStub(channel)
                for _ in range(REQUESTS // CONNECTIONS):
                    await stub.Check(health_pb2.HealthCheckRequest(), metadata=metadata)

            async def measure(call: Callable[[grpc.aio.Channel], Awaitable[None]]) -> float:
                before = gateway.service.cpu_seconds()
                await asyncio.gather(*map(call, channels))
                return (gateway.service.cpu_seconds() - before) / REQUESTS * 1e6

            await measure(check_health)
            costs = [(await measure(publish), await measure(check_health)) for _ in range(options.repeats)]
        assert gateway.count_records() == options.repeats * REQUESTS
    print_ratio(f"grpc{release.suffix}", costs, "µs")


def build_publish_request(settings: Settings) -> ingest_pb2.PublishRequest:
    """Return a call with one event in the registered schema."""
    subject = httpx.get(
        f"{settings.registry.url}/subjects/{settings.kafka.topic('docks')}-value/versions/latest"
    ).json()
    event = json.loads(format_event(1)) | {"fare": Decimal("1.01"), "serviced": date(2026, 3, 1)}
    encoded = io.BytesIO()
    fastavro.schemaless_writer(encoded, json.loads(subject["schema"]), event)
    events = ingest_pb2.AvroEvents(schema_id=subject["id"], events=[encoded.getvalue()])
    return ingest_pb2.PublishRequest(topic="docks", avro=events)


async def measure_lone(release: Release, servers: Settings, options: Options) -> None:
    """The time until the answer, on an idle gateway."""
    with run_gateway(release, servers) as gateway:

        def format_message(number: int) -> bytes:
            return format_request(EVENTS_PATH, gateway.key, format_event(number))

        async with connect_devices(HttpDevice, gateway.port, 1) as devices:
            await device_load.send_back_to_back(devices, LONE_REQUESTS, format_message)
            sending = device_load.send_at_rate(devices, LONE_REQUESTS, LONE_REQUESTS_PER_SECOND, format_message)
            _, lone = await gateway.measure(sending)
            _, repeated = await gateway.measure(device_load.send_back_to_back(devices, LONE_REQUESTS, format_message))
    print(
        f"{'lone' + release.suffix:<26}{1000 * statistics.median(lone.seconds):8.2f} ms; "
        f"one request after another: {1000 * statistics.mean(repeated.seconds):.2f} ms",
        flush=True,
    )


async def measure_http_fleet(release: Release, servers: Settings, options: Options) -> None:
    """Devices that keep their connections, and send once in five seconds."""
    with run_gateway(release, servers) as gateway:

        def format_message(number: int) -> bytes:
            return format_request(EVENTS_PATH, gateway.key, format_event(number))

        async with connect_devices(HttpDevice, gateway.port, DEVICES) as devices:
            await run_fleet(f"http-fleet{release.suffix}", gateway, devices, DEVICES // 5, format_message, options)
            assert is_ready(gateway.service, gateway.port), "there is no room for a probe"


async def measure_mqtt_fleet(release: Release, servers: Settings, options: Options) -> None:
    """Devices that each have a connection to Mosquitto, and send once a second."""

    def format_message(number: int) -> bytes:
        return format_publish(f"docks/s{number % DEVICES}", format_event(number), number)

    with tempfile.TemporaryDirectory() as folder:
        broker = Mosquitto(Path(folder), saved_after=10**9)
        broker.start()
        try:
            with run_gateway(release, servers, mqtt_url=broker.url, mqtt_routes="docks/{station}=docks") as gateway:
                async with connect_devices(MqttDevice, broker.port, DEVICES) as devices:
                    await run_fleet(f"mqtt-fleet{release.suffix}", gateway, devices, DEVICES, format_message, options)
        finally:
            broker.stop()


async def run_fleet(
    name: str,
    gateway: Gateway,
    devices: list[device_load.Device],
    per_second: int,
    format_message: Callable[[int], bytes],
    options: Options,
) -> None:
    """Print what a steady rate costs. Exit unless Kafka has each event once."""
    total = per_second * options.fleet_seconds
    start, cpu_before = time.perf_counter(), gateway.service.cpu_seconds()
    _, answers = await gateway.measure(device_load.send_at_rate(devices, total, per_second, format_message))
    until(lambda: gateway.count_records() >= total, 600, "Kafka has all events")
    seconds = time.perf_counter() - start
    if (stored := gateway.count_records()) != total:
        sys.exit(f"Kafka has {stored} of {total} events")
    print(
        f"{name:<26}{total:,} events in Kafka after {seconds:.1f} s; "
        f"{(gateway.service.cpu_seconds() - cpu_before) / seconds:.2f} cores, {gateway.service.peak_mb():.0f} MB; "
        f"99 % answered within {1000 * statistics.quantiles(answers.seconds, n=100)[-1]:.0f} ms",
        flush=True,
    )


def format_row(table: str, number: int) -> str:
    """Return a row of `plain_rows` or `typed_rows`."""
    price = f"{number * 37 % 1000}.{number % 100:02}"
    due = f"2026-04-{1 + number % 28:02}"
    buyer = f'"{uuid.UUID(int=number * 0x9E3779B97F4A7C15F39CC0605CEDC835 % 2**128)}"'
    if table == "plain_rows":
        due, buyer = f"{due}T00:00:00Z", f"{number}.5"
    sold = f"2026-03-01T10:{number % 60:02}:00Z"
    return f'{{"shop": "s{number % 50}", "sold": "{sold}", "price": {price}, "due": "{due}", "buyer": {buyer}}}'


async def measure_types(release: Release, servers: Settings, options: Options) -> None:
    """Batches with decimals, dates and UUIDs, against those with doubles and timestamps."""
    layouts: Mapping[str, Callable[[list[str]], str]] = {
        "application/x-ndjson": "\n".join,
        "application/json": lambda rows: f"[{','.join(rows)}]",
    }
    with run_gateway(release, servers) as gateway:
        async with connect_devices(HttpDevice, gateway.port, 8) as devices:

            async def measure(table: str, content_type: str) -> float:
                rows = [format_row(table, number) for number in range(BATCH_ROWS)]
                body = layouts[content_type](rows).encode()
                request = format_request(f"/v1/topics/{table}/events", gateway.key, body, content_type)
                cost, _ = await gateway.measure(device_load.send_back_to_back(devices, BATCHES, lambda _: request))
                return cost / BATCH_ROWS

            for kind in layouts:
                costs = [
                    (await measure("typed_rows", kind), await measure("plain_rows", kind))
                    for _ in range(options.repeats)
                ]
                print_ratio(f"types, {kind.partition('/')[2]}{release.suffix}", costs, "µs")
        kafka = gateway.deployment.settings.kafka
        for table in ("typed_rows", "plain_rows"):
            assert load.records_in(kafka, kafka.topic(table)) == len(layouts) * options.repeats * BATCHES * BATCH_ROWS


async def measure_import(release: Release, servers: Settings, options: Options) -> None:
    """The import of a Parquet file with UUIDs, against the backfill of its events into Cassandra."""
    with deploy(release, servers, "shop.sql") as deployment:
        path = deployment.log.parent / "clicks.parquet"
        duckdb.sql(CLICKS, params={"rows": options.clicks}).write_parquet(str(path))
        imported = deployment.run("import", "clicks", str(path))
        kafka = deployment.settings.kafka
        assert load.records_in(kafka, kafka.topic("clicks")) >= options.clicks
        computed = deployment.run("run", "--until-caught-up")
    print_ratio(f"import{release.suffix}", [(imported.cpu_seconds, computed.cpu_seconds)], "CPU s")
    print_ratio("", [(imported.seconds, computed.seconds)], "s")


CASES = {
    "http": measure_http,
    "grpc": measure_grpc,
    "lone": measure_lone,
    "types": measure_types,
    "import": measure_import,
    "http-fleet": measure_http_fleet,
    "mqtt-fleet": measure_mqtt_fleet,
}


def main() -> None:
    """Print the figures of this checkout, and of any other."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--cluster", type=Path, required=True, metavar="FOLDER", help="the .fluvial of `fluvial up`")
    parser.add_argument("--against", metavar="PATH", help="another checkout with .venv/, or a git revision")
    parser.add_argument("--only", default=",".join(CASES), metavar="NAME,NAME")
    parser.add_argument("--repeats", type=int, default=5, metavar="N")
    parser.add_argument("--fleet-seconds", type=int, default=300, metavar="N")
    parser.add_argument("--clicks", type=int, default=10_000_000, metavar="N")
    arguments = parser.parse_args()
    _, most_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (min(most_files, 2**20), most_files))
    servers = LocalCluster(arguments.cluster).settings
    releases = [THIS_RELEASE]
    if arguments.against:
        releases.append(other_release(arguments.against, ROOT / "build", print))
    options = Options(arguments.repeats, arguments.fleet_seconds, arguments.clicks)
    for name in arguments.only.split(","):
        for release in releases:
            asyncio.run(CASES[name](release, servers, options))


if __name__ == "__main__":
    main()
