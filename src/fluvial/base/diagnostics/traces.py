"""OpenTelemetry traces: off unless ``traces.endpoint`` is set; one span per batch, never per event.

A gateway continues the trace of a request, or starts one for a share of its batches (``traces.ratio``). The W3C
``traceparent`` is in the headers of a batch's first record. Workers and sinks create a span for each fetched batch with such a
header. A fetched batch has many senders, so its span has links to them instead of a parent. Attributes follow OpenTelemetry's
semantic conventions for messaging.
"""

import asyncio
import contextlib
import random
from collections.abc import AsyncIterator, Callable, Sequence
from contextvars import ContextVar
from types import TracebackType
from typing import Any

from fluvial.errors import FluvialError
from fluvial.settings import TraceSettings

TRACEPARENT = "traceparent"
# Maximum number of links from a span to its senders.
MAX_LINKS = 128
# The traceparent of the request that is being handled. Each request has its own context.
CALLER: ContextVar[str] = ContextVar("CALLER", default="")


class TraceError(FluvialError):
    """Traces are enabled, but cannot be created."""


class TraceSpan:
    """An open span: use it as a context manager, which records errors, or call `end`."""

    def __init__(self, span: Any) -> None:
        self._span = span

    @property
    def traceparent(self) -> str:
        """The id of this span in W3C format, for other processes."""
        c = self._span.get_span_context()
        return f"00-{c.trace_id:032x}-{c.span_id:016x}-{int(c.trace_flags):02x}"

    def end(self, error: BaseException | None = None) -> None:
        """End the span; with an error, it is marked as failed."""
        if error is not None:
            from opentelemetry.trace import Status, StatusCode

            self._span.record_exception(error)
            self._span.set_status(Status(StatusCode.ERROR, str(error)))
        self._span.end()

    def __enter__(self) -> "TraceSpan":
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.end(error)


class Tracer:
    """The tracer of one service, with a provider of the OpenTelemetry SDK; call `close` at the end."""

    on = True

    def __init__(self, provider: Any, ratio: float, draw: Callable[[], float] = random.random) -> None:
        self._provider = provider
        self._tracer = provider.get_tracer("fluvial")
        self._ratio = ratio
        self._draw = draw

    def sending(self, topic: str, events: int) -> TraceSpan | None:
        """Start a span for a batch that is about to be published, in the trace of `CALLER` or a new one.

        Return None if neither is sampled.
        """
        from opentelemetry.trace import NonRecordingSpan, SpanKind, set_span_in_context

        caller = _context(CALLER.get())
        if caller is None and self._draw() >= self._ratio:
            return None
        context = None if caller is None else set_span_in_context(NonRecordingSpan(caller))
        attributes = {**_messaging("send", topic), "messaging.batch.message_count": events}
        return TraceSpan(
            self._tracer.start_span(f"send {topic}", context=context, kind=SpanKind.PRODUCER, attributes=attributes)
        )

    def processing(
        self, group: str, topic: str, partition: int, records: int, first_offset: int, senders: Sequence[str]
    ) -> TraceSpan | None:
        """Start a span for a fetched batch, with links to its senders (traceparents); None without senders."""
        from opentelemetry.trace import Link, SpanKind

        links = [Link(context) for context in map(_context, senders[:MAX_LINKS]) if context is not None]
        if not links:
            return None
        attributes = {
            **_messaging("process", topic),
            "messaging.destination.partition.id": str(partition),
            "messaging.consumer.group.name": group,
            "messaging.batch.message_count": records,
            "messaging.kafka.offset": first_offset,
        }
        return TraceSpan(
            self._tracer.start_span(f"process {topic}", kind=SpanKind.CONSUMER, links=links, attributes=attributes)
        )

    def writing(self, parent: TraceSpan, keyspace: str, table: str, rows: int) -> TraceSpan:
        """Start the span of a write to Cassandra, as a child of the batch's span."""
        from opentelemetry.trace import SpanKind, set_span_in_context

        attributes = {
            "db.system.name": "cassandra", "db.namespace": keyspace, "db.collection.name": table,
            "db.operation.name": "INSERT", "db.operation.batch.size": rows,
        }  # fmt: skip
        context = set_span_in_context(parent._span)
        return TraceSpan(
            self._tracer.start_span(f"INSERT {table}", context=context, kind=SpanKind.CLIENT, attributes=attributes)
        )

    def close(self) -> None:
        """Send the remaining spans. Blocking."""
        self._provider.shutdown()


class _NoTracer(Tracer):
    on = False

    def __init__(self) -> None:
        pass

    def sending(self, topic: str, events: int) -> TraceSpan | None:
        return None

    def processing(
        self, group: str, topic: str, partition: int, records: int, first_offset: int, senders: Sequence[str]
    ) -> TraceSpan | None:
        return None

    def close(self) -> None:
        pass


NO_TRACING: Tracer = _NoTracer()


def open_tracer(settings: TraceSettings, service: str) -> Tracer:
    """Return the tracer of a service, or `NO_TRACING` if ``traces.endpoint`` is unset. Does not connect yet.

    Raises:
        TraceError: OpenTelemetry is not installed.
    """
    if settings.endpoint is None:
        return NO_TRACING
    try:
        from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter
        from opentelemetry.sdk.resources import Resource
        from opentelemetry.sdk.trace import TracerProvider
        from opentelemetry.sdk.trace.export import BatchSpanProcessor
    except ImportError:
        raise TraceError(
            "traces.endpoint is set, but OpenTelemetry is not installed",
            hint="pip install opentelemetry-sdk opentelemetry-exporter-otlp-proto-http, or unset it",
        ) from None
    from fluvial.version import __version__

    resource = Resource.create({"service.name": f"fluvial-{service}", "service.version": __version__})
    provider = TracerProvider(resource=resource, shutdown_on_exit=False)
    provider.add_span_processor(BatchSpanProcessor(OTLPSpanExporter(endpoint=settings.endpoint)))
    return Tracer(provider, settings.ratio)


@contextlib.asynccontextmanager
async def traced(settings: TraceSettings, service: str) -> AsyncIterator[Tracer]:
    """Provide the tracer of a service for an ``async with`` block, and send the remaining spans at its end.

    Raises:
        TraceError: OpenTelemetry is not installed.
    """
    made = open_tracer(settings, service)
    try:
        yield made
    finally:
        await asyncio.to_thread(made.close)


def _messaging(operation: str, topic: str) -> dict[str, str | int]:
    return {
        "messaging.system": "kafka",
        "messaging.destination.name": topic,
        "messaging.operation.type": operation,
        "messaging.operation.name": operation,
    }


def _context(traceparent: str) -> Any:
    """Return the span context of a traceparent; None if it is invalid or was not sampled."""
    from opentelemetry.trace import SpanContext, TraceFlags

    parts = traceparent.split("-")
    if len(parts) < 4 or [len(p) for p in parts[:4]] != [2, 32, 16, 2] or parts[0] == "ff":
        return None
    try:
        trace, span, flags = (int(p, 16) for p in parts[1:4])
    except ValueError:
        return None
    context = SpanContext(trace, span, is_remote=True, trace_flags=TraceFlags(flags))
    return context if context.is_valid and flags & 1 else None
