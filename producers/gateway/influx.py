"""The write API of InfluxDB 1 and 2, so that Telegraf and InfluxDB clients can write to the gateway.

Clients authenticate with an API key as the token or password. A point in line protocol becomes one reading per numeric field.
All of its tags are kept, since they distinguish its series: the first tag of a list names the sensor, and the others are
appended to its id. That includes ``site`` and ``unit``, which also have fields: tables are keyed by sensor and metric only.
"""

import asyncio
import base64
import logging
import math
import re
from collections.abc import Awaitable, Callable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any

from starlette.requests import Request
from starlette.responses import JSONResponse, Response
from starlette.routing import Route

from fluvial.diagnostics.traces import CALLER, TRACEPARENT
from fluvial.producers.gateway.bodies import LINE_PROTOCOL_OBJECTS, read_body, reserve_parsed, respond
from fluvial.producers.gateway.idempotency import IDEMPOTENCY_KEY
from fluvial.producers.gateway.ingest import BatchRejectedError, IngestService, RejectionKind, build_request_id
from fluvial.producers.gateway.validation import EpochMs, EventValidator, UnparsedEvent, ValidatedBatch
from fluvial.serving.web.keys import Grant

SENSOR_TAGS = ("sensor_id", "sensor", "device_id", "device", "entity_id", "host")
# Nanoseconds per unit. Version 1 of the API uses the short names, version 2 the long ones.
PRECISIONS = {
    "": 1, "ns": 1, "n": 1, "us": 1_000, "u": 1_000, "µ": 1_000, "µs": 1_000, "ms": 1_000_000, "s": 1_000_000_000,
    "m": 60_000_000_000, "h": 3_600_000_000_000,
}  # fmt: skip
# The years that are accepted for epoch numbers elsewhere. A timestamp in another unit is always outside of them.
PLAUSIBLE_MS = range(315_532_800_000, 4_102_444_800_000)
MAX_NAME_LENGTH = 1024
MAX_SHOWN_LENGTH = 80

# A string value may contain line breaks, so lines cannot be split first. Possessive quantifiers keep the time linear.
# Repeated groups are atomic: otherwise, Python before 3.11.5 consumes the text of a repetition that fails halfway.
_NAME = r"(?>[^,= \r\n\\]|\\.)++"
_VALUE = r'(?:"(?>[^"\\]|\\[\s\S])*+"|[^, \r\n"]++)'
_POINT = re.compile(
    rf"(?P<series>(?>[^, \r\n\\]|\\.)++(?>,{_NAME}={_NAME})*+) ++"
    rf"(?P<fields>{_NAME}={_VALUE}(?>,{_NAME}={_VALUE})*+)(?: ++(?P<time>-?[0-9]++))?[ \t]*+\r?+(?:\n|\Z)"
)
_TAG = re.compile(rf",({_NAME})=({_NAME})")
_FIELD = re.compile(rf"({_NAME})=({_VALUE})")
_IGNORED = re.compile(r"(?>[ \t\r\n]++|#[^\n]*+)*+")
_ESCAPED = re.compile(r"\\([,= ])")
_NUMBER = re.compile(r"[-+]?(?:[0-9]+(?:\.[0-9]*)?(?:[eE][-+]?[0-9]+)?|\.[0-9]+(?:[eE][-+]?[0-9]+)?)")
_INTEGER = re.compile(r"[-+]?[0-9]+[iu]")
_BOOLEANS = dict.fromkeys(("t", "T", "true", "True", "TRUE"), 1.0) | dict.fromkeys(
    ("f", "F", "false", "False", "FALSE"), 0.0
)


@dataclass(frozen=True, slots=True)
class Point:
    """A point: its series (measurement and tags) and fields as they were sent, and its time in the unit of the request."""

    line: int
    series: str
    fields: Sequence[tuple[str, str]]
    time: int | None


# A malformed line is its number and the reason.
ParsedLine = Point | tuple[int, UnparsedEvent]


@dataclass(slots=True)
class Readings:
    """Readings as events, with the line of each. ``text_fields`` are the metrics whose values are texts: not stored."""

    events: list[Any] = field(default_factory=list)
    lines: list[int] = field(default_factory=list)
    text_fields: set[str] = field(default_factory=set)

    def add(self, event: Any, line: int) -> None:
        """Add an event or an `UnparsedEvent`."""
        self.events.append(event)
        self.lines.append(line)


def parse_points(body: bytes) -> list[ParsedLine]:
    """Return the points of a body; a malformed line is returned as its number and the reason."""
    text = body.decode(errors="surrogateescape")
    found: list[ParsedLine] = []
    at, line, counted = 0, 1, 0
    while True:
        skipped = _IGNORED.match(text, at)
        at = skipped.end() if skipped else at
        if at >= len(text):
            return found
        line, counted = line + text.count("\n", counted, at), at
        point = _POINT.match(text, at)
        if point is None:
            end = text.find("\n", at)
            end = len(text) if end < 0 else end
            found.append((line, UnparsedEvent(f"unable to parse '{shortened(text[at:end])}'")))
            at = end
            continue
        time = point["time"]
        fields = _FIELD.findall(point["fields"])
        found.append(Point(line, point["series"], fields, int(time) if time and len(time) < 20 else _no_time(time)))
        at = point.end()


def _no_time(time: str | None) -> int | None:
    return None if time is None else 1 << 63  # too many digits: not plausible in any unit


def to_readings(points: Sequence[ParsedLine], unit_ns: int, now_ms: int) -> Readings:
    """Return the readings of points. ``unit_ns`` is the unit of their times in nanoseconds.

    InfluxDB identifies a point by its series and its time in nanoseconds. Readings have milliseconds, so the rest of the
    time becomes the ``sequence``. Points without a time get the current one.
    """
    found = Readings()
    known: dict[str, tuple[str, dict[str, Any]] | UnparsedEvent] = {}
    for p in points:
        if not isinstance(p, Point):
            found.add(p[1], p[0])
            continue
        series = known.get(p.series)
        if series is None:
            series = known[p.series] = _series(p.series)
        time = {"event_time": EpochMs(now_ms)} if p.time is None else _time(p.time * unit_ns)
        if isinstance(series, UnparsedEvent) or isinstance(time, UnparsedEvent):
            found.add(series if isinstance(series, UnparsedEvent) else time, p.line)
            continue
        measurement, sensor = series
        for key, text in p.fields:
            name = _unescaped(key)
            metric = measurement if name == "value" else f"{measurement}.{name}"
            if text[0] == '"':
                found.text_fields.add(shortened(metric))
            elif len(name) > MAX_NAME_LENGTH:
                found.add(UnparsedEvent(f"a field name of more than {MAX_NAME_LENGTH:,} characters"), p.line)
            elif (value := _number(text)) is None:
                found.add(UnparsedEvent(f"unable to parse '{shortened(key)}={shortened(text)}'"), p.line)
            else:
                found.add({**sensor, **time, "metric": metric, "value": value}, p.line)
    return found


def _series(text: str) -> tuple[str, dict[str, Any]] | UnparsedEvent:
    """Return the measurement, and the fields of its sensor."""
    if len(text) > MAX_NAME_LENGTH:
        return UnparsedEvent(f"a measurement with tags of more than {MAX_NAME_LENGTH:,} characters")
    first = _TAG.search(text)
    measurement = _unescaped(text[: first.start()] if first else text)
    tags = {_unescaped(k): _unescaped(v) for k, v in _TAG.findall(text)}
    more: dict[str, Any] = {name: tags[name] for name in ("site", "unit") if name in tags}
    name = next((tags.pop(t) for t in SENSOR_TAGS if t in tags), None)
    parts = [*([] if name is None else [name]), *(f"{k}={v}" for k, v in sorted(tags.items()))]
    return measurement, {"sensor_id": "/".join(parts) or measurement, **more}


def _time(ns: int) -> "dict[str, Any] | UnparsedEvent":
    ms, rest = divmod(ns, 1_000_000)
    if ms not in PLAUSIBLE_MS:
        return UnparsedEvent(
            "the time is not between 1980 and 2099: check the parameter precision and the device's clock"
        )
    return {"event_time": EpochMs(ms), "sequence": rest}


def _number(text: str) -> float | None:
    """Return the value of a number or boolean, or None if it is neither."""
    if _NUMBER.fullmatch(text):
        return float(text)
    if _INTEGER.fullmatch(text):
        return float(text[:-1])
    return _BOOLEANS.get(text)


def _unescaped(name: str) -> str:
    return _ESCAPED.sub(r"\1", name) if "\\" in name else name


def shortened(text: str) -> str:
    """Return a text of a request in a form for responses and logs: short, and valid UTF-8."""
    few = text if len(text) <= MAX_SHOWN_LENGTH else text[:MAX_SHOWN_LENGTH] + "…"
    return few.encode(errors="replace").decode()


log = logging.getLogger(__name__)

READING = "fluvial.iot.SensorReading"
IN_THREAD_BYTES = 16 << 10
MAX_LOGGED_FIELDS = 1000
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
    text_fields = TextFieldLog()

    async def write(request: Request, grant: Grant) -> Response:
        with ingest.memory.reserve() as grow:
            body = await read_body(request, max_body_bytes, grow)
            await reserve_parsed(body, LINE_PROTOCOL_OBJECTS, grow)
            rejections = await _store(ingest, request, grant, body, text_fields)
        if not rejections:
            return Response(status_code=204)
        line, reason = rejections[0]
        return influx_error(400, "invalid", f"partial write: line {line}: {reason} dropped={len(rejections)}")

    async def query(request: Request, _: Grant) -> Response:
        """Telegraf creates its database first. Topics exist already."""
        with ingest.memory.reserve() as grow:
            body = await read_body(request, max_body_bytes, grow)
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


async def _store(
    ingest: IngestService, request: Request, grant: Grant, body: bytes, text_fields: "TextFieldLog"
) -> list[tuple[int, str]]:
    """Publish the readings of a body. Return the line and the reason of each rejected one.

    A body with more readings than a batch may have is published in parts: Telegraf's output for InfluxDB 1 drops it after 413.
    """
    precision = request.query_params.get("precision", "")
    unit_ns = PRECISIONS.get(precision)
    if unit_ns is None:
        raise BatchRejectedError(
            "invalid", f"unknown precision {shortened(precision)}", hint=f"use {', '.join(p for p in PRECISIONS if p)}"
        )
    topic = _topic(ingest, request.query_params.get("bucket") or request.query_params.get("db"))
    points = await asyncio.to_thread(parse_points, body) if len(body) > IN_THREAD_BYTES else parse_points(body)
    received_ms = ingest.clock_ms()
    readings = Readings()

    def check(part: Sequence[ParsedLine], validator: EventValidator, now_ms: int, prefix: str) -> ValidatedBatch:
        nonlocal readings
        readings = to_readings(part, unit_ns, received_ms)
        checked = validator.from_objects(readings.events, now_ms, prefix=prefix)
        by_line = tuple(replace(event, index=readings.lines[event.index]) for event in checked.rejected)
        return replace(checked, rejected=by_line)

    key = request.headers.get(IDEMPOTENCY_KEY)
    request_id = None if key is None else build_request_id(key, precision.encode(), body)
    rejections: list[tuple[int, str]] = []
    for number, (part, events) in enumerate(_parts(points, ingest.max_in_flight)):
        if number:  # if it were rejected as busy, each retry would stop at the same part
            await ingest.wait_for_capacity(grant, events)
        part_id = request_id and request_id.for_part(str(number))
        result = await ingest.submit(topic, grant, events, partial(check, part), request_id=part_id)
        text_fields.add(readings.text_fields)
        rejections += [(event.index, event.reason) for event in result.rejected]
    return rejections


def _parts(points: Sequence[ParsedLine], max_events: int) -> Iterator[tuple[Sequence[ParsedLine], int]]:
    """Yield consecutive points with their number of events, which is at most ``max_events`` unless one point has more."""
    start = events = 0
    for position, point in enumerate(points):
        of_point = sum(value[0] != '"' for _, value in point.fields) if isinstance(point, Point) else 1
        if events and events + of_point > max_events:
            yield points[start:position], events
            start, events = position, 0
        events += of_point
    yield points[start:], events


def _topic(ingest: IngestService, bucket: str | None) -> str:
    """Return the topic of sensor readings that a bucket or database names, otherwise the first one."""
    topics = [name for name, validator in ingest.topics.items() if validator.event == READING]
    if not topics:
        raise BatchRejectedError("unknown-topic", "no topic has sensor readings", hint="declare a pipeline for them")
    return bucket if bucket in topics else topics[0]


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


class TextFieldLog:
    """Logs once which fields are not stored because their values are texts."""

    def __init__(self) -> None:
        self._known: set[str] = set()

    def add(self, metrics: set[str]) -> None:
        """Log the metrics that were not logged before, up to a limit."""
        new = sorted(metrics - self._known)[: MAX_LOGGED_FIELDS - len(self._known)]
        if new:
            self._known |= set(new)
            log.warning("influx: text fields are not stored, since readings are numbers: %s", ", ".join(map(repr, new)))
