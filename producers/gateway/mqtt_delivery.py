"""Passes the events of MQTT messages to the gateway's ingest service, and retries until Kafka has them.

A message with invalid events becomes a dead letter, since MQTT has no response that could tell its sender.
"""

import asyncio
import logging
import random
import secrets
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from math import inf
from typing import Any

from fluvial.base.web.keys import Grant
from fluvial.errors import PublishError
from fluvial.producers.convert.unknown_fields import UNKNOWN_FIELD
from fluvial.producers.gateway.idempotency import RequestId
from fluvial.producers.gateway.ingest import BatchRejectedError, IngestService, log_error
from fluvial.producers.gateway.metrics import BridgeCounts
from fluvial.producers.gateway.mqtt_dead_letters import KeepRejected, RejectedMessage
from fluvial.producers.gateway.mqtt_routes import MqttRoute
from fluvial.producers.gateway.sparkplug_metrics import name_sensor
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
class MqttMessage:
    """A received message. ``mid`` is its packet identifier, which is only valid on the connection with the number ``connection``.

    ``repeated`` is the flag with which the broker marks a message that it sends again.
    """

    topic: str
    payload: bytes
    mid: int
    qos: int
    connection: int
    received_ms: int
    repeated: bool = False


class MqttDelivery:
    """Delivers the events of messages. ``reject`` stores the messages that have invalid ones."""

    def __init__(
        self, ingest: IngestService, routes: Sequence[MqttRoute], reject: KeepRejected, counts: BridgeCounts
    ) -> None:
        self._ingest = ingest
        self._routes = routes
        self._reject = reject
        self._counts = counts

    async def deliver(self, topic: str, events: list[Any], origin: list[MqttMessage], stop: asyncio.Event) -> bool:
        """Return true when Kafka has the events, false if ``stop`` is set first. ``origin`` has the message of each."""
        invalid: dict[int, list[tuple[Any, str]]] = {}
        for a in range(0, len(events), PART_EVENTS):
            part = events[a : a + PART_EVENTS]
            # Without an id, each retry would add a copy to those that still wait for Kafka.
            request_id = RequestId(secrets.token_hex(16), checksum=0)
            reasons = await self._retry(partial(self._submit, topic, part, request_id), stop)
            if reasons is None:
                return False
            for i, reason in reasons:
                invalid.setdefault(id(origin[a + i]), []).append((part[i], reason))
        messages = {id(m): m for m in origin}
        rejected = [self._describe_rejection(topic, messages[one], reasons) for one, reasons in invalid.items()]
        if rejected and not await self._retry(partial(self._keep, topic, rejected), stop):
            return False
        self._counts.messages.add(len(messages) - len(rejected), "delivered")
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
        """Submit each half of some events separately, because together they are too large or one of them causes an error."""
        half = len(events) // 2
        first = await self._submit(topic, events[:half], request_id.for_part("first"))
        second = await self._submit(topic, events[half:], request_id.for_part("second"))
        return first + [(half + i, reason) for i, reason in second]

    async def _retry[T](self, do: Callable[[], Awaitable[T]], stop: asyncio.Event) -> T | None:
        """Call ``do`` until it succeeds. Return its result, or None if the bridge is to stop."""
        delay, longest = RETRY_SECONDS
        while True:
            try:
                return await do()
            except (BatchRejectedError, PublishError) as e:
                log.warning("mqtt: %s; the broker keeps the messages", e)
                if stop.is_set():
                    return None
                await asyncio.sleep(delay * random.uniform(0.7, 1.3))  # noqa: S311 – jitter
                delay = min(longest, 2 * delay)

    async def _keep(self, topic: str, rejected: Sequence[RejectedMessage]) -> bool:
        await self._reject(topic, rejected)
        return True

    def _describe_rejection(self, topic: str, m: MqttMessage, invalid: Sequence[tuple[Any, str]]) -> RejectedMessage:
        """Return the dead letter of a message, without private data. ``invalid`` has its invalid events, each with its reason."""
        route = next((r for r in self._routes if r.match(m.topic) is not None), None)
        # A message without a route may have been meant for any table.
        validators = [self._ingest.topics[topic]] if route else list(self._ingest.topics.values())
        event, reason = invalid[0]
        rejected = RejectedMessage(m.topic, m.payload, len(m.payload), reason, len(invalid), m.received_ms)
        if any(validator.has_private_fields for validator in validators):
            return replace(rejected, topic=route.pattern if route else "", payload=None, reason=_hide_data(reason))
        if route is None:
            return rejected
        if route.is_sparkplug:
            return replace(rejected, key=name_sensor(m.topic))
        return replace(rejected, key=_find_key(event, validators[0].key, route.match(m.topic) or {}))


def _find_key(event: Any, column: str, levels: Mapping[str, str]) -> str | None:
    """Return the record key that an invalid event would have had, if it is known. An erasure finds dead letters by it."""
    value = levels.get(column, event.get(column) if isinstance(event, dict) else None)
    return str(value) if isinstance(value, str | int) else None


def _hide_data(reason: str) -> str:
    """Return a reason without the value that it quotes. The name of an unknown field is the sender's data as well."""
    return UNKNOWN_FIELD if reason.startswith(UNKNOWN_FIELD) else reason.partition(': "')[0]
