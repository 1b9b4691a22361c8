"""Reads whole topics from Kafka with plain clients, without the product's decoder."""

import json
from base64 import b64encode
from dataclasses import dataclass
from http import HTTPStatus
from http.client import HTTPException
from pathlib import Path
from typing import Any, Literal
from urllib.error import HTTPError
from urllib.request import Request, urlopen
from uuid import UUID

from confluent_kafka import Consumer, Message

from support.plain_reading import (
    RegistryUnreachableError,
    Schema,
    SchemaById,
    parse,
    read_messages,
    unframed,
)


@dataclass(frozen=True, slots=True)
class Record:
    """A decoded record. ``timestamp`` is the broker's, and the times of an ``event`` are epoch ms too. Marks are ticks."""

    offset: int
    timestamp: int
    kind: Literal["event", "tick", "bad"]
    key: bytes | None
    event: dict[str, Any] | None = None


def decode_message(message: Message, schemas: SchemaById, reader: Schema | None) -> Record:
    """Decode a message of an event topic."""
    offset, timestamp, headers = message.offset(), message.timestamp()[1], message.headers() or []
    if message.value() is None:
        return Record(offset, timestamp, "tick" if "fluvial-tick" in dict(headers) else "bad", message.key())
    try:
        return Record(offset, timestamp, "event", message.key(), unframed(message.value(), schemas, reader, headers))
    except RegistryUnreachableError:
        raise
    except Exception:
        return Record(offset, timestamp, "bad", message.key())


def partitions_of(brokers: str, topic: str) -> list[int]:
    """Return the numbers of a topic's partitions."""
    consumer = Consumer({"bootstrap.servers": brokers, "group.id": "oracle"})
    try:
        return sorted(consumer.list_topics(topic, timeout=10).topics[topic].partitions)
    finally:
        consumer.close()


def read_partition(
    brokers: str, schemas: SchemaById, topic: str, partition: int, *, reader: Schema | None = None
) -> list[Record]:
    """Return all committed records of a partition up to its current end."""
    messages = read_messages({"bootstrap.servers": brokers}, topic, partition)
    return [decode_message(message, schemas, reader) for message in messages]


def registry(url: str, credentials: tuple[str, str] | None = None) -> SchemaById:
    """Return a function that loads writer schemas by id from a schema registry (Confluent's API), and caches them.

    It raises a LookupError if there is no such schema, and `RegistryUnreachableError` if the registry is unavailable.
    """
    known: dict[int | UUID, Schema | None] = {}

    def fetch(number: int | UUID) -> Schema | None:
        request = Request(f"{url}/schemas/{'ids' if isinstance(number, int) else 'guids'}/{number}")
        if credentials is not None:
            request.add_header("Authorization", "Basic " + b64encode(":".join(credentials).encode()).decode())
        try:
            with urlopen(request, timeout=10) as response:
                return parse(json.loads(json.load(response)["schema"]))
        except HTTPError as e:
            with e:
                if e.code == HTTPStatus.NOT_FOUND:
                    return None
            raise RegistryUnreachableError(f"{url} responds with {e.code} to a request for schema {number}") from None
        except (OSError, HTTPException, ValueError) as e:
            raise RegistryUnreachableError(f"cannot get schema {number} from {url}: {e}") from None

    def fetch_with_retry(number: int | UUID) -> Schema | None:
        try:
            return fetch(number)
        except RegistryUnreachableError:  # even a healthy Apicurio now and then leaves a request unanswered
            return fetch(number)

    def schema(number: int | UUID) -> Schema:
        if number not in known:
            known[number] = fetch_with_retry(number)
        if known[number] is None:
            raise LookupError(f"no schema {number}")
        return known[number]

    return schema


def reader_schema(event: str, folder: Path) -> Schema:
    """Return the schema with that full name from the .avsc files of a folder."""
    for path in sorted(folder.glob("*.avsc")):
        schema = json.loads(path.read_text())
        if f"{schema.get('namespace', '')}.{schema['name']}".removeprefix(".") == event:
            return parse(schema)
    raise LookupError(f"no schema {event} in {folder}")
