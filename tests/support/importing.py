"""Plan imports and read files as events, without Kafka."""

from collections.abc import Sequence
from pathlib import Path
from typing import Any

from fluvial.base.formats.avro.schema import load_schema
from fluvial.base.formats.columnar.records import Column, Longs, Spans, StringLists
from fluvial.producers.event_topics import event_fields
from fluvial.producers.files.events import EventRows, build_events
from fluvial.producers.files.formats import FileOptions, open_sources
from fluvial.producers.files.import_plan import ImportPlan, ImportRequest, plan_import
from fluvial.producers.files.input_files import input_files
from fluvial.producers.files.rejections import RejectedLine
from fluvial.producers.files.source_files import SourceFile

READING, POST = "fluvial.iot.SensorReading", "fluvial.social.SocialPost"
DATA = Path(__file__).parents[1] / "data"
KEYS = {READING: "sensor_id", POST: "author_id"}

# Import requests for the samples in tests/data.
MICROCLIMATE = ImportRequest(
    columns={"sensor_id": "site", "event_time": "date_time"}, melt=("ambient_temperature", "wind_speed", "pm2.5")
)
UPLINKS = ImportRequest(
    columns={"sensor_id": "dev_eui", "event_time": "reported_at", "sequence": "fcnt"}, melt=("decoded.payload.*",)
)
EDITS = ImportRequest(
    columns={"author_id": "user", "network": "channel", "hashtags": "page", "text": "comment", "event_time": "time"},
    hashes={"post_id": ("time", "user", "page")},
)


def open_source(path: Path, **options: Any) -> SourceFile:
    """Open a single file as the command line does, with some `FileOptions`."""
    (source,) = open_sources(input_files([path]), FileOptions(**options))
    return source


def plan(request: ImportRequest, event: str, sources: Sequence[SourceFile]) -> ImportPlan:
    """Plan an import as the command line does."""
    key = KEYS[event]
    not_empty = frozenset({"sensor_id", "metric"}) if event == READING else frozenset({key})
    return plan_import(request, event_fields(load_schema(event)), key, not_empty, sources)


def built(path: Path, request: ImportRequest, event: str = READING) -> list[EventRows]:
    """Return the events of a file, chunk by chunk."""
    source = open_source(path)
    import_plan = plan(request, event, [source])
    return [build_events(c, import_plan) for c in source.chunks(import_plan.source_columns, import_plan.melt)]


def events(chunks: Sequence[EventRows]) -> list[dict[str, Any]]:
    """Return one dict per event."""
    return [row for c in chunks for row in rows(c.columns)]


def rows(columns: dict[str, Column] | Any) -> list[dict[str, Any]]:
    """Return one dict per row."""
    lists = {name: values(c) for name, c in columns.items()}
    return [dict(zip(lists, cells, strict=True)) for cells in zip(*lists.values(), strict=True)]


def values(column: Column) -> list[Any]:
    """Return a column as Python values, with None for null."""
    if isinstance(column, Spans):
        raw = [column.bytes_at(i) for i in range(len(column))]
        return [None if r is None else r.decode() for r in raw]
    if isinstance(column, StringLists):
        items = values(column.items)
        pairs = zip(column.offsets[:-1].tolist(), column.offsets[1:].tolist(), strict=True)
        return [items[a:b] for a, b in pairs]
    if isinstance(column, Longs):
        return [v if ok else None for v, ok in zip(column.values.tolist(), column.valid.tolist(), strict=True)]
    return [v if ok else None for v, ok in zip(column.values.tolist(), column.valid.tolist(), strict=True)]  # type: ignore[union-attr]


def rejected(chunks: Sequence[EventRows]) -> list[RejectedLine]:
    return [r for c in chunks for r in c.rejected]
