"""Reads files in InfluxDB's line protocol for an import.

Each line is a point: a measurement with tags, fields and a time. Points become the same events as at the gateway, so history and
live data match.
"""

import re
from bisect import bisect_right
from collections.abc import Iterable, Iterator
from dataclasses import replace
from typing import Any

from fluvial.producers.convert.named_fields import RowBuilder
from fluvial.producers.convert.time_parser import SIZES
from fluvial.producers.convert.written_values import EpochMs, EpochUs, UnparsedEvent, WrittenNumber
from fluvial.producers.files.input_files import InputFile
from fluvial.producers.files.record_file import RecordBatch, truncated_batch
from fluvial.producers.files.record_paths import Record
from fluvial.producers.files.rejections import Cause, InvalidRow, RejectedLine
from fluvial.producers.files.source_files import NOT_UTF8
from fluvial.producers.files.text_files import TextBlockReader
from fluvial.producers.gateway.line_protocol import ParsedLine, Point, parse_points, to_readings, to_rows
from fluvial.producers.gateway.notices import shorten

# `influx_inspect export` writes these statements before the points.
_STATEMENT = re.compile(rb"(?m)^CREATE (?:DATABASE|RETENTION POLICY) [^\n]*")
# Lines with the same time are parsed together, up to this size. A file may have one time in all its lines.
_MAX_HELD_BYTES = 1 << 20
_NANOSECONDS = (10**9, 10**6, 10**3, 1)


def is_line_protocol(beginning: bytes) -> bool:
    """Whether most of the first lines of a text are points."""
    points = parse_points(_STATEMENT.sub(b"", beginning))[:100]
    return 2 * sum(isinstance(point, Point) for point in points) > len(points)


def text_field_notes(beginning: bytes) -> list[str]:
    """Return a note about the fields in the first lines that are not imported."""
    text_fields: set[str] = set()
    to_readings(_points_in_nanoseconds(beginning), 1, 0, text_fields.update)
    names = sorted(map(shorten, text_fields))
    return [f"text fields are not imported, since readings are numbers: {', '.join(names)}"] if names else []


def read_line_protocol(
    file: InputFile, encoding: str | None, rows: RowBuilder | None, size: int
) -> Iterator[RecordBatch]:
    """Yield a table's row for each point, as ``rows`` builds it; without that, a sensor reading for each numeric field."""
    blocks = TextBlockReader(file, size, encoding)
    for data, final in blocks.read_unconsumed():
        end = len(data) if final else data.rfind(b"\n") + 1 if blocks.damage else _find_lines_of_last_time(data)
        if end:
            yield _parse_batch(data[:end].removesuffix(b"\n"), rows, blocks.line - 1, blocks.position)
        blocks.consume(end, data.count(b"\n", 0, end))
    if blocks.damage:
        yield truncated_batch(blocks.line, blocks.damage, file.size)


def _find_lines_of_last_time(content: bytes) -> int:
    """Return where the lines with a text's last time begin. Further fields of their rows may follow in the next block."""
    end = content.rfind(b"\n") + 1
    ending = content[content.rfind(b" ", 0, end) : end]
    start = end
    while ending.strip().isdigit() and content.endswith(ending, 0, start) and end - start < _MAX_HELD_BYTES:
        start = content.rfind(b"\n", 0, start - 1) + 1
    return start


def _parse_batch(text: bytes, rows: RowBuilder | None, lines_before: int, position: int) -> RecordBatch:
    texts = text.decode(errors="backslashreplace").split("\n")
    points = _points_in_nanoseconds(text)
    # The notes of the import name the fields that it does not store.
    events = to_readings(points, 1, 0, _ignore) if rows is None else to_rows(points, 1, 0, rows, _ignore)
    records: list[Record] = []
    lines: list[int] = []
    rejected: list[RejectedLine] = []
    for line, event in events:
        if isinstance(event, UnparsedEvent):
            reason = event.reason.partition(": check the parameter")[0]
            rejected.append(RejectedLine(lines_before + line, reason, texts[line - 1], reason.partition("'")[0]))
        elif "\\x" in texts[line - 1] and not _is_utf8(event):
            fault = InvalidRow(NOT_UTF8, cause=Cause.NOT_UTF8)
            rejected.append(RejectedLine(lines_before + line, fault.reason, texts[line - 1], fault=fault))
        else:
            records.append(event)
            lines.append(lines_before + line)
    plain_records = [{name: _as_json(value) for name, value in record.items()} for record in records]
    return RecordBatch(
        plain_records,
        lines,
        lambda i: texts[lines[i] - lines_before - 1],
        rejected,
        position,
        lambda _: [
            plain | {name: value for name, value in record.items() if isinstance(value, WrittenNumber)}
            for plain, record in zip(plain_records, records, strict=True)
        ],
    )


def _as_json(value: Any) -> Any:
    if isinstance(value, EpochMs | EpochUs):
        return value.isoformat()
    return float(value) if isinstance(value, WrittenNumber) else value


def _ignore(names: Iterable[str]) -> None:
    pass


def _points_in_nanoseconds(text: bytes) -> list[ParsedLine]:
    """Return the points of a text. A file does not state its precision, but only one gives a time from 1980 to 2099."""
    points = parse_points(_STATEMENT.sub(b"", text))
    for i, point in enumerate(points):
        if not isinstance(point, Point):
            continue
        if point.time is None:
            points[i] = (point.line, UnparsedEvent("the point has no time"))
        elif point.time < SIZES[-1]:
            points[i] = replace(point, time=point.time * _NANOSECONDS[bisect_right(SIZES, point.time)])
    return points


def _is_utf8(event: Record) -> bool:
    return not any(isinstance(value, str) and re.search("[\udc80-\udcff]", value) for value in event.values())
