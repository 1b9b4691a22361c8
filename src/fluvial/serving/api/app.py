"""Assembles the ASGI application of the API from its routers.

It turns all errors into RFC 9457 problem details, and counts requests. The routes of the web page, the health checks, the metrics
and the documentation are defined here.
"""

import asyncio
from collections.abc import Callable, Mapping
from typing import Annotated, Any

from fastapi import APIRouter, FastAPI, Query, Request
from fastapi.exceptions import RequestValidationError
from prometheus_client import CONTENT_TYPE_LATEST
from starlette.exceptions import HTTPException
from starlette.requests import ClientDisconnect
from starlette.responses import FileResponse, HTMLResponse, JSONResponse, Response
from starlette.staticfiles import StaticFiles
from starlette.types import ASGIApp, Receive, Scope, Send

from fluvial.base.diagnostics.metrics import render
from fluvial.base.web.keys import STATUS_PERMISSION
from fluvial.serving import page as pages
from fluvial.serving.api.context import Api, CurrentApi, RequestMetrics
from fluvial.serving.api.openapi import openapi_document, page
from fluvial.serving.api.parameters import NoParameters
from fluvial.serving.api.problems import ApiError, response
from fluvial.serving.api.routes import live_router, rows_router, tables_router
from fluvial.serving.api.sql import sql_router
from fluvial.version import __version__

_ABOUT = (
    "The rows of views, by key and time. Each is stored in a Cassandra table of its name, which is what `table` "
    "means in parameters and responses. Only /v1/sql reads the tables of CREATE TABLE. All routes are read-only. Times are "
    "RFC 3339, time ranges are half-open. Errors are RFC 9457 problem details, with the next step in `next`."
)

router = APIRouter(include_in_schema=False)
_DOCS_HEADERS = {"Content-Security-Policy": "default-src 'none'; frame-ancestors 'none'; base-uri 'none'"}


def document() -> dict[str, Any]:
    """Return the OpenAPI document of an API with authentication."""
    return openapi_document(_routes(), keys=True)


def api_app(api: Api) -> ASGIApp:
    """Return the application; ``api`` is its shared state."""
    app = _routes()
    app.state.api = api
    app.openapi = lambda: openapi_document(app, keys=not api.access_control.open)  # type: ignore[method-assign]
    mount(app)

    async def refused(request: Request, e: Exception) -> Response:
        assert isinstance(e, ApiError)
        api.counts.refused.labels(e.kind).inc()
        return response(e)

    async def invalid(request: Request, e: Exception) -> Response:
        assert isinstance(e, RequestValidationError)
        return await refused(request, _validation_error(e))

    async def other(request: Request, e: Exception) -> Response:
        assert isinstance(e, HTTPException)
        kind = {404: "unknown-path", 405: "bad-method"}.get(e.status_code, "bad-parameter")
        message = f"{request.method} {request.url.path[:200]}: {e.detail}"
        allowed = "POST" if (e.headers or {}).get("Allow") == "POST" else "GET"
        return await refused(request, ApiError(kind, message, hint="see /v1/docs", allowed_method=allowed))

    async def gone(request: Request, e: Exception) -> Response:
        return Response(status_code=499)

    async def failed(request: Request, e: Exception) -> Response:
        return response(ApiError("failed", "internal error", hint="see the log of the API"))

    handlers: tuple[tuple[Any, Callable[..., Any]], ...] = (
        (ApiError, refused), (RequestValidationError, invalid), (HTTPException, other), (ClientDisconnect, gone),
        (Exception, failed),
    )  # fmt: skip
    for kind, handler in handlers:
        app.add_exception_handler(kind, handler)
    return _answer_head(RequestMetrics(app, api.counts))


def _answer_head(app: ASGIApp) -> ASGIApp:
    """Process HEAD like GET, also in the metrics; the HTTP server omits the body."""

    async def answer(scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] == "http" and scope["method"] == "HEAD":
            scope = {**scope, "method": "GET"}
        await app(scope, receive, send)

    return answer


def _routes() -> FastAPI:
    app = FastAPI(
        title="fluvial",
        version=__version__,
        description=_ABOUT,
        openapi_url=None,
        docs_url=None,
        redoc_url=None,
        redirect_slashes=False,
        license_info={"name": "Apache-2.0", "identifier": "Apache-2.0"},
    )
    for each in (rows_router, sql_router, tables_router, live_router, router):
        app.include_router(each)
    return app


def _validation_error(e: RequestValidationError) -> ApiError:
    first = e.errors()[0]
    name = str(first["loc"][1] if len(first["loc"]) > 1 else first["loc"][-1])[:64]
    if first["type"] == "extra_forbidden":
        return ApiError("unknown-parameter", f"unknown parameter {name!r}", where=name, hint="see /v1/docs")
    if first["type"] == "missing":
        hint = "a time range is required: from=2026-03-01T12:00:00Z&to=…" if name in ("from", "to") else "see /v1/docs"
        return ApiError(
            "bad-range" if name in ("from", "to") else "bad-parameter", f"{name} is missing", where=name, hint=hint
        )
    return ApiError("bad-parameter", f"{name}: {first['msg']}"[:300], where=name, hint="see /v1/docs")


@router.get("/")
async def index() -> Response:
    """Return the page. Its scripts read the view from the query string."""
    return FileResponse(pages.INDEX, headers=dict(pages.HEADERS))


@router.get("/healthz")
async def healthz() -> Response:
    """Report that the process is alive."""
    return JSONResponse({"status": "alive"}, headers={"Cache-Control": "no-store"})


@router.get("/readyz")
async def readyz(api: CurrentApi) -> Response:
    """Report whether the API can process queries."""
    why = await api.ready()
    if why is not None:
        raise ApiError("unavailable", why, retry_after_seconds=2)
    return JSONResponse({"status": "ready"}, headers={"Cache-Control": "no-store"})


@router.get("/metrics")
async def metrics(request: Request, api: CurrentApi) -> Response:
    """Return the metrics."""
    if api.private_metrics:
        api.access_control.authorize(request.headers.get("authorization")).check_table(STATUS_PERMISSION)
    api.counts.ready.labels("api").set(await api.ready() is None)
    # Not in the API's own threads, so that metrics are also available while these are busy.
    text = await asyncio.to_thread(render, api.counts.registry)
    return Response(text, media_type=CONTENT_TYPE_LATEST)


@router.get("/v1/openapi.json")
async def openapi(request: Request, parameters: Annotated[NoParameters, Query()]) -> Response:
    """Return the OpenAPI document."""
    return JSONResponse(request.app.openapi())


@router.get("/v1/docs")
async def docs(request: Request) -> Response:
    """Return the documentation as HTML."""
    return HTMLResponse(page(request.app.openapi()), headers=_DOCS_HEADERS)


def mount(app: FastAPI) -> None:
    """Serve the static files of the page."""
    app.mount("/static", _StaticFiles(pages.HEADERS), name="static")


class _StaticFiles(StaticFiles):
    """Static files with the headers of the page."""

    def __init__(self, headers: Mapping[str, str]) -> None:
        super().__init__(directory=pages.STATIC)
        self._extra = dict(headers)

    async def get_response(self, path: str, scope: Scope) -> Response:
        try:
            response: Response = await super().get_response(path, scope)
        except ValueError, OSError:
            raise HTTPException(404, "no such file") from None
        response.headers.update(self._extra)
        return response
