"""The documentation of the API: OpenAPI 3.1, and an HTML page without scripts.

The models here only describe the responses. The routes encode their JSON themselves.
"""

from html import escape
from typing import Any

from fastapi import FastAPI
from fastapi.openapi.utils import get_openapi
from pydantic import BaseModel, ConfigDict, Field

from fluvial.serving.api.formats import MEDIA_TYPES
from fluvial.serving.api.problems import KINDS, MEDIA_TYPE, Problem


class Named(BaseModel):
    """A column, with its type in Cassandra."""

    name: str
    type: str = Field(examples=["double"])


class SortedColumn(BaseModel):
    """A column of a view's order."""

    column: str
    is_descending: bool


class TableAnswer(BaseModel):
    """A table; `window_ms` is the distance between its times if that is fixed, and `bucket` null unless it is divided by time."""

    name: str
    key: list[Named]
    bucket: str | None
    time: str | None = Field(description="the column of `from`, `to` and `order`; null in a view without a time")
    columns: list[Named]
    needs_key: bool = Field(description="whether a query must have a `key`")
    order: list[SortedColumn] = Field(
        description="that of a view's rows in a query without `order`; if empty, the time"
    )
    window_ms: int | None


class TablesAnswer(BaseModel):
    """The tables."""

    tables: list[TableAnswer]


class OneSeries(BaseModel):
    """A key with rows in a table."""

    key: list[str]
    first_seen: str | None = Field(json_schema_extra={"format": "date-time"})
    last_seen: str | None = Field(json_schema_extra={"format": "date-time"})


class SeriesAnswer(BaseModel):
    """Series, and the cursor of the next response."""

    series: list[OneSeries]
    next: str | None


class Row(BaseModel):
    """A row, with one member per column."""

    model_config = ConfigDict(extra="allow")


class RowsAnswer(BaseModel):
    """Rows, and the cursor of the next response."""

    table: str
    from_: str = Field(alias="from", json_schema_extra={"format": "date-time"})
    to: str = Field(json_schema_extra={"format": "date-time"})
    columns: list[str]
    rows: list[Row]
    next: str | None


class AlertsAnswer(BaseModel):
    """Alerts, newest first. A bound that the request has left out does not apply to firing ones."""

    from_: str = Field(alias="from", json_schema_extra={"format": "date-time"})
    to: str = Field(json_schema_extra={"format": "date-time"})
    alerts: list[Row]


_COLUMNS: dict[str, Any] = {
    "type": "object",
    "required": ["table", "from", "to", "series", "next"],
    "properties": {
        "table": {"type": "string"},
        "from": {"type": "string", "format": "date-time"},
        "to": {"type": "string", "format": "date-time"},
        "series": {
            "type": "array",
            "items": {
                "type": "object",
                "required": ["key", "columns"],
                "properties": {
                    "key": {"type": "array", "items": {"type": "string"}},
                    "columns": {"type": "object", "additionalProperties": {"type": "array"}},
                },
            },
        },
        "next": {"type": ["string", "null"]},
    },
}
_STATUSES = {
    400: "Invalid parameter", 401: "Authentication required", 403: "Permission denied", 404: "Not found",
    406: "Unsupported format", 410: "Expired cursor", 429: "Too many requests", 503: "Cassandra or Kafka is unavailable",
}  # fmt: skip
PROBLEMS: dict[int | str, dict[str, Any]] = {
    status: {
        "description": message,
        "content": {MEDIA_TYPE: {"schema": {"$ref": "#/components/schemas/Problem"}}},
    }
    for status, message in _STATUSES.items()
}
ROWS: dict[int | str, dict[str, Any]] = {
    200: {
        "description": "Rows",
        "headers": {"ETag": {"description": "unless it is streamed or has a `next`", "schema": {"type": "string"}}},
        "content": {
            MEDIA_TYPES["columns"]: {"schema": _COLUMNS},
            "application/x-ndjson": {"schema": {"type": "string"}},
            "text/csv": {"schema": {"type": "string"}},
            "application/vnd.apache.arrow.stream": {"schema": {"type": "string", "format": "binary"}},
        },
    },
    304: {"description": "The response is still the one in If-None-Match"},
}
LIVE: dict[int | str, dict[str, Any]] = {
    200: {
        "description": "Server-sent events: row, delete, snapshot, ready, ping, gap, dropped, refused, revoked",
        "content": {"text/event-stream": {"schema": {"type": "string"}}},
    }
}


def openapi_document(app: FastAPI, *, keys: bool) -> dict[str, Any]:
    """Return the OpenAPI document, which is created once; ``keys``: requests need an API key."""
    if app.openapi_schema is None:
        made = get_openapi(
            title=app.title, version=app.version, description=app.description, routes=app.routes,
            license_info=app.license_info,
        )  # fmt: skip
        for path in made["paths"].values():
            for operation in path.values():
                operation["responses"].pop("422", None)
                if not keys:
                    operation.pop("security", None)
        schemas = made.setdefault("components", {}).setdefault("schemas", {})
        for name in ("HTTPValidationError", "ValidationError"):
            schemas.pop(name, None)
        problem = Problem.model_json_schema(ref_template="#/components/schemas/{model}")
        problem["properties"]["type"]["enum"] = [f"urn:fluvial:problem:{kind}" for kind in KINDS]
        schemas["Problem"] = problem
        app.openapi_schema = made
    return app.openapi_schema


def page(document: dict[str, Any]) -> str:
    """Return the document as plain HTML."""
    parts = [
        "<!doctype html><html lang=en><meta charset=utf-8><meta name=viewport content='width=device-width'>",
        f"<title>{escape(document['info']['title'])} API</title><h1>fluvial API {escape(document['info']['version'])}</h1>",
        f"<p>{escape(document['info']['description'])}</p><p><a href='/v1/openapi.json'>OpenAPI 3.1</a></p>",
    ]
    for path, operations in document["paths"].items():
        for method, o in operations.items():
            parts.append(f"<h2><code>{method.upper()} {escape(path)}</code></h2><p>{escape(o.get('summary', ''))}</p>")
            parts.append(f"<p>{escape(o.get('description', ''))}</p>")
            if o.get("parameters"):
                rows = "".join(_parameter(p) for p in o["parameters"])
                parts.append(f"<table><tr><th>parameter<th>required<th>meaning</tr>{rows}</table>")
            for body in o.get("requestBody", {}).get("content", {}).values():
                rows = "".join(map(_parameter, body_members(body["schema"])))
                parts.append(f"<table><tr><th>member of the JSON body<th>required<th>meaning</tr>{rows}</table>")
            answers = ", ".join(f"{status} {escape(a['description'])}" for status, a in o["responses"].items())
            parts.append(f"<p>Responses: {answers}.</p>")
    kinds = "".join(
        f"<tr><td><code>{k}</code><td>{status}<td>{escape(title)}</tr>" for k, (status, title) in KINDS.items()
    )
    parts.append(f"<h2>Problems</h2><table><tr><th>urn:fluvial:problem:…<th>status<th>title</tr>{kinds}</table></html>")
    return "\n".join(parts)


def body_members(schema: dict[str, Any]) -> list[dict[str, Any]]:
    """Return the members of a request's body in the form of parameters."""
    return [
        {"name": name, "required": name in schema["required"], "description": member["description"], "schema": member}
        for name, member in schema["properties"].items()
    ]


def _parameter(p: dict[str, Any]) -> str:
    message = escape(p.get("description", ""))
    return f"<tr><td><code>{escape(p['name'])}</code><td>{'yes' if p.get('required') else ''}<td>{message}</tr>"
