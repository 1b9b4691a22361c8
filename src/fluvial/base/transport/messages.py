"""Handles single records: writes a few with a blocking producer, and converts records to the columns of a fetched batch."""

from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

import numpy as np

from fluvial.base.formats.columnar.records import RecordColumns, Spans
from fluvial.base.formats.varints import encode_zigzag
from fluvial.base.transport.connection import librdkafka_producer_config
from fluvial.base.transport.drivers import open_producer
from fluvial.base.transport.fencing import require_lease
from fluvial.errors import TransportError
from fluvial.settings import KafkaSettings

SILENCE_SECONDS = 30.0

Offsets = dict[tuple[str, int], int]


def write_records(kafka: KafkaSettings, topic: str, values: Mapping[str, bytes | None], partition: int = -1) -> None:
    """Write values by key; None deletes a key. Blocking; returns when Kafka has stored them.

    Raises:
        TransportError: Kafka does not accept them.
    """
    require_lease()
    failures: list[str] = []
    producer = open_producer(kafka, librdkafka_producer_config(kafka))
    for key, value in values.items():
        producer.produce(
            topic,
            value,
            key.encode(),
            partition=partition,
            on_delivery=lambda error, _: failures.append(error.str()) if error else None,
        )
    if producer.flush(SILENCE_SECONDS) or failures:
        raise TransportError(
            f"cannot write to {topic}: {failures[0] if failures else 'no answer'}",
            hint="`fluvial init` creates the topic; then repeat the command",
        )


class PlainRecord(NamedTuple):
    """One record of a partition; ``timestamp`` is in epoch ms."""

    offset: int
    timestamp: int
    key: bytes | None
    value: bytes | None
    headers: Sequence[tuple[str, bytes | None]] = ()


def columns_of(topic: str, partition: int, records: Iterable[PlainRecord], next_offset: int) -> RecordColumns:
    """Return records in the form in which the transport fetches them."""
    buffer = bytearray(b"\0")
    positions = []
    for r in records:
        at = [r.offset, r.timestamp]
        for part in (r.key, r.value):
            at += [len(buffer), -1 if part is None else len(part)]
            buffer += part or b""
        positions.append([*at, len(buffer)])
        buffer += encode_zigzag(len(r.headers))
        for name, content in r.headers:
            text = name.encode()
            buffer += (
                encode_zigzag(len(text))
                + text
                + encode_zigzag(-1 if content is None else len(content))
                + (content or b"")
            )
    data = np.frombuffer(bytes(buffer), np.uint8)
    offset, timestamp, key, key_length, value, value_length, headers = (
        np.array(positions, np.int64).reshape(-1, 7).T.copy()
    )
    keys, values = Spans(data, key, key_length), Spans(data, value, value_length)
    return RecordColumns(topic, partition, offset, timestamp, keys, values, headers, next_offset)
