"""An API in the test process that reads rows from memory."""

import asyncio
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from typing import Any
from urllib.parse import urlencode

import httpx
import pyarrow as pa
from starlette.types import ASGIApp, Message

from fluvial.base.diagnostics.metrics import new_registry
from fluvial.base.formats.columnar.arrow import UTC_MS
from fluvial.base.query import Page, Position, Query, QueryTable, TimeRange, key_text
from fluvial.base.query.plan import NoAnswerError
from fluvial.base.query.reader import schema_of
from fluvial.base.query.tables import describe_view
from fluvial.base.query.view_table import ViewQueryTable
from fluvial.base.query.views.hints import ReadingHints, TimeGrid
from fluvial.base.results.layout import Bucket, ViewLayout
from fluvial.base.web.keys import ANONYMOUS_READER, Grant
from fluvial.serving.api.access import NOTHING_BY_ID, AccessControl, SeriesById
from fluvial.serving.api.app import api_app
from fluvial.serving.api.capacity import Capacity
from fluvial.serving.api.context import Api, ApiMetrics
from fluvial.serving.api.live import LiveHub
from fluvial.serving.api.parameters import CursorSigner, Limits

BEGIN = datetime(2026, 3, 1, 12, tzinfo=UTC)
MINUTE = timedelta(minutes=1)
ROWS = "/v1/query"

INSTANT = "TIMESTAMP WITH TIME ZONE"


def view_table(
    name: str, types: dict[str, str], key: str, bucket: Bucket | None, step: TimeGrid | None
) -> ViewQueryTable:
    """Return the table of a view with some SQL types, whose time is ``window_start``. ``key`` has names between spaces."""
    time = "window_start" if bucket else None
    layout = ViewLayout(name, tuple(types.items()), tuple(key.split()), time, bucket, 0)
    return describe_view("k", name, layout, ReadingHints("window_start", step=step))


SENSOR_TYPES = {
    "sensor_id": "VARCHAR", "metric": "VARCHAR", "window_start": INSTANT, "window_end": INSTANT,
    "count": "BIGINT", "mean": "DOUBLE", "final": "BOOLEAN",
}  # fmt: skip
MINUTES, HOURS = (TimeGrid(length_ms, window_ms=length_ms) for length_ms in (60_000, 3_600_000))
SENSOR_MINUTE = view_table("sensor_minute", SENSOR_TYPES, "sensor_id metric", "day", MINUTES)
SENSOR_HOUR = view_table("sensor_hour", SENSOR_TYPES, "sensor_id metric", "day", HOURS)
HASHTAG = view_table(
    "hashtag_minute",
    {"network": "VARCHAR", "window_start": INSTANT, "hashtag": "VARCHAR", "count": "BIGINT", "top": "VARCHAR[]"},
    "network",
    "day",
    MINUTES,
)
ALERTS = QueryTable(
    "k", "alerts", (("rule", "text"),), "day", "window_start",
    (
        ("rule", "text"), ("day", "date"), ("window_start", "timestamp"), ("key", "text"), ("state", "text"),
        ("pipeline", "text"),
    ),
    ("key",),
)  # fmt: skip

Row = dict[str, Any]


def minute(sensor: str, at: int, *, mean: float = 1.5, final: bool = True, metric: str = "temperature") -> Row:
    """Return a row of ``sensor_minute`` that starts ``at`` minutes after `BEGIN`."""
    start = BEGIN + at * MINUTE
    return {
        "sensor_id": sensor, "metric": metric, "window_start": start, "window_end": start + MINUTE,
        "count": at, "mean": mean, "final": final,
    }  # fmt: skip


@dataclass
class FakeReader:
    """Reads rows from memory by key and then by time."""

    rows: dict[str, list[Row]] = field(default_factory=dict)
    batch_rows: int = 7
    fails: bool = False
    read: int = 0
    consistencies: list[str | None] = field(default_factory=list)
    closed: int = 0

    def tables(self) -> Sequence[QueryTable]:
        self._respond()
        return (ALERTS, HASHTAG, SENSOR_HOUR, SENSOR_MINUTE)

    def pages(self, query: Query, consistency: str | None) -> Iterator[Page]:
        self.consistencies.append(consistency)
        remaining = query.limit or 10**9
        try:
            for key_index, batch_rows, passed in self._batches(query):
                self._respond()
                rows = batch_rows[:remaining]
                remaining -= len(rows)
                self.read += len(rows)
                # Like a real position, it is only as long as the table says, and JSON can hold it.
                last = (rows[-1][query.table.time], passed + len(rows), 0)[: query.table.count_position_values(query)]
                columns = {c: [r[c] for r in rows] for c in query.columns}
                batch = pa.RecordBatch.from_pydict(columns, schema=schema_of(query))
                yield Page(batch, Position(key_index, last), ((key_index, len(rows)),))
                if not remaining:
                    return
        finally:
            self.closed += 1

    def name_series(self, table: QueryTable, listed: pa.Table, consistency: str | None) -> pa.Table:
        return listed

    def series(self, table: str, prefix: str, after: str | None, limit: int, consistency: str | None) -> pa.Table:
        self._respond()
        definition = next(t for t in self.tables() if t.name == table)
        keys = {tuple(r[name] for name, _ in definition.key) for r in self.rows.get(table, [])}
        sorted_keys = sorted((key_text(k), list(k)) for k in keys)
        page = [key for text, key in sorted_keys if text.startswith(prefix) and (after is None or text > after)][:limit]
        times = pa.array([BEGIN] * len(page), UTC_MS)
        return pa.table({"key": pa.array(page, pa.list_(pa.string())), "first_seen": times, "last_seen": times})

    def alert_ranges(self) -> dict[str, list[TimeRange]]:
        self._respond()
        ranges: dict[str, list[TimeRange]] = {}
        for rule, start in sorted({(r["rule"], r["window_start"]) for r in self.rows.get("alerts", [])}, reverse=True):
            ranges.setdefault(rule, []).append(TimeRange(start, start + MINUTE / 60_000))
        return ranges

    def probe(self) -> None:
        self._respond()

    def _respond(self) -> None:
        if self.fails:
            raise NoAnswerError("Cassandra does not answer: NoHostAvailable 10.1.2.3", hint="secret")

    def _batches(self, query: Query) -> Iterator[tuple[int, list[Row], int]]:
        """Yield the number of a key, some of its rows, and how many of its rows precede these."""
        table = query.table
        for key_index, key in enumerate(query.keys):
            if query.after and key_index < query.after.key:
                continue
            rows = [
                r for r in self.rows.get(table.name, [])
                if tuple(r[name] for name, _ in table.key) == key
                and query.range.begin <= r[table.time] < query.range.end
            ]  # fmt: skip
            rows.sort(key=lambda r: r[table.time], reverse=query.order == "newest")
            first = query.after.row[1] if query.after and key_index == query.after.key else 0
            for at in range(first, len(rows), self.batch_rows):
                yield key_index, rows[at : at + self.batch_rows], at


@dataclass
class Clock:
    """A clock in seconds that tests set."""

    now: float = 1_000_000.0

    def __call__(self) -> float:
        return self.now


def create_api(
    reader: FakeReader,
    *,
    grants: Callable[[str], Grant | None] | None = None,
    requests_per_second: float = 0,
    clock: Clock | None = None,
    live: LiveHub | None = None,
    status: Callable[[], Any] | None = None,
    max_in_flight: int = 50,
    private_metrics: bool = False,
    by_id: SeriesById = NOTHING_BY_ID,
    anyone: Grant | None = None,
    pool: ThreadPoolExecutor,
) -> Api:
    """Return an API's components, with ``reader`` as the database. Without ``grants``, it needs no keys."""

    async def ready() -> str | None:
        return "Cassandra does not answer" if reader.fails else None

    return Api(
        reader=reader,
        cursors=CursorSigner(b"secret", 3_600, clock or Clock()),
        limits=Limits(200, 50, 20),
        access_control=AccessControl(
            grants or {}.get, requests_per_second, anyone if grants else ANONYMOUS_READER, by_id
        ),
        counts=ApiMetrics(new_registry("api")),
        capacity=Capacity(pool, 8, max_in_flight),
        ready=ready,
        private_metrics=private_metrics,
        status=status,
        live=live,
        rules=lambda: ("hot", "silent"),
    )


@asynccontextmanager
async def api_client(app: ASGIApp) -> AsyncIterator[httpx.AsyncClient]:
    """Yield an HTTP client that calls the application without a socket."""
    async with httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://api") as client:
        yield client


@asynccontextmanager
async def served(reader: FakeReader, **options: Any) -> AsyncIterator[httpx.AsyncClient]:
    """Yield an HTTP client of an API that reads from ``reader``."""
    with ThreadPoolExecutor(2) as pool:
        async with api_client(api_app(create_api(reader, pool=pool, **options))) as client:
            yield client


class Client:
    """A client of an ASGI application that receives one chunk at a time, and can disconnect."""

    def __init__(self, app: ASGIApp, path: str, params: dict[str, Any], headers: dict[str, str] | None = None) -> None:
        sent = [(k.lower().encode(), v.encode()) for k, v in (headers or {}).items()]
        self._scope = {
            "type": "http", "asgi": {"version": "3.0", "spec_version": "2.3"}, "http_version": "1.1", "method": "GET",
            "scheme": "http", "path": path, "raw_path": path.encode(), "root_path": "", "headers": sent,
            "query_string": urlencode(params, doseq=True).encode(), "client": ("c", 1), "server": ("s", 1),
        }  # fmt: skip
        self._has_left = asyncio.Event()
        self._allowed = asyncio.Semaphore(0)
        self.messages: list[Message] = []
        self.task = asyncio.create_task(app(self._scope, self._receive, self._send))

    async def _receive(self) -> Message:
        await self._has_left.wait()
        return {"type": "http.disconnect"}

    async def _send(self, message: Message) -> None:
        if message["type"] == "http.response.body":
            await self._allowed.acquire()
        self.messages.append(message)

    def take(self, n: int) -> None:
        for _ in range(n):
            self._allowed.release()

    @property
    def text(self) -> str:
        return b"".join(m.get("body", b"") for m in self.messages).decode()

    async def leave(self) -> None:
        self._has_left.set()
        async with asyncio.timeout(60):
            await asyncio.gather(self.task, return_exceptions=True)


def asked(sensor: str | Sequence[str] = "s1", begin: int = 0, end: int = 60, **more: Any) -> dict[str, Any]:
    """Return the parameters of a query of ``sensor_minute``. Times are minutes after `BEGIN`."""
    sensors = [sensor] if isinstance(sensor, str) else sensor
    return {
        "table": "sensor_minute", "key": [f"{s},temperature" for s in sensors], "from": rfc(begin), "to": rfc(end), **more,
    }  # fmt: skip


def rfc(minutes: int) -> str:
    """Return the time ``minutes`` after `BEGIN` in RFC 3339 format."""
    return (BEGIN + minutes * MINUTE).isoformat().replace("+00:00", "Z")
