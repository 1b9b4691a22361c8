"""Reads a partition with confluent-kafka and fastavro, and without the product's code."""

import io
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Any
from uuid import UUID

import fastavro
from confluent_kafka import OFFSET_BEGINNING, Consumer, KafkaError, KafkaException, Message, TopicPartition

Schema = Any
Headers = Sequence[tuple[str, bytes | None]]
SchemaById = Callable[[int | UUID], Schema]

READ_TIMEOUT_SECONDS = 60.0


class RegistryUnreachableError(Exception):
    """The registry is unavailable, so it is unknown whether a payload is valid."""


def read_messages(
    connection: Mapping[str, Any], topic: str, partition: int, *, begin: int | None = None, until: int | None = None
) -> Iterator[Message]:
    """Yield the committed records of a partition from ``begin`` (default: its first) up to ``until`` (default: its end).

    ``connection`` has librdkafka's connection options.

    Raises:
        KafkaException: Kafka does not respond for a minute, or the log does not reach back to ``begin``.
    """
    consumer = Consumer(
        {
            "group.id": "oracle",
            **connection,
            "enable.auto.commit": False,
            "auto.offset.reset": "error",
            "enable.partition.eof": True,
            "isolation.level": "read_committed",
            "check.crcs": True,
            "fetch.wait.max.ms": 20,
        }
    )
    try:
        # Without the leader, librdkafka postpones the query of the first offset by half a second.
        with suppress(KafkaException):
            consumer.list_topics(topic, timeout=0.5)
        consumer.assign([TopicPartition(topic, partition, OFFSET_BEGINNING if begin is None else begin)])
        deadline = time.monotonic() + READ_TIMEOUT_SECONDS
        while True:
            messages = consumer.consume(1_000, timeout=0.1)
            if messages:
                deadline = time.monotonic() + READ_TIMEOUT_SECONDS
            elif time.monotonic() > deadline:
                raise KafkaException(KafkaError(KafkaError._TIMED_OUT, f"{topic}[{partition}] does not answer"))
            for message in messages:
                error = message.error()
                if error is None:
                    if until is not None and message.offset() >= until:
                        return
                    yield message
                    if until is not None and message.offset() == until - 1:
                        return
                elif error.code() == KafkaError._PARTITION_EOF:
                    return
                elif not error.retriable() and error.code() != KafkaError._ALL_BROKERS_DOWN:
                    raise KafkaException(error)
    finally:
        consumer.close()


def parse(schema: Any) -> Schema:
    """Prepare a schema for decoding, without logical types: times stay epoch milliseconds."""
    return fastavro.parse_schema(_plain(schema))


def _plain(schema: Any) -> Any:
    if isinstance(schema, list):
        return [_plain(part) for part in schema]
    if isinstance(schema, dict):
        kept = {name: part for name, part in schema.items() if name != "logicalType"}
        return {name: part if name == "default" else _plain(part) for name, part in kept.items()}
    return schema


def unframed(value: bytes, schemas: SchemaById, reader: Schema | None, headers: Headers = ()) -> dict[str, Any]:
    """Decode a value in Confluent's wire format, or without frame if a header has the schema's id, as the reader's record.

    Raises:
        Exception: of any kind, if that is not possible.
    """
    in_header = [content for name, content in headers if name == "__value_schema_id"][-1:]
    head, datum = (in_header[0], value) if in_header and in_header[0] is not None else (value[:5], value[5:])
    writer: int | UUID
    if head[:1] == b"\0" and len(head) == 5:
        writer = int.from_bytes(head[1:], "big")
    elif head[:1] == b"\1" and len(head) == 17:
        writer = UUID(bytes=head[1:])
    else:
        raise ValueError("no schema id")
    body = io.BytesIO(datum)
    event = fastavro.schemaless_reader(body, schemas(writer), reader)
    if body.read(1):
        raise ValueError("bytes after the datum")
    if not isinstance(event, dict):
        raise TypeError("not a record")
    return event
