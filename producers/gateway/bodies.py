"""Reads and parses the bodies of the gateway's HTTP requests, and turns the errors of their handlers into responses.

A body is decompressed up to a limit, and may be JSON, NDJSON, Avro, CloudEvents, Azure Event Grid or SenML. Parsing returns the
number of events and a "check": a function that validates and encodes them. The ingest service calls it only after it has
"admitted" the batch, that is, found it within its limits. The check gets the topic's validator, the time in epoch ms, and the
prefix that the sender's record keys must have.

``grow`` reserves further bytes of the gateway's memory for a request, and rejects the request if there are none left.
"""

import asyncio
import base64
import io
import logging
import zlib
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from typing import Any

import numpy as np
import pyarrow as pa
from starlette.requests import ClientDisconnect, Request
from starlette.responses import Response

from fluvial.base.formats.columnar.columns import spans_from_strings
from fluvial.errors import FluvialError
from fluvial.producers.convert.json_values import parse_event_json, parse_json_lines
from fluvial.producers.convert.named_fields import DeviceEvent
from fluvial.producers.convert.written_values import UnparsedEvent
from fluvial.producers.gateway.combining import EventList
from fluvial.producers.gateway.device_times import separate_points
from fluvial.producers.gateway.envelopes import AmbiguousEnvelopeError, report_envelope_fields, unwrap_events
from fluvial.producers.gateway.ingest import (
    MEDIUM_BATCH_BYTES,
    SMALL_BATCH_BYTES,
    SMALL_BATCH_EVENTS,
    BatchCheck,
    BatchRejectedError,
    ReserveMore,
    UnknownMediaTypeError,
    log_error,
)
from fluvial.producers.gateway.senml import parse_senml_records
from fluvial.producers.gateway.validation import EventValidator, KeyPrefix, ValidatedBatch, frame_events

log = logging.getLogger(__name__)


ParsedBody = tuple[int, BatchCheck]
# The first bytes of Avro's single-object encoding.
SINGLE_OBJECT = b"\xc3\x01"
INPUT_BYTES = 4096
MAX_GZIP_MEMBERS = 10_000
# Smaller bodies need little memory, whatever they contain.
SMALL_BODY_BYTES = 64 << 10
# The approximate size of a small parsed object, and what a usual body needs for each of its bytes.
OBJECT_BYTES, USUAL_EXPANSION = 160, 8
# numpy counts so many different bytes faster than one `translate`.
FEW_BYTES = 4
JSON_OBJECTS, CBOR_OBJECTS, LINE_PROTOCOL_OBJECTS = b"[{", bytes(range(0x80, 0xC0)), b"="
# Tags that cbor2 decodes but SenML (RFC 8428, section 6) does not use; some expand a few bytes to large objects. Tag 4
# (decimal fraction) is allowed.
REJECTED_TAGS = (0, 1, 2, 3, 5, 25, 28, 29, 30, 35, 36, 37, 52, 54, 100, 256, 258, 260, 261, 1004, 43000)


def read_headers(request: Request) -> dict[str, str]:
    """Return the first value of each header. Starlette would search them again for each name."""
    return {name.decode("latin-1"): value.decode("latin-1") for name, value in reversed(request.scope["headers"])}


async def read_body(request: Request, headers: Mapping[str, str], limit: int, grow: ReserveMore) -> bytes:
    """Receive a body and decompress it. Both sizes are reserved, since a small compressed body may become large."""
    declared = headers.get("content-length", "0")
    if declared.isdigit() and int(declared) > limit:
        raise _build_too_large_error(limit)
    parts, size, has_more = [], 0, True
    while has_more:
        message = await request.receive()
        if message["type"] == "http.disconnect":
            raise ClientDisconnect
        part, has_more = message.get("body", b""), message.get("more_body", False)
        size += len(part)
        if size > limit:
            raise _build_too_large_error(limit)
        grow(len(part))
        parts.append(part)
    body = b"".join(parts)
    if "content-encoding" in headers:
        body = await asyncio.to_thread(decompress_body, body, headers["content-encoding"], limit)
        grow(len(body))
    return body


def _build_too_large_error(limit: int) -> BatchRejectedError:
    return BatchRejectedError("too-large", f"the body has more than {limit:,} bytes", hint="send smaller batches")


async def reserve_parsed(body: bytes, objects: bytes, grow: ReserveMore) -> None:
    """Reserve memory for a body that needs much more when it is parsed: ``[{},{},…`` needs more than 20 times its size.

    ``objects`` are the bytes that an object of this format can begin with.
    """
    if len(body) > SMALL_BODY_BYTES:
        count_objects = partial(_count_bytes, body, objects)
        count = await asyncio.to_thread(count_objects) if len(body) > MEDIUM_BATCH_BYTES else count_objects()
        grow(max(0, OBJECT_BYTES * count - USUAL_EXPANSION * len(body)))


def _count_bytes(body: bytes, alphabet: bytes) -> int:
    if len(alphabet) > FEW_BYTES:
        return len(body) - len(body.translate(None, alphabet))
    data = np.frombuffer(body, np.uint8)
    return sum(int(np.count_nonzero(data == byte)) for byte in alphabet)


def decompress_body(body: bytes, encoding: str, limit: int) -> bytes:
    """Decompress a body by its Content-Encoding (identity, gzip, zstd), up to ``limit`` bytes.

    Raises:
        BatchRejectedError: the body is too large or damaged, or has another encoding.
    """
    try:
        match encoding.strip().lower():
            case "" | "identity":
                out = body
            case "gzip" | "x-gzip":
                out = _gunzip(body, limit)
            case "zstd":
                with pa.CompressedInputStream(pa.BufferReader(body), "zstd") as stream:
                    out = stream.read(limit + 1)
            case other:
                raise UnknownMediaTypeError("invalid", f"unknown Content-Encoding {other}", hint="use gzip or zstd")
    except (OSError, zlib.error, EOFError) as e:
        raise BatchRejectedError(
            "invalid", f"the body is not valid {encoding}: {e}", hint="compress it again"
        ) from None
    if len(out) > limit:
        raise BatchRejectedError(
            "too-large", f"the decompressed body has more than {limit:,} bytes", hint="send smaller batches"
        )
    return out


def _gunzip(body: bytes, limit: int) -> bytes:
    """Decompress gzip with any number of members (RFC 1952).

    Input is read in small pieces, because zlib copies the data after the end of each member.
    """
    out, size, members = [], 0, 0
    member = None
    for at in range(0, len(body), INPUT_BYTES):
        piece = body[at : at + INPUT_BYTES]
        while piece:
            member = member or zlib.decompressobj(wbits=31)
            out.append(member.decompress(piece, limit + 1 - size))
            size += len(out[-1])
            if size > limit:
                return b"".join(out)
            piece = b""
            if member.eof:
                piece, member, members = member.unused_data, None, members + 1
                if members > MAX_GZIP_MEMBERS:
                    raise EOFError(f"it has more than {MAX_GZIP_MEMBERS:,} members")
    if member is not None:
        raise EOFError("it is incomplete")
    return b"".join(out)


def parse_body(body: bytes, content_type: str, validator: EventValidator | None = None) -> ParsedBody:
    """Return the number of events in a body, and the function that checks them. ``validator`` is that of its topic.

    Raises:
        BatchRejectedError: the body does not match its type, or the type is unknown.
    """
    kind = content_type.partition(";")[0].strip().lower()
    parser = PARSERS.get(kind)
    if parser is None:
        problem = f"unknown Content-Type {kind}" if kind else "Content-Type is missing"
        raise UnknownMediaTypeError("invalid", problem, hint=f"use one of {', '.join(PARSERS)}")
    return _parse_json(body, validator) if parser is _parse_json else parser(body)


def parsed_objects(objects: list[Any]) -> ParsedBody:
    """Return the number of some events, and the function that checks them."""
    return len(objects), EventList(objects)


def parsed_placed_objects(placed: Sequence[tuple[int, Any]]) -> ParsedBody:
    """Return the number of some events and their check. Each event comes after the index under which the sender knows it."""
    return len(placed), EventList([event for _, event in placed], positions=[index for index, _ in placed])


def _built_when_admitted(events: int, make: Callable[[], list[Any]]) -> ParsedBody:
    """Create many events only after their batch has been admitted: a small body may contain millions."""
    if events < SMALL_BATCH_EVENTS:
        return parsed_objects(make())

    def check(validator: EventValidator, now_ms: int, prefix: str) -> ValidatedBatch:
        return validator.from_objects(make(), now_ms, prefix=prefix)

    return events, check


def _parse_json(body: bytes, validator: EventValidator | None = None) -> ParsedBody:
    value = parse_event_json(body)
    if isinstance(value, UnparsedEvent):
        raise BatchRejectedError("invalid", value.reason, hint="send an object, or a list of objects")
    try:
        events = unwrap_events(value, validator.fields if validator else ())
    except AmbiguousEnvelopeError as e:
        raise BatchRejectedError("invalid", str(e), hint="send a list of events, each with all its columns") from None
    if validator is not None:
        report_envelope_fields(value, events, validator.dropped_fields.add)
    return parsed_objects(events)


def _parse_ndjson(body: bytes) -> ParsedBody:
    lines = body.count(b"\n") + (not body.endswith(b"\n"))
    if lines < SMALL_BATCH_EVENTS:
        if len(body) <= SMALL_BATCH_BYTES:
            return parsed_objects(parse_json_lines(body))
        lines = sum(1 for line in body.split(b"\n") if line.strip())

    def check(validator: EventValidator, now_ms: int, prefix: str) -> ValidatedBatch:
        batch = validator.from_json_lines(body, now_ms, prefix=prefix)
        return validator.from_objects(parse_json_lines(body), now_ms, prefix=prefix) if batch is None else batch

    return lines, check


def _parse_cloud_events(body: bytes) -> ParsedBody:
    """A JSON batch of CloudEvents, or a single structured one: the data of each is an event of the topic."""
    value = parse_event_json(body)
    if not isinstance(value, list | dict):
        raise BatchRejectedError("invalid", "not a CloudEvents batch", hint="send a JSON list of CloudEvents")
    events = value if isinstance(value, list) else [value]
    return _built_when_admitted(len(events), lambda: [_event_data(e) for e in events])


def _event_data(event: Any) -> Any:
    if not isinstance(event, dict) or not str(event.get("specversion", "")).startswith("1."):
        return UnparsedEvent("not a CloudEvent of version 1.x")
    missing = [a for a in ("id", "source", "type") if not isinstance(event.get(a), str) or not event[a]]
    if missing:
        return UnparsedEvent(f"a CloudEvent without {', '.join(missing)}")
    if "data_base64" in event:
        try:
            data = parse_event_json(base64.b64decode(event["data_base64"], validate=True))
        except ValueError, TypeError:
            return UnparsedEvent("data_base64 is not valid Base64")
    else:
        data = event.get("data", UnparsedEvent("a CloudEvent without data"))
    return _with_origin(data, event["source"], event["id"])


def _with_origin(data: Any, source: Any, event_id: Any) -> Any:
    """Attach an event's source and id, by which tables recognise a retry. Such senders give no idempotency key."""
    if isinstance(data, dict) and event_id:
        data = DeviceEvent(data)
        data.origin = source, event_id
    return data


def parse_event_grid(body: bytes) -> ParsedBody:
    """Parse a list in Azure's Event Grid schema: the data of each item is an event of the topic."""
    value = parse_event_json(body)
    if not isinstance(value, list):
        raise BatchRejectedError("invalid", "not a list of Event Grid events", hint="choose the Event Grid schema")
    return _built_when_admitted(len(value), lambda: [_event_grid_data(e) for e in value])


def _event_grid_data(event: Any) -> Any:
    if not isinstance(event, dict) or not isinstance(event.get("eventType"), str) or "data" not in event:
        return UnparsedEvent("not an Event Grid event with eventType and data")
    return _with_origin(event["data"], event.get("topic"), event.get("id"))


def _senml_parser(load: Callable[[bytes], Any]) -> Callable[[bytes], ParsedBody]:
    def parser(body: bytes) -> ParsedBody:
        pack = load(body)

        def check(validator: EventValidator, now_ms: int, prefix: str) -> ValidatedBatch:
            placed = parse_senml_records(pack, now_ms)
            events = validator.rows.fit_readings([reading for _, reading in placed], validator.dropped_fields.add)
            separate_points([event for _, event in events], validator, now_ms)
            _, check_events = parsed_placed_objects([(placed[position][0], event) for position, event in events])
            return check_events(validator, now_ms, prefix)

        return (len(pack) if isinstance(pack, list) else 1), check

    return parser


def _load_json_pack(body: bytes) -> Any:
    value = parse_event_json(body)
    if isinstance(value, UnparsedEvent):
        raise BatchRejectedError("invalid", value.reason, hint="see RFC 8428")
    return value


def _reject_tag(*_: Any) -> Any:
    raise ValueError("a tag that SenML does not use")


def _load_cbor_pack(body: bytes) -> Any:
    import cbor2

    source = io.BytesIO(body)
    try:
        tags = dict.fromkeys(REJECTED_TAGS, _reject_tag)
        pack = cbor2.CBORDecoder(source, max_depth=16, semantic_decoders=tags, tag_hook=_reject_tag).decode()
    except Exception as e:  # noqa: BLE001 – a decoder may raise anything for arbitrary bytes
        raise BatchRejectedError(
            "invalid", f"the body cannot be decoded: {type(e).__name__}", hint="see RFC 8428"
        ) from None
    if source.tell() != len(body):
        raise BatchRejectedError("invalid", "the body has data after the SenML pack", hint="send one SenML pack")
    return pack


def _parse_avro(body: bytes) -> ParsedBody:
    """One event in Confluent framing or as an Avro single object, or several with 4-byte big-endian length prefixes."""
    parts = _length_prefixed_parts(body)
    if body[:2] == SINGLE_OBJECT or (body[:1] == b"\0" and len(body) >= 5 and not parts):
        return _parse_payloads([body])
    if not parts:
        raise BatchRejectedError(
            "invalid",
            "not framed Avro",
            hint="send one framed event, or several with 4-byte big-endian length prefixes",
        )
    return _parse_payloads(parts)


def _length_prefixed_parts(body: bytes) -> list[bytes]:
    parts, at = [], 0
    while at + 4 <= len(body):
        size = int.from_bytes(body[at : at + 4], "big")
        at += 4 + size
        parts.append(body[at - size : at])
        if size == 0:
            return []
    return parts if at == len(body) else []


def _parse_payloads(parts: list[bytes]) -> ParsedBody:
    return len(parts), EventList(parts, validate_avro)


def validate_avro(validator: EventValidator, events: Sequence[bytes], now_ms: int, prefix: KeyPrefix) -> ValidatedBatch:
    """Validate events in Confluent framing, or Avro single objects."""
    values = [frame_single_object(event, validator) if event[:2] == SINGLE_OBJECT else event for event in events]
    return validator.from_framed(spans_from_strings(values), now_ms, prefix=prefix)


def frame_single_object(event: bytes, validator: EventValidator) -> bytes:
    """Return an Avro single object (with the topic's current schema) in Confluent framing."""
    if event[2:10] != validator.fingerprint:
        return b"\xff" + event  # cannot be decoded: the event is rejected with a reason
    return bytes(frame_events(validator.schema_id, [event[10:]]).buffer)


PARSERS: dict[str, Callable[[bytes], ParsedBody]] = {
    "application/json": _parse_json,
    "application/x-ndjson": _parse_ndjson,
    "application/jsonl": _parse_ndjson,
    "application/cloudevents-batch+json": _parse_cloud_events,
    "application/cloudevents+json": _parse_cloud_events,
    "application/senml+json": _senml_parser(_load_json_pack),
    "application/senml+cbor": _senml_parser(_load_cbor_pack),
    "application/avro": _parse_avro,
    "application/vnd.apache.avro+binary": _parse_avro,
}


async def respond(
    source: str,
    handled: Awaitable[Response],
    rejected: Callable[[BatchRejectedError], Response],
    failed: Callable[[int, str], Response],
) -> Response:
    """Return the response of a handler, or one for its error: ``failed`` gets the status and a message for the sender."""
    try:
        return await handled
    except BatchRejectedError as e:
        return rejected(e)
    except ClientDisconnect:
        return Response(status_code=499)
    except FluvialError as e:
        log.error("%s: %s", source, e)
        return failed(503, "the gateway cannot process the request now; see its log")
    except Exception as e:  # noqa: BLE001 – the sender must learn that the state is unknown
        log_error(source, e)
        return failed(500, "the state of the batch is unknown; it may be sent again")
