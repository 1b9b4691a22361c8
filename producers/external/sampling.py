"""Reads the newest records of an external topic and detects their format, so that `fluvial infer` can suggest a table."""

import asyncio
import math
from collections import Counter
from collections.abc import Callable, Sequence
from uuid import UUID

from fluvial.base.formats.avro.decode_kernel import FRAME
from fluvial.base.formats.avro.header_ids import SCHEMA_ID_HEADER, schema_id_of
from fluvial.base.formats.avro.schema import UnknownSchemaError
from fluvial.base.formats.columnar.records import RecordColumns, before_offset
from fluvial.base.formats.record_batches import header_value
from fluvial.base.transport.admin import KafkaAdmin
from fluvial.base.transport.reading import open_log_reader, read_batches
from fluvial.errors import FluvialError, TransportError
from fluvial.settings import KafkaSettings
from fluvial.stream_apps.declare.external import Format

FETCH_BYTES = 256 << 10
# The format is that of most of the first values of each batch.
DETECTED_RECORDS = 10
FORMATS: dict[str, Format] = {"AVRO": "avro", "PROTOBUF": "protobuf", "JSON": "json"}


class InferenceError(FluvialError):
    """No declaration can be suggested for a topic."""


async def read_sample(kafka: KafkaSettings, topic: str, size: int) -> list[RecordColumns]:
    """Return about ``size`` of the newest records, from all partitions. It joins no group and commits nothing.

    Raises:
        InferenceError: the topic does not exist.
        TransportError: Kafka does not answer, or denies access.
    """
    shapes = await asyncio.to_thread(KafkaAdmin.connect(kafka).topic_shapes, [topic])
    if topic not in shapes:
        raise InferenceError(
            f"topic {topic} does not exist", hint="give its full name; kafka.topic_prefix is not added"
        )
    batches: list[RecordColumns] = []
    async with open_log_reader(kafka, {topic}, partition_bytes=FETCH_BYTES) as reader:
        bounds = await reader.bounds((topic, partition) for partition in range(shapes[topic].partitions))
        length = math.ceil(size / max(sum(end > first for first, end in bounds.values()), 1))
        # Compaction, tombstones and transactions leave offsets without values.
        while _count_values(batches) < size / 2 and (bounds := {p: b for p, b in bounds.items() if b[1] > b[0]}):
            starts = {place: max(first, end - length) for place, (first, end) in bounds.items()}
            ranges = {place[1]: (start, bounds[place][1]) for place, start in starts.items()}
            async for batch in read_batches(reader, topic, ranges):
                _, end = ranges[batch.partition]
                batches.append(before_offset(batch.columns(), end))
            bounds, length = {place: (bounds[place][0], start) for place, start in starts.items()}, 2 * length
    return batches


def read_cleanup_policy(kafka: KafkaSettings, topic: str) -> str | None:
    """Return a topic's ``cleanup.policy``; None if Kafka does not tell, as to a user who may only read it. Blocking."""
    try:
        return KafkaAdmin.connect(kafka).topic_config(topic).get("cleanup.policy")
    except TransportError:
        return None


def _count_values(batches: Sequence[RecordColumns]) -> int:
    return sum(int((records.value.length >= 0).sum()) for records in batches)


def detect_format(topic: str, batches: Sequence[RecordColumns], schema_type: Callable[[int | UUID], str]) -> Format:
    """Return the format of most records. ``schema_type`` asks the registry.

    Raises:
        InferenceError: there are no values, or their format is unknown.
    """
    frames: Counter[int | UUID | str | None] = Counter()
    for records in batches:
        for row in (records.value.length >= 0).nonzero()[0][:DETECTED_RECORDS].tolist():
            frames[find_frame(records.value.bytes_at(row) or b"", header_value(records, row, SCHEMA_ID_HEADER))] += 1
    if not frames:
        raise InferenceError(f"topic {topic} has no records with values", hint="try again when it has some")
    frame = next((frame for frame, _ in frames.most_common() if frame is not None), None)
    if frame is None:
        raise InferenceError(
            f"the values of {topic} are neither JSON objects nor in Confluent's framing",
            hint="fluvial reads JSON, and Avro and Protobuf with a schema id",
        )
    try:
        return "json" if isinstance(frame, str) else FORMATS[schema_type(frame)]
    except UnknownSchemaError as e:
        raise InferenceError(
            f"{topic}: {e.message}", hint="set registry.url to the registry of its producers"
        ) from None


def find_frame(value: bytes, header: bytes | None) -> int | UUID | str | None:
    """Return "json" for a JSON object. For other values, return the schema id in ``header`` or in their first bytes, or None."""
    text = (value[FRAME:] if value[:1] == b"\0" else value).removeprefix(b"\xef\xbb\xbf").strip()
    if text.startswith(b"{") and text.endswith(b"}"):
        return "json"
    if header is not None:  # Protobuf has more bytes after the id
        return schema_id_of(header[: 17 if header[:1] == b"\1" else FRAME])
    return schema_id_of(value[:FRAME])
