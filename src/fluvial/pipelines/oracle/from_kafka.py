"""Turns Kafka's messages into the oracle's records, without the engine's decoder."""

import re

from confluent_kafka import Message

from fluvial.operations.audit.plain_reading import Headers, RegistryUnreachableError, Schema, SchemaById, unframed
from fluvial.pipelines.oracle.oracle import Kind, Record


def decode_message(message: Message, schemas: SchemaById, reader: Schema | None) -> Record:
    """Decode a message of an event topic."""
    return decode(
        offset=message.offset(),
        timestamp=message.timestamp()[1],
        key=message.key(),
        value=message.value(),
        headers=message.headers() or [],
        schemas=schemas,
        reader=reader,
    )


def decode(
    *,
    offset: int,
    timestamp: int,
    key: bytes | None,
    value: bytes | None,
    headers: Headers,
    schemas: SchemaById,
    reader: Schema | None = None,
) -> Record:
    """Decode a record: it is an event, a tick of either kind, or bad."""
    if value is None:
        instant = _number(headers, "fluvial-tick")
        if instant is None:
            return Record(offset, timestamp, "bad", key)
        upstream = _number(headers, "fluvial-upstream")
        kind: Kind = "tick" if key is None else "keyed_tick"
        return Record(offset, timestamp, kind, key, None, instant, upstream, _number(headers, "fluvial-generation"))
    try:
        return Record(offset, timestamp, "event", key, unframed(value, schemas, reader, headers))
    except RegistryUnreachableError:
        raise
    except Exception:  # noqa: BLE001 (any error of the decoder means a bad record)
        return Record(offset, timestamp, "bad", key)


def _number(headers: Headers, name: str) -> int | None:
    """Return the first header with that name as a 64-bit number, or None if it is not one."""
    for header, value in headers:
        if header == name:
            if value is None or not re.fullmatch(rb"-?[0-9]+", value):
                return None
            number = int(value)
            return number if -(1 << 63) <= number < 1 << 63 else None
    return None
