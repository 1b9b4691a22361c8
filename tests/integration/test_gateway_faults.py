"""Gateways lose no acknowledged events if they are killed or stopped, and tolerate 10,000 idle connections."""

import asyncio
import contextlib
import resource
import socket
import statistics
import time
import uuid
from collections.abc import AsyncIterator, Iterator
from typing import Any

import grpc
import httpx
import psutil
import pytest

from fluvial.deployment.provision.deployment import provision
from fluvial.schemas import ingest_pb2 as pb
from fluvial.schemas import ingest_pb2_grpc
from fluvial.settings import Settings
from fluvial.stream_apps.plan.loading import load_catalog
from support.gateway_ingest import NOW_MS
from support.gateway_process import GatewayProcess
from support.logged_sensors import READINGS as TOPIC
from support.logged_sensors import LoggedSensors

# ruff: noqa: ASYNC110 — the tests wait for events in other processes
pytestmark = pytest.mark.integration

EVENTS = f"/v1/topics/{TOPIC}/events"
IDLE = 10_000


def publish_request(batch: list[int], sensor: str = "s", now_ms: int = NOW_MS) -> Any:
    events = [
        pb.SensorReading(sensor_id=sensor, metric="t", event_time_ms=now_ms, value=1.0, unit=f"#{n}", sequence=n)
        for n in batch
    ]
    return pb.PublishRequest(topic=TOPIC, readings=pb.SensorReadings(events=events))


@pytest.fixture(scope="module")
def gateways(cluster_settings: Settings, tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[GatewayProcess]]:
    s = cluster_settings
    provision(s.kafka, s.registry, s.cassandra, s.worker.group, load_catalog(s))
    folders = [tmp_path_factory.mktemp("gateway") for _ in range(2)]
    # A gateway that stops only because this limit is reached exceeds the test's timeout.
    overrides = {"FLUVIAL_GATEWAY__AUTH": "none", "FLUVIAL_GATEWAY__DRAIN_SECONDS": "500"}
    processes = [GatewayProcess(s, f, **overrides) for f in folders]
    for p in processes:
        p.start()
    yield processes
    for p in processes:
        p.close()


def accepted(gateway: GatewayProcess) -> float:
    lines = httpx.get(f"{gateway.http_url}/metrics", timeout=60).text.splitlines()
    return sum(float(line.split()[-1]) for line in lines if 'outcome="accepted"' in line)


@pytest.mark.extended
async def test_client_balances_over_two_gateways_and_loses_nothing_when_one_is_killed(
    gateways: list[GatewayProcess], cluster_settings: Settings
) -> None:
    sensor, log = f"robin-{uuid.uuid4().hex[:12]}", LoggedSensors(cluster_settings)
    target = "ipv4:" + ",".join(p.grpc_target for p in gateways)
    options = [("grpc.service_config", '{"loadBalancingConfig": [{"round_robin": {}}]}')]
    acknowledged: set[int] = set()
    async with grpc.aio.insecure_channel(target, options=options) as channel:
        stub = ingest_pb2_grpc.IngestStub(channel)

        async def publish(n: int) -> None:
            async with asyncio.timeout(60):
                while True:
                    try:
                        response = await stub.Publish(
                            publish_request([n], sensor, time.time_ns() // 1_000_000), timeout=10, wait_for_ready=True
                        )
                    except grpc.aio.AioRpcError as e:
                        if e.code() not in (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.DEADLINE_EXCEEDED):
                            raise
                        await asyncio.sleep(0.05)
                    else:
                        assert response.accepted == 1
                        acknowledged.add(n)
                        return

        await publish(0)
        async with asyncio.timeout(120):
            while not all(accepted(p) for p in gateways):  # both are connected
                await publish(0)
        before = [accepted(p) for p in gateways]
        for n in range(1, 101):
            await publish(n)
        shares = [accepted(p) - b for p, b in zip(gateways, before, strict=True)]
        assert sum(shares) == 100
        assert min(shares) >= 40
        running = [asyncio.create_task(publish(n)) for n in range(101, 401)]
        while len(acknowledged) < 150:
            await asyncio.sleep(0.001)
        await asyncio.to_thread(gateways[0].kill)
        await asyncio.gather(*running)
    assert acknowledged == set(range(401))
    assert acknowledged <= {e["sequence"] for e in log.events(sensor)}


@pytest.mark.trial
async def test_ten_thousand_idle_connections_do_not_affect_requests(gateways: list[GatewayProcess]) -> None:
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if hard != resource.RLIM_INFINITY and hard < IDLE + 1_000:
        pytest.skip(f"the limit of open files is {hard}")
    gateway = gateways[1]
    assert gateway.process is not None
    process = psutil.Process(gateway.process.pid)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, IDLE + 1_000), hard))
    before = process.memory_info().rss
    with contextlib.ExitStack() as sockets:
        for target in (gateway.http_url.removeprefix("http://"), gateway.grpc_target):
            host, _, port = target.rpartition(":")
            for _ in range(IDLE // 2):
                sockets.enter_context(socket.create_connection((host, int(port)), 60))
        growth = process.memory_info().rss - before
        latency = await _median_latency(gateway)
    print(f"{IDLE:,} idle connections: {growth >> 20} MiB, median latency {latency * 1000:.0f} ms")
    resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
    assert growth < 300 << 20
    assert latency < 2.0
    assert gateway.ready()


async def _median_latency(gateway: GatewayProcess) -> float:
    """Return the median latency of 50 requests in seconds. The maximum depends on the machine's other load."""
    seconds = []
    now_ms = time.time_ns() // 1_000_000
    async with httpx.AsyncClient(timeout=60) as http:
        for n in range(50):
            begin = time.monotonic()
            event = {"sensor_id": "idle", "metric": "t", "event_time": now_ms, "value": float(n)}
            assert (await http.post(f"{gateway.http_url}{EVENTS}", json=event)).status_code == 200
            seconds.append(time.monotonic() - begin)
    return statistics.median(seconds)


@pytest.mark.extended
async def test_stopping_gateway_responds_to_accepted_batches_and_exits(
    gateways: list[GatewayProcess], cluster_settings: Settings
) -> None:
    """Stop it during an endless stream, with an idle connection and a request whose body is missing."""
    gateway, sensor = gateways[1], f"stop-{uuid.uuid4().hex[:12]}"
    log, now_ms = LoggedSensors(cluster_settings), time.time_ns() // 1_000_000
    acknowledged_numbers: list[int] = []

    async def requests() -> AsyncIterator[Any]:
        n = 0
        while True:
            yield publish_request([n], sensor, now_ms)
            n += 1
            await asyncio.sleep(0.002)

    async with grpc.aio.insecure_channel(gateway.grpc_target) as channel, httpx.AsyncClient(timeout=60) as http:
        assert (await http.get(f"{gateway.http_url}/healthz")).status_code == 200
        host, _, port = gateway.http_url.removeprefix("http://").rpartition(":")
        _, writer = await asyncio.open_connection(host, int(port))
        with contextlib.closing(writer):
            writer.write(f"POST {EVENTS} HTTP/1.1\r\nHost: localhost\r\nContent-Length: 100\r\n\r\n".encode())
            call = ingest_pb2_grpc.IngestStub(channel).Stream(requests())
            stopping: asyncio.Task[int] | None = None
            try:
                async for response in call:
                    if response.status == pb.PublishResponse.OK:
                        acknowledged_numbers.append(len(acknowledged_numbers))
                    if len(acknowledged_numbers) == 100 and stopping is None:
                        stopping = asyncio.create_task(asyncio.to_thread(gateway.terminate))
                assert await call.code() == grpc.StatusCode.OK
            except grpc.aio.AioRpcError as e:
                # gRPC's client raises this if the stream ends regularly while the next batch is being sent.
                if not any(sent in str(e.debug_error_string()) for sent in ("SendMessageOperation", "sendmsg: ")):
                    raise
        assert stopping is not None
        assert await stopping == 0
    assert set(acknowledged_numbers) <= {e["sequence"] for e in log.events(sensor)}
    await asyncio.to_thread(gateway.start)
