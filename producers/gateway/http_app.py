"""The gateway's HTTP application: events, health and metrics; problem details (RFC 9457) and idempotency keys.

Services that post events to a URL, such as AWS IoT rules, Azure Event Grid and CloudEvents senders, first send a confirmation
request without an API key. The response only confirms that this gateway expects events; the events themselves need a key.
"""

import asyncio
import json
import logging
import math
import re
import time
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from hashlib import blake2b
from importlib.resources import files
from typing import Any, Generic, TypeVar

from prometheus_client import CONTENT_TYPE_LATEST
from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import JSONResponse, Response
from starlette.routing import Route

from fluvial.diagnostics.metrics import READY, ServiceCollector, gauge, new_registry, render
from fluvial.diagnostics.traces import CALLER, TRACEPARENT
from fluvial.producers.convert.mapping import PayloadMapping
from fluvial.producers.gateway.bodies import (
    CBOR_OBJECTS,
    JSON_OBJECTS,
    ParsedBody,
    parse_body,
    parse_event_grid,
    parsed_objects,
    read_body,
    reserve_parsed,
    respond,
)
from fluvial.producers.gateway.influx import influx_routes
from fluvial.producers.gateway.ingest import (
    MEDIUM_BATCH_BYTES,
    BatchRejectedError,
    IngestResult,
    IngestService,
    RejectionKind,
    ReserveMore,
    UnknownFormatError,
)
from fluvial.producers.gateway.metrics import BridgeCounts, ingest_metrics
from fluvial.serving.web.keys import Grant
from fluvial.stream_apps.pipelines.declare.lookups import TOPIC_PREFIX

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


def is_aws_confirmation(request: Request) -> bool:
    """Return whether AWS IoT asks to confirm a destination."""
    return request.headers.get("x-amz-rules-engine-message-type") == "DestinationConfirmation"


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
        return json.loads(await read_body(request, MAX_CONFIRMATION_BYTES, grow))
    except (ValueError, RecursionError):
        return None


Authenticate = Callable[[str | None], Grant | None]
ReadinessCheck = Callable[[], Awaitable[str | None]]
MAX_IDEMPOTENCY_KEY_LENGTH = 255

STATUS: dict[RejectionKind, int] = {
    "busy": 429, "unavailable": 503, "closing": 503, "denied": 403, "invalid": 400, "too-large": 413, "unknown-topic": 404,
}  # fmt: skip
TITLES: dict[int, str] = {
    400: "Bad request", 401: "Authentication required", 403: "Permission denied", 404: "Not found",
    405: "Method not allowed", 408: "Request timeout", 413: "Request too large", 415: "Unsupported media type",
    422: "No event accepted",
    429: "Too many requests", 431: "Request headers too large", 500: "Internal server error", 503: "Service unavailable",
}  # fmt: skip

T = TypeVar("T")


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
    repeats: IdempotencyCache[IngestResult] = IdempotencyCache(weigh=lambda a: 1 + len(a.rejected))
    registry = new_registry("gateway")
    is_ready = gauge(READY, registry).labels("gateway")
    registry.register(ServiceCollector(ingest_metrics(ingest, bridge or BridgeCounts())))

    async def publish(request: Request) -> Response:
        if request.method == "OPTIONS":
            return cloud_events_consent(request) or await wrong_method(request, Exception())
        return await respond("http", _published(request), rejection_response, failure_response)

    async def store_versions(request: Request) -> Response:
        request.path_params["topic"] = TOPIC_PREFIX + request.path_params["name"]
        return await publish(request)

    async def _published(request: Request) -> Response:
        CALLER.set(request.headers.get(TRACEPARENT, ""))
        if is_aws_confirmation(request):
            with ingest.memory.reserve() as grow:
                await log_aws_confirmation(request, grow)
            return Response()
        if request.headers.get(EVENT_GRID) == "SubscriptionValidation":
            with ingest.memory.reserve() as grow:
                return await event_grid_consent(request, grow)
        grant = authenticate(request.headers.get("authorization"))
        if grant is None:
            return problem_response(
                401, "unauthenticated", "send Authorization: Bearer <key>; `fluvial keys add` creates a key"
            )
        with ingest.memory.reserve() as grow:
            body = await read_body(request, max_body_bytes, grow)
            is_cbor = "cbor" in request.headers.get("content-type", "").lower()
            await reserve_parsed(body, CBOR_OBJECTS if is_cbor else JSON_OBJECTS, grow)
            return await _taken(request, grant, body)

    async def _taken(request: Request, grant: Grant, body: bytes) -> Response:
        topic = request.path_params["topic"]

        async def take() -> IngestResult:
            name = request.query_params.get("mapping")
            if name is None:
                events, check = await _parse_body(body, request)
            else:
                events, check = await asyncio.to_thread(mapped_body, name, request, body)
            return await ingest.submit(topic, grant, events, check, size=len(body))

        key = request.headers.get("idempotency-key")
        if key is None:
            return _result_response(await take(), repeated=False)
        if not 0 < len(key) <= MAX_IDEMPOTENCY_KEY_LENGTH:
            raise BatchRejectedError("invalid", "an Idempotency-Key must have 1 to 255 characters", hint="use a UUID")
        answer, repeated = await repeats.run_once(f"{grant.name}\n{topic}\n{key}", body, take)
        return _result_response(answer, repeated=repeated)

    def mapped_body(name: str, request: Request, body: bytes) -> ParsedBody:
        """Map a JSON body. The other query parameters have the role of the levels of an MQTT topic."""
        mapping = (mappings or {}).get(name)
        if mapping is None:
            raise BatchRejectedError("invalid", "unknown mapping", hint=f"use one of {', '.join(mappings or ())}")
        topic, now_ms = request.path_params["topic"], ingest.clock_ms()
        validator = ingest.topics.get(topic)
        fields = {f.name for f in validator.fields} if validator else set()
        named = {k: v for k, v in request.query_params.items() if k in fields or mapping.uses(k)}
        readings = mapping.readings("", named, body, now_ms, warn=ingest.warnings.warn)
        if validator is not None:
            ingest.correct_times(topic, readings, now_ms, f"mapping {name}")
        return parsed_objects(readings)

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
        response.headers["Allow"] = (
            "POST" if request.url.path.endswith(("/events", "/versions", "/write")) else "GET, HEAD"
        )
        return response

    return Starlette(
        routes=[
            Route("/v1/topics/{topic}/events", publish, methods=["POST", "OPTIONS"]),
            Route("/v1/topics/{topic}/events/", publish, methods=["POST"]),  # AWS IoT appends "/?confirmationToken=…"
            Route("/v1/lookups/{name}/versions", store_versions, methods=["POST"]),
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


async def _parse_body(body: bytes, request: Request) -> ParsedBody:
    """Parse a body, in a thread if it is large."""
    content_type = request.headers.get("content-type", "")
    is_event_grid = EVENT_GRID in request.headers and content_type.startswith("application/json")
    parse = parse_event_grid if is_event_grid else partial(parse_body, content_type=content_type)
    return await asyncio.to_thread(parse, body) if len(body) > MEDIUM_BATCH_BYTES else parse(body)


def _result_response(answer: IngestResult, *, repeated: bool) -> Response:
    rejected = [{"index": r.index, "kind": r.kind, "reason": r.reason} for r in answer.rejected]
    headers = {"Idempotent-Replayed": "true"} if repeated else {}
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
    if isinstance(e, UnknownFormatError):
        return problem_response(415, "unknown-format", str(e))
    if isinstance(e, IdempotencyConflictError):
        return problem_response(422, e.kind, str(e), accepted=0, rejected=[])
    return problem_response(STATUS[e.kind], e.kind, str(e), retry_after_seconds=e.retry_after_seconds)


class IdempotencyConflictError(BatchRejectedError):
    """The key was used for another request."""


class IdempotencyCache(Generic[T]):
    """Keeps responses for ``seconds``, up to a total weight of ``max_weight`` (by default, each weighs 1). Per process.

    For other processes and later requests, workers recognise duplicates by the identity of their events.
    """

    def __init__(
        self,
        max_weight: int = 10_000,
        seconds: float = 600.0,
        clock: Callable[[], float] = time.monotonic,
        weigh: Callable[[T], int] = lambda answer: 1,
    ) -> None:
        self._max_weight = max_weight
        self._seconds = seconds
        self._clock = clock
        self._weigh = weigh
        self._weight = 0
        self._known: OrderedDict[str, tuple[float, bytes, asyncio.Future[T]]] = OrderedDict()

    async def run_once(self, key: str, body: bytes, do: Callable[[], Awaitable[T]]) -> tuple[T, bool]:
        """Return the response, and whether it is that of an earlier request. Only successful responses are kept.

        Raises:
            IdempotencyConflictError: the key was used with another body.
        """
        self._forget()
        digest = blake2b(body, digest_size=16).digest()
        known = self._known.get(key)
        if known is not None:
            if known[1] != digest:
                raise IdempotencyConflictError(
                    "invalid", "this Idempotency-Key was used with another body", hint="use a new key"
                )
            return await asyncio.shield(known[2]), True
        future: asyncio.Future[T] = asyncio.get_running_loop().create_future()
        self._known[key] = (self._clock(), digest, future)
        try:
            answer = await do()
        except BaseException as e:
            del self._known[key]
            future.set_exception(
                e if isinstance(e, Exception) else BatchRejectedError("unavailable", "the request was interrupted")
            )
            future.exception()  # mark it as retrieved: there may be no other request that waits for it
            raise
        future.set_result(answer)
        self._weight += self._weigh(answer)
        return answer, False

    def _forget(self) -> None:
        now = self._clock()
        while self._known:
            key, (then, _, future) = next(iter(self._known.items()))
            if not future.done() or (self._weight <= self._max_weight and now - then < self._seconds):
                return
            del self._known[key]
            self._weight -= self._weigh(future.result())
