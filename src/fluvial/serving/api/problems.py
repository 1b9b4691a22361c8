"""Errors of the API: RFC 9457 problem details with cause, location and next step."""

import math
from collections.abc import Mapping
from http import HTTPStatus
from typing import Any

from pydantic import BaseModel, Field
from starlette.responses import JSONResponse

from fluvial.errors import FluvialError

MEDIA_TYPE = "application/problem+json"
# Status and title of each kind of problem.
KINDS: Mapping[str, tuple[int, str]] = {
    "bad-parameter": (400, "Invalid parameter"),
    "unknown-parameter": (400, "Unknown parameter"),
    "bad-range": (400, "Invalid time range"),
    "bad-key": (400, "Invalid key"),
    "bad-sql": (400, "Invalid statement"),
    "too-much": (400, "Limit exceeded"),
    "bad-cursor": (400, "Invalid cursor"),
    "expired-cursor": (410, "Expired cursor"),
    "unauthenticated": (401, "Authentication required"),
    "forbidden": (403, "Permission denied"),
    "unknown-table": (404, "Unknown view or table"),
    "unknown-path": (404, "Not found"),
    "bad-method": (405, "Method not allowed"),
    "not-acceptable": (406, "Unsupported format"),
    "too-fast": (429, "Too many requests"),
    "failed": (500, "Internal server error"),
    "unavailable": (503, "Service unavailable"),
    "stale": (503, "View not up to date"),
    "busy": (503, "Too many concurrent requests"),
}


class ApiError(FluvialError):
    """A request that cannot be processed. `response` turns it into problem details.

    Attributes:
        kind: a key of `KINDS`.
        where: the parameter that is the cause, if any.
        estimate: for a statement that would read too much, a ``max_read`` that allows it.
        position: for an error in a statement, the number of code points before it.
        allowed_method: the Allow header of a 405 response.
    """

    def __init__(
        self,
        kind: str,
        message: str,
        *,
        where: str = "",
        hint: str = "",
        retry_after_seconds: float | None = None,
        estimate: int | None = None,
        position: int | None = None,
        allowed_method: str = "GET",
    ) -> None:
        super().__init__(message, hint=hint)
        self.kind = kind
        self.where = where
        self.estimate = estimate
        self.position = position
        self.allowed_method = allowed_method
        self.retry_after_seconds = retry_after_seconds


class Problem(BaseModel):
    """RFC 9457 problem details."""

    type: str = Field(
        description="type of the problem: urn:fluvial:problem:…", examples=["urn:fluvial:problem:bad-range"]
    )
    title: str = Field(description="title of the type")
    status: int = Field(description="the HTTP status")
    detail: str = Field(description="description of this problem")
    where: str | None = Field(None, description="the parameter that is the cause")
    next: str | None = Field(None, description="the next step")
    estimate: int | None = Field(
        None, description="of a statement that would read too much: a `max_read` that allows it"
    )
    position: int | None = Field(None, description="of an error in a statement: the number of code points before it")


def response(e: ApiError) -> JSONResponse:
    """Return an error as problem details."""
    status, title = KINDS[e.kind]
    body: dict[str, Any] = {
        "type": f"urn:fluvial:problem:{e.kind}", "title": title, "status": status, "detail": e.message,
    }  # fmt: skip
    body |= {name: text for name, text in (("where", e.where), ("next", e.hint), ("estimate", e.estimate)) if text}
    if e.position is not None:
        body["position"] = e.position
    headers = {"Cache-Control": "no-store"}
    if e.retry_after_seconds is not None:
        headers["Retry-After"] = str(max(1, math.ceil(e.retry_after_seconds)))
    if status == HTTPStatus.UNAUTHORIZED:
        headers["WWW-Authenticate"] = "Bearer"
    if status == HTTPStatus.METHOD_NOT_ALLOWED:
        headers["Allow"] = e.allowed_method
    return JSONResponse(body, status, headers, media_type=MEDIA_TYPE)
