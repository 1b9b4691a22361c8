"""The trace of one batch on real servers: gateway → Kafka → worker → Kafka → sink → Cassandra."""

import asyncio
from pathlib import Path

import pytest
from opentelemetry.sdk.trace import ReadableSpan, TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

from fluvial.base.diagnostics.traces import Tracer
from fluvial.base.transport.publisher import Publisher
from fluvial.base.transport.registry import Registry
from fluvial.base.web.keys import Grant
from fluvial.producers.gateway.ingest import IngestService
from fluvial.producers.gateway.validation import event_validators
from fluvial.services.lifecycle import run_apps
from fluvial.services.sink import build_sink
from fluvial.services.worker import build_worker
from fluvial.settings import Settings
from support.deployment import BASE, MINUTE, Deployment, deployment

pytestmark = pytest.mark.integration


def spans_of(exporter: InMemorySpanExporter) -> dict[str, list[ReadableSpan]]:
    found: dict[str, list[ReadableSpan]] = {}
    for span in exporter.get_finished_spans():
        found.setdefault(span.name, []).append(span)
    return found


async def send(d: Deployment, traces: Tracer) -> None:
    """Send five minutes of one sensor through the ingest service."""
    events = [
        {"sensor_id": "s0", "metric": "m", "site": "", "event_time": BASE + i * MINUTE // 2, "value": 1.0 * i}
        for i in range(10)
    ]
    without_pseudonyms = d.settings.gateway.model_copy(update={"pseudonyms": ""})
    settings = d.settings.model_copy(update={"gateway": without_pseudonyms})
    with Registry(d.settings.registry) as registry:
        topics = await asyncio.to_thread(event_validators, settings, d.catalog, registry)
        async with Publisher(d.settings.kafka) as publisher:
            service = IngestService(
                publisher, topics, max_in_flight=1000, max_in_flight_bytes=1 << 20, ack_timeout_seconds=30,
                events_per_second=0, traces=traces,
            )  # fmt: skip
            grant = Grant("test")
            response = await service.submit(
                d.topic, grant, len(events), lambda intake, now_ms, prefix: intake.from_objects(events, now_ms)
            )
    assert response.accepted == len(events), response


async def run_worker_and_sink(d: Deployment, traces: Tracer, exporter: InMemorySpanExporter) -> None:
    async def written() -> None:
        while f"INSERT {d.minute.name}" not in spans_of(exporter):  # noqa: ASYNC110 — the exporter has no event for this
            await asyncio.sleep(0.05)

    with Registry(d.settings.registry) as registry:
        worker = build_worker(d.settings, d.catalog, registry, traces=traces)
        sink = build_sink(d.settings, d.catalog, registry, traces=traces)
        try:
            await run_apps([worker.app, sink.app], written())
        finally:
            sink.close()


def test_trace_of_a_batch_from_gateway_to_cassandra(cluster_settings: Settings, tmp_path: Path) -> None:
    exporter = InMemorySpanExporter()
    provider = TracerProvider(shutdown_on_exit=False)
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    traces = Tracer(provider, ratio=1.0)
    with deployment(cluster_settings, tmp_path) as d:
        asyncio.run(send(d, traces))
        asyncio.run(run_worker_and_sink(d, traces, exporter))
    traces.close()
    found = spans_of(exporter)
    topic, results = d.topic, d.minute.result_topic
    [sent] = found[f"send {topic}"]
    [processed] = found[f"process {topic}"]
    inserted = found[f"INSERT {d.minute.name}"][0]
    assert sent.context is not None
    assert processed.context is not None
    assert inserted.parent is not None
    # The sink may have read the results in several batches.
    stored = next(s for s in found[f"process {results}"] if s.context and s.context.span_id == inserted.parent.span_id)
    assert [link.context.span_id for link in processed.links] == [sent.context.span_id]
    assert [link.context.trace_id for link in processed.links] == [sent.context.trace_id]
    assert [link.context.span_id for link in stored.links] == [processed.context.span_id]
    assert dict(sent.attributes or {}) == {
        "messaging.system": "kafka",
        "messaging.destination.name": topic,
        "messaging.operation.type": "send",
        "messaging.operation.name": "send",
        "messaging.batch.message_count": 10,
    }
    assert (processed.attributes or {})["messaging.consumer.group.name"] == d.settings.worker.group
    assert (inserted.attributes or {})["db.system.name"] == "cassandra"
