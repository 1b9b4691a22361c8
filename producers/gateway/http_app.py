"""The gateway's HTTP application, with the routes for events, InfluxDB's write API, health, metrics and API descriptions.

A request with events is authenticated first. Its body is parsed by its content type, or by the payload mapping that it names. The
`IngestService` then validates the events and publishes them, only once for each idempotency key. Errors are answered with problem
details (RFC 9457).

Services that post events to a URL, such as AWS IoT rules, Azure Event Grid and CloudEvents senders, first send a confirmation
request without an API key. The response only confirms that this gateway expects events; the events themselves need a key.
"""

import asyncio
import json
import logging
import math
import re
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import replace
from functools import partial
from importlib.resources import files
from typing import Any

from prometheus_client import CONTENT_TYPE_LATEST
from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import JSONResponse, Response
from starlette.routing import Route

from fluvial.base.diagnostics.metrics import READY, ServiceCollector, gauge, new_registry, render
from fluvial.base.diagnostics.traces import CALLER, TRACEPARENT
from fluvial.base.web.keys import Grant
from fluvial.producers.convert.mapping import DeviceMessage, PayloadMapping
from fluvial.producers.convert.named_fields import SENSOR_ID
from fluvial.producers.gateway.bodies import (
    CBOR_OBJECTS,
    JSON_OBJECTS,
    ParsedBody,
    parse_body,
    parse_event_grid,
    parsed_objects,
    read_body,
    read_headers,
    reserve_parsed,
    respond,
)
from fluvial.producers.gateway.device_times import Receipt
from fluvial.producers.gateway.event_numbers import EVENT_NUMBERS, EXAMPLE, EventNumbers, parse_event_numbers
from fluvial.producers.gateway.idempotency import IDEMPOTENCY_KEY
from fluvial.producers.gateway.influx import influx_routes
from fluvial.producers.gateway.ingest import (
    MEDIUM_BATCH_BYTES,
    SMALL_BATCH_BYTES,
    BatchRejectedError,
    IdempotencyConflictError,
    IngestResult,
    IngestService,
    RejectionKind,
    ReserveMore,
    UnknownMediaTypeError,
    build_request_id,
)
from fluvial.producers.gateway.metrics import BridgeCounts, ingest_metrics
from fluvial.producers.gateway.validation import EventValidator

log = logging.getLogger(__name__)

MAX_CONFIRMATION_BYTES = 16 << 10
AWS_URL = re.compile(
    r"https://iot\.[a-z0-9-]{1,40}\.amazonaws\.com(?:\.cn)?/confirmdestination/[A-Za-z0-9_.~=%+-]{1,4096}"
)
# The header of all requests from Azure Event Grid. Its value is the kind of request.
EVENT_GRID = "aeg-event-type"
ORIGIN = re.compile(r"[A-Za-z0-9.-]{1,255}")


def cloud_events_consent(request: Request) -> Response | None:
    """Return the response to an OPTIONS request of a CloudEvents sender (HTTP 1.1 Web Hooks for Event Delivery, 4).

    None: it is another OPTIONS request.
    """
    origin = request.headers.get("webhook-request-origin", "")
    if not ORIGIN.fullmatch(origin):
        return None
    return Response(headers={"WebHook-Allowed-Origin": origin, "WebHook-Allowed-Rate": "*", "Allow": "POST, OPTIONS"})


def is_aws_confirmation(headers: Mapping[str, str]) -> bool:
    """Return whether AWS IoT asks to confirm a destination."""
    return headers.get("x-amz-rules-engine-message-type") == "DestinationConfirmation"


async def log_aws_confirmation(request: Request, grow: ReserveMore) -> None:
    """Log the URL that confirms a destination of AWS IoT, for the operator to open.

    The gateway does not open it: anyone could send such a request.

    Raises:
        BatchRejectedError: the request has no such URL.
    """
    content = await _confirmation(request, grow)
    url = content.get("enableUrl") if isinstance(content, dict) else None
    if not isinstance(url, str) or not AWS_URL.fullmatch(url):
        raise BatchRejectedError("invalid", "no enableUrl of AWS IoT", hint="create the destination again")
    log.warning(
        "http: AWS IoT asks to confirm this gateway as a destination of a rule. If you created it, open %s", url
    )


async def event_grid_consent(request: Request, grow: ReserveMore) -> Response:
    """Return the response to the validation event of Azure Event Grid: its code.

    Raises:
        BatchRejectedError: the request has no code.
    """
    content = await _confirmation(request, grow)
    event = content[0] if isinstance(content, list) and content else None
    data = event.get("data") if isinstance(event, dict) else None
    code = data.get("validationCode") if isinstance(data, dict) else None
    if not isinstance(code, str):
        raise BatchRejectedError(
            "invalid", "no validationCode of Azure Event Grid", hint="create the subscription again"
        )
    return JSONResponse({"validationResponse": code})


async def _confirmation(request: Request, grow: ReserveMore) -> Any:
    """Return the JSON of a confirmation request, or None if it is something else."""
    try:
        return json.loads(await read_body(request, request.headers, MAX_CONFIRMATION_BYTES, grow))
    except ValueError, RecursionError:
        return None


Authenticate = Callable[[str | None], Grant | None]
ReadinessCheck = Callable[[], Awaitable[str | None]]

STATUS: dict[RejectionKind, int] = {
    "busy": 429, "unavailable": 503, "closing": 503, "denied": 403, "invalid": 400, "too-large": 413, "unknown-topic": 404,
}  # fmt: skip
TITLES: dict[int, str] = {
    400: "Bad request", 401: "Authentication required", 403: "Permission denied", 404: "Not found",
    405: "Method not allowed", 408: "Request timeout", 413: "Request too large", 415: "Unsupported media type",
    422: "No event accepted",
    429: "Too many requests", 431: "Request headers too large", 500: "Internal server error", 503: "Service unavailable",
}  # fmt: skip


def http_app(
    ingest: IngestService,
    authenticate: Authenticate,
    ready: ReadinessCheck,
    *,
    max_body_bytes: int,
    bridge: BridgeCounts | None = None,
    mappings: Mapping[str, PayloadMapping] | None = None,
) -> Starlette:
    """Return the ASGI application.

    ``authenticate`` returns the grant of an Authorization header (None: invalid); ``ready`` returns why the gateway is
    not ready, or None. ``bridge`` has the counters of the MQTT bridge. ``max_body_bytes`` limits a body before and
    after decompression. ``mappings`` are the payload mappings that a request can name.
    """
    registry = new_registry("gateway")
    is_ready = gauge(READY, registry).labels("gateway")
    registry.register(ServiceCollector(ingest_metrics(ingest, bridge or BridgeCounts())))

    async def publish(request: Request) -> Response:
        if request.method == "OPTIONS":
            return cloud_events_consent(request) or await wrong_method(request, Exception())
        return await respond("http", _published(request), rejection_response, failure_response)

    async def _published(request: Request) -> Response:
        headers = read_headers(request)
        CALLER.set(headers.get(TRACEPARENT, ""))
        if is_aws_confirmation(headers):
            with ingest.memory.reserve() as grow:
                await log_aws_confirmation(request, grow)
            return Response()
        if headers.get(EVENT_GRID) == "SubscriptionValidation":
            with ingest.memory.reserve() as grow:
                return await event_grid_consent(request, grow)
        grant = authenticate(headers.get("authorization"))
        if grant is None:
            return problem_response(
                401, "unauthenticated", "send Authorization: Bearer <key>; `fluvial keys add` creates a key"
            )
        with ingest.memory.reserve() as grow:
            body = await read_body(request, headers, max_body_bytes, grow)
            is_cbor = "cbor" in headers.get("content-type", "").lower()
            await reserve_parsed(body, CBOR_OBJECTS if is_cbor else JSON_OBJECTS, grow)
            return await _taken(request, headers, grant, body)

    async def _taken(request: Request, headers: Mapping[str, str], grant: Grant, body: bytes) -> Response:
        topic = request.path_params["topic"]
        name = request.query_params.get("mapping") if request.scope["query_string"] else None
        key = headers.get(IDEMPOTENCY_KEY)
        # With a mapping, the parameters are a part of the events.
        parameters = b"" if name is None else request.scope["query_string"]
        request_id = None if key is None else build_request_id(key, parameters, body)
        if request_id is not None and (numbers := headers.get(EVENT_NUMBERS)) is not None:
            request_id = replace(request_id, event_numbers=_read_event_numbers(numbers, ingest.max_in_flight))
        if name is None:
            events, check = await _parse_body(body, headers, ingest.topics.get(topic))
        else:
            events, check = await map_body(name, request, grant, body)
        return _result_response(await ingest.submit(topic, grant, events, check, size=len(body), request_id=request_id))

    async def map_body(name: str, request: Request, grant: Grant, body: bytes) -> ParsedBody:
        """Map a JSON body. The other query parameters have the role of the levels of an MQTT topic."""
        mapping = (mappings or {}).get(name)
        if mapping is None:
            raise BatchRejectedError("invalid", "unknown mapping", hint=f"use one of {', '.join(mappings or ())}")
        topic, now_ms = request.path_params["topic"], ingest.clock_ms()
        validator = ingest.topics.get(topic)
        if validator is None or not grant.may_publish(topic):  # `submit` rejects the request with the reason
            return parsed_objects([])
        names = {SENSOR_ID, *(field.name for field in validator.fields)}
        levels = {key: text for key, text in request.query_params.items() if key in names or mapping.uses(key)}
        message = DeviceMessage("", levels, body, now_ms)
        read = partial(mapping.map_message, message, validator.rows, validator.dropped_fields.add, ingest.warnings.warn)
        events = await asyncio.to_thread(read) if len(body) > SMALL_BATCH_BYTES else read()
        ingest.live_messages.complete(events, validator, Receipt(now_ms, f"mapping {name}"))
        return parsed_objects(events)

    async def healthz(request: Request) -> Response:
        return JSONResponse({"status": "alive"})

    async def readyz(request: Request) -> Response:
        why = "the gateway is shutting down" if ingest.closing else await ready()
        return JSONResponse({"status": "ready"}) if why is None else problem_response(503, "not-ready", why)

    async def metrics(request: Request) -> Response:
        is_ready.set(not ingest.closing and await ready() is None)
        return Response(render(registry), media_type=CONTENT_TYPE_LATEST)

    async def openapi(request: Request) -> Response:
        return JSONResponse(api_description("openapi.json"))

    async def asyncapi(request: Request) -> Response:
        return JSONResponse(api_description("asyncapi.json"))

    async def unknown(request: Request, error: Exception) -> Response:
        return problem_response(404, "unknown-path", "no such path; see /openapi.json")

    async def wrong_method(request: Request, error: Exception) -> Response:
        response = problem_response(
            405, "unknown-method", f"{request.method} is not allowed for this path; see /openapi.json"
        )
        response.headers["Allow"] = "POST" if request.url.path.endswith(("/events", "/write")) else "GET, HEAD"
        return response

    return Starlette(
        routes=[
            Route("/v1/topics/{topic}/events", publish, methods=["POST", "OPTIONS"]),
            Route("/v1/topics/{topic}/events/", publish, methods=["POST"]),  # AWS IoT appends "/?confirmationToken=…"
            *influx_routes(ingest, authenticate, max_body_bytes),
            Route("/healthz", healthz),
            Route("/readyz", readyz),
            Route("/metrics", metrics),
            Route("/openapi.json", openapi),
            Route("/asyncapi.json", asyncapi),
        ],
        exception_handlers={404: unknown, 405: wrong_method},
    )


def api_description(name: str) -> dict[str, object]:
    """Return the OpenAPI or AsyncAPI document."""
    found: dict[str, object] = json.loads(files("fluvial.producers.gateway").joinpath(name).read_text())
    return found


async def _parse_body(body: bytes, headers: Mapping[str, str], validator: EventValidator | None) -> ParsedBody:
    """Parse a body, in a thread if it is large."""
    content_type = headers.get("content-type", "")
    is_event_grid = EVENT_GRID in headers and content_type.startswith("application/json")
    parse = parse_event_grid if is_event_grid else partial(parse_body, content_type=content_type, validator=validator)
    return await asyncio.to_thread(parse, body) if len(body) > MEDIUM_BATCH_BYTES else parse(body)


def _read_event_numbers(header: str, max_count: int) -> EventNumbers:
    try:
        return parse_event_numbers(header, max_count)
    except OverflowError:
        hint = "send smaller batches"
        raise BatchRejectedError("too-large", f"{EVENT_NUMBERS} has over {max_count:,} numbers", hint=hint) from None
    except ValueError:
        raise BatchRejectedError("invalid", f"{EVENT_NUMBERS} is malformed", hint=f"write it like {EXAMPLE}") from None


def _result_response(answer: IngestResult) -> Response:
    if not answer.rejected and not answer.is_replayed:
        return Response(b'{"accepted":%d,"rejected":[]}' % answer.accepted, media_type="application/json")
    rejected = [{"index": r.index, "kind": r.kind, "reason": r.reason} for r in answer.rejected]
    headers = {"Idempotent-Replayed": "true"} if answer.is_replayed else {}
    if rejected and not answer.accepted:
        response = problem_response(422, "rejected", rejected[0]["reason"], accepted=0, rejected=rejected)  # type: ignore[arg-type]
        response.headers.update(headers)
        return response
    return JSONResponse({"accepted": answer.accepted, "rejected": rejected}, headers=headers)


def problem_response(
    status: int, kind: str, detail: str, *, retry_after_seconds: float | None = None, **more: Any
) -> JSONResponse:
    """Return problem details; ``more`` are extension members."""
    headers = {} if retry_after_seconds is None else {"Retry-After": str(max(1, math.ceil(retry_after_seconds)))}
    if status == 401:
        headers["WWW-Authenticate"] = "Bearer"
    body = {"type": f"urn:fluvial:problem:{kind}", "title": TITLES[status], "status": status, "detail": detail, **more}
    return JSONResponse(body, status, headers, media_type="application/problem+json")


def failure_response(status: int, message: str) -> JSONResponse:
    """Return the problem details of an error of the gateway."""
    return problem_response(status, "unavailable" if status == 503 else "fault", message)


def rejection_response(e: BatchRejectedError) -> JSONResponse:
    """Return the problem details of a rejected batch."""
    if isinstance(e, UnknownMediaTypeError):
        return problem_response(415, "unknown-format", str(e))
    if isinstance(e, IdempotencyConflictError):
        return problem_response(422, e.kind, str(e), accepted=0, rejected=[])
    return problem_response(STATUS[e.kind], e.kind, str(e), retry_after_seconds=e.retry_after_seconds)
