"""Import a file into a SQL table without servers, and return its rows, rejections and notes."""

import json
import shlex
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from fluvial.base.formats.avro.encoder import Encoder
from fluvial.operations.imports.importing import import_plan
from fluvial.producers.convert.time_formats import AUTO
from fluvial.producers.convert.times import TimeRules, parse_zone
from fluvial.producers.convert.values import DEFAULT_NULLS
from fluvial.producers.event_topics import EventTopic
from fluvial.producers.files.checks import check_beginnings
from fluvial.producers.files.event_notes import EventNotes
from fluvial.producers.files.events import EventEncoder
from fluvial.producers.files.import_plan import ImportRequest
from fluvial.producers.inference.files.tables import infer_table
from fluvial.producers.inference.statements import InferredTable
from fluvial.stream_apps.declare.sql.definitions import SqlTable
from fluvial.stream_apps.plan.views.table_schemas import table_schema, table_topic
from support.importing import open_source
from support.table_rows import decode, rows_of


@dataclass(frozen=True)
class Imported:
    rows: list[dict[str, Any]]
    reasons: list[str]
    notes: str

    def values(self, name: str) -> list[Any]:
        return [row[name] for row in self.rows]


def write_lines(folder: Path, *lines: str) -> Path:
    path = folder / "sales.txt"
    path.write_text("\n".join(lines) + "\n")
    return path


def write_column(folder: Path, name: str, cells: Iterable[str]) -> Path:
    """Write CSV with an id and one further column."""
    return write_lines(folder, f"id;{name}", *(f"{number};{cell}" for number, cell in enumerate(cells)))


def write_records(folder: Path, records: Iterable[dict[str, Any]]) -> Path:
    return write_lines(folder, *map(json.dumps, records))


def import_table(table: SqlTable, path: Path, options: str = "") -> Imported:
    """Import with options as on the command line."""
    schema = table_schema(table)
    source = open_source(path)
    topic = EventTopic("t", schema, table.columns[0].name, table_topic(table).event_time, frozenset(), declared=True)
    plan = import_plan(topic, _parse_options(options), [source])
    check_beginnings([source], plan)
    encoder = EventEncoder(plan, Encoder(schema, 1))
    notes = EventNotes(plan, None)
    rows, reasons = [], []
    for chunk in source.chunks(plan.source_columns, ()):
        events = encoder.encode(chunk)
        notes.add(source, chunk, events)
        rows += rows_of(table, decode(table, events.values.tolist())) if len(events) else []
        reasons += [line.reason for line in events.rejected]
    return Imported(rows, reasons, "\n".join(notes.finish()))


def infer_and_import(path: Path) -> tuple[InferredTable, Imported]:
    """Import a file as suggested. No line may be rejected."""
    inferred = infer_table("sales", [open_source(path)], ImportRequest())
    imported = import_table(inferred.table, path, " ".join(inferred.options))
    assert not imported.reasons, imported.reasons[:3]
    return inferred, imported


def _parse_options(options: str) -> ImportRequest:
    words = shlex.split(options)
    pairs = list(zip(words[::2], words[1::2], strict=True))
    given: dict[str, Any] = dict(pairs)
    zone = parse_zone(given["--timezone"]) if "--timezone" in given else None
    return ImportRequest(
        columns=dict(value.split("=", 1) for name, value in pairs if name == "--map"),
        times=TimeRules(zone, given.get("--time-unit", "auto"), given.get("--time-format", AUTO)),
        nulls=tuple(value for name, value in pairs if name == "--null") or DEFAULT_NULLS,
        decimal=given.get("--decimal"),
    )
