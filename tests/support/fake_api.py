"""A fake `fluvial api` for tests of the page, with generated rows.

It produces what real servers do not produce on demand: 10,000 series, years of rows, names that contain
markup, and errors.
"""

import json
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from datetime import datetime
from functools import lru_cache
from mimetypes import guess_type
from typing import Any
from urllib.parse import parse_qs, unquote, urlsplit

from fluvial import Declaration
from fluvial.base.query import key_text
from fluvial.base.query.tables import describe_view
from fluvial.serving.api.declaration import describe_declaration
from fluvial.serving.api.routes import describe_for_clients
from fluvial.serving.page import HEADERS, INDEX, STATIC
from fluvial.settings import settings_from
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.views.reading_hints import derive_hints
from support.fake_rows import (
    HOUR,
    METRICS,
    NEWEST,
    OLDEST,
    VIEWS,
    Row,
    alert_rows,
    deployment_status,
    generate_rows,
    iso,
    list_times,
    series_of,
)
from support.http_server import Handler, http_server

Params = dict[str, list[str]]
# The API's default limit.
PAGE_ROWS = 10_000


@dataclass
class FakeApi:
    """The URL, the received requests and the state of the API. ``failing`` maps paths to a (status, problem) response.

    ``views`` is SQL, or a function that returns a declaration. If ``only`` names some of its views, the others do not run.
    ``statements`` are the bodies posted to /v1/sql, which returns ``result``. ``edits`` maps paths to functions that get the
    parameters and the generated response of a request, and return the response to send.
    """

    url: str = ""
    asked: list[str] = field(default_factory=list)
    failing: dict[str, tuple[int, dict[str, Any]]] = field(default_factory=dict)
    key: str = ""
    empty: bool = False
    views: str | Callable[[], Declaration] = VIEWS
    only: str = ""
    statements: list[dict[str, Any]] = field(default_factory=list)
    result: dict[str, Any] = field(default_factory=dict)
    edits: dict[str, Callable[[Params, Any], Any]] = field(default_factory=dict)


@contextmanager
def fake_api() -> Iterator[FakeApi]:
    """Serve on a free local port until the block ends."""
    state = FakeApi()
    with http_server(_handler(state)) as state.url:
        yield state


def _handler(state: FakeApi) -> type[Handler]:
    class ApiHandler(Handler):
        protocol_version = "HTTP/1.1"

        def do_GET(self) -> None:
            url = urlsplit(self.path)
            if url.path == "/":
                self._file(INDEX)
            elif url.path.startswith("/static/"):
                path = (STATIC / unquote(url.path.removeprefix("/static/"))).resolve()
                self._file(path) if path.is_file() and path.is_relative_to(STATIC) else self._problem(404, "not found")
            else:
                self._api(url.path, parse_qs(url.query, keep_blank_values=True))

        def do_POST(self) -> None:
            state.statements.append(json.loads(self.rfile.read(int(self.headers["Content-Length"]))))
            self._api(self.path, {})

        def _api(self, path: str, params: Params) -> None:
            state.asked.append(self.path)
            if state.key and self.headers.get("Authorization") != f"Bearer {state.key}":
                self._problem(401, "unauthenticated", hint="send Authorization: Bearer <key>")
            elif path in state.failing:
                status, problem = state.failing[path]
                self._send(status, json.dumps(problem).encode(), "application/problem+json")
            else:
                response = RESPONSES[path](state, params)
                if edit := state.edits.get(path):
                    response = edit(params, response)
                self._send(200, json.dumps(response).encode(), "application/json")

        def _file(self, path: Any) -> None:
            self._send(200, path.read_bytes(), guess_type(path.name)[0] or "application/octet-stream", HEADERS)

        def _problem(self, status: int, title: str, hint: str = "") -> None:
            body = json.dumps({"title": title, "status": status, "detail": "", "next": hint}).encode()
            self._send(status, body, "application/problem+json")

        def _send(self, status: int, body: bytes, kind: str, headers: Any = None) -> None:
            try:
                self.send_response(status)
                self.send_header("Content-Type", kind)
                self.send_header("Content-Length", str(len(body)))
                for name, value in (headers or {}).items():
                    self.send_header(name, value)
                self.end_headers()
                self.wfile.write(body)
            except OSError:
                self.close_connection = True

        def log_message(self, format: str, *args: Any) -> None:
            """Do not log requests."""

    return ApiHandler


@lru_cache
def _plan(views: str | Callable[[], Declaration]) -> Catalog:
    return Catalog([Declaration.from_sql(views) if isinstance(views, str) else views()])


@lru_cache
def _describe_tables(views: str | Callable[[], Declaration]) -> dict[str, Row]:
    tables = (describe_view("fluvial", view.name, view.layout, derive_hints(view)) for view in _plan(views).views)
    return {table.name: describe_for_clients(table) for table in tables}


@lru_cache
def _describe_declaration(views: str | Callable[[], Declaration], only: str) -> Any:
    return describe_declaration(settings_from({"worker.pipelines": only}), _plan(views)).model_dump(mode="json")


@lru_cache(64)
def _keys(views: str | Callable[[], Declaration], table: str, prefix: str) -> list[list[str]]:
    return [key for key in series_of(_describe_tables(views)[table]) if key_text(key).startswith(prefix)]


def _series(state: FakeApi, params: Params) -> Any:
    [name], [prefix], [limit] = params["table"], params.get("prefix", [""]), params.get("limit", ["100"])
    begin = int(params.get("cursor", ["0"])[0] or 0)
    end = begin + int(limit)
    keys = [["too-warm"]] if name == "alerts" else _keys(state.views, name, prefix)
    terms = params.get("contains", [""])[0].split(",")
    keys = [] if state.empty else [key for key in keys if all(term in " ".join(key).lower() for term in terms)]
    hours = {"first_seen": iso(OLDEST), "last_seen": iso(NEWEST // HOUR * HOUR)}
    if name != "alerts" and not _describe_tables(state.views)[name]["window_ms"]:
        hours = dict.fromkeys(hours)
    return {"series": [{"key": key, **hours} for key in keys[begin:end]], "next": str(end) if end < len(keys) else None}


def _query(state: FakeApi, params: Params) -> Any:
    table = _describe_tables(state.views)[params["table"][0]]
    asked = {"from": iso(0), "to": iso(2 * NEWEST), "limit": PAGE_ROWS, "cursor": 0, "order": "oldest", "columns": ""}
    asked |= {name: values[0] for name, values in params.items()}
    first, end, position = int(asked["cursor"]), int(asked["cursor"]) + int(asked["limit"]), 0
    found = {}
    for text in [] if state.empty else params.get("key", []):
        key = tuple(map(unquote, text.split(",")))
        if key[1:] and key[1] not in METRICS:
            continue
        times = list_times(table, key, _ms(asked["from"]), _ms(asked["to"]))[:: -1 if asked["order"] == "newest" else 1]
        found[key] = list(generate_rows(table, key, times[max(0, first - position) : max(0, end - position)]))
        position += len(times)
    response = {
        "table": table["name"],
        "from": asked["from"],
        "to": asked["to"],
        "next": str(end) if end < position else None,
    }
    types = {column["name"]: column["type"] for column in table["columns"]}
    names = asked["columns"].split(",") if asked["columns"] else list(types)
    if asked.get("format") == "columns":
        series = [
            {"key": key, "columns": {name: [row[name] for row in rows] for name in names}}
            for key, rows in found.items()
        ]
        return response | {"series": series}
    rows = (row for of_key in found.values() for row in of_key)

    def encode(name: str, value: Any) -> Any:
        if types[name] == "timestamp":
            return iso(value)
        return str(value) if asked.get("values") == "text" and type(value) in (int, float) else value

    shown = [{name: encode(name, row[name]) for name in names} for row in rows]
    return response | {"columns": names, "rows": shown}


def _ms(text: str) -> int:
    return round(datetime.fromisoformat(text).timestamp() * 1000)


def _alerts(state: FakeApi, params: Params) -> Any:
    alerts = [] if state.empty else [row for row in alert_rows() if row["state"] in params.get("state", [row["state"]])]
    return {"from": params.get("from", [""])[0], "to": params.get("to", [""])[0], "alerts": alerts}


RESPONSES: dict[str, Callable[[FakeApi, Params], Any]] = {
    "/v1/declaration": lambda state, params: _describe_declaration(state.views, state.only),
    "/v1/sql": lambda state, params: state.result,
    "/v1/tables": lambda state, params: {"tables": list(_describe_tables(state.views).values())},
    "/v1/series": _series,
    "/v1/query": _query,
    "/v1/alerts": _alerts,
    "/v1/status": lambda state, params: deployment_status(),
}
