"""Throughput of the gateway: its process has one core, the client the other, Kafka uses both.

Batches have 500 readings and are acknowledged with acks=all. The baseline is the obvious implementation: a route that
validates each event with pydantic and calls `produce` for it.
"""

import asyncio
import io
import json
import os
import resource
import subprocess
import sys
import time
import uuid
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from pathlib import Path

import aiohttp
import fastavro
import grpc
import httpx
from confluent_kafka.admin import AdminClient, NewTopic
from imports import Measured
from measured_gateway import EVENT, GRPC_PORT, HTTP_PORT, SCHEMA_ID
from releases import THIS_RELEASE

from fluvial.base.formats.avro.schema import load_schema
from fluvial.base.transport.connection import librdkafka_config
from fluvial.schemas import ingest_pb2 as pb
from fluvial.schemas import ingest_pb2_grpc
from fluvial.settings import Settings

BATCH = 500
PARTITIONS = 4
CONCURRENCY = 32
WARM_UP_BATCHES = 60
BATCHES = {"avro": 2_000, "typed": 800, "ndjson": 1_000, "baseline": 60}
HERE = Path(__file__).resolve().parent

Send = Callable[[int], Awaitable[list[float]]]


def measure_avro(settings: Settings, python: str = sys.executable) -> Measured:
    """gRPC, batches of Avro data."""
    return asyncio.run(_measure(settings, "avro", python))


def measure_typed(settings: Settings, python: str = sys.executable) -> Measured:
    """gRPC, typed messages."""
    return asyncio.run(_measure(settings, "typed", python))


def measure_ndjson(settings: Settings, python: str = sys.executable) -> Measured:
    """HTTP, NDJSON."""
    return asyncio.run(_measure(settings, "ndjson", python))


def measure_baseline(settings: Settings) -> Measured:
    """HTTP, one produce per event."""
    return asyncio.run(_measure(settings, "baseline", sys.executable))


async def _measure(settings: Settings, kind: str, python: str) -> Measured:
    """``python`` is the interpreter of the measured release."""
    topic = f"bench-gateway-{uuid.uuid4().hex[:8]}"
    admin = AdminClient(librdkafka_config(settings.kafka))
    admin.create_topics([NewTopic(topic, PARTITIONS, 1)])[topic].result()
    cores = sorted(os.sched_getaffinity(0))
    os.sched_setaffinity(0, {cores[-1]})
    server = _start_server(python, settings, topic, kind, cores[0])
    try:
        await _wait_until_ready(server)
        async with _sender(kind, topic) as send:
            await send(WARM_UP_BATCHES)
            cpu, started = _cpu_seconds(server.pid), time.perf_counter()
            await send(BATCHES[kind])
            seconds, cpu_seconds = time.perf_counter() - started, _cpu_seconds(server.pid) - cpu
            half = BATCHES[kind] / seconds / 2
            latencies = await _paced(send, half)
        peak = _peak_mb(server.pid)
    finally:
        server.terminate()
        server.wait(30)
        os.sched_setaffinity(0, set(cores))
        admin.delete_topics([topic])[topic].result()
    p99_ms = 1000 * latencies[int(0.99 * (len(latencies) - 1))]
    note = f"batches of {BATCH}; p99 of an acknowledgement at half of that: {p99_ms:.0f} ms"
    return Measured(f"gateway-{kind}", BATCHES[kind] * BATCH, seconds, cpu_seconds, peak, note)


def _start_server(python: str, settings: Settings, topic: str, kind: str, core: int) -> subprocess.Popen[bytes]:
    script = str(HERE / "measured_gateway.py")
    command = [python, script, settings.model_dump_json(exclude_defaults=True), topic, kind, str(core)]
    return subprocess.Popen(command, stdout=subprocess.DEVNULL, env=THIS_RELEASE.environment(Settings()))


@asynccontextmanager
async def _sender(kind: str, topic: str) -> AsyncIterator[Send]:
    """Yield a function that sends n batches concurrently and returns the latency of each in seconds."""
    if kind in ("avro", "typed"):
        async with grpc.aio.insecure_channel(f"127.0.0.1:{GRPC_PORT}") as channel:
            stub, request = ingest_pb2_grpc.IngestStub(channel), _request(kind, topic)

            async def call() -> None:
                response = await stub.Publish(request)
                assert response.accepted == BATCH, response

            yield _concurrently(call)
        return
    # httpx takes more CPU time per request than the gateway.
    async with aiohttp.ClientSession() as http:
        body = "".join(json.dumps(e) + "\n" for e in _readings()).encode()
        url, headers = (
            f"http://127.0.0.1:{HTTP_PORT}/v1/topics/{topic}/events",
            {"Content-Type": "application/x-ndjson"},
        )

        async def post() -> None:
            async with http.post(url, data=body, headers=headers) as response:
                result = await response.json()
            assert result["accepted"] == BATCH, result

        yield _concurrently(post)


def _concurrently(call: Callable[[], Awaitable[None]]) -> Send:
    async def send(batches: int) -> list[float]:
        remaining, latencies = batches, []

        async def worker() -> None:
            nonlocal remaining
            while remaining > 0:
                remaining -= 1
                started = time.perf_counter()
                await call()
                latencies.append(time.perf_counter() - started)

        await asyncio.gather(*(worker() for _ in range(CONCURRENCY)))
        return latencies

    return send


async def _paced(send: Send, batches_per_second: float, seconds: float = 5.0) -> list[float]:
    """Send at a fixed rate, and return the sorted latencies."""
    tasks = []
    for _ in range(max(20, int(batches_per_second * seconds))):
        tasks.append(asyncio.create_task(send(1)))
        await asyncio.sleep(1 / batches_per_second)
    return sorted(x for latencies in await asyncio.gather(*tasks) for x in latencies)


def _readings() -> list[dict[str, object]]:
    now_ms = time.time_ns() // 1_000_000
    return [
        {
            "sensor_id": f"sensor-{i:04}", "site": "bench", "metric": "temperature", "event_time": now_ms - i,
            "value": i / 7, "sequence": i,
        }
        for i in range(BATCH)
    ]  # fmt: skip


def _request(kind: str, topic: str) -> pb.PublishRequest:
    if kind == "typed":
        typed = [
            pb.SensorReading(**{"event_time_ms" if k == "event_time" else k: v for k, v in e.items()})  # type: ignore[arg-type]
            for e in _readings()
        ]
        return pb.PublishRequest(topic=topic, readings=pb.SensorReadings(events=typed))
    schema = fastavro.parse_schema(load_schema(EVENT))
    events = []
    for e in _readings():
        out = io.BytesIO()
        fastavro.schemaless_writer(out, schema, {"unit": None, **e})
        events.append(out.getvalue())
    return pb.PublishRequest(topic=topic, avro=pb.AvroEvents(schema_id=SCHEMA_ID, events=events))


async def _wait_until_ready(server: subprocess.Popen[bytes]) -> None:
    deadline = time.monotonic() + 90
    async with httpx.AsyncClient() as http:
        while True:
            try:
                if (await http.get(f"http://127.0.0.1:{HTTP_PORT}/healthz")).status_code == 200:
                    return
            except httpx.HTTPError:
                assert server.poll() is None, "the gateway exited"
                assert time.monotonic() < deadline, "the gateway does not respond"
            await asyncio.sleep(0.05)


def _cpu_seconds(pid: int) -> float:
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def _peak_mb(pid: int) -> float:
    status = Path(f"/proc/{pid}/status").read_text()
    peak = next((line.split()[1] for line in status.splitlines() if line.startswith("VmHWM")), "0")
    return int(peak) / 1024 if int(peak) else resource.getrusage(resource.RUSAGE_CHILDREN).ru_maxrss / 1024
