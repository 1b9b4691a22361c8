"""A complete gateway without Kafka: when it ends, and how fast."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from dataclasses import dataclass, field
from typing import Any

import grpc
import httpx
import pytest
from grpc_health.v1 import health_pb2, health_pb2_grpc

from fluvial.base.transport.bulk import BulkPublisher
from fluvial.base.transport.deployment import DeploymentRecord
from fluvial.producers.kafka_clock import clock_from
from fluvial.services import gateway as service
from fluvial.settings import GatewaySettings, KafkaSettings, Settings
from fluvial.stream_apps.plan.graph import Catalog
from support.gateway_ingest import READINGS, event_validator, reading
from support.ports import PORTS
from support.transport import eventually


@dataclass
class Running:
    """A gateway in this process; set ``asked`` to stop it."""

    url: str
    grpc_target: str
    task: "asyncio.Task[None]"
    asked: asyncio.Event
    publishers: list[BulkPublisher] = field(default_factory=list)


@pytest.fixture
async def gateway(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Running]:
    asked, publishers = asyncio.Event(), []

    @contextmanager
    def asked_to_stop() -> Iterator[asyncio.Event]:
        yield asked

    class Known(BulkPublisher):
        def __init__(self, *arguments: Any, **options: Any) -> None:
            super().__init__(*arguments, **options)
            publishers.append(self)

    monkeypatch.setattr(service, "BulkPublisher", Known)
    monkeypatch.setattr(service, "stop_on_signal", asked_to_stop)
    monkeypatch.setattr(service, "event_validators", lambda *_: {READINGS: event_validator()})
    monkeypatch.setattr(service, "partition_counts", lambda *_: {READINGS: 1})
    monkeypatch.setattr(service, "read_revision", lambda _: (DeploymentRecord(), None))
    monkeypatch.setattr(service, "event_clock", lambda *_: clock_from(0))
    ours = GatewaySettings(
        auth="none", http_url=f"http://127.0.0.1:{PORTS.pick()}", grpc_target=f"127.0.0.1:{PORTS.pick()}",
        ack_timeout_seconds=0.5,
    )  # fmt: skip
    settings = Settings(gateway=ours, kafka=KafkaSettings(brokers="127.0.0.1:1"))
    task = asyncio.create_task(service.run_gateway(settings, Catalog(())))
    yield Running(ours.http_url, ours.grpc_target, task, asked, publishers)
    task.cancel()
    with contextlib.suppress(asyncio.CancelledError, service.GatewayError):
        await task


@asynccontextmanager
async def client(gateway: Running) -> AsyncIterator[httpx.AsyncClient]:
    async with httpx.AsyncClient(base_url=gateway.url, timeout=60) as http:
        for _ in range(600):
            with contextlib.suppress(httpx.ConnectError):
                if gateway.task.done() or (await http.get("/readyz")).status_code == 200:
                    break
            await asyncio.sleep(0.1)
        yield http


@pytest.mark.slow
async def test_gateway_stops_promptly_while_kafka_is_unavailable(gateway: Running) -> None:
    async with client(gateway) as http:
        waiting = asyncio.create_task(
            http.post(f"/v1/topics/{READINGS}/events", json=reading(event_time=1_700_000_000_000))
        )
        await eventually(lambda: gateway.publishers[0].in_flight == 1)
        gateway.asked.set()
        assert (await waiting).status_code == 503
        async with asyncio.timeout(60):  # the publisher itself would try for 120 s
            await gateway.task


async def test_gateway_ends_when_its_producer_has_failed(gateway: Running) -> None:
    async with client(gateway):
        gateway.publishers[0]._producer.stop("out of order")
        with pytest.raises(service.GatewayError, match="for good: out of order"):
            async with asyncio.timeout(60):
                await gateway.task


async def test_both_protocols_reject_a_proxy_if_there_are_no_keys(gateway: Running) -> None:
    forwarded = (("x-forwarded-for", "192.0.2.1"),)
    request = health_pb2.HealthCheckRequest()
    async with client(gateway) as http, grpc.aio.insecure_channel(gateway.grpc_target) as channel:
        answer = await http.get("/healthz", headers=dict(forwarded))
        assert (answer.status_code, answer.json()["type"]) == (403, "urn:fluvial:problem:forwarded")
        health = health_pb2_grpc.HealthStub(channel)
        assert (await health.Check(request)).status == health_pb2.HealthCheckResponse.SERVING
        with pytest.raises(grpc.aio.AioRpcError) as refused:
            await health.Check(request, metadata=forwarded)
    assert refused.value.code() == grpc.StatusCode.PERMISSION_DENIED
    assert "auth = keys" in (refused.value.details() or "")
    gateway.asked.set()
    async with asyncio.timeout(60):
        await gateway.task
