"""Read and write small topics message by message, and convert single records to columns."""

import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Any, NamedTuple, cast

import numpy as np
from confluent_kafka import Consumer, KafkaError, KafkaException, Message, Producer, TopicPartition

from fluvial.columnar.records import RecordColumns, Spans
from fluvial.errors import TransportError
from fluvial.settings import KafkaSettings
from fluvial.transport.connection import librdkafka_config, librdkafka_producer_config

SILENCE_SECONDS = 30.0
RANGE_SECONDS, RANGE_FETCH_BYTES = 10.0, 64 << 10
# Left to itself, librdkafka looks up the leaders of a newly assigned topic after up to this time.
LEADER_LOOKUP_SECONDS = 1.0

Offsets = dict[tuple[str, int], int]


def read_to_end(
    kafka: KafkaSettings, topic: str, partitions: int, until: Offsets | None = None, seen: Offsets | None = None
) -> Iterator[Message]:
    """Yield the committed records of a topic up to its current end. Blocking; it does not join a group.

    ``seen`` receives the end of each partition. Given as ``until`` later, it limits reading to the same records.

    Raises:
        TransportError: Kafka is unavailable or denies access.
    """
    consumer = Consumer(_reader_config(kafka))
    try:
        consumer.assign([TopicPartition(topic, p, 0) for p in range(partitions)])
        unfinished = set(range(partitions))
        last_message = time.monotonic()
        while unfinished:
            messages = consumer.consume(1000, timeout=0.05)
            last_message = time.monotonic() if messages else last_message
            if time.monotonic() - last_message > SILENCE_SECONDS:
                message = f"cannot read {topic}: no answer for {SILENCE_SECONDS:.0f} s"
                raise TransportError(message, hint="check Kafka: `fluvial status`")
            for m in messages:
                error = m.error()
                at = (topic, m.partition() or 0)
                if error is None:
                    if until is None or (m.offset() or 0) < until.get(at, 0):
                        yield m
                    else:
                        unfinished.discard(at[1])
                elif error.code() == KafkaError._PARTITION_EOF:
                    unfinished.discard(at[1])
                    if seen is not None:
                        seen[at] = m.offset() or 0
                elif error.fatal() or not error.retriable():
                    raise TransportError(f"cannot read {topic}: {error.str()}", hint="check Kafka: `fluvial status`")
    finally:
        consumer.close()


def write_records(kafka: KafkaSettings, topic: str, values: Mapping[str, bytes | None], partition: int = -1) -> None:
    """Write values by key; None deletes a key. Blocking; returns when Kafka has stored them.

    Raises:
        TransportError: Kafka does not accept them.
    """
    failures: list[str] = []
    producer = Producer(librdkafka_producer_config(kafka))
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
        buffer += _varint(len(r.headers))
        for name, content in r.headers:
            text = name.encode()
            buffer += _varint(len(text)) + text + _varint(-1 if content is None else len(content)) + (content or b"")
    data = np.frombuffer(bytes(buffer), np.uint8)
    offset, timestamp, key, key_length, value, value_length, headers = (
        np.array(positions, np.int64).reshape(-1, 7).T.copy()
    )
    keys, values = Spans(data, key, key_length), Spans(data, value, value_length)
    return RecordColumns(topic, partition, offset, timestamp, keys, values, headers, next_offset)


class RecordReader:
    """Reads a few records at any offsets. Blocking; it does not join a group."""

    def __init__(self, kafka: KafkaSettings) -> None:
        limits = {"queued.min.messages": 1, "max.partition.fetch.bytes": RANGE_FETCH_BYTES, "log_level": 2}
        self._consumer = Consumer(_reader_config(kafka) | limits | {"fetch.queue.backoff.ms": 10})

    def read(self, topic: str, partition: int, begin: int, end: int) -> RecordColumns:
        """Return those records from ``begin`` to before ``end`` that the partition has.

        Raises:
            TransportError: Kafka is unavailable or denies access.
        """
        records: list[PlainRecord] = []
        with suppress(KafkaException):  # it only saves time
            self._consumer.list_topics(topic, timeout=LEADER_LOOKUP_SECONDS)
        self._consumer.assign([TopicPartition(topic, partition, begin)])
        try:
            while not records or records[-1].offset + 1 < end:
                message = self._consumer.poll(RANGE_SECONDS)
                if message is None or (error := message.error()) is not None:
                    if message is not None and error is not None and error.code() == KafkaError._PARTITION_EOF:
                        break
                    reason = "no answer" if message is None else message.error()
                    raise TransportError(f"cannot read {topic}: {reason}", hint="check Kafka: `fluvial status`")
                offset, headers = message.offset() or 0, cast("list[tuple[str, bytes | None]]", message.headers() or [])
                records.append(PlainRecord(offset, message.timestamp()[1], message.key(), message.value(), headers))
        finally:
            self._consumer.unassign()
        return columns_of(topic, partition, [record for record in records if begin <= record.offset < end], end)

    def close(self) -> None:
        """Close the connections."""
        self._consumer.close()


def _reader_config(kafka: KafkaSettings) -> dict[str, Any]:
    # The end of a partition is a separate event, because transaction markers use offsets without a record.
    return librdkafka_config(kafka) | {
        "group.id": kafka.id("fluvial-reader"),
        "enable.auto.commit": False,
        "auto.offset.reset": "earliest",
        "enable.partition.eof": True,
        "isolation.level": "read_committed",
        # The broker reports the end by an empty response, after waiting for this time.
        "fetch.wait.max.ms": 20,
    }


def _varint(n: int) -> bytes:
    z = 2 * n if n >= 0 else -2 * n - 1
    out = bytearray()
    while z >= 0x80:
        out.append(z & 0x7F | 0x80)
        z >>= 7
    out.append(z)
    return bytes(out)
