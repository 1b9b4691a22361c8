"""The parameters of the API's routes: a pydantic model for each route, their validation, and the cursors of paged responses.

A cursor is a signed position in the response to a query. It is opaque to clients, and valid for that query and a limited
time only: base64url(HMAC-SHA256(secret, payload)[:16] + payload). The payload is JSON: a digest of the query, the time of
creation, and the position.

In requests, a ``table`` is the name of a view, and a key selects the rows with these values in the view's key columns.
``NAME:auto`` lets the API choose among the views ``NAME_…``, which have different time buckets. Nothing here performs I/O.
"""

import base64
import binascii
import hashlib
import hmac
import json
import re
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, tzinfo
from typing import Annotated, Any, Literal

from pydantic import BaseModel, ConfigDict, Field

from fluvial.base.formats.parsing.timestamps import parse_time
from fluvial.base.query import QueryError, TimeRange, iso, parse_key
from fluvial.base.query.fill import Method
from fluvial.base.query.zones import load_zone
from fluvial.errors import FluvialError
from fluvial.serving.api.formats import Format, Values
from fluvial.serving.api.problems import ApiError

# The values of clustering columns may be long; servers accept URLs of this length.
MAX_LENGTH = 16_384
_SIGNATURE = 16
_AGAIN = "repeat the request without the cursor"


class CursorSigner:
    """Creates and verifies cursors; those signed with another secret are invalid."""

    def __init__(self, secret: bytes, lifetime_seconds: float, clock: Callable[[], float] = time.time) -> None:
        self._secret = secret
        self._lifetime = lifetime_seconds
        self._clock = clock

    def make(self, query: str, place: Any) -> str:
        """Return the cursor of a position (JSON data) in the response to a query (its canonical text)."""
        payload = json.dumps(
            [_digest(query), int(self._clock()), place], ensure_ascii=False, separators=(",", ":")
        ).encode()
        return base64.urlsafe_b64encode(self._signature(payload) + payload).rstrip(b"=").decode()

    def read(self, query: str, cursor: str) -> Any:
        """Return the position of a cursor.

        Raises:
            ApiError: the cursor is malformed, belongs to another query or server, or is too old.
        """
        payload = self._verified(cursor)
        if payload is None:
            message = "the cursor was not created by this API, or before its last start"
            raise ApiError("bad-cursor", message, where="cursor", hint=_AGAIN)
        of, made, place = json.loads(payload)
        if of != _digest(query):
            raise ApiError(
                "bad-cursor", "the cursor belongs to a query with other parameters", where="cursor",
                hint="send the parameters of the first request; only cursor and limit may differ",
            )  # fmt: skip
        if self._clock() - made > self._lifetime:
            raise ApiError(
                "expired-cursor", f"the cursor is older than {self._lifetime:g} s", where="cursor", hint=_AGAIN
            )
        return place

    def _verified(self, cursor: str) -> bytes | None:
        if len(cursor) > MAX_LENGTH:
            return None
        try:
            raw = base64.b64decode(cursor + "=" * (-len(cursor) % 4), b"-_", validate=True)
        except binascii.Error, ValueError:
            return None
        signature, payload = raw[:_SIGNATURE], raw[_SIGNATURE:]
        return payload if hmac.compare_digest(signature, self._signature(payload)) else None

    def _signature(self, payload: bytes) -> bytes:
        return hmac.digest(self._secret, payload, "sha256")[:_SIGNATURE]


def _digest(query: str) -> str:
    return hashlib.sha256(query.encode()).hexdigest()[:24]


Consistency = Literal["ONE", "LOCAL_ONE", "TWO", "THREE", "QUORUM", "LOCAL_QUORUM", "ALL"]
MAX_KEY_LENGTH = 16_384
MAX_NAME_LENGTH = 100
AUTO = ":auto"

_TABLE = Field(
    max_length=MAX_NAME_LENGTH, pattern=r"^[A-Za-z][A-Za-z0-9_]*(:auto)?$", examples=["sensor_minute"],
    description="a view, as listed by /v1/tables",
)  # fmt: skip
Key = Annotated[str, Field(max_length=MAX_KEY_LENGTH)]
EXAMPLE = "2026-03-01T12:00:00Z"
_END_EXAMPLE = "2026-03-01T13:00:00Z"
_TO = Field(max_length=64, description="end of the time range, exclusive (RFC 3339)", examples=[_END_EXAMPLE])
ZONE = Field(
    None,
    max_length=64,
    examples=["Europe/Berlin"],
    description="time zone of the times in the response, and of those in the request that have no offset",
)
WAIT = Field(
    None,
    gt=0,
    le=300,
    description="first wait, for at most so many seconds, until views and external tables have all that is acknowledged now",
)
VALUES: Values = Field(
    "native", description="text writes numbers and bytes as SQL prints them, with all digits, `nan` and `inf`"
)
_CURSOR = Field(None, max_length=16_384, description="`next` of the previous response")
_CONSISTENCY = Field(None, description="Cassandra's consistency level; default: the server's setting")

_RFC_3339 = re.compile(r"\d{4}-\d\d-\d\d[Tt]\d\d:\d\d:\d\d(\.\d{1,9})?([Zz]|[+-]\d\d:\d\d)", re.ASCII)
_LOCAL = re.compile(r"\d{4}-\d\d-\d\d([Tt]\d\d:\d\d(:\d\d(\.\d{1,9})?)?)?", re.ASCII)


class Parameters(BaseModel):
    """Base class that rejects unknown parameters."""

    model_config = ConfigDict(extra="forbid", frozen=True)


class RowsParameters(Parameters):
    """Parameters of /v1/query."""

    table: str = Field(
        max_length=MAX_NAME_LENGTH, pattern=r"^[A-Za-z][A-Za-z0-9_]*(:auto)?$", examples=["sensor_minute"],
        description="a view, as listed by /v1/tables; sensor:auto selects the finest of sensor_… "
        "with at most max_points rows",
    )  # fmt: skip
    key: list[Key] = Field(
        [],
        examples=[["sensor-0007,temperature"]],
        description="a key: its parts, comma separated, with commas and percent signs percent-encoded; repeat for more keys. "
        "Required if /v1/tables says `needs_key`",
    )
    from_: str | None = Field(
        None,
        alias="from",
        max_length=64,
        description="start of the time range (RFC 3339); a view needs no range. With `zone`, and for a view with the "
        "option `zone`, also a local date or time",
        examples=[EXAMPLE],
    )
    to: str | None = Field(None, max_length=64, description=_TO.description, examples=[_END_EXAMPLE])
    columns: str | None = Field(
        None, max_length=2_000, description="columns, comma separated; default: all. The time is always included"
    )
    order: Literal["newest", "oldest"] | None = Field(
        None,
        description="which rows of each key come first; default: the order of a view that has one, otherwise oldest",
    )
    limit: int | None = Field(None, ge=1, le=2**31 - 1, description="maximum number of rows")
    cursor: str | None = _CURSOR
    zone: str | None = ZONE
    values: Values = VALUES
    fill: Method | None = Field(
        None, description="add a row for every window without one, and the column `filled`, which marks these"
    )
    max_age: str | None = Field(
        None,
        max_length=32,
        examples=["10m"],
        description="for previous and linear: gaps that are longer, counted from the start of the previous row, stay null",
    )
    step: str | None = Field(
        None,
        max_length=32,
        examples=["1h"],
        description="for fill in a view: the distance between its times, if that does not follow from its query",
    )
    max_points: int = Field(2_000, ge=1, le=1_000_000, description="for :auto: maximum number of rows per key")
    wait: float | None = WAIT
    consistency: Consistency | None = _CONSISTENCY
    format: Format | None = Field(
        None, description="response format, instead of the Accept header; spreadsheet is csv without formulas"
    )


class SeriesParameters(Parameters):
    """Parameters of /v1/series."""

    table: str = _TABLE
    prefix: str = Field("", max_length=MAX_KEY_LENGTH, description="beginning of the keys, written as in `key`")
    contains: str = Field(
        "",
        max_length=MAX_KEY_LENGTH,
        description="texts, comma separated, that the keys contain in upper or lower case. A response examines at most "
        "50,000 keys, so it can have `next` but no series",
    )
    limit: int = Field(1_000, ge=1, le=10_000, description="maximum number of series")
    cursor: str | None = _CURSOR
    consistency: Consistency | None = _CONSISTENCY


class LiveParameters(Parameters):
    """Parameters of /v1/live."""

    table: str = _TABLE
    key: list[Key] = Field([], description="only these keys; default: all")
    snapshot: bool = Field(default=False, description="begin with the current rows of a view, also after a reconnect")


class AlertsParameters(Parameters):
    """Parameters of /v1/alerts."""

    from_: str | None = Field(
        None, alias="from", max_length=64, description="only alerts raised since then (RFC 3339)", examples=[EXAMPLE]
    )
    to: str | None = Field(
        None, max_length=64, description="only alerts raised before then (RFC 3339)", examples=[_END_EXAMPLE]
    )
    state: Literal["firing", "resolved", "withdrawn", "suppressed"] | None = Field(
        None, description="only alerts in this state"
    )
    rule: list[Key] = Field([], description="only alerts of these rules; default: all rules")
    key: list[Key] = Field([], description="only alerts of these keys")
    limit: int = Field(
        1_000,
        ge=1,
        le=10_000,
        description="maximum number of alerts, newest first; without from, firing ones have priority",
    )
    consistency: Consistency | None = _CONSISTENCY


class NoParameters(Parameters):
    """Parameters of routes without any."""


@dataclass(frozen=True, slots=True)
class Limits:
    """The limits of a request: the maximum and the default number of rows in a JSON response, and the maximum of keys."""

    rows: int
    default_rows: int
    keys: int


@dataclass(frozen=True, slots=True)
class RowsRequest:
    """A validated request for rows, with the fields of `RowsParameters`. A ``limit`` of 0 means none, as in streams.

    ``span`` is the time range. If the bounds are local times and the request names no zone, they are kept as ``local_bounds``
    until the zone of the view is known.
    """

    table: str
    keys: tuple[tuple[str, ...], ...]
    span: TimeRange | None
    columns: tuple[str, ...]
    order: Literal["newest", "oldest"] | None
    limit: int
    cursor: str | None
    max_points: int
    consistency: Consistency | None
    zone: str | None = None
    fill: Method | None = None
    max_age: str | None = None
    step: str | None = None
    local_bounds: tuple[str, str] | None = None
    values: Values = "native"

    def span_in(self, zone: str | None) -> TimeRange | None:
        """Return the time range. ``zone`` is the time zone for local bounds, or None if there is none.

        Raises:
            ApiError: its local bounds are invalid, or have no zone.
        """
        if self.local_bounds is None:
            return self.span
        return span(*self.local_bounds, None if zone is None else _zone(zone))

    @property
    def canonical(self) -> str:
        """The text that identifies the query in a cursor."""
        points = self.max_points if self.table.endswith(AUTO) else 0
        span = (iso(self.span.begin), iso(self.span.end)) if self.span else self.local_bounds
        filling = [self.fill, self.max_age, self.step] if self.fill else []
        return json.dumps([self.table, self.keys, span, self.columns, self.order, points, *filling])


def rows_request(parameters: RowsParameters, *, streams: bool, limits: Limits) -> RowsRequest:
    """Validate the parameters of a request.

    Raises:
        ApiError: a parameter is invalid. Whether it matches the table is checked later.
    """
    limit = parameters.limit or (0 if streams else limits.default_rows)
    if not streams and limit > limits.rows:
        raise ApiError(
            "too-much", f"limit is {limit:,}; a response in this format has at most {limits.rows:,} rows", where="limit",
            hint="follow `next`, or use ndjson, csv or arrow, which are streamed",
        )  # fmt: skip
    for name, value in (("max_age", parameters.max_age), ("step", parameters.step)):
        if value is not None and parameters.fill is None:
            raise ApiError("bad-parameter", f"{name} has no effect without fill", where=name, hint="add fill=previous")
    zone = None if parameters.zone is None else _zone(parameters.zone)
    local_bounds = None if zone else _find_local_bounds(parameters.from_, parameters.to)
    return RowsRequest(
        parameters.table,
        keys(parameters.key, limits.keys),
        None if local_bounds else _optional_span(parameters.from_, parameters.to, zone),
        _columns(parameters.columns),
        parameters.order,
        limit,
        parameters.cursor,
        parameters.max_points,
        parameters.consistency,
        parameters.zone,
        parameters.fill,
        parameters.max_age,
        parameters.step,
        local_bounds,
        parameters.values,
    )


def _find_local_bounds(begin: str | None, end: str | None) -> tuple[str, str] | None:
    """Return both bounds if one of them is a local date or time."""
    if begin is None or end is None:
        return None
    return (begin, end) if _LOCAL.fullmatch(begin) or _LOCAL.fullmatch(end) else None


def _zone(name: str) -> tzinfo:
    try:
        return load_zone(name)
    except FluvialError as e:
        raise ApiError("bad-parameter", e.message, where="zone", hint=e.hint) from None


def missing_bound(name: str) -> ApiError:
    """Return the error for a request without ``from`` or ``to``."""
    return ApiError("bad-range", f"{name} is required", where=name, hint=f"give from and to, such as {EXAMPLE}")


def _optional_span(begin: str | None, end: str | None, zone: tzinfo | None) -> TimeRange | None:
    if begin is None and end is None:
        return None
    if begin is None or end is None:
        raise missing_bound("from" if begin is None else "to")
    return span(begin, end, zone)


def span(begin: str, end: str, zone: tzinfo | None = None) -> TimeRange:
    """Parse a half-open time range. With a zone, times need no offset.

    Raises:
        ApiError: a time is invalid, or the range is empty.
    """
    since, until = parse_rfc3339(begin, "from", zone), parse_rfc3339(end, "to", zone)
    if since >= until:
        what = "are the same time" if since == until else "are in the wrong order"
        raise ApiError(
            "bad-range", f"from {iso(since)} and to {iso(until)} {what}", where="from",
            hint="the range is from ≤ time < to",
        )  # fmt: skip
    return TimeRange(since, until)


def keys(texts: Sequence[str], most: int) -> tuple[tuple[str, ...], ...]:
    """Split keys into their parts, and remove duplicates.

    Raises:
        ApiError: there are too many keys, or one is malformed.
    """
    if len(texts) > most:
        raise ApiError(
            "too-much",
            f"{len(texts):,} keys in one request; {most:,} are allowed",
            where="key",
            hint="send several requests",
        )
    try:
        return tuple(dict.fromkeys(parse_key(text) for text in texts))
    except QueryError as e:
        raise ApiError("bad-key", e.message[:200], where="key", hint=e.hint) from None


def _columns(text: str | None) -> tuple[str, ...]:
    if text is None:
        return ()
    names = tuple(dict.fromkeys(name.strip() for name in text.split(",") if name.strip()))
    if not names:
        raise ApiError("bad-parameter", "columns is empty", where="columns", hint="omit it for all columns")
    return names


def parse_rfc3339(text: str, where: str, zone: tzinfo | None = None) -> datetime:
    """Parse an RFC 3339 time with its offset, or a local date or time of a zone, truncated to the millisecond.

    Raises:
        ApiError: the text is invalid, or outside of the years 1 to 9998.
    """
    if not _RFC_3339.fullmatch(text) and not (zone and _LOCAL.fullmatch(text)):
        hint = f"use {EXAMPLE}; in a URL, the + of an offset is %2B" if " " in text else f"use {EXAMPLE}"
        raise ApiError("bad-range", f"{text[:64]!r} is not an RFC 3339 time", where=where, hint=hint)
    try:
        return parse_time(text.upper(), datetime.now(UTC), zone or UTC)
    except FluvialError as e:
        raise ApiError("bad-range", e.message[:200], where=where, hint=f"use {EXAMPLE}") from None
