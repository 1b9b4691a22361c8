"""What all routes share: the `Api` object of the process, FastAPI's dependencies, and the request metrics.

A route gets the `Api` through `CurrentApi`, and the authenticated caller through `Caller`. Requests are counted by the pattern of
their route, never by their path or by the key that they read.
"""

import logging
import time
from collections.abc import Awaitable, Callable, Collection, Iterator
from dataclasses import dataclass, field
from typing import Annotated, Any

from fastapi import Depends, Request
from fastapi.security import HTTPBearer
from prometheus_client import CollectorRegistry
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from fluvial.base.diagnostics import metrics
from fluvial.base.diagnostics.metrics import counter, gauge, histogram
from fluvial.base.query.key_lookups.views import KeyLookups
from fluvial.serving.api.access import AccessControl, ReadAccess
from fluvial.serving.api.capacity import Capacity, run_while_connected
from fluvial.serving.api.declaration import DeclarationAnswer
from fluvial.serving.api.freshness import FreshnessService
from fluvial.serving.api.live import LiveHub
from fluvial.serving.api.parameters import CursorSigner, Limits
from fluvial.serving.api.problems import ApiError
from fluvial.serving.api.reader import ApiReader
from fluvial.serving.api.statements import StatementRunner
from fluvial.serving.api.stored_views import StoredViews

ReadinessCheck = Callable[[], Awaitable[str | None]]

log = logging.getLogger(__name__)

# Responses of these types are not timed, because the duration of a stream depends on its client.
_STREAMS = ("text/event-stream", "application/x-ndjson", "text/csv", "application/vnd.apache.arrow.stream")
OTHER = "other"
_SQL = ("POST", "/v1/sql")
# The headers of responses that caches must revalidate. They depend on the API key.
REVALIDATED = {"Cache-Control": "private, no-cache", "Vary": "Authorization"}


class ApiMetrics:
    """The metrics of one API."""

    def __init__(self, registry: CollectorRegistry) -> None:
        self.registry = registry
        self.ready = gauge(metrics.READY, registry)
        self.requests = counter(metrics.API_REQUESTS, registry)
        self.seconds = histogram(metrics.API_SECONDS, registry)
        self.in_progress = gauge(metrics.API_IN_PROGRESS, registry)
        self.refused = counter(metrics.API_REFUSED, registry)
        self.failed_logins = counter(metrics.FAILED_LOGINS, registry)
        self.rows = counter(metrics.API_ROWS, registry)
        self.sent = counter(metrics.API_BYTES, registry)
        self.query_seconds = histogram(metrics.API_QUERY_SECONDS, registry)
        self.live = gauge(metrics.API_LIVE, registry)
        self.live_rows = counter(metrics.API_LIVE_ROWS, registry)
        self.live_dropped = counter(metrics.API_LIVE_DROPPED, registry)


@dataclass(slots=True)
class Api:
    """Everything that the routes need. A part that is None is not offered by this API.

    Attributes:
        reader: reads rows from Cassandra.
        cursors: signs and checks the cursors of paged responses.
        capacity: limits concurrent work.
        ready: returns why the API is not ready, or None.
        declaration: describes the deployed views and tables.
        private_metrics: whether only callers that may read the deployment's status get metrics.
        status: returns the status of the deployment; blocking.
        hide_record_errors: returns a result of ``status`` without the errors that can quote events.
        live: serves the streams of changed rows.
        rules: returns the names of all alert rules; blocking.
        freshness: knows how up to date views are.
        stored_views: reads the current rows with which a live stream can begin.
        key_lookups: reads a few rows of a view without a thread.
    """

    reader: ApiReader
    cursors: CursorSigner
    limits: Limits
    access_control: AccessControl
    counts: ApiMetrics
    capacity: Capacity
    ready: ReadinessCheck
    declaration: DeclarationAnswer = field(default_factory=DeclarationAnswer, kw_only=True)
    private_metrics: bool = False
    status: Callable[[], Any] | None = None
    hide_record_errors: Callable[[Any], Any] = field(default=lambda status: status, kw_only=True)
    live: LiveHub | None = None
    rules: Callable[[], tuple[str, ...]] = tuple
    sql: StatementRunner | None = None
    freshness: FreshnessService | None = None
    stored_views: StoredViews | None = None
    key_lookups: KeyLookups | None = None

    async def run_query[T](
        self, request: Request, access: ReadAccess, work: Callable[[], T], *, is_scan: bool = False
    ) -> T:
        """Run blocking work in a thread when it is the caller's turn, and stop it if the client leaves.

        Raises:
            ApiError: too many queries are open.
        """
        key_name = self.access_control.key_name(access)
        lane = self.capacity.scans if is_scan else self.capacity.queries
        with self.capacity.open(key_name, is_scan=is_scan):
            return await run_while_connected(request, lane.run(key_name, work))

    async def wait_for_views(self, tables: Collection[str], seconds: float) -> None:
        """Wait, for at most ``seconds``, until some views have all events that are acknowledged now.

        A waiting request holds no thread, and does not count as a query.
        """
        if self.freshness is None:
            raise ApiError("bad-parameter", "this API has no views", where="wait", hint="leave wait out")
        await self.freshness.wait(tables, seconds)

    def counted(self, table: str, batches: Iterator[Any]) -> Iterator[Any]:
        """Yield batches and count their rows."""
        rows = self.counts.rows.labels(table)
        for batch in batches:
            rows.inc(batch.num_rows)
            yield batch


async def api_of(request: Request) -> Api:
    """Return the process's API."""
    found: Api = request.app.state.api
    return found


_BEARER = HTTPBearer(auto_error=False, description="an API key, created by `fluvial keys add NAME --read …`")


async def caller(request: Request, _shown: Annotated[Any, Depends(_BEARER)]) -> ReadAccess:
    """Return what the caller may read; reject repeated parameters that are not lists."""
    found: Api = request.app.state.api
    access = found.access_control.authorize(request.headers.get("authorization"))
    once_each(request.query_params.multi_items())
    return access


def once_each(items: list[tuple[str, str]]) -> None:
    """Check that only list parameters are repeated.

    Raises:
        ApiError: another parameter is repeated.
    """
    seen: set[str] = set()
    for name, _ in items:
        if name in seen and name not in ("key", "rule"):
            raise ApiError("bad-parameter", f"{name[:64]} is repeated", where=name[:64], hint="use it once")
        seen.add(name)


Caller = Annotated[ReadAccess, Depends(caller)]
CurrentApi = Annotated[Api, Depends(api_of)]


class RequestMetrics:
    """Counts all requests, and logs unexpected errors."""

    def __init__(self, app: ASGIApp, counts: ApiMetrics, clock: Callable[[], float] = time.perf_counter) -> None:
        self._app = app
        self._counts = counts
        self._clock = clock

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Process and count a request."""
        if scope["type"] != "http":
            await self._app(scope, receive, send)
            return
        began, status, sent, streams, complete = self._clock(), 499, 0, False, False

        async def counting(message: Message) -> None:
            nonlocal status, sent, streams, complete
            if message["type"] == "http.response.start":
                status = message["status"]
                kind = next((v for k, v in message["headers"] if k == b"content-type"), b"").decode()
                streams = kind.startswith(_STREAMS)
            elif message["type"] == "http.response.body":
                sent += len(message.get("body", b""))
                complete = not message.get("more_body", False)
            await send(message)

        self._counts.in_progress.inc()
        try:
            await self._app(scope, receive, counting)
        except Exception:
            log.exception("api: %s %s failed", scope["method"], route_of(scope))
            if not complete:
                raise  # the response has started: abort the connection, so that the client notices
        finally:
            self._counts.in_progress.dec()
            route = route_of(scope)
            self._counts.requests.labels(
                route,
                scope["method"] if scope["method"] == "GET" or (scope["method"], route) == _SQL else OTHER,
                str(status),
            ).inc()
            self._counts.sent.labels(route).inc(sent)
            if not streams:
                self._counts.seconds.labels(route).observe(self._clock() - began)


def route_of(scope: Scope) -> str:
    """Return the pattern of a request's route."""
    route = scope.get("route")
    return str(getattr(route, "path", "")) or str(scope.get("root_path", "")) or OTHER
