"""The route ``POST /v1/sql``: it validates the body, runs the statement, and encodes the result.

A lookup is answered in the event loop. Any other statement is run to its end by the `StatementRunner`. Its result then counts
against a memory budget, through a reservation, until the client has taken it.
"""

import gzip
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from typing import Annotated, Any, Literal

import pyarrow as pa
import pyarrow.compute as pc
from fastapi import APIRouter, Query, Request
from fastapi.exceptions import RequestValidationError
from pydantic import BaseModel, Field, ValidationError
from starlette.responses import Response

from fluvial.base.output.json_values import dumps, json_cells
from fluvial.base.query.key_lookups.rows import LookupRows
from fluvial.serving.api import formats
from fluvial.serving.api.access import KeyCheck
from fluvial.serving.api.capacity import run_while_connected
from fluvial.serving.api.context import Api, Caller, CurrentApi
from fluvial.serving.api.formats import MEDIA_TYPES, STREAMS, Format, Values
from fluvial.serving.api.lookup_json import encode_arrays
from fluvial.serving.api.model_route import ModelRoute
from fluvial.serving.api.openapi import PROBLEMS
from fluvial.serving.api.parameters import VALUES, WAIT, ZONE, NoParameters, Parameters
from fluvial.serving.api.problems import ApiError
from fluvial.serving.api.queries import (
    GZIP_LEVEL,
    MIN_GZIP_BYTES,
    ChunkReader,
    StreamedResponse,
    compress_if_large,
    gzip_chunks,
)
from fluvial.serving.api.result_budget import PART_BYTES, SMALL_BYTES, split_result
from fluvial.serving.sql import Options
from fluvial.serving.sql.sandbox import Types
from fluvial.serving.sql.statements import MAX_LENGTH

ColumnType = Literal["timestamp", "date", "integer", "number", "decimal", "boolean", "text", "list"]

MAX_BODY_BYTES = 1 << 20
# A larger result is encoded in a thread.
SMALL_CELLS = 10_000
WARNING_HEADER = "Fluvial-Warning"
# Proxies refuse responses with long headers.
MAX_WARNING_LENGTH = 2_000


class SqlBody(Parameters):
    """The body of /v1/sql."""

    sql: str = Field(max_length=MAX_LENGTH, description="one SELECT in DuckDB's dialect", examples=["SHOW TABLES"])
    zone: str | None = ZONE
    values: Values = VALUES
    limit: int | None = Field(None, ge=1, le=2**31 - 1, description="maximum number of rows")
    max_read: int | None = Field(
        None, ge=1, le=2**53, description="the statement may read so many rows; default: the server's setting"
    )
    wait: float | None = WAIT
    format: Literal["json", "ndjson", "csv", "spreadsheet", "arrow"] | None = Field(
        None, description="response format, instead of the Accept header"
    )


class SqlColumn(BaseModel):
    """A column of a result. Values of other types are text."""

    name: str
    type: ColumnType = Field(description="only if `values` is text, `decimal` differs from `number`")
    item: ColumnType | None = Field(None, description="the type of a list's items, if `values` is text")


class SqlAnswer(BaseModel):
    """A result: each row is an array. `truncated`: it has more rows than `limit`. `zone`: that of its times."""

    columns: list[SqlColumn]
    rows: list[list[Any]]
    truncated: bool
    zone: str
    warnings: list[str] = Field([], description="why it may be incomplete; absent if there is no reason")


_BODY = {"requestBody": {"required": True, "content": {"application/json": {"schema": SqlBody.model_json_schema()}}}}
_OTHER_FORMATS: dict[int | str, dict[str, Any]] = {
    200: {
        "description": "Rows",
        "content": {
            "application/x-ndjson": {"schema": {"type": "string"}},
            "text/csv": {"schema": {"type": "string"}},
            MEDIA_TYPES["arrow"]: {"schema": {"type": "string", "format": "binary"}},
        },
    }
}

sql_router = APIRouter(responses=PROBLEMS, route_class=ModelRoute)


@sql_router.post("/v1/sql", response_model=SqlAnswer, responses=_OTHER_FORMATS, summary="SQL", openapi_extra=_BODY)
async def sql(
    parameters: Annotated[NoParameters, Query()], request: Request, api: CurrentApi, access: Caller
) -> Response:
    """The result of one statement, which can only read, and only what the API key may read.

    JSON responses have at most `limit` rows; ndjson, csv and arrow have all rows, unless there is a limit. If a table
    lacks a part of its history, the header `Fluvial-Warning` says which. Its views have all events that were
    acknowledged before the time in `Fluvial-Complete-Through`.
    """
    body = await _read_body(request)
    form = formats.negotiate(body.format, request.headers.get("accept"))
    limit = _limit(body, form, api)
    if api.sql is None:
        raise ApiError("unavailable", "this API has no SQL", hint="use /v1/query")
    types: Types = "exact" if form == "arrow" else "decimals" if body.values == "text" else "plain"
    warnings: list[str] = []
    options = Options(
        body.zone,
        body.max_read,
        '"max_read": {}',
        access.permissions,
        types,
        zone_option='"zone": "{}"',
        warn=warnings.append,
    )
    is_packed = formats.accepts_gzip(request.headers.get("accept-encoding"))
    headers = {"Cache-Control": "no-store", "Vary": "Accept, Accept-Encoding"}
    check_key = KeyCheck(access)
    key_name = api.access_control.key_name(access)
    if body.wait is not None:
        tables = await run_while_connected(request, api.sql.list_results(body.sql, options, key_name))
        await run_while_connected(request, api.wait_for_views(tables, body.wait))
    if (freshness := api.freshness) is not None:
        await freshness.prepare()
        options = replace(options, before_reading=lambda names: headers.update(freshness.list_headers(names)))
    # One more row shows whether there are more.
    max_rows = limit + 1 if limit and form == "json" else limit
    if (found := await api.sql.look_up(body.sql, options, max_rows, api.capacity.lookups.slot(key_name))) is not None:
        check_key()
        api.counts.rows.labels("sql").inc(min(len(found), limit or len(found)))
        content = _encode_lookup(found, form, limit, body.values)
        content, is_packed = compress_if_large(content, is_accepted=is_packed)
        if is_packed:
            headers["Content-Encoding"] = "gzip"
        return Response(content, media_type=MEDIA_TYPES[form], headers=headers)
    lane = api.capacity.scans
    with ExitStack() as until_sent:
        until_sent.enter_context(api.capacity.open(key_name, is_scan=True))
        reservation = until_sent.enter_context(api.sql.results.open(key_name))
        rows, zone = await run_while_connected(request, api.sql.run(body.sql, options, reservation, max_rows))
        check_key()
        if warnings:
            headers[WARNING_HEADER] = "; ".join(warnings).encode("unicode_escape").decode()[:MAX_WARNING_LENGTH]
        api.counts.rows.labels("sql").inc(len(rows[:limit]))
        if form == "json":
            arguments = (rows[:limit], len(rows[:limit]) < len(rows), zone, warnings, body.values)
            is_small = rows.num_rows * rows.num_columns <= SMALL_CELLS
            content = _json(*arguments) if is_small else await lane.run(key_name, _json, *arguments)
            if is_packed and len(content) >= MIN_GZIP_BYTES:
                compress = partial(gzip.compress, content, GZIP_LEVEL)
                content = compress() if len(content) <= SMALL_BYTES else await lane.run(key_name, compress)
                headers["Content-Encoding"] = "gzip"
            if len(content) <= SMALL_BYTES:
                return Response(content, media_type=MEDIA_TYPES[form], headers=headers)
            # Sent at once, it would wait in the buffer of the connection, where no budget counts it.
            reservation.resize(len(content))
            headers["Content-Length"] = str(len(content))
            chunks = _split_bytes(content)
        else:
            chunks = _encode_stream(iter(split_result(rows)), rows.schema, form, body.values)
            if is_packed:
                chunks = gzip_chunks(chunks)
                headers["Content-Encoding"] = "gzip"
        reader = ChunkReader(chunks, lane, key_name)
        until_sent.callback(reader.close)
        return StreamedResponse(b"", reader, MEDIA_TYPES[form], headers, check_key, until_sent.pop_all().close)


def _split_bytes(content: bytes) -> Iterator[bytes]:
    for start in range(0, len(content), PART_BYTES):
        yield content[start : start + PART_BYTES]


async def _read_body(request: Request) -> SqlBody:
    # Browsers send other types to any address without asking it first, also to an API on localhost that needs no key.
    if request.headers.get("content-type", "").partition(";")[0].strip().lower() != "application/json":
        raise ApiError(
            "bad-parameter", "the body must be JSON", where="Content-Type", hint="send Content-Type: application/json"
        )
    content = bytearray()
    async for chunk in request.stream():
        content += chunk
        if len(content) > MAX_BODY_BYTES:
            raise ApiError("too-much", f"the body has more than {MAX_BODY_BYTES:,} bytes", hint="shorten the statement")
    try:
        return SqlBody.model_validate_json(content, strict=True)
    except ValidationError as e:
        raise RequestValidationError([{**error, "loc": ("body", *error["loc"])} for error in e.errors()]) from None


def _limit(body: SqlBody, form: Format, api: Api) -> int | None:
    """Return the maximum number of rows in the response; None if there is no limit."""
    if form in STREAMS:
        return body.limit
    if form != "json":
        raise ApiError(
            "not-acceptable", "results of SQL have no series", where="Accept", hint="accept application/json"
        )
    if body.limit and body.limit > api.limits.rows:
        raise ApiError(
            "too-much",
            f"limit is {body.limit:,}; a response in this format has at most {api.limits.rows:,} rows",
            where="limit",
            hint="use ndjson, csv or arrow",
        )
    return body.limit or api.limits.default_rows


def _encode_stream(
    batches: Iterator[pa.RecordBatch], schema: pa.Schema, form: Format, values: Values
) -> Iterator[bytes]:
    if values == "text":
        batches = map(formats.print_values, batches)
        schema = formats.print_values(
            pa.record_batch([pa.array([], kind) for kind in schema.types], schema.names)
        ).schema
    return formats.encode_stream(batches, schema, form)


def _encode_lookup(rows: LookupRows, form: Format, limit: int | None, values: Values) -> bytes:
    if form != "json":
        batch = rows.to_batch()
        return b"".join(_encode_stream(iter([batch] if len(batch) else []), batch.schema, form, values))
    shown = LookupRows([column._replace(values=column.values[:limit]) for column in rows.columns])
    if values == "text":
        return _json(pa.table(shown.to_batch()), len(shown) < len(rows), rows.zone, [], values)
    columns = [_describe_column(column.name, column.type, values) for column in rows.columns]
    return _wrap_arrays(columns, encode_arrays(shown), len(shown) < len(rows), rows.zone, [])


def _json(rows: pa.Table, is_truncated: bool, zone: str, warnings: list[str], values: Values) -> bytes:
    batches = map(formats.print_values, rows.to_batches()) if values == "text" else rows.to_batches()
    texts = (
        formats.join_texts(pc.binary_join_element_wise(*map(json_cells, batch.columns), ","), "],[")
        for batch in batches
        if len(batch)
    )
    arrays = ",".join(f"[{text}]" for text in texts)
    columns = [_describe_column(field.name, field.type, values) for field in rows.schema]
    return _wrap_arrays(columns, arrays, is_truncated, zone, warnings)


def _describe_column(name: str, kind: pa.DataType, values: Values) -> dict[str, str]:
    column = {"name": name, "type": _column_type(kind)}
    if values == "text" and pa.types.is_decimal(kind):
        column["type"] = "decimal"
    if values == "text" and pa.types.is_list(kind):
        column["item"] = _column_type(kind.value_type)
    return column


def _wrap_arrays(
    columns: list[dict[str, str]], arrays: str, is_truncated: bool, zone: str, warnings: list[str]
) -> bytes:
    facts = f'"truncated":{dumps(is_truncated)},"zone":{dumps(zone)}'
    if warnings:
        facts += f',"warnings":{dumps(warnings)}'
    return f'{{"columns":{dumps(columns)},"rows":[{arrays}],{facts}}}'.encode()


def _column_type(kind: pa.DataType) -> ColumnType:
    names: dict[ColumnType, bool] = {
        "timestamp": pa.types.is_timestamp(kind),
        "date": pa.types.is_date(kind),
        "integer": pa.types.is_integer(kind),
        "number": pa.types.is_floating(kind) or pa.types.is_decimal(kind),
        "boolean": pa.types.is_boolean(kind),
        "list": pa.types.is_list(kind),
    }
    return next((name for name, matches in names.items() if matches), "text")
