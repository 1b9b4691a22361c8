"""The routes ``/v1/tables``, ``/v1/series``, ``/v1/query``, ``/v1/live``, ``/v1/status`` and ``/v1/alerts``.

A table here is a view. Each route checks the caller's access, and runs blocking reads in the API's threads. A query is tried as a
lookup first, which needs no thread; otherwise it is answered as one body or as a stream. ``packed`` means that the client accepts
gzip.
"""

import asyncio
import dataclasses
import json
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import AsyncExitStack, ExitStack
from datetime import datetime
from functools import partial
from itertools import chain, islice
from typing import Annotated, Any

import pyarrow as pa
from fastapi import APIRouter, Query, Request
from starlette.responses import JSONResponse, Response, StreamingResponse
from starlette.types import Receive, Scope, Send

from fluvial.base.output.json_values import dumps, json_cells
from fluvial.base.query import QueryError, QueryTable, iso, key_text
from fluvial.base.web.keys import STATUS_PERMISSION
from fluvial.errors import FluvialError
from fluvial.serving.api import queries
from fluvial.serving.api.access import KeyCheck, ReadAccess
from fluvial.serving.api.alerts import AlertList
from fluvial.serving.api.capacity import run_while_connected
from fluvial.serving.api.context import REVALIDATED, Api, Caller, CurrentApi
from fluvial.serving.api.declaration import DeclarationAnswer
from fluvial.serving.api.formats import MEDIA_TYPES, STREAMS, Format, accepts_gzip, encode_stream, negotiate
from fluvial.serving.api.key_lookups import look_up
from fluvial.serving.api.live import LiveEvent, parse_last_event_id, revoked_event
from fluvial.serving.api.live_snapshots import SnapshotStream
from fluvial.serving.api.model_route import ModelRoute
from fluvial.serving.api.openapi import LIVE, PROBLEMS, ROWS, AlertsAnswer, RowsAnswer, SeriesAnswer, TablesAnswer
from fluvial.serving.api.parameters import (
    AlertsParameters,
    LiveParameters,
    NoParameters,
    RowsParameters,
    RowsRequest,
    SeriesParameters,
    keys,
    rows_request,
)
from fluvial.serving.api.problems import ApiError
from fluvial.serving.api.queries import (
    ChunkReader,
    PlannedQuery,
    StreamedResponse,
    WholeBody,
    batches,
    gzip_chunks,
    matches,
    plan_query,
    repeat_after_edit,
    whole_body,
)

tables_router = APIRouter(responses=PROBLEMS)
# A search ends its response after so many keys, so that it holds a thread only briefly.
SEARCHED_KEYS = 50_000


@tables_router.get("/v1/tables", response_model=TablesAnswer, summary="Cassandra tables")
async def tables(
    parameters: Annotated[NoParameters, Query()], request: Request, api: CurrentApi, access: Caller
) -> Response:
    """Lists all views that the caller may read, with key, columns and window length."""
    found = await api.run_query(request, access, partial(queries.tables, api.reader))
    return JSONResponse(
        {"tables": [describe_for_clients(t) for t in found if access.may_read(t.name)]}, headers=REVALIDATED
    )


@tables_router.get("/v1/series", response_model=SeriesAnswer, summary="Series")
async def series(
    parameters: Annotated[SeriesParameters, Query()], request: Request, api: CurrentApi, access: Caller
) -> Response:
    """The keys that have rows in a view, with their first and last hour, ordered by text unless it has no time."""
    canonical = json.dumps(["series", parameters.table, parameters.prefix, *filter(None, [parameters.contains])])
    after = api.cursors.read(canonical, parameters.cursor) if parameters.cursor is not None else None

    def answer() -> str:
        table = queries.find_table(queries.tables(api.reader), parameters.table, access)
        prefix = access.narrowed(parameters.prefix)
        if prefix is None:
            return '{"series":[],"next":null}'
        try:
            listed, last = _list_series(api, parameters, prefix, after)
            shown = api.reader.name_series(table, listed, parameters.consistency).combine_chunks()
        except QueryError as e:
            raise queries.unavailable(e, f"the series of {table.name}", parameters.consistency) from e
        keys = shown.column("key").to_pylist()
        columns = (_texts(shown, "first_seen"), _texts(shown, "last_seen"))
        rows = (
            f'{{"key":{dumps(key)},"first_seen":{first},"last_seen":{last}}}'
            for key, first, last in zip(keys, *columns, strict=True)
        )
        cursor = None if last is None else api.cursors.make(canonical, key_text(last))
        return f'{{"series":[{",".join(rows)}],"next":{dumps(cursor)}}}'

    content = await api.run_query(request, access, answer, is_scan=True)
    return Response(content, media_type="application/json", headers=REVALIDATED)


def _list_series(
    api: Api, parameters: SeriesParameters, prefix: str, after: str | None
) -> tuple[pa.Table, list[str] | None]:
    """Return the series of a response, and the key after which the next response continues, if there is one. Blocking."""
    terms = [term for text in parameters.contains.lower().split(",") if (term := text.strip())]
    count = SEARCHED_KEYS if terms else parameters.limit
    read = api.reader.series(parameters.table, prefix, after, count + 1, parameters.consistency)
    matches = examined = read.slice(0, count)
    if terms:
        names = (" ".join(key).lower() for key in examined["key"].to_pylist())
        matches = examined.filter(pa.array([all(term in name for term in terms) for name in names], pa.bool_()))
    if len(matches) > parameters.limit:
        return matches.slice(0, parameters.limit), matches["key"][parameters.limit - 1].as_py()
    return matches, examined["key"][-1].as_py() if len(read) > count else None


def _texts(table: Any, name: str) -> list[str]:
    column = table.column(name)
    return list(json_cells(column.chunk(0)).to_pylist()) if column.num_chunks else []


def describe_for_clients(table: QueryTable) -> dict[str, Any]:
    """Return the entry of a table in /v1/tables."""
    return {
        "name": table.name,
        "key": [{"name": name, "type": kind} for name, kind in table.key],
        "bucket": table.bucket,
        "time": table.time or None,
        "columns": [{"name": name, "type": kind} for name, kind in table.visible_columns],
        "needs_key": table.needs_key,
        "order": [{"column": key.column, "is_descending": key.is_descending} for key in table.own_order],
        "window_ms": table.window_ms,
    }


@tables_router.get("/v1/declaration", response_model=DeclarationAnswer, summary="Declarations")
async def declaration(parameters: Annotated[NoParameters, Query()], api: CurrentApi, access: Caller) -> Response:
    """The SQL of views, how their measures relate, and the graph that connects them with tables and topics."""
    text = api.declaration.visible_to(access).model_dump_json()
    return Response(text, media_type="application/json", headers=REVALIDATED)


rows_router = APIRouter(responses=PROBLEMS, route_class=ModelRoute)


@rows_router.get("/v1/query", response_model=RowsAnswer, responses=ROWS, summary="Rows by key and time")
async def query(
    parameters: Annotated[RowsParameters, Query()], request: Request, api: CurrentApi, access: Caller
) -> Response:
    """Rows of some keys with from ≤ time < to, key by key. A view needs no range and, without a bucket, no key.

    JSON responses have at most `limit` rows, and the cursor of the next response in `next`; ndjson, csv and arrow are
    streamed and contain all rows, unless there is a limit. A JSON response without `next` has an ETag.
    A view has all events that were acknowledged before the time in the header `Fluvial-Complete-Through`.
    """
    form = negotiate(parameters.format, request.headers.get("accept"))
    packed = accepts_gzip(request.headers.get("accept-encoding"))
    wanted = rows_request(parameters, streams=form in STREAMS, limits=api.limits)
    freshness = await _await_freshness(request, api, access, parameters)
    began = time.perf_counter()
    body = await look_up(api, access, wanted, form, packed=packed)
    if body is None and form in STREAMS:
        response = await _streamed_response(request, api, access, wanted, form, packed)
        response.headers.update(freshness)
        return response
    if body is None:
        reading = partial(repeat_after_edit, api.reader, partial(_whole_body, api, access, wanted, form, packed))
        body = await api.run_query(request, access, reading, is_scan=not wanted.keys)
    else:
        api.counts.query_seconds.labels(body.table).observe(time.perf_counter() - began)
    api.counts.rows.labels(body.table).inc(body.rows)
    headers = body.headers() | freshness
    if form in STREAMS:
        headers["Cache-Control"] = "no-store"
    if matches(request.headers.get("if-none-match"), body.etag):
        headers.pop("Content-Encoding", None)
        return Response(status_code=304, headers=headers)
    return Response(body.content, media_type=body.media_type, headers=headers)


async def _await_freshness(
    request: Request, api: Api, access: ReadAccess, parameters: RowsParameters
) -> dict[str, str]:
    """Wait if the request says so, and return the header with the freshness of a view."""
    if parameters.wait is not None:
        access.check_table(parameters.table)
        check_key = KeyCheck(access)
        await run_while_connected(request, api.wait_for_views([parameters.table], parameters.wait))
        check_key()
    if api.freshness is None or parameters.table not in api.freshness.views:
        return {}
    await api.freshness.prepare()
    return api.freshness.list_headers([parameters.table])


def _whole_body(api: Api, access: ReadAccess, wanted: RowsRequest, form: Format, packed: bool) -> WholeBody:
    began = time.perf_counter()
    planned = plan_query(api.reader, wanted, api.cursors, access)
    body = whole_body(api.reader, planned, form, api.cursors, packed=packed)
    api.counts.query_seconds.labels(body.table).observe(time.perf_counter() - began)
    return body


async def _streamed_response(
    request: Request, api: Api, access: ReadAccess, wanted: RowsRequest, form: Format, packed: bool
) -> Response:
    """Create the first chunk before the response starts, so that errors until then are returned as problem details."""
    key_name = api.access_control.key_name(access)
    headers = {"Cache-Control": "no-store", "Vary": "Accept, Accept-Encoding"}
    if packed:
        headers["Content-Encoding"] = "gzip"
    with ExitStack() as until_sent:
        until_sent.enter_context(api.capacity.open(key_name, is_scan=True))
        chunks = ChunkReader(_encode_stream(api, access, wanted, form, packed), api.capacity.scans, key_name)
        until_sent.callback(chunks.close)
        first = await run_while_connected(request, chunks.next())
        return StreamedResponse(first, chunks, MEDIA_TYPES[form], headers, KeyCheck(access), until_sent.pop_all().close)


def _encode_stream(api: Api, access: ReadAccess, wanted: RowsRequest, form: Format, packed: bool) -> Iterator[bytes]:
    def begin_reading() -> tuple[PlannedQuery, Iterator[pa.RecordBatch]]:
        planned = plan_query(api.reader, wanted, api.cursors, access)
        rows = batches(api.reader, planned)
        first = list(islice(rows, 1))
        return planned, chain(iter(first), rows)  # the iterator frees that batch once it is sent

    planned, rows = repeat_after_edit(api.reader, begin_reading)
    chunks = encode_stream(api.counted(planned.table.name, rows), planned.schema, form)
    yield from gzip_chunks(chunks) if packed else chunks


live_router = APIRouter(responses=PROBLEMS)
RETRY_MS = 2_000


@live_router.get("/v1/live", response_class=StreamingResponse, responses=LIVE, summary="Live rows")
async def live(
    parameters: Annotated[LiveParameters, Query()], request: Request, api: CurrentApi, access: Caller
) -> Response:
    """Server-sent events: `row` (one row as JSON), `delete`, `ping`, `gap`, `dropped`, `revoked`.

    The id of an event contains the position in each partition of the result topic. To resume there, send it as Last-Event-ID.

    With `snapshot=true`, each connection gets the event `snapshot`, the current rows, `ready`, and then only newer changes.
    Last-Event-ID is ignored then, and a snapshot that is too large ends with `refused`.
    """
    access.check_table(parameters.table)
    if api.live is None:
        raise ApiError("unavailable", "this API has no live rows", hint="poll /v1/query")
    tables = api.live.tables()
    if parameters.table not in tables:
        readable = ", ".join(t for t in tables if access.may_read(t))
        raise ApiError(
            "unknown-table",
            f"{parameters.table[:64]} has no result topic",
            where="table",
            hint=f"available: {readable}",
        )
    parts = keys(parameters.key, api.limits.keys)
    queries.check_keys(parameters.table, tables[parameters.table], parts)
    for key in parts:
        access.check_series(key)
    key_texts = [key_text(k) for k in parts]
    if parts and any(view.name == parameters.table for view in api.declaration.views):

        def find_live_keys() -> list[str]:
            return queries.live_keys(queries.find_table(queries.tables(api.reader), parameters.table, access), parts)

        key_texts = await api.capacity.queries.run(api.access_control.key_name(access), find_live_keys)
    if not parameters.snapshot:
        named = request.headers.get("last-event-id")
        after = parse_last_event_id(named) if named else None
        subscription = api.live.subscribe(parameters.table, key_texts, after, prefix=access.begin)
    elif api.stored_views is not None and parameters.table in api.stored_views.views:
        stored = api.stored_views.open(parameters.table, parts if tables[parameters.table] else [])
        subscription = SnapshotStream(api.live, parameters.table, stored, key_texts, access.begin).subscribe()
    else:
        raise ApiError("unavailable", "this API has no snapshots", where="snapshot", hint="subscribe without one")
    async with AsyncExitStack() as stack:
        stack.enter_context(api.capacity.subscribe(api.access_control.key_name(access), api.live.free_places))
        events = await stack.enter_async_context(subscription)
        return _Live(api, parameters.table, events, KeyCheck(access), stack.pop_all())


@live_router.get("/v1/status", summary="Status of the deployment", response_model=dict[str, Any])
async def status(parameters: Annotated[NoParameters, Query()], api: CurrentApi, access: Caller) -> Response:
    """Problems, servers, the freshness of views, the rates of topics, the lag of consumer groups, and the ledger."""
    access.check_table(STATUS_PERMISSION)
    if api.status is None:
        raise ApiError("unavailable", "this API does not monitor the deployment")
    try:
        found = await asyncio.to_thread(api.status)
    except FluvialError as e:
        raise ApiError("unavailable", e.message[:300], hint=e.hint, retry_after_seconds=5) from e
    shown = found if access.may_read_events else api.hide_record_errors(found)
    return JSONResponse(jsonable(shown), headers=REVALIDATED)


@live_router.get("/v1/alerts", response_model=AlertsAnswer, summary="Alerts on data")
async def alerts(
    parameters: Annotated[AlertsParameters, Query()], request: Request, api: CurrentApi, access: Caller
) -> Response:
    """Alerts by the start of their window, newest first.

    Without `from`, these are the firing alerts of any age, and the others of the last seven days.
    """
    alert_list = AlertList(api, access, parameters)
    text = await api.run_query(request, access, alert_list.read_json, is_scan=True)
    return Response(text, media_type="application/json", headers=REVALIDATED)


def jsonable(value: Any) -> Any:
    """Convert dataclasses and their values to types that JSON supports."""
    if dataclasses.is_dataclass(value) and not isinstance(value, type):
        return {f.name: jsonable(getattr(value, f.name)) for f in dataclasses.fields(value)}
    if isinstance(value, dict):
        return {str(k): jsonable(v) for k, v in value.items()}
    if isinstance(value, list | tuple | set | frozenset):
        return [jsonable(v) for v in value]
    if isinstance(value, datetime):
        return iso(value)
    if isinstance(value, float) and (value != value or value in (float("inf"), float("-inf"))):
        return None
    return value if value is None or isinstance(value, bool | int | float | str) else str(value)


class _Live(StreamingResponse):
    """The response of ``/v1/live``: a stream of server-sent events. However it ends, the client is unsubscribed."""

    def __init__(
        self, api: Api, table: str, events: AsyncIterator[LiveEvent], check: KeyCheck, stack: AsyncExitStack
    ) -> None:
        headers = {"Cache-Control": "no-store", "X-Accel-Buffering": "no"}
        super().__init__(_sent(api, table, events, check), media_type="text/event-stream", headers=headers)
        self._api = api
        self._stack = stack

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        self._api.counts.live.inc()
        try:
            await super().__call__(scope, receive, send)
        finally:
            self._api.counts.live.dec()
            await self._stack.aclose()


async def _sent(api: Api, table: str, events: AsyncIterator[LiveEvent], check: KeyCheck) -> AsyncIterator[str]:
    yield f"retry: {RETRY_MS}\n\n"
    async for event in events:
        try:
            check()
        except ApiError as e:
            yield revoked_event(str(e)).text
            return
        if event.kind == "row":
            api.counts.live_rows.labels(table).inc()
        elif event.kind == "dropped":
            api.counts.live_dropped.inc()
        yield event.text
