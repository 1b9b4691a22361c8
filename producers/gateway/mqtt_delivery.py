"""Delivery of MQTT messages to the ingest service, retried until Kafka has them.

Messages that are no events are kept in a file with the reasons, since MQTT has no response to return them with.
"""

import asyncio
import base64
import json
import logging
import os
import random
import secrets
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import partial
from math import inf
from pathlib import Path
from typing import Any

from fluvial.base.web.keys import Grant
from fluvial.producers.convert.unknown_fields import UNKNOWN_FIELD
from fluvial.producers.convert.written_values import UnparsedEvent
from fluvial.producers.gateway.idempotency import RequestId
from fluvial.producers.gateway.ingest import BatchRejectedError, IngestService, log_error
from fluvial.producers.gateway.metrics import BridgeCounts
from fluvial.producers.gateway.mqtt_routes import MqttRoute
from fluvial.producers.gateway.validation import EventValidator, ValidatedBatch

log = logging.getLogger(__name__)
INTERNAL_ERROR = "internal error; see the gateway's log"
# Rate limits apply to API keys. All devices of a broker share one connection, which is limited by Kafka instead.
BROKER_GRANT = Grant("mqtt", events_per_second=inf)
RETRIED_KINDS = ("busy", "unavailable", "closing")
RETRY_SECONDS = (0.5, 10.0)
# Batches are submitted in parts of this many events: one message may contain a long list.
PART_EVENTS = 5_000


@dataclass(frozen=True, slots=True)
class RejectedMessage:
    """A rejected message: the number of its invalid ``events``, and the reason of the first one.

    ``payload`` is None if it may contain private fields; ``topic`` is then the route's pattern.
    """

    topic: str
    payload: bytes | None
    size: int
    reason: str
    events: int


KeepRejected = Callable[[Sequence[RejectedMessage]], None]


@dataclass(frozen=True, slots=True)
class MqttMessage:
    """A received message. ``connection`` is the number of the connection that its ``mid`` belongs to."""

    topic: str
    payload: bytes
    mid: int
    qos: int
    connection: int
    received_ms: int
    repeated: bool = False


class MqttDelivery:
    """Delivers the events of messages. ``reject`` stores messages that are not events, with the reasons."""

    def __init__(
        self, ingest: IngestService, routes: Sequence[MqttRoute], reject: KeepRejected, counts: BridgeCounts
    ) -> None:
        self._ingest = ingest
        self._routes = routes
        self._reject = reject
        self._counts = counts

    async def deliver(self, topic: str, events: list[Any], origin: list[MqttMessage], stop: asyncio.Event) -> bool:
        """Return true when Kafka has the events, false if ``stop`` is set first. ``origin`` has the message of each."""
        bad: dict[int, list[str]] = {}
        for a in range(0, len(events), PART_EVENTS):
            part = events[a : a + PART_EVENTS]
            # Without an id, each retry would add a copy to those that still wait for Kafka.
            request_id = RequestId(secrets.token_hex(16), checksum=0)
            reasons = await self._retry(partial(self._submit, topic, part, request_id), stop)
            if reasons is None:
                return False
            for i, reason in reasons:
                bad.setdefault(id(origin[a + i]), []).append(reason)
        rejected = [self._rejected(m, bad[id(m)]) for m in {id(m): m for m in origin}.values() if id(m) in bad]
        kept = partial(asyncio.to_thread, self._reject, rejected)
        if rejected and await self._retry(kept, stop, nothing=()) is None:
            return False
        self._counts.messages.add(len({id(m) for m in origin}) - len(rejected), "delivered")
        self._counts.messages.add(len(rejected), "rejected")
        return True

    async def _submit(self, topic: str, events: list[Any], request_id: RequestId) -> list[tuple[int, str]]:
        """Return the invalid events with the reasons. The others are in Kafka."""

        def check(validator: EventValidator, now_ms: int, prefix: str) -> ValidatedBatch:
            return validator.from_objects(events, now_ms, prefix=prefix)

        try:
            await self._ingest.wait_for_capacity(BROKER_GRANT, len(events))
            answer = await self._ingest.submit(topic, BROKER_GRANT, len(events), check, request_id=request_id)
        except BatchRejectedError as e:
            if e.kind in RETRIED_KINDS:
                raise
            if e.kind == "too-large" and len(events) > 1:
                return await self._submit_halves(topic, events, request_id)
            return [(i, e.message) for i in range(len(events))]  # a retry cannot help
        except Exception as e:  # noqa: BLE001 – likewise: only the affected event is rejected
            log_error("mqtt", e)
            return [(0, INTERNAL_ERROR)] if len(events) == 1 else await self._submit_halves(topic, events, request_id)
        return [(r.index, r.reason) for r in answer.rejected]

    async def _submit_halves(self, topic: str, events: list[Any], request_id: RequestId) -> list[tuple[int, str]]:
        half = len(events) // 2
        first = await self._submit(topic, events[:half], request_id.for_part("first"))
        second = await self._submit(topic, events[half:], request_id.for_part("second"))
        return first + [(half + i, reason) for i, reason in second]

    async def _retry[T](self, do: Callable[[], Awaitable[T]], stop: asyncio.Event, nothing: Any = None) -> Any:
        """Call ``do`` until it succeeds. Return its result (``nothing`` for None), or None if the bridge is to stop."""
        delay, longest = RETRY_SECONDS
        while True:
            try:
                found = await do()
                return nothing if found is None else found
            except (BatchRejectedError, OSError) as e:
                log.warning("mqtt: %s; the broker keeps the messages", e)
                if stop.is_set():
                    return None
                await asyncio.sleep(delay * random.uniform(0.7, 1.3))  # noqa: S311 – jitter
                delay = min(longest, 2 * delay)

    def reject(self, events: Sequence[tuple[MqttMessage, UnparsedEvent]]) -> None:
        """Store messages with the rejected ones immediately, for the shutdown: then the ingest service is closed."""
        reasons: dict[int, list[str]] = {}
        for m, event in events:
            reasons.setdefault(id(m), []).append(event.reason)
        rejected = [self._rejected(m, reasons[id(m)]) for m in {id(m): m for m, _ in events}.values()]
        self._reject(rejected)
        self._counts.messages.add(len(rejected), "rejected")

    def _rejected(self, m: MqttMessage, reasons: list[str]) -> RejectedMessage:
        route = next((r for r in self._routes if r.match(m.topic) is not None), None)
        hidden = route is None or self._ingest.topics[route.topic].has_private_fields
        return RejectedMessage(
            (route.pattern if route else "") if hidden else m.topic,
            None if hidden else m.payload,
            len(m.payload),
            _hide_data(reasons[0]) if hidden else reasons[0],
            len(reasons),
        )


def _hide_data(reason: str) -> str:
    """Return a reason without the value that it quotes. The name of an unknown field is the sender's data as well."""
    return UNKNOWN_FIELD if reason.startswith(UNKNOWN_FIELD) else reason.partition(': "')[0]


class RejectedMessageFile:
    """An NDJSON file with one message per line. Messages are on disk before they are acknowledged."""

    def __init__(self, path: Path) -> None:
        self._path = path

    def append(self, messages: Sequence[RejectedMessage]) -> None:
        """Append messages. Payloads that are not UTF-8 are stored as Base64.

        Raises:
            OSError: the file cannot be written.
        """
        received = datetime.now(UTC).isoformat(timespec="milliseconds")
        lines = [json.dumps({"received": received, **_rejected_line(m)}, ensure_ascii=False) + "\n" for m in messages]
        left = memoryview("".join(lines).encode())
        with open(os.open(self._path, os.O_CREAT | os.O_WRONLY | os.O_APPEND, 0o600), "ab", buffering=0) as file:
            before = os.fstat(file.fileno()).st_size
            try:
                while left:
                    left = left[file.write(left) :]
                os.fsync(file.fileno())
            except OSError:
                file.truncate(before)  # remove incomplete lines of a full disk; the messages are written again
                raise


def _rejected_line(m: RejectedMessage) -> dict[str, str | int]:
    line: dict[str, str | int] = {"topic": m.topic, "reason": m.reason, "events": m.events, "bytes": m.size}
    if m.payload is None:
        return line
    try:
        return line | {"payload": m.payload.decode()}
    except UnicodeDecodeError:
        return line | {"payload_base64": base64.b64encode(m.payload).decode()}
