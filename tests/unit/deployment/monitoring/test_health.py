"""The HTTP server for metrics and health checks."""

import asyncio
import socket
import threading

import httpx
import pytest
from prometheus_client.parser import text_string_to_metric_families

from fluvial.base.diagnostics import metrics
from fluvial.base.diagnostics.metrics import MetricFamily
from fluvial.deployment.monitoring.health import Heartbeat, MonitoringError, MonitoringServer, monitored
from fluvial.settings import WatchSettings
from support.metrics_port import get, scrape, undocumented_metrics, why


class Clock:
    now = 100.0

    def __call__(self) -> float:
        return self.now


def test_metrics_liveness_and_readiness() -> None:
    reasons: list[str] = []

    async def serve() -> None:
        ask = lambda: [MetricFamily(metrics.SINK_ROWS, {(): 7})]  # noqa: E731

        def other() -> list[MetricFamily]:
            return [MetricFamily(metrics.SINK_RECORDS, {("a",): 1}), MetricFamily(metrics.SINK_RECORDS, {("b",): 2})]

        settings = WatchSettings(port=0)
        async with monitored(settings, "sink", lambda: reasons[0] if reasons else None, ask, other) as server:
            assert server is not None
            port = server.port
            assert await asyncio.to_thread(get, port, "/healthz") == (200, '{"status": "alive"}\n')
            assert (await asyncio.to_thread(get, port, "/readyz"))[0] == 200
            found = await asyncio.to_thread(scrape, port)
            assert found.value("fluvial_sink_rows_total") == 7
            assert found.value("fluvial_sink_records_total") == 3
            assert found.value("fluvial_ready", service="sink") == 1
            assert undocumented_metrics(found.samples) == set()
            reasons.append("Cassandra is unavailable")
            status, body = await asyncio.to_thread(get, port, "/readyz")
            assert (status, why(body)) == (503, "Cassandra is unavailable")
            assert (await asyncio.to_thread(scrape, port)).value("fluvial_ready") == 0
            assert (await asyncio.to_thread(get, port, "/elsewhere"))[0] == 404
        assert (await asyncio.to_thread(get, port, "/healthz"))[0] == 0

    asyncio.run(serve())
    assert not [t for t in threading.enumerate() if t.name == "fluvial-watch"]


def test_blocked_event_loop_is_reported() -> None:
    clock = Clock()
    server = MonitoringServer(WatchSettings(port=0), "worker", lambda: None, Heartbeat(clock))
    try:
        clock.now += 10
        assert get(server.port, "/healthz")[0] == 200
        assert scrape(server.port).value("fluvial_loop_delay_seconds") == pytest.approx(9.5)
        clock.now += 30
        status, body = get(server.port, "/healthz")
        assert (status, why(body)) == (503, "the event loop has been blocked for 40 s")
        assert get(server.port, "/readyz")[0] == 503
    finally:
        server.close()


def test_metrics_are_available_through_a_proxy() -> None:
    # Authenticating sidecars forward to the loopback address; metrics contain no sensors or authors.
    server = MonitoringServer(WatchSettings(port=0), "worker", lambda: None, Heartbeat())
    try:
        answer = httpx.get(f"http://127.0.0.1:{server.port}/metrics", headers={"X-Forwarded-For": "192.0.2.1"})
        assert answer.status_code == 200
    finally:
        server.close()


def test_used_port_is_reported() -> None:
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        taken.listen()
        port = taken.getsockname()[1]
        with pytest.raises(
            MonitoringError, match=f"cannot serve /metrics at 127.0.0.1 port {port}: Address already in use"
        ):
            MonitoringServer(WatchSettings(port=port), "worker", lambda: None, Heartbeat())


def test_no_server_without_a_port() -> None:
    async def serve() -> None:
        async with monitored(WatchSettings(), "worker", lambda: None) as server:
            assert server is None

    asyncio.run(serve())


def test_gateway_and_api_only_have_declared_metrics() -> None:
    from starlette.testclient import TestClient

    from fluvial.producers.gateway.http_app import http_app
    from fluvial.serving.api.context import ApiMetrics
    from support.gateway_ingest import HeldPublisher, ingest_service

    async def ready() -> str | None:
        return "not yet"

    counts = ApiMetrics(metrics.new_registry("api"))
    counts.requests.labels("/v1/query", "GET", "200").inc()
    shown = metrics.render(counts.registry).decode()
    client = TestClient(http_app(ingest_service(HeldPublisher()), lambda _: None, ready, max_body_bytes=1000))
    shown_by_gateway = client.get("/metrics").text
    assert 'fluvial_ready{service="gateway"} 0.0' in shown_by_gateway
    for text in (shown, shown_by_gateway):
        assert undocumented_metrics(s for f in text_string_to_metric_families(text) for s in f.samples) == set()
