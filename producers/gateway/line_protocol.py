"""Parses InfluxDB's line protocol, and converts it to sensor readings or to the rows of a table, for the gateway and imports.

Each line is a point: ``measurement,tag=a field=1 time``. Its measurement and tags name its series. Each numeric field becomes one
reading. ``drop`` is a callback that gets the names of the fields that are not stored.

As readings, all tags of a point are kept, since they distinguish its series: the first of `SENSOR_TAGS` names the sensor,
and the others are appended to its id. That includes ``site`` and ``unit``, which also have fields: tables are keyed by sensor and
metric only. In a row, each tag and each field has a column.
"""

import re
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

from fluvial.producers.convert.named_fields import (
    EVENT_TIME,
    MAX_NAME_LENGTH,
    METRIC,
    SENSOR_ID,
    SEQUENCE,
    VALUE,
    DeviceEvent,
    ReportDropped,
    RowBuilder,
    read_measure,
)
from fluvial.producers.convert.written_values import EpochMs, EpochUs, ReceiptMs, UnparsedEvent, WrittenNumber
from fluvial.producers.gateway.notices import shorten

SENSOR_TAGS = ("sensor_id", "sensor", "device_id", "device", "entity_id", "host")
# Nanoseconds per unit. Version 1 of the API uses the short names, version 2 the long ones.
PRECISIONS = {
    "": 1, "ns": 1, "n": 1, "us": 1_000, "u": 1_000, "µ": 1_000, "µs": 1_000, "ms": 1_000_000, "s": 1_000_000_000,
    "m": 60_000_000_000, "h": 3_600_000_000_000,
}  # fmt: skip
# The years that are accepted for epoch numbers elsewhere. A timestamp in another unit is always outside of them.
PLAUSIBLE_MS = range(315_532_800_000, 4_102_444_800_000)

# A string value may contain line breaks, so lines cannot be split first. Possessive quantifiers keep the time linear.
_NAME = r"(?>[^,= \r\n\\]|\\.)++"
_VALUE = r'(?:"(?>[^"\\]|\\[\s\S])*+"|[^, \r\n"]++)'
_POINT = re.compile(
    rf"(?P<series>(?>[^, \r\n\\]|\\.)++(?>,{_NAME}={_NAME})*+) ++"
    rf"(?P<fields>{_NAME}={_VALUE}(?>,{_NAME}={_VALUE})*+)(?: ++(?P<time>-?[0-9]++))?[ \t]*+\r?+(?:\n|\Z)"
)
_TAG = re.compile(rf",({_NAME})=({_NAME})")
_FIELD = re.compile(rf"({_NAME})=({_VALUE})")
_IGNORED = re.compile(r"(?>[ \t\r\n]++|#[^\n]*+)*+")
_ESCAPED = re.compile(r"\\([,= ])")
_NUMBER = re.compile(r"[-+]?(?:[0-9]+(?:\.[0-9]*)?(?:[eE][-+]?[0-9]+)?|\.[0-9]+(?:[eE][-+]?[0-9]+)?)")
_INTEGER = re.compile(r"[-+]?[0-9]+[iu]")
_BOOLEANS = dict.fromkeys(("t", "T", "true", "True", "TRUE"), True) | dict.fromkeys(
    ("f", "F", "false", "False", "FALSE"), False
)
_NOT_FINITE = re.compile(r"[-+]?(?:nan|inf(?:inity)?)", re.IGNORECASE)
_ESCAPED_IN_TEXT = re.compile(r'\\(["\\])')
# Python refuses to convert much longer integers.
_MAX_INTEGER_LENGTH = 400


@dataclass(slots=True)  # not frozen, which would make it three times as slow to create
class Point:
    """A point: its series (measurement and tags) as it was sent, its fields, and its time in the unit of the request."""

    line: int
    series: str
    fields: Sequence[tuple[str, str]]
    time: int | None

    @property
    def measurement(self) -> str:
        """The name before the tags."""
        first_tag = _TAG.search(self.series)
        return _unescaped(self.series[: first_tag.start()] if first_tag else self.series)

    @property
    def tags(self) -> dict[str, str]:
        """The values of the tags, by name."""
        return {_unescaped(name): _unescaped(value) for name, value in _TAG.findall(self.series)}


class _Series(NamedTuple):
    """What the points of a series share. Its ``name`` does not depend on the order of the tags."""

    name: str
    tags: dict[str, str]
    context: dict[str, Any]


# A malformed line is its number and the reason.
ParsedLine = Point | tuple[int, UnparsedEvent]


# The number of a line, and its event or `UnparsedEvent`.
PlacedEvent = tuple[int, Any]


def parse_points(body: bytes) -> list[ParsedLine]:
    """Return the points of a body; a malformed line is returned as its number and the reason."""
    text = body.decode(errors="surrogateescape")
    found: list[ParsedLine] = []
    at, line, counted = 0, 1, 0
    while True:
        skipped = _IGNORED.match(text, at)
        at = skipped.end() if skipped else at
        if at >= len(text):
            return found
        line, counted = line + text.count("\n", counted, at), at
        point = _POINT.match(text, at)
        if point is None:
            end = text.find("\n", at)
            end = len(text) if end < 0 else end
            found.append((line, UnparsedEvent(f"unable to parse '{shorten(text[at:end])}'")))
            at = end
            continue
        series, written_fields, time = point.groups()
        fields = _FIELD.findall(written_fields)
        if "\\" in written_fields:
            fields = [(_unescaped(name), value) for name, value in fields]
        found.append(Point(line, series, fields, int(time) if time and len(time) < 20 else _no_time(time)))
        at = point.end()


def _no_time(time: str | None) -> int | None:
    return None if time is None else 1 << 63  # too many digits: not plausible in any unit


def takes_points_as_readings(rows: RowBuilder) -> bool:
    """Return whether a table has a row for each field. Without ``sensor_id``, its metric and value are a tag and a field."""
    return rows.takes_readings and rows.find_column(SENSOR_ID) is not None


def to_readings(points: Sequence[ParsedLine], unit_ns: int, now_ms: int, drop: ReportDropped) -> list[PlacedEvent]:
    """Return the readings of points. ``unit_ns`` is the unit of their times in nanoseconds.

    InfluxDB identifies a point by its series and its time in nanoseconds. Readings have milliseconds, so the rest of the
    time becomes the ``sequence``. Points without a time get the current one.
    """
    readings: list[PlacedEvent] = []
    known_series: dict[str, tuple[str, dict[str, Any]]] = {}
    for point in points:
        if not isinstance(point, Point):
            readings.append(point)
            continue
        if (problem := _find_problem(point, unit_ns)) is not None:
            readings.append((point.line, problem))
            continue
        if point.series not in known_series:
            known_series[point.series] = point.measurement, _describe_sensor(point)
        measurement, sensor = known_series[point.series]
        if point.time is None:
            shared = {**sensor, EVENT_TIME: ReceiptMs(now_ms)}
        else:
            ms, rest_ns = divmod(point.time * unit_ns, 1_000_000)
            shared = {**sensor, EVENT_TIME: EpochMs(ms), SEQUENCE: rest_ns}
        for name, text in point.fields:
            metric = measurement if name == VALUE else f"{measurement}.{name}"
            value = _read_field(name, text)
            if isinstance(value, UnparsedEvent):
                readings.append((point.line, value))
            elif (number := read_measure(value)) is None:
                drop([metric])
            else:
                readings.append((point.line, {**shared, METRIC: metric, VALUE: number}))
    return readings


def to_rows(
    points: Sequence[ParsedLine], unit_ns: int, now_ms: int, rows: RowBuilder, drop: ReportDropped
) -> list[PlacedEvent]:
    """Return the rows of some points, each with the line of its first point. Their times have microseconds.

    As in InfluxDB, lines of one series and time are parts of one row. So are lines with the same identity in the table.
    A field that is repeated begins another row.
    """
    events: list[PlacedEvent] = []
    known_series: dict[str, _Series] = {}
    # The last row with each origin (series and time) and with each identity, and the points that it consists of.
    open_rows: dict[tuple[Any, ...], tuple[DeviceEvent, list[Point]]] = {}
    for point in points:
        if not isinstance(point, Point):
            events.append(point)
            continue
        if point.series not in known_series:
            known_series[point.series] = _describe_series(point, rows)
        row = _build_row(point, known_series[point.series], unit_ns, now_ms, rows, drop)
        if isinstance(row, DeviceEvent) and rows.has_columns(row):
            identity = rows.read_identity(row)
            earlier_row, parts = open_rows.get(row.origin) or open_rows.get(identity) or (None, [])
            if earlier_row and rows.can_unite(earlier_row, row) and not _repeats_field(point, parts, rows):
                earlier_row.update(row)
                parts.append(point)
                continue
            open_rows[row.origin] = open_rows[identity or row.origin] = row, [point]
        if row is not None:
            events.append((point.line, row))
    return events


def _describe_series(point: Point, rows: RowBuilder) -> _Series:
    measurement, tags = point.measurement, point.tags
    context = {} if rows.find_column("measurement") is None else {"measurement": measurement}
    return _Series(repr((measurement, sorted(tags.items()))), tags, context)


def _repeats_field(point: Point, earlier_points: Sequence[Point], rows: RowBuilder) -> bool:
    def list_columns(*points: Point) -> set[str | None]:
        return {rows.find_column(name) for one in points for name, _ in one.fields}

    return bool(list_columns(point) & list_columns(*earlier_points) - {None})


def _build_row(point: Point, series: _Series, unit_ns: int, now_ms: int, rows: RowBuilder, drop: ReportDropped) -> Any:
    if (problem := _find_problem(point, unit_ns)) is not None:
        return problem
    values = {}
    for name, text in point.fields:
        value = values[name] = _read_field(name, text)
        if isinstance(value, UnparsedEvent):
            return value
    if point.time is None:
        context = {EVENT_TIME: ReceiptMs(now_ms), **series.context}
    else:
        time_ns = point.time * unit_ns
        context = {EVENT_TIME: EpochUs(time_ns // 1_000), SEQUENCE: time_ns % 1_000_000, **series.context}
    return rows.build_row(context, series.tags, values, drop, series.name)


def _find_problem(point: Point, unit_ns: int) -> UnparsedEvent | None:
    if len(point.series) > MAX_NAME_LENGTH:
        return UnparsedEvent(f"a measurement with tags of more than {MAX_NAME_LENGTH:,} characters")
    if point.time is not None and point.time * unit_ns // 1_000_000 not in PLAUSIBLE_MS:
        return UnparsedEvent(
            "the time is not between 1980 and 2099: check the parameter precision and the device's clock"
        )
    return None


def _describe_sensor(point: Point) -> dict[str, Any]:
    tags = point.tags
    more: dict[str, Any] = {name: tags[name] for name in ("site", "unit") if name in tags}
    name = next((tags.pop(t) for t in SENSOR_TAGS if t in tags), None)
    parts = [*([] if name is None else [name]), *(f"{k}={v}" for k, v in sorted(tags.items()))]
    return {SENSOR_ID: "/".join(parts) or point.measurement, **more}


def _read_field(key: str, text: str) -> Any:
    """Return a text, number or boolean, or an `UnparsedEvent`."""
    if len(key) > MAX_NAME_LENGTH:
        return UnparsedEvent(f"a field name of more than {MAX_NAME_LENGTH:,} characters")
    if text[0] == '"':
        return _ESCAPED_IN_TEXT.sub(r"\1", text[1:-1])
    if _NUMBER.fullmatch(text):
        return WrittenNumber(text)
    if _INTEGER.fullmatch(text) and len(text) <= _MAX_INTEGER_LENGTH:
        return int(text[:-1])
    if text in _BOOLEANS:
        return _BOOLEANS[text]
    if _NOT_FINITE.fullmatch(text):
        return float(text)
    return UnparsedEvent(f"unable to parse '{shorten(key)}={shorten(text)}'")


def _unescaped(name: str) -> str:
    return _ESCAPED.sub(r"\1", name) if "\\" in name else name
