"""Traces: off by default, a traceparent header in one record per batch, span links to the senders."""

import asyncio
import builtins
from typing import Any

import grpc
import httpx
import numpy as np
import pytest
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

from fluvial.base.diagnostics.traces import MAX_LINKS, NO_TRACING, TRACEPARENT, TraceError, Tracer, open_tracer
from fluvial.base.formats.columnar.records import RecordColumns, Spans
from fluvial.base.transport import publisher
from fluvial.base.transport.outgoing import group_by_record
from fluvial.base.web.keys import Grant
from fluvial.producers.gateway.grpc_service import grpc_server
from fluvial.producers.gateway.http_app import http_app
from fluvial.schemas import ingest_pb2 as pb
from fluvial.schemas import ingest_pb2_grpc
from fluvial.settings import TraceSettings
from support.gateway_ingest import NOW_MS, HeldPublisher, ingest_service, reading
from support.http_server import Handler, http_server

SAMPLED = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01"


def memory(ratio: float = 1.0, draw: float = 0.0) -> tuple[Tracer, InMemorySpanExporter]:
    exporter, provider = InMemorySpanExporter(), TracerProvider(shutdown_on_exit=False)
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    return Tracer(provider, ratio, lambda: draw), exporter


def spans(texts: list[bytes]) -> Spans:
    lengths = np.array([len(t) for t in texts], np.int64)
    return Spans(np.frombuffer(b"".join(texts) or b"\0", np.uint8), np.cumsum(lengths) - lengths, lengths)


def zigzag(n: int) -> bytes:
    assert 0 <= n < 64
    return bytes([n << 1])


def records(headers: list[list[tuple[str, bytes]]]) -> RecordColumns:
    """Return records without values, with header sections in Kafka's format."""
    sections = []
    for of_one in headers:
        section = zigzag(len(of_one))
        for name, value in of_one:
            section += zigzag(len(name)) + name.encode() + zigzag(len(value)) + value
        sections.append(section)
    held = spans(sections)
    n = len(headers)
    none = Spans(held.buffer, np.zeros(n, np.int64), np.full(n, -1, np.int64))
    return RecordColumns("t", 0, np.arange(n), np.zeros(n, np.int64), none, none, held.start, n)


def test_tracing_is_off_without_an_endpoint() -> None:
    assert open_tracer(TraceSettings(), "worker") is NO_TRACING
    assert not NO_TRACING.on
    assert NO_TRACING.sending("t", 1) is None
    assert NO_TRACING.processing("g", "t", 0, 1, 0, [SAMPLED]) is None
    NO_TRACING.close()


def test_missing_opentelemetry_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    real = builtins.__import__

    def without(name: str, *rest: Any) -> Any:
        if name.startswith("opentelemetry"):
            raise ImportError(name)
        return real(name, *rest)

    monkeypatch.setattr(builtins, "__import__", without)
    with pytest.raises(TraceError, match="OpenTelemetry is not installed"):
        open_tracer(TraceSettings(endpoint="http://127.0.0.1:1/v1/traces"), "worker")


def test_only_sampled_batches_start_a_trace() -> None:
    assert memory(0.01, 0.01)[0].sending("t", 5) is None
    assert memory(0.01, 0.009)[0].sending("t", 5) is not None


def test_processing_span_links_to_all_sampled_senders() -> None:
    made, exporter = memory()
    assert made.processing("g", "t", 3, 10, 7, []) is None
    off = SAMPLED[:-2] + "00"
    wrong = [
        "",
        "rubbish",
        "00-0-0-01",
        "ff" + SAMPLED[2:],
        "00-" + "0" * 32 + "-" + "0" * 16 + "-01",
        "00-" + "x" * 32 + SAMPLED[35:],
    ]
    assert made.processing("g", "t", 3, 10, 7, [off, *wrong]) is None
    span = made.processing("g", "t", 3, 10, 7, [SAMPLED, off])
    assert span is not None
    with pytest.raises(ValueError, match="it failed"), span:
        raise ValueError("it failed")
    [found] = exporter.get_finished_spans()
    assert [f"{x.context.trace_id:032x}" for x in found.links] == ["4bf92f3577b34da6a3ce929d0e0e4736"]
    assert not found.status.is_ok
    assert (found.attributes or {})["messaging.destination.partition.id"] == "3"


def test_traceparents_are_found_in_record_headers() -> None:
    plain: list[tuple[str, bytes]] = []
    tick = [("fluvial-tick", b"17")]
    other = SAMPLED.replace("4bf9", "5bf9").encode()
    of = [
        plain,
        tick,
        [("x", b"y"), (TRACEPARENT, SAMPLED.encode())],
        plain,
        [(TRACEPARENT, other)],
        [(TRACEPARENT, other)],
    ]
    assert publisher.traceparents(records(of)) == [SAMPLED, other.decode()]
    assert publisher.traceparents(records([plain, plain])) == []
    assert publisher.traceparents(records([])) == []
    many = [[(TRACEPARENT, f"00-{i:032x}-{1:016x}-01".encode())] for i in range(1, MAX_LINKS + 10)]
    assert len(publisher.traceparents(records(many))) == MAX_LINKS


async def test_gateway_continues_the_trace_of_a_request() -> None:
    made, exporter = memory(ratio=0.0)
    service = ingest_service(HeldPublisher(), traces=made)
    allow = {"Bearer all": Grant("all"), "all": Grant("all")}.get
    app = http_app(service, allow, lambda: asyncio.sleep(0), max_body_bytes=10_000)  # type: ignore[arg-type]
    server, _ = grpc_server(service, allow, window_bytes=10_000, max_message_bytes=10_000)  # type: ignore[arg-type]
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    headers = {"Authorization": "Bearer all"}
    event = pb.SensorReading(sensor_id="s", metric="t", event_time_ms=NOW_MS, value=1.0)
    batch = pb.PublishRequest(topic="iot.readings", readings=pb.SensorReadings(events=[event]))
    async with (
        httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://gateway", headers=headers) as http,
        grpc.aio.insecure_channel(f"127.0.0.1:{port}") as channel,
    ):
        for traced in ({}, {TRACEPARENT: SAMPLED}):
            sent = await http.post("/v1/topics/iot.readings/events", json=reading(), headers=traced)
            assert sent.status_code == 200
            line = f"t,sensor_id=s value=1 {NOW_MS}000000"
            assert (await http.post("/write", content=line, headers=traced)).status_code == 204
            metadata = (("authorization", "Bearer all"), *traced.items())
            assert (await ingest_pb2_grpc.IngestStub(channel).Publish(batch, metadata=metadata)).accepted == 1
    await server.stop(0)
    parents = [f"{x.parent.trace_id:032x}-{x.parent.span_id:016x}" for x in exporter.get_finished_spans() if x.parent]
    assert parents == [SAMPLED[3:-3]] * 3


@pytest.mark.parametrize("n", [0, 1, 5])
def test_first_record_of_a_traced_batch_has_the_traceparent(n: int) -> None:
    made, _ = memory()
    span = made.sending("t", n)
    assert span is not None
    others = {"other": [b"1"] * n}
    assert publisher.add_trace_header(others, n, None) == others
    headers = group_by_record(publisher.add_trace_header(others, n, span))
    span.end()
    assert headers == [[("other", b"1"), (TRACEPARENT, span.traceparent.encode())], *[[("other", b"1")]] * 4][:n]


def test_spans_are_exported_before_the_service_exits() -> None:
    bodies: list[bytes] = []

    class Collector(Handler):
        def do_POST(self) -> None:
            bodies.append(self.rfile.read(int(self.headers["content-length"])))
            self.send_response(200)
            self.end_headers()

    with http_server(Collector) as url:
        made = open_tracer(TraceSettings(endpoint=f"{url}/v1/traces", ratio=1), "gateway")
        span = made.sending("iot.readings", 500)
        assert span is not None
        span.end()
        made.close()
    [body] = bodies
    assert b"fluvial-gateway" in body
    assert b"send iot.readings" in body
