"""Records of other systems, and their conversion without servers."""

import json
from collections.abc import Sequence
from typing import Any

from fluvial import External, Topic
from fluvial.base.formats.avro.schema import DatumReader
from fluvial.base.formats.columnar.records import RecordColumns
from fluvial.base.transport.messages import PlainRecord, columns_of
from fluvial.producers.convert.privacy import NO_PRIVACY_RULES, PrivacyRules
from fluvial.producers.external.cells import RecordFormat
from fluvial.producers.external.conversion import Conversion, Converter
from fluvial.producers.external.json_format import JsonFormat

TIME = {"type": "long", "logicalType": "timestamp-millis"}
NOON, NOON_MS = "2026-03-01T12:00:00Z", 1_772_366_400_000


def schema_with(**types: Any) -> dict[str, Any]:
    """Return an event with ``id``, ``event_time`` and more fields. Unions with null default to it."""
    fields = [
        {"name": name, "type": kind, **({"default": None} if isinstance(kind, list) else {})}
        for name, kind in {"id": "string", "event_time": TIME, **types}.items()
    ]
    return {"type": "record", "name": "Order", "fields": fields}


def source_records(values: Sequence[Any]) -> RecordColumns:
    """Return records with these values: dicts as JSON, bytes and None unchanged, or a whole `PlainRecord`."""
    records = [
        value
        if isinstance(value, PlainRecord)
        else PlainRecord(offset, -1, None, json.dumps(value).encode() if isinstance(value, dict) else value)
        for offset, value in enumerate(values)
    ]
    return columns_of("orders", 3, records, len(records))


def convert(
    values: Sequence[Any],
    schema: dict[str, Any],
    source: External | None = None,
    record_format: RecordFormat | None = None,
    privacy: PrivacyRules = NO_PRIVACY_RULES,
) -> tuple[list[dict[str, Any]], Conversion]:
    """Return the decoded events of some records, and the whole result."""
    topic = Topic("shop.orders", "Order", "id", source=source or External("orders"))
    conversion = Converter(topic, schema, record_format or JsonFormat(), 1, privacy).convert(source_records(values))
    reader = DatumReader(schema, lambda _: schema)
    return [reader.read(value or b"") for value in conversion.events.values.tolist()], conversion
