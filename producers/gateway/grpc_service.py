"""The gateway's gRPC service `fluvial.v1.Ingest`, with health checks and reflection.

`Publish` takes one batch of events, and `Stream` many. A batch has sensor readings or posts as Protobuf messages, or Avro for any
topic. It is passed to the `IngestService`, which validates it and publishes it to Kafka. Calls without a valid API key or token
are rejected before a byte of a batch is read.
"""

import asyncio
import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any

import grpc
import numpy as np
from grpc_health.v1 import health_pb2, health_pb2_grpc
from grpc_health.v1.health import aio as health
from grpc_reflection.v1alpha import reflection

from fluvial.base.diagnostics.traces import CALLER, TRACEPARENT
from fluvial.base.formats.columnar.columns import spans_from_strings, string_lists
from fluvial.base.formats.columnar.records import Column, Doubles, Longs
from fluvial.base.web.keys import Grant
from fluvial.base.web.loopback import USE_KEYS_HINT, forwarded_request
from fluvial.errors import FluvialError
from fluvial.producers.files.rejections import InvalidRows
from fluvial.producers.gateway.bodies import validate_avro
from fluvial.producers.gateway.combining import EventList
from fluvial.producers.gateway.idempotency import IDEMPOTENCY_KEY, RequestId
from fluvial.producers.gateway.ingest import (
    SMALL_BATCH_EVENTS,
    BatchCheck,
    BatchRejectedError,
    IngestResult,
    IngestService,
    RejectionKind,
    build_request_id,
    log_error,
)
from fluvial.producers.gateway.validation import EventValidator, KeyPrefix, ValidatedBatch, frame_events, frame_head
from fluvial.schemas import ingest_pb2 as pb
from fluvial.schemas import ingest_pb2_grpc

# The minimum size of a batch in a stream's window: even an empty batch has a cost.
BATCH_BYTES = 256
# A status is sent as metadata, of which clients accept 8 KiB. It may contain the topic of a request, encoded in three
# times its size.
MAX_DETAIL_LENGTH = 500
MAX_STREAMS_PER_CONNECTION = 100
# How often the key of an open stream is checked, in addition to the check of each batch.
KEY_CHECK_SECONDS = 30.0
SERVICE = pb.DESCRIPTOR.services_by_name["Ingest"].full_name
HEALTH = health_pb2.DESCRIPTOR.services_by_name["Health"].full_name
CODES: dict[RejectionKind, grpc.StatusCode] = {
    "busy": grpc.StatusCode.RESOURCE_EXHAUSTED, "unavailable": grpc.StatusCode.UNAVAILABLE,
    "closing": grpc.StatusCode.UNAVAILABLE,
    "denied": grpc.StatusCode.PERMISSION_DENIED, "invalid": grpc.StatusCode.INVALID_ARGUMENT,
    "too-large": grpc.StatusCode.INVALID_ARGUMENT, "unknown-topic": grpc.StatusCode.NOT_FOUND,
}  # fmt: skip
STATUSES: dict[RejectionKind, pb.PublishResponse.Status] = {
    "busy": pb.PublishResponse.BUSY, "unavailable": pb.PublishResponse.UNAVAILABLE, "closing": pb.PublishResponse.UNAVAILABLE,
    "denied": pb.PublishResponse.DENIED, "invalid": pb.PublishResponse.INVALID, "too-large": pb.PublishResponse.INVALID,
    "unknown-topic": pb.PublishResponse.INVALID,
}  # fmt: skip

log = logging.getLogger(__name__)

Authenticate = Callable[[str | None], Grant | None]

EVENT_TYPES = {"readings": "fluvial.iot.SensorReading", "posts": "fluvial.social.SocialPost"}


class IngestServicer(ingest_pb2_grpc.IngestServicer):
    """The service. ``window_bytes`` limits the unacknowledged bytes of one stream."""

    def __init__(self, ingest: IngestService, authenticate: Authenticate, *, window_bytes: int) -> None:
        self._ingest = ingest
        self._authenticate = authenticate
        self._window_bytes = window_bytes

    async def Publish(self, request: Any, context: Any) -> Any:
        """Publish one batch."""
        try:
            size = request.ByteSize()  # only once: it serializes the request
            with self._ingest.memory.reserve(size):
                request_id = _identify_request(request, context)
                result = await self._submit(request, size, self._grant(context), context.time_remaining(), request_id)
            if result.is_replayed:
                context.set_trailing_metadata((("idempotent-replayed", "true"),))
            return _build_response(request, result)
        except BatchRejectedError as e:
            if e.retry_after_seconds is not None:
                wait_ms = str(int(e.retry_after_seconds * 1000))
                # The first is read by gRPC itself if the client has a retry policy (gRFC A6).
                context.set_trailing_metadata((("grpc-retry-pushback-ms", wait_ms), ("retry-after-ms", wait_ms)))
            await context.abort(CODES[e.kind], str(e)[:MAX_DETAIL_LENGTH])
        except Exception as e:  # noqa: BLE001 – the sender must learn that the state is unknown
            log_error("grpc", e)
            await context.abort(grpc.StatusCode.INTERNAL, "the state of the batch is unknown; it may be sent again")

    async def Stream(self, requests: AsyncIterator[Any], context: Any) -> AsyncIterator[Any]:
        """Publish batches concurrently and respond in their order. The window holds batches without a response.

        A stream ends when the gateway stops, or when its key is no longer valid. Batches without a response must be
        sent again.
        """
        answers: asyncio.Queue[tuple[asyncio.Task[Any], int] | None] = asyncio.Queue()
        window = _FlowControl(self._window_bytes)
        held_back: list[asyncio.Task[Any]] = []

        async def read() -> None:
            try:
                async for request in requests:
                    size = request.ByteSize() + BATCH_BYTES
                    await window.acquire(size)
                    taken = asyncio.Event()
                    held_back[:] = [asyncio.create_task(self._respond(request, context, taken))]
                    await answers.put((held_back[0], size))
                    await taken.wait()
                    held_back.clear()
            finally:
                await answers.put(None)

        reader = asyncio.create_task(read())
        end = asyncio.create_task(self._wait_for_end(reader, context))
        try:
            while (waiting := await answers.get()) is not None:
                task, size = waiting
                yield await task
                window.release(size)
            await asyncio.wait({reader})
            if not reader.cancelled():
                reader.result()
            elif not self._is_known(context):
                await context.abort(grpc.StatusCode.UNAUTHENTICATED, "the key is no longer valid; use another one")
        finally:
            for task in (reader, end, *held_back):
                task.cancel()
            await asyncio.gather(reader, end, return_exceptions=True)

    async def _wait_for_end(self, reader: "asyncio.Task[None]", context: Any) -> None:
        """Stop reading when the gateway is closing or the key is invalid. Batches that were read are still answered."""
        while not self._ingest.closing and self._is_known(context):
            with suppress(TimeoutError):
                async with asyncio.timeout(KEY_CHECK_SECONDS):
                    await self._ingest.closed.wait()
        reader.cancel()

    async def _respond(self, request: Any, context: Any, taken: asyncio.Event) -> Any:
        """Return the response to a batch. ``taken`` is set when the next batch may be read."""
        try:
            size = request.ByteSize()
            request_id = _identify_stream_batch(request, context)
            await self._ingest.wait_for_capacity(self._grant(context), _event_count(request), size)
            taken.set()
            with self._ingest.memory.reserve(size):
                # Checked for every batch: a key may be revoked while a stream is open.
                result = await self._submit(request, size, self._grant(context), None, request_id)
            return _build_response(request, result)
        except BatchRejectedError as e:
            return pb.PublishResponse(
                batch_id=request.batch_id,
                status=STATUSES[e.kind],
                detail=str(e),
                retry_after_ms=int((e.retry_after_seconds or 0) * 1000),
            )
        except Exception as e:  # noqa: BLE001 – the stream continues, and the sender must learn that the state is unknown
            log_error("grpc", e)
            return pb.PublishResponse(
                batch_id=request.batch_id,
                status=pb.PublishResponse.UNAVAILABLE,
                detail="the state of the batch is unknown",
            )
        finally:
            taken.set()

    async def _submit(
        self, request: Any, size: int, grant: Grant, within_seconds: float | None, request_id: RequestId | None
    ) -> IngestResult:
        events, check = _batch_check(request)
        return await self._ingest.submit(
            request.topic, grant, events, check, size=size, within_seconds=within_seconds, request_id=request_id
        )

    def _is_known(self, context: Any) -> bool:
        try:
            return self._authenticated(context) is not None
        except FluvialError:  # the key file cannot be read now; every batch is checked anyway
            return True

    def _authenticated(self, context: Any) -> Grant | None:
        return self._authenticate(dict(context.invocation_metadata() or ()).get("authorization"))

    def _grant(self, context: Any) -> Grant:
        grant = self._authenticated(context)
        if grant is None:  # revoked since the call began
            raise BatchRejectedError("denied", "the key is no longer valid", hint="use another one")
        return grant


class _FlowControl:
    """Limits the bytes in flight. A larger batch is allowed if there is no other."""

    def __init__(self, size: int) -> None:
        self._size = size
        self._used = 0
        self._released = asyncio.Event()

    async def acquire(self, size: int) -> None:
        while self._used and self._used + size > self._size:
            self._released.clear()
            await self._released.wait()
        self._used += size

    def release(self, size: int) -> None:
        self._used -= size
        self._released.set()


def _identify_request(request: Any, context: Any) -> RequestId | None:
    """Return the id of a batch if its call has an idempotency key."""
    key = dict(context.invocation_metadata() or ()).get(IDEMPOTENCY_KEY)
    kind = request.WhichOneof("events")
    if key is None or kind is None:
        return None
    return build_request_id(key, getattr(request, kind).SerializeToString(deterministic=True))


def _identify_stream_batch(request: Any, context: Any) -> RequestId | None:
    """Identify a batch of a stream. All of its batches have the same key, so their own ids tell them apart."""
    request_id = _identify_request(request, context)
    if request_id is not None and not request.batch_id:
        raise BatchRejectedError(
            "invalid", f"the stream has an {IDEMPOTENCY_KEY}, but the batch has no batch_id", hint="give each its own"
        )
    return request_id and request_id.for_part(request.batch_id)


def _build_response(request: Any, result: IngestResult) -> Any:
    rejected = [pb.Rejection(index=r.index, kind=r.kind, reason=r.reason) for r in result.rejected]
    return pb.PublishResponse(batch_id=request.batch_id, accepted=result.accepted, rejected=rejected)


def _event_count(request: Any) -> int:
    kind = request.WhichOneof("events")
    return 0 if kind is None else len(getattr(request, kind).events)


def _batch_check(request: Any) -> tuple[int, BatchCheck]:
    """Return the number of events in a request, and the function that validates and encodes them."""
    kind = request.WhichOneof("events")
    if kind is None:
        raise BatchRejectedError("invalid", "the batch has no events", hint="set readings, posts or avro")
    if kind == "avro":
        avro = request.avro
        if len(avro.events) < SMALL_BATCH_EVENTS:
            head = frame_head(avro.schema_id)
            return len(avro.events), EventList([head + event for event in avro.events], validate_avro)

        def check_avro(validator: EventValidator, now_ms: int, prefix: str) -> ValidatedBatch:
            return validator.from_framed(frame_events(avro.schema_id, avro.events), now_ms, prefix=prefix)

        return len(avro.events), check_avro
    events = getattr(request, kind).events
    return len(events), EventList(events, _VALIDATE_TYPED[kind])


def _validate_typed(
    kind: str, validator: EventValidator, events: Sequence[Any], now_ms: int, prefix: KeyPrefix
) -> ValidatedBatch:
    """Validate the Protobuf messages of a batch, whose ``kind`` is "readings" or "posts"."""
    if validator.event != EVENT_TYPES[kind]:
        raise BatchRejectedError(
            "invalid", f"{validator.topic} accepts {validator.event}, not {kind}", hint="see its schema"
        )
    columns = columns_of_readings(events) if kind == "readings" else columns_of_posts(events)
    invalid = InvalidRows(len(events))
    time = columns["event_time"]
    assert isinstance(time, Longs)
    invalid.mark(time.values == 0, "event_time_ms: missing")  # 0 is protobuf's default, not the start of 1970
    return validator.from_columns(columns, now_ms, invalid, prefix=prefix)


_VALIDATE_TYPED = {kind: partial(_validate_typed, kind) for kind in EVENT_TYPES}


def grpc_server(
    ingest: IngestService,
    authenticate: Authenticate,
    *,
    window_bytes: int,
    max_message_bytes: int,
    max_connections: int = 10_000,
    least_ping_seconds: float = 10.0,
    interceptors: Sequence[grpc.aio.ServerInterceptor] = (),
) -> tuple[Any, Any]:
    """Return a `grpc.aio` server without an address, and its health servicer.

    Clients may ping every ``least_ping_seconds``, even without calls. Connections beyond ``max_connections`` are closed
    immediately. ``interceptors`` run before the check of the key.
    """
    server = grpc.aio.server(
        interceptors=(*interceptors, AuthInterceptor(SERVICE, authenticate)),
        options=(
            ("grpc.max_receive_message_length", max_message_bytes),
            ("grpc.max_allowed_incoming_connections", max_connections),
            ("grpc.max_concurrent_streams", MAX_STREAMS_PER_CONNECTION),
            ("grpc.server_handshake_timeout_ms", 20_000),
            ("grpc.keepalive_time_ms", 60_000),
            ("grpc.keepalive_timeout_ms", 20_000),
            ("grpc.http2.min_ping_interval_without_data_ms", int(least_ping_seconds * 1000)),
            ("grpc.keepalive_permit_without_calls", 1),
            ("grpc.so_reuseport", 0),
        ),
    )
    add: Any = ingest_pb2_grpc.add_IngestServicer_to_server
    add(IngestServicer(ingest, authenticate, window_bytes=window_bytes), server)
    servicer = health.HealthServicer()
    health_pb2_grpc.add_HealthServicer_to_server(servicer, server)
    reflection.enable_server_reflection((SERVICE, HEALTH, reflection.SERVICE_NAME), server)
    return server, servicer


async def set_serving(servicer: Any, serving: bool) -> None:
    """Set whether health checks report that the gateway accepts batches."""
    status = health_pb2.HealthCheckResponse.SERVING if serving else health_pb2.HealthCheckResponse.NOT_SERVING
    for name in ("", SERVICE):
        await servicer.set(name, status)


class AuthInterceptor(grpc.aio.ServerInterceptor):  # type: ignore[misc]
    """Checks the metadata of every call to one service. Others (health, reflection) need no key."""

    def __init__(self, service: str, authenticate: Authenticate) -> None:
        self._prefix = f"/{service}/"
        self._authenticate = authenticate

    async def intercept_service(self, continuation: Callable[[Any], Awaitable[Any]], details: Any) -> Any:
        """Return the handler of the call, or one that rejects it."""
        if details.method.startswith(self._prefix):
            metadata = dict(details.invocation_metadata or ())
            CALLER.set(metadata.get(TRACEPARENT, ""))
            try:
                if self._authenticate(metadata.get("authorization")) is None:
                    hint = "send the metadata authorization: Bearer <key>; `fluvial keys add` creates a key"
                    return _rejecting_handler(grpc.StatusCode.UNAUTHENTICATED, hint)
            except FluvialError as e:
                log.error("grpc: %s", e)
                return _rejecting_handler(
                    grpc.StatusCode.UNAVAILABLE, "the gateway cannot check the key now; see its log"
                )
        return await continuation(details)


class LoopbackInterceptor(grpc.aio.ServerInterceptor):  # type: ignore[misc]
    """Rejects calls that a proxy has forwarded, for servers without keys."""

    async def intercept_service(self, continuation: Callable[[Any], Awaitable[Any]], details: Any) -> Any:
        """Return the handler of the call, or one that rejects it."""
        texts = ((name, value) for name, value in details.invocation_metadata or () if isinstance(value, str))
        refusal = forwarded_request(texts)
        if refusal is None:
            return await continuation(details)
        return _rejecting_handler(grpc.StatusCode.PERMISSION_DENIED, f"{refusal.detail}; {USE_KEYS_HINT}")


def _rejecting_handler(code: grpc.StatusCode, detail: str) -> Any:
    async def reject(requests: Any, context: Any) -> None:
        await context.abort(code, detail)

    # A stream handler: one for a single message would be called only when the message has arrived.
    return grpc.stream_stream_rpc_method_handler(reject)


def columns_of_readings(events: Sequence[Any]) -> Mapping[str, Column]:
    """Return n `SensorReading` messages as the columns of fluvial.iot.SensorReading."""
    n = len(events)
    every = np.ones(n, np.bool_)
    counted = np.fromiter((e.HasField("sequence") for e in events), np.bool_, n)
    return {
        "sensor_id": spans_from_strings([e.sensor_id for e in events]),
        "site": spans_from_strings([e.site for e in events]),
        "metric": spans_from_strings([e.metric for e in events]),
        "event_time": Longs(np.fromiter((e.event_time_ms for e in events), np.int64, n), every),
        "value": Doubles(np.fromiter((e.value for e in events), np.float64, n), every),
        "unit": spans_from_strings([e.unit if e.HasField("unit") else None for e in events]),
        "sequence": Longs(np.fromiter((e.sequence for e in events), np.int64, n), counted),
    }


def columns_of_posts(events: Sequence[Any]) -> Mapping[str, Column]:
    """Return n `SocialPost` messages as the columns of fluvial.social.SocialPost."""
    n = len(events)
    return {
        "post_id": spans_from_strings([e.post_id for e in events]),
        "author_id": spans_from_strings([e.author_id for e in events]),
        "network": spans_from_strings([e.network for e in events]),
        "event_time": Longs(np.fromiter((e.event_time_ms for e in events), np.int64, n), np.ones(n, np.bool_)),
        "text": spans_from_strings([e.text for e in events]),
        "language": spans_from_strings([e.language if e.HasField("language") else None for e in events]),
        "hashtags": string_lists([e.hashtags for e in events]),
        "reply_to": spans_from_strings([e.reply_to if e.HasField("reply_to") else None for e in events]),
    }
