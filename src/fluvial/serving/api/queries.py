"""Answers ``/v1/query``: finds the view, plans the query, reads its pages, and sends them as one body or as a stream.

Reading blocks. A streamed chunk is made in a thread when the client has taken the one before. So memory is bounded by a
chunk and the pages read ahead, a slow client delays only its own response and holds no thread, and reading stops when the
client disconnects.

A "page" here is a batch of rows with the position after them. A "cursor" is such a position, signed, from which the next request
continues. To "fill" is to add rows for windows that have none. ``packed`` means compressed with gzip, or that the client accepts
that.
"""

import contextlib
import gzip
import hashlib
import zlib
from collections.abc import AsyncIterator, Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import date, datetime
from functools import lru_cache
from threading import Lock
from typing import Any

import pyarrow as pa
from starlette.responses import StreamingResponse
from starlette.types import Receive, Scope, Send

from fluvial.base.formats.columnar.arrow import KeyTextError
from fluvial.base.formats.parsing.timestamps import datetime_from_ms, ms_from_datetime
from fluvial.base.formats.quoting import part_text
from fluvial.base.output.json_values import dumps, json_rows
from fluvial.base.output.tabular import in_zone
from fluvial.base.query import Page, Position, Query, QueryError, QueryTable, TimeRange, iso, key_text, plan, resolve
from fluvial.base.query.fill import (
    Fill,
    FillingReader,
    IrregularRowsError,
    filled_table,
    parse_fill,
    seen_in_catalogue,
)
from fluvial.base.query.plan import DroppedColumnError, NoAnswerError, QueryTooLargeError
from fluvial.base.query.tables import name_family
from fluvial.base.query.views.read_blocks import RemovedViewError
from fluvial.base.query.zones import load_zone
from fluvial.errors import FluvialError
from fluvial.serving.api.access import ReadAccess
from fluvial.serving.api.capacity import ThreadShare
from fluvial.serving.api.formats import MEDIA_TYPES, Format, Values, join_texts, json_columns, print_values
from fluvial.serving.api.live_rows import name_cells
from fluvial.serving.api.parameters import AUTO, CursorSigner, RowsRequest, missing_bound
from fluvial.serving.api.problems import ApiError
from fluvial.serving.api.reader import ApiReader

GZIP_LEVEL = 1
MIN_GZIP_BYTES = 1_000

_GZIP_WINDOW_BITS = 31
_CACHED_HEADS = 1_000
# Smaller chunks are not worth a switch to a thread.
CHUNK_BYTES = 64 << 10


class OutdatedPlanError(ApiError):
    """A query was planned with columns that its table no longer has."""


@dataclass(frozen=True, slots=True)
class PlannedQuery:
    """A planned query of a table, and how its response shows the rows.

    Attributes:
        columns: the columns of the response.
        canonical: the text that identifies the request in its cursors.
        zone: the time zone to which times are converted, if any.
        values: "text" prints numbers and bytes as strings.
    """

    table: QueryTable
    query: Query
    columns: tuple[str, ...]
    canonical: str
    consistency: str | None
    fill: Fill | None = None
    zone: str | None = None
    values: Values = "native"

    @property
    def schema(self) -> pa.Schema:
        """The Arrow schema of the response."""
        kinds = self.table.arrow_types
        schema = pa.schema([(name, kinds[name]) for name in self.columns])
        if self.is_plain:
            return schema
        return self._convert(pa.RecordBatch.from_pylist([], schema)).schema

    @property
    def is_plain(self) -> bool:
        """Whether the response has the values as they are read."""
        return self.zone is None and self.values == "native"

    def rows_of(self, page: Page) -> pa.RecordBatch:
        """Return the rows of a page as the response has them."""
        return self._convert(page.batch.select(list(self.columns)))

    def _convert(self, batch: pa.RecordBatch) -> pa.RecordBatch:
        return in_zone(print_values(batch) if self.values == "text" else batch, self.zone)

    def key_texts(self, number: int) -> tuple[str, ...]:
        """Return the parts of the query's key with the index ``number``, as text."""
        return tuple(map(part_text, self.query.keys[number]))


def plan_query(
    reader: ApiReader,
    request: RowsRequest,
    cursors: CursorSigner,
    access: ReadAccess,
) -> PlannedQuery:
    """Find the table, validate the request against it, and plan the query.

    Raises:
        ApiError: a table or column does not exist, a key does not match, access is denied, or the cursor is invalid.
    """
    place = cursors.read(request.canonical, request.cursor) if request.cursor is not None else None
    table = _table(reader, request, None if place is None else place[0], access)
    after = None if place is None else _position(place)
    return plan_on_table(table, request, access, after)


def repeat_after_edit[T](reader: ApiReader, plan_and_read: Callable[[], T]) -> T:
    """Return the result of ``plan_and_read``. Call it again if an edit of the view has just dropped a column that it reads."""
    try:
        return plan_and_read()
    except OutdatedPlanError:
        reader.reload_tables()
        return plan_and_read()


def plan_on_table(
    table: QueryTable,
    request: RowsRequest,
    access: ReadAccess,
    after: Position | None = None,
) -> PlannedQuery:
    """Validate a request against a table that the caller may read, and plan the query from the position ``after``."""
    asks_for_newest = request.order == "newest" and request.limit > 0 and request.fill is None
    zone = request.zone or table.zone
    span = request.span_in(zone)
    if span is None and table.needs_range and not asks_for_newest:
        raise missing_bound("from")
    table, fill = _filled(table, request)
    if span is None and fill:
        raise missing_bound("from")
    _check_columns(table, request)
    names = [name for name, _ in table.key]
    keyed = names if len(request.keys) > 1 or not request.columns else []
    columns = tuple(name for name, _ in table.visible_columns)
    if request.columns:
        columns = tuple(dict.fromkeys((*keyed, *table.implied_columns, *request.columns)))
    if span and zone:
        span = TimeRange(*(table.localize(bound, load_zone(zone)) for bound in (span.begin, span.end)))
    try:
        query = plan(
            table, request.keys, span, columns=columns, order=request.order,
            limit=request.limit, after=after, default_order="oldest",
        )  # fmt: skip
    except KeyTextError as e:
        raise ApiError("bad-key", e.message[:300], where="key", hint=e.hint) from None
    except QueryError as e:
        kind = "too-much" if isinstance(e, QueryTooLargeError) else "bad-parameter"
        raise ApiError(kind, e.message[:300], hint=e.hint) from None
    for key in query.keys:
        access.check_series(key)
    return PlannedQuery(
        table, query, columns, request.canonical, request.consistency, fill, request.zone, request.values
    )


def _filled(table: QueryTable, request: RowsRequest) -> tuple[QueryTable, Fill | None]:
    if request.fill is None:
        return table, None
    try:
        return filled_table(table), parse_fill(table, request.fill, request.max_age, request.step)
    except FluvialError as e:
        where = "fill" if isinstance(e, QueryError) else "max_age"
        raise ApiError("bad-parameter", e.message[:300], where=where, hint=e.hint) from None


def batches(reader: ApiReader, planned: PlannedQuery) -> Iterator[pa.RecordBatch]:
    """Yield the rows, with the columns of the response only.

    Raises:
        ApiError: Cassandra does not respond.
    """
    for page in pages(reader, planned.query, planned.consistency, planned.fill):
        yield planned.rows_of(page)


def pages(reader: ApiReader, query: Query, consistency: str | None, fill: Fill | None = None) -> Iterator[Page]:
    """Yield the pages of a query; errors of the reader become an `ApiError`.

    Raises:
        ApiError: Cassandra does not respond.
    """
    try:
        if fill is None:
            yield from reader.pages(query, consistency)
        else:
            seen = seen_in_catalogue(lambda key: reader.series(query.table.name, key, None, 1, consistency))
            yield from FillingReader(fill, lambda stored: reader.pages(stored, consistency), seen).pages(query)
    except IrregularRowsError as e:
        raise ApiError("bad-parameter", e.message[:300], where="fill", hint=e.hint) from None
    except QueryError as e:
        raise unavailable(e, query.table.name, consistency) from e


def tables(reader: ApiReader) -> Sequence[QueryTable]:
    """Return all tables.

    Raises:
        ApiError: Cassandra does not respond.
    """
    try:
        return reader.tables()
    except QueryError as e:
        raise unavailable(e, "the Cassandra tables") from e


def rules(load: Callable[[], tuple[str, ...]]) -> tuple[str, ...]:
    """Return the names of all alert rules.

    Raises:
        ApiError: Cassandra does not respond.
    """
    try:
        return load()
    except QueryError as e:
        raise unavailable(e, "alerts") from e


def next_cursor(
    reader: ApiReader, planned: PlannedQuery, rows: int, last: Position | None, cursors: CursorSigner
) -> str | None:
    """Return the cursor of the next response, or None if there are no more rows."""
    query = planned.query
    if last is None or not query.limit or rows < query.limit:
        return None
    more = replace(query, columns=(query.table.time or query.columns[0],), limit=1, after=last)
    if next(iter(pages(reader, more, planned.consistency, planned.fill)), None) is None:
        return None
    return make_cursor(planned, last, cursors)


def make_cursor(planned: PlannedQuery, last: Position, cursors: CursorSigner) -> str:
    """Return the cursor of the rows after a position."""
    return cursors.make(planned.canonical, _place(planned.table.name, last))


def unavailable(e: QueryError, table: str, consistency: str | None = None) -> ApiError:
    """Return the error for the client when a read has failed. If Cassandra does not respond, the cause is left out."""
    if isinstance(e, DroppedColumnError):
        return OutdatedPlanError("unavailable", e.message, retry_after_seconds=2, hint=e.hint)
    if isinstance(e, RemovedViewError):
        return ApiError("unknown-table", e.message, where="table", hint=e.hint)
    if not isinstance(e, NoAnswerError):
        return ApiError("unavailable", e.message, retry_after_seconds=2, hint=e.hint)
    level = f" at consistency {consistency}" if consistency else ""
    return ApiError(
        "unavailable", f"Cassandra does not respond to queries of {table}{level}", retry_after_seconds=2,
        hint="retry; a shorter time range, fewer keys or a lower consistency level may help",
    )  # fmt: skip


def find_table(tables: Sequence[QueryTable], name: str, access: ReadAccess) -> QueryTable:
    """Return a table that the caller may read.

    Raises:
        ApiError: the table does not exist, or access to it is denied.
    """
    access.check_table(name)
    for table in tables:
        if table.name == name:
            return table
    names = ", ".join(t.name for t in tables if access.may_read(t.name))
    hint = f"available: {names or 'none'}. /v1/sql reads the tables of CREATE TABLE"
    raise ApiError("unknown-table", f"there is no view {name}", where="table", hint=hint)


def check_keys(table: str, names: Sequence[str], keys: Sequence[tuple[str, ...]]) -> None:
    """Check the number of parts of each key.

    Raises:
        ApiError: a key has more or fewer parts than the keys of the table.
    """
    for key in keys:
        if not names and key != ("",):
            raise ApiError("bad-key", f"{table} is a total and has no keys", where="key", hint="leave key out")
        if names and len(key) != len(names):
            raise ApiError(
                "bad-key", f"a key of {table} consists of {' and '.join(names)}; {','.join(key)[:100]!r} has {len(key)} parts",
                where="key", hint=f"use key={','.join(names)}; a comma within a part is %2C, in a URL %252C",
            )  # fmt: skip


def live_keys(table: QueryTable, keys: Sequence[tuple[str, ...]]) -> list[str]:
    """Return all texts under which a live stream can deliver the rows and deletions of some keys of a view.

    Raises:
        ApiError: a text is no value of its column.
    """
    try:
        return [*map(key_text, table.parse_keys(keys)), *map(name_cells, table.normalize_keys(keys))]
    except KeyTextError as e:
        raise ApiError("bad-key", e.message[:300], where="key", hint=e.hint) from None


def _table(reader: ApiReader, request: RowsRequest, chosen: str | None, access: ReadAccess) -> QueryTable:
    """Return the table of a request. For ``NAME:auto``, choose the resolution, unless a cursor has ``chosen`` it already."""
    if not request.table.endswith(AUTO) or chosen is not None:
        return find_table(tables(reader), chosen or request.table, access)
    if (span := request.span_in(None)) is None:
        raise missing_bound("from")
    base, known = request.table.removesuffix(AUTO), tables(reader)
    family = [t for t in known if name_family(t) == base]
    if family and not any(access.may_read(t.name) for t in family):
        access.check_table(family[0].name)
    try:
        return resolve([t for t in known if access.may_read(t.name)], base, span, request.max_points)
    except QueryError as e:
        raise ApiError("unknown-table", e.message, where="table", hint=e.hint) from None


def _check_columns(table: QueryTable, request: RowsRequest) -> None:
    if table.needs_key and not request.keys:
        parts = ",".join(name for name, _ in table.key)
        raise ApiError("bad-parameter", f"key is required for {table.name}", where="key", hint=f"use key={parts}")
    check_keys(table.name, tuple(name for name, _ in table.key), request.keys)
    known = [name for name, _ in table.columns]
    unknown = [c[:64] for c in request.columns if c not in table.arrow_types]
    if unknown:
        raise ApiError(
            "bad-parameter", f"{table.name} has no column {', '.join(unknown)[:200]}", where="columns",
            hint=f"its columns are {', '.join(known)}",
        )  # fmt: skip


def _place(table: str, last: Position) -> list[Any]:
    """Return a position as the JSON data of a cursor. `_position` reverses this."""
    return [table, last.key, [_to_json(v) for v in last.row]]


def _position(place: list[Any]) -> Position:
    _, key, row = place
    return Position(key, tuple(_from_json(v) for v in row))


def _to_json(value: Any) -> Any:
    """Encode a value as JSON; of the types of clustering columns, JSON only lacks times and dates."""
    if isinstance(value, datetime):
        return {"ms": ms_from_datetime(value)}
    return {"date": value.isoformat()} if isinstance(value, date) else value


def _from_json(value: Any) -> Any:
    if not isinstance(value, dict):
        return value
    if "ms" in value:
        return datetime_from_ms(value["ms"])
    return date.fromisoformat(value["date"])


@dataclass(frozen=True, slots=True)
class WholeBody:
    """A complete response. It has no ``etag`` if it has a cursor, which differs each time."""

    content: bytes
    media_type: str
    rows: int
    table: str
    etag: str | None
    packed: bool

    def headers(self) -> dict[str, str]:
        """Return its headers. Only private caches may store it, because the API key decides who gets it."""
        headers = {"Cache-Control": "private, no-cache", "Vary": "Accept, Accept-Encoding, Authorization"}
        if self.etag:
            headers["ETag"] = self.etag
        if self.packed:
            headers["Content-Encoding"] = "gzip"
        return headers


def whole_body(
    reader: ApiReader, planned: PlannedQuery, form: Format, cursors: CursorSigner, *, packed: bool
) -> WholeBody:
    """Read all rows of a query, up to its limit, and encode them.

    Raises:
        ApiError: Cassandra does not respond.
    """
    found = list(pages(reader, planned.query, planned.consistency, planned.fill))
    rows = sum(p.batch.num_rows for p in found)
    cursor = next_cursor(reader, planned, rows, found[-1].last if found else None, cursors)
    content, packed = compress_if_large(encode_pages(planned, found, form, cursor).encode(), is_accepted=packed)
    etag = None if cursor else compute_etag(content)
    return WholeBody(content, MEDIA_TYPES[form], rows, planned.table.name, etag, packed)


def compute_etag(content: bytes) -> str:
    """Return the ETag of a body as it is sent."""
    return f'"{hashlib.sha256(content).hexdigest()[:32]}"'


def compress_if_large(content: bytes, *, is_accepted: bool) -> tuple[bytes, bool]:
    """Return a body, and whether it is compressed."""
    if is_accepted and len(content) >= MIN_GZIP_BYTES:
        return gzip.compress(content, GZIP_LEVEL, mtime=0), True
    return content, False


def matches(if_none_match: str | None, etag: str | None) -> bool:
    """Return whether an If-None-Match header matches the current response (weak comparison, RFC 9110)."""
    if if_none_match is None or etag is None:
        return False
    named = {tag.strip().removeprefix("W/") for tag in if_none_match.split(",")}
    return etag in named or "*" in named


def _head(planned: PlannedQuery) -> str:
    return _write_head(planned.table.name, planned.query.range)


@lru_cache(_CACHED_HEADS)
def _write_head(table: str, span: TimeRange) -> str:
    return f'"table":{dumps(table)},"from":"{iso(span.begin)}","to":"{iso(span.end)}"'


def encode_pages(planned: PlannedQuery, found: list[Page], form: Format, cursor: str | None) -> str:
    """Return a whole response in one of the formats that are not streamed."""
    if form == "columns":
        return _columns(planned, found, cursor)
    return wrap_rows(planned, ",".join(join_texts(json_rows(planned.rows_of(p)), ",") for p in found), cursor)


def wrap_rows(planned: PlannedQuery, rows: str, cursor: str | None) -> str:
    """Return the JSON response around some objects."""
    return f'{{{_head(planned)},"columns":{dumps(list(planned.columns))},"rows":[{rows}],"next":{dumps(cursor)}}}'


def _columns(planned: PlannedQuery, found: list[Page], cursor: str | None) -> str:
    """Encode the format "columns": for each key, an array of values per column.

    It has all keys from the first to the last one of the response, including those without rows.
    """
    names = [name for name, _ in planned.table.key] if any(planned.query.keys) else []
    shown = [c for c in planned.columns if c not in names]
    first = planned.query.after.key if planned.query.after else 0
    end = found[-1].last.key + 1 if found and cursor else len(planned.query.keys)
    # For each key and column, the values of each page with rows.
    texts: dict[int, list[list[str]]] = {number: [[] for _ in shown] for number in range(first, end)}
    for page in found:
        edges = [0, *(end for _, end in page.runs)]
        batch = print_values(page.batch) if planned.values == "text" else page.batch
        columns = [json_columns(batch.column(name), edges) for name in shown]
        for (number, _), *values in zip(page.runs, *columns, strict=True):
            for held, text in zip(texts[number], values, strict=True):
                held.append(text)
    labels = [dumps(name) for name in shown]
    series = []
    for number, columns in texts.items():
        arrays = (f"{label}:[{','.join(parts)}]" for label, parts in zip(labels, columns, strict=True))
        series.append(f'{{"key":{dumps(planned.key_texts(number))},"columns":{{{",".join(arrays)}}}}}')
    return f'{{{_head(planned)},"series":[{",".join(series)}],"next":{dumps(cursor)}}}'


class ChunkReader:
    """Produces the chunks of a streamed response in the threads of ``lane``, one at a time.

    It can be closed while a chunk is being made. ``key_name`` is the API key whose share of the threads it uses.
    """

    def __init__(self, made: Iterator[bytes], lane: ThreadShare, key_name: str | None) -> None:
        self._made = made
        self._lane = lane
        self._key_name = key_name
        self._lock = Lock()
        self._ended = False

    async def next(self) -> bytes | None:
        """Return the next chunk, or None after the last one."""
        if self._ended:
            return None
        return await self._lane.run(self._key_name, self._step)

    def close(self) -> None:
        """Stop reading; does not wait."""
        with contextlib.suppress(RuntimeError):  # the process is exiting: its threads have ended
            self._lane.pool.submit(self._close)

    def _step(self) -> bytes | None:
        """Create the next chunk, at least `CHUNK_BYTES` long unless it is the last one. Blocking."""
        parts: list[bytes] = []
        size = 0
        with self._lock:
            while size < CHUNK_BYTES and not self._ended:
                part = next(self._made, None)
                if part is None:
                    self._ended = True
                else:
                    parts.append(part)
                    size += len(part)
        return b"".join(parts) if parts else None

    def _close(self) -> None:
        with self._lock:
            self._ended = True
            close: Any = getattr(self._made, "close", None)
            if close is not None:
                close()


class StreamedResponse(StreamingResponse):
    """A response of chunks. However it ends, ``ended`` is called, which must close them.

    ``check`` is called before each chunk is sent; an exception aborts the response.
    """

    def __init__(
        self,
        first: bytes | None,
        chunks: ChunkReader,
        media_type: str,
        headers: Mapping[str, str],
        check: Callable[[], None],
        ended: Callable[[], None],
    ) -> None:
        super().__init__(_all(first, chunks, check), media_type=media_type, headers=dict(headers))
        self._ended = ended

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Send the chunks."""
        try:
            await super().__call__(scope, receive, send)
        finally:
            self._ended()


def gzip_chunks(chunks: Iterator[bytes]) -> Iterator[bytes]:
    """Yield chunks, compressed as one gzip member."""
    packer = zlib.compressobj(GZIP_LEVEL, zlib.DEFLATED, _GZIP_WINDOW_BITS)
    for chunk in chunks:
        packed = packer.compress(chunk) + packer.flush(zlib.Z_SYNC_FLUSH)
        if packed:
            yield packed
    yield packer.flush()


async def _all(first: bytes | None, chunks: ChunkReader, check: Callable[[], None]) -> AsyncIterator[bytes]:
    chunk = first
    while chunk is not None:
        check()
        if chunk:
            yield chunk
        chunk = await chunks.next()
