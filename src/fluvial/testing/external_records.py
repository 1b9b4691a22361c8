"""Converts the records that a test gives for an external topic, with the code of the copier.

The test's values are encoded in the format of the source, and passed through the same `Converter` as in production.
"""

import io
import json
import struct
from collections.abc import Collection, Mapping, Sequence
from datetime import UTC, datetime
from typing import Any

import fastavro

from fluvial.base.formats.avro.schema import StaticSchemas
from fluvial.base.formats.columnar.records import RecordColumns, RowError
from fluvial.base.formats.parsing.timestamps import ms_from_datetime, parse_time
from fluvial.base.transport.messages import PlainRecord, columns_of
from fluvial.errors import SchemaError
from fluvial.producers.external.avro_format import AvroFormat
from fluvial.producers.external.conversion import Converter
from fluvial.producers.external.json_format import JsonFormat
from fluvial.producers.external.upserts import require_followable_items
from fluvial.producers.external.vanished_fields import VanishedFields
from fluvial.stream_apps.declare.topics import Topic
from fluvial.testing.inputs import EncodedEvent, ExternalRecord, InvalidEvent, decode_events, pair_records

_NO_TIMESTAMP = -1


def copy_records(
    topic: Topic, schema: Mapping[str, Any], schema_id: int, given: Sequence[Any], partitions: int
) -> tuple[list[EncodedEvent], list[InvalidEvent]]:
    """Return the events and the dead letters that result from records in one partition of a topic's source.

    ``partitions`` is the number of partitions of the topic itself.

    Raises:
        SchemaError: a record cannot be written in the format of the source.
    """
    assert topic.source is not None
    has_schema = any(isinstance(item, ExternalRecord) and item.schema for item in given)
    is_json = topic.source.format == "json" or (topic.source.format == "debezium" and not has_schema)
    record_format = _JsonValues() if is_json else _RegisteredValues()
    records = []
    for offset, item in enumerate(given):
        record = item if isinstance(item, ExternalRecord) else ExternalRecord(item)
        try:
            value = record_format.encode(offset, record)
        except Exception as error:  # fastavro passes on any exception
            raise SchemaError(
                f"record {offset} of {topic.source.topic} cannot be written as {topic.source.format}: {error}",
                hint="give a dict with its fields, which fits the schema if it has one",
            ) from error
        headers = [(name, _as_bytes(header)) for name, header in record.headers.items()]
        records.append(PlainRecord(offset, _timestamp_ms(record), _as_bytes(record.key), value, headers))
    require_followable_items(topic, schema)
    converter = Converter(topic, schema, record_format, schema_id)
    conversion = converter.convert(columns_of(topic.source.topic, 0, records, len(records)))
    VanishedFields(topic.source.topic, topic.source.format if has_schema else "json").note(conversion.fields)
    invalid = [InvalidEvent(given[error.row], error.error_type, error.message) for error in conversion.errors]
    copies = conversion.events.spread_over(partitions)
    return pair_records(decode_events(copies.values, schema), copies.keys, copies.values, copies.time), invalid


class _JsonValues(JsonFormat):
    """Writes a test's values as JSON. The copier's `JsonFormat` reads them."""

    def encode(self, offset: int, record: ExternalRecord) -> bytes | None:
        return _as_bytes(record.value)


class _RegisteredValues:
    """Encodes and decodes the values of formats that normally need a schema registry: Avro and Protobuf.

    A value with a schema is written and read as Avro. A value without one is passed on as if it had been decoded.
    """

    def __init__(self) -> None:
        self._schemas: list[dict[str, Any]] = []
        self._decoded: dict[int, dict[str, Any]] = {}
        self._read_names: Collection[str] = ()

    def expect_names(self, names: Collection[str]) -> None:
        self._read_names = names

    def encode(self, offset: int, record: ExternalRecord) -> bytes | None:
        if record.value is None:
            return None
        if not isinstance(record.value, Mapping):
            raise TypeError(f"its value is a {type(record.value).__name__}")
        if record.schema is None:
            self._decoded[offset] = dict(record.value)
            return b""
        schema = dict(record.schema)
        if schema not in self._schemas:
            self._schemas.append(schema)
        datum = io.BytesIO()
        fastavro.schemaless_writer(datum, schema, record.value)
        return struct.pack(">BI", 0, self._schemas.index(schema) + 1) + datum.getvalue()

    def decode(self, records: RecordColumns) -> tuple[list[Any], list[RowError]]:
        avro = AvroFormat(StaticSchemas(dict(enumerate(self._schemas, 1))))
        avro.expect_names(self._read_names)
        documents, errors = avro.decode(records)
        documents = [self._decoded.get(offset, document) for offset, document in enumerate(documents)]
        return documents, [error for error in errors if error.row not in self._decoded]


def _as_bytes(value: object) -> bytes | None:
    if value is None or isinstance(value, bytes):
        return value
    return (value if isinstance(value, str) else json.dumps(value, default=str)).encode()


def _timestamp_ms(record: ExternalRecord) -> int:
    time = parse_time(record.timestamp, datetime.now(UTC)) if isinstance(record.timestamp, str) else record.timestamp
    if time is None:
        return _NO_TIMESTAMP
    return ms_from_datetime(time) if isinstance(time, datetime) else time
