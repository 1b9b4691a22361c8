"""The write API of InfluxDB 1 and 2, so that Telegraf and InfluxDB clients can write to the gateway.

Clients authenticate with an API key as the token or password. A body is in line protocol, where each line is a point: a
measurement with tags, fields and a time. The request's bucket (its database in version 1) or the point's measurement chooses the
topic. `line_protocol` converts the points to events, which the `IngestService` validates and publishes.
"""

import asyncio
import base64
import math
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from functools import partial

from starlette.requests import Request
from starlette.responses import JSONResponse, Response
from starlette.routing import Route

from fluvial.base.diagnostics.traces import CALLER, TRACEPARENT
from fluvial.base.web.keys import Grant
from fluvial.producers.gateway.bodies import (
    LINE_PROTOCOL_OBJECTS,
    parsed_placed_objects,
    read_body,
    reserve_parsed,
    respond,
)
from fluvial.producers.gateway.device_times import separate_points
from fluvial.producers.gateway.idempotency import IDEMPOTENCY_KEY
from fluvial.producers.gateway.ingest import (
    SMALL_BATCH_BYTES,
    SMALL_BATCH_EVENTS,
    BatchCheck,
    BatchRejectedError,
    IngestService,
    RejectionKind,
    build_request_id,
)
from fluvial.producers.gateway.line_protocol import (
    PRECISIONS,
    ParsedLine,
    Point,
    parse_points,
    takes_points_as_readings,
    to_readings,
    to_rows,
)
from fluvial.producers.gateway.notices import shorten
from fluvial.producers.gateway.validation import EventValidator, ValidatedBatch

READING = "fluvial.iot.SensorReading"
TABLE_HINT = "declare a table with the name of the measurement, or name one as the bucket"
# Status and code (as in InfluxDB 2). Telegraf's output for InfluxDB 1 drops its metrics after any 4xx, even 429.
ERRORS: dict[RejectionKind, tuple[int, str]] = {
    "busy": (503, "unavailable"), "unavailable": (503, "unavailable"), "closing": (503, "unavailable"),
    "denied": (403, "forbidden"), "invalid": (400, "invalid"), "too-large": (413, "request too large"),
    "unknown-topic": (404, "not found"),
}  # fmt: skip


def influx_routes(
    ingest: IngestService, authenticate: Callable[[str | None], Grant | None], max_body_bytes: int
) -> list[Route]:
    """Return the routes ``/write``, ``/api/v2/write``, ``/ping`` and ``/query`` (only for CREATE DATABASE)."""

    async def write(request: Request, grant: Grant) -> Response:
        with ingest.memory.reserve() as grow:
            body = await read_body(request, request.headers, max_body_bytes, grow)
            await reserve_parsed(body, LINE_PROTOCOL_OBJECTS, grow)
            rejections = await _store(ingest, request, grant, body)
        if not rejections:
            return Response(status_code=204)
        line, reason = rejections[0]
        return influx_error(400, "invalid", f"partial write: line {line}: {reason} dropped={len(rejections)}")

    async def query(request: Request, _: Grant) -> Response:
        """Telegraf creates its database first. Topics exist already."""
        with ingest.memory.reserve() as grow:
            body = await read_body(request, request.headers, max_body_bytes, grow)
        statement = request.query_params.get("q") or body.decode(errors="replace").partition("q=")[2]
        if statement.replace("+", " ").replace("%20", " ").upper().startswith("CREATE DATABASE"):
            return JSONResponse({"results": [{"statement_id": 0}]})
        return influx_error(400, "invalid", "the gateway only accepts writes; `fluvial query` and `fluvial api` read")

    async def ping(request: Request) -> Response:
        return Response(status_code=204, headers={"X-Influxdb-Version": "fluvial", "X-Influxdb-Build": "fluvial"})

    def with_key(handle: Callable[[Request, Grant], Awaitable[Response]]) -> Callable[[Request], Awaitable[Response]]:
        async def authenticated(request: Request) -> Response:
            CALLER.set(request.headers.get(TRACEPARENT, ""))
            grant = authenticate(influx_credential(request))
            if grant is None:
                return influx_error(401, "unauthorized", "use an API key as the token or password: `fluvial keys add`")
            return await handle(request, grant)

        async def endpoint(request: Request) -> Response:
            return await respond("influx", authenticated(request), _rejection, _failure)

        return endpoint

    return [
        Route("/write", with_key(write), methods=["POST"]),
        Route("/api/v2/write", with_key(write), methods=["POST"]),
        Route("/query", with_key(query), methods=["GET", "POST"]),
        Route("/ping", ping, methods=["GET"]),
    ]


def _rejection(e: BatchRejectedError) -> JSONResponse:
    return influx_error(*ERRORS[e.kind], str(e), retry_after_seconds=e.retry_after_seconds)


def _failure(status: int, message: str) -> JSONResponse:
    return influx_error(status, "unavailable" if status == 503 else "internal error", message)


async def _store(ingest: IngestService, request: Request, grant: Grant, body: bytes) -> list[tuple[int, str]]:
    """Publish the events of a body. Return the line and the reason of each rejected one.

    A body with more events than a batch may have is published in parts: Telegraf's output for InfluxDB 1 drops it after 413.
    """
    precision = request.query_params.get("precision", "")
    unit_ns = PRECISIONS.get(precision)
    if unit_ns is None:
        raise BatchRejectedError(
            "invalid", f"unknown precision {shorten(precision)}", hint=f"use {', '.join(p for p in PRECISIONS if p)}"
        )
    points = await asyncio.to_thread(parse_points, body) if len(body) > SMALL_BATCH_BYTES else parse_points(body)
    bucket = request.query_params.get("bucket") or request.query_params.get("db")
    points_by_topic, rejections = _choose_topics(ingest.topics, grant, bucket, points)
    convert = partial(_convert_points, unit_ns, ingest.clock_ms())
    key = request.headers.get(IDEMPOTENCY_KEY)
    request_id = None if key is None else build_request_id(key, precision.encode(), body)
    is_first = True
    for topic, own_points in points_by_topic.items():
        validator = ingest.topics[topic]
        for number, (part, events) in enumerate(_parts(own_points, validator, ingest.max_in_flight)):
            if not is_first:  # if it were rejected as busy, each retry would stop at the same part
                await ingest.wait_for_capacity(grant, events)
            is_first = False
            # Many events are only created when their batch has been admitted.
            check = convert(part, validator) if events < SMALL_BATCH_EVENTS else partial(_check_later, convert, part)
            part_id = request_id and request_id.for_part(str(number))
            result = await ingest.submit(topic, grant, events, check, request_id=part_id)
            rejections += [(event.index, event.reason) for event in result.rejected]
    return sorted(rejections, key=lambda rejection: rejection[0])


def _convert_points(unit_ns: int, now_ms: int, points: Sequence[ParsedLine], validator: EventValidator) -> BatchCheck:
    """Convert points to events, and return the function that validates these."""
    drop = validator.dropped_fields.add
    if takes_points_as_readings(validator.rows):
        readings = to_readings(points, unit_ns, now_ms, drop)
        fitted = validator.rows.fit_readings([reading for _, reading in readings], drop)
        events = [(readings[position][0], event) for position, event in fitted]
    else:
        events = to_rows(points, unit_ns, now_ms, validator.rows, drop)
    separate_points([event for _, event in events], validator, now_ms)
    return parsed_placed_objects(events)[1]


def _check_later(
    convert: Callable[[Sequence[ParsedLine], EventValidator], BatchCheck],
    points: Sequence[ParsedLine],
    validator: EventValidator,
    now_ms: int,
    prefix: str,
) -> ValidatedBatch:
    return convert(points, validator)(validator, now_ms, prefix)


def _parts(
    points: Sequence[ParsedLine], validator: EventValidator, max_events: int
) -> Iterator[tuple[Sequence[ParsedLine], int]]:
    """Yield consecutive points, and the most events that they can become: up to ``max_events``, unless one point has more."""
    has_event_per_field = takes_points_as_readings(validator.rows)
    start = events = 0
    for position, point in enumerate(points):
        of_point = len(point.fields) if has_event_per_field and isinstance(point, Point) else 1
        if events and events + of_point > max_events:
            yield points[start:position], events
            start, events = position, 0
        events += of_point
    yield points[start:], events


def _choose_topics(
    topics: Mapping[str, EventValidator], grant: Grant, bucket: str | None, points: Sequence[ParsedLine]
) -> tuple[Mapping[str, Sequence[ParsedLine]], list[tuple[int, str]]]:
    """Return the points of each topic, and the line and reason of those that have none.

    All points go to the topic that the bucket names, or else to the topic of sensor readings. If the API key may publish to
    neither, each point goes to the table that its measurement names.
    """
    readings = [name for name, validator in topics.items() if validator.event == READING]
    candidates = [bucket] if bucket is not None and bucket in topics else []
    candidates += [] if bucket in readings else readings[:1]
    if (topic := next(filter(grant.may_publish, candidates), None)) is not None:
        return {topic: points}, []
    points_by_topic: dict[str, list[ParsedLine]] = {}
    rejections = []
    for point in points:
        if not isinstance(point, Point):
            rejections.append((point[0], point[1].reason))
        elif (name := point.measurement) in topics and grant.may_publish(name):
            points_by_topic.setdefault(name, []).append(point)
        else:
            rejections.append((point.line, f"this key has no table {shorten(name)}; {TABLE_HINT}"))
    if not points_by_topic and candidates:  # `submit` refuses the key
        return {candidates[0]: points}, []
    return points_by_topic, rejections


def influx_credential(request: Request) -> str | None:
    """Return the API key of a request as a Bearer header.

    Clients send it as ``Token KEY`` or ``Token USER:KEY``, as a Bearer token, as the password of Basic authentication, or
    as the parameter ``p``.
    """
    header = request.headers.get("authorization")
    if header is None:
        password = request.query_params.get("p")
        return None if password is None else f"Bearer {password}"
    scheme, _, credential = header.partition(" ")
    match scheme.lower():
        case "token":
            return f"Bearer {credential.strip().rpartition(':')[2]}"
        case "basic":
            try:
                decoded = base64.b64decode(credential, validate=True).decode()
            except ValueError:
                return None
            return f"Bearer {decoded.partition(':')[2]}"
    return header


def influx_error(status: int, code: str, message: str, *, retry_after_seconds: float | None = None) -> JSONResponse:
    """Return an error for clients of both versions: 1 reads ``error``, 2 reads ``code`` and ``message``."""
    headers = {} if retry_after_seconds is None else {"Retry-After": str(max(1, math.ceil(retry_after_seconds)))}
    if status == 401:
        headers["WWW-Authenticate"] = 'Basic realm="fluvial"'
    return JSONResponse({"code": code, "message": message, "error": message}, status, headers)
