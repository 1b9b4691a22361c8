"""Prometheus metrics of the gateway. Labels have no sensor or key names, to limit their number."""

from collections.abc import Callable, Iterable
from dataclasses import dataclass, field

from fluvial.base.diagnostics import metrics
from fluvial.base.diagnostics.metrics import LabelledCounter, MetricFamily
from fluvial.producers.gateway.ingest import IngestService


@dataclass(slots=True)
class BridgeCounts:
    """The counters of the MQTT bridge.

    ``gaps`` counts missing Sparkplug sequence numbers. ``waiting`` counts the messages that wait for a birth, in which a
    Sparkplug node names its metrics. ``problem`` is why messages do not arrive at present.
    """

    messages: LabelledCounter = field(default_factory=lambda: LabelledCounter(metrics.GATEWAY_MQTT_MESSAGES))
    qos_zero: LabelledCounter = field(default_factory=lambda: LabelledCounter(metrics.GATEWAY_MQTT_QOS_ZERO))
    gaps: int = 0
    waiting: int = 0
    connected: bool = False
    problem: str | None = None


def ingest_metrics(ingest: IngestService, bridge: BridgeCounts) -> Callable[[], Iterable[MetricFamily]]:
    """Return the function that collects the current metrics of the ingest service and the MQTT bridge, for each scrape."""

    def collect() -> Iterable[MetricFamily]:
        yield MetricFamily(metrics.GATEWAY_EVENTS, {labels: float(n) for labels, n in ingest.counts.items()})
        yield MetricFamily(metrics.FAILED_LOGINS, {(): ingest.failed_logins})
        yield MetricFamily(metrics.GATEWAY_WAITING, {(): ingest.waiting})
        yield MetricFamily(metrics.GATEWAY_HELD_BYTES, {(): ingest.memory.used})
        yield MetricFamily(metrics.GATEWAY_IDEMPOTENCY_BYTES, {(): ingest.responses.used_bytes})
        yield MetricFamily(metrics.GATEWAY_BATCH_EVENTS, {(): ingest.batch_events})
        yield MetricFamily(metrics.GATEWAY_ACK_SECONDS, {(): ingest.ack_seconds})
        yield MetricFamily(metrics.GATEWAY_TIMES_REPLACED, {(): ingest.live_messages.times_replaced})
        yield bridge.messages.family()
        yield bridge.qos_zero.family()
        yield MetricFamily(metrics.GATEWAY_MQTT_CONNECTED, {(): int(bridge.connected)})
        yield MetricFamily(metrics.GATEWAY_SPARKPLUG_GAPS, {(): bridge.gaps})
        yield MetricFamily(metrics.GATEWAY_SPARKPLUG_WAITING, {(): bridge.waiting})

    return collect
