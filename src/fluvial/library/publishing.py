"""Publishes the events of `Fluvial.publish` and `Fluvial.backfill` to Kafka, with the gateway's checks and pseudonyms."""

import asyncio
from collections.abc import Callable
from contextlib import AsyncExitStack
from dataclasses import dataclass

from fluvial.base.transport.admin import partition_counts
from fluvial.base.transport.publisher import Publisher, open_publisher
from fluvial.base.transport.registry import open_registry
from fluvial.deployment.provision.key_fingerprints import claim_pseudonym_keys
from fluvial.errors import PipelineError
from fluvial.library.events import EventData, EventRecords, encode_events
from fluvial.producers.convert.privacy import check_private_fields
from fluvial.producers.event_topics import event_topic
from fluvial.producers.gateway.validation import EventValidator, event_validator
from fluvial.producers.kafka_clock import event_clock
from fluvial.settings import Settings
from fluvial.stream_apps.plan.graph import Catalog


@dataclass(frozen=True, slots=True)
class _Destination:
    """What is needed to publish to one topic."""

    validator: EventValidator
    now_ms: Callable[[], int]


class EventPublisher:
    """Encodes events in a thread, and publishes them in the order of the calls.

    It connects at its first use, and belongs to that event loop until `close`. ``load_catalog`` returns the deployed
    declarations, and may block.
    """

    def __init__(self, settings: Settings, load_catalog: Callable[[], Catalog]) -> None:
        self._settings = settings
        self._load_catalog = load_catalog
        self._destinations: dict[tuple[Catalog, str], _Destination] = {}
        self._publisher: Publisher | None = None
        self._connections = AsyncExitStack()
        # Calls reach the log in their order, although a large one takes longer to encode.
        self._turn = asyncio.Lock()

    async def publish(self, topic: str, events: EventData) -> int:
        """Publish events in the given order for `Fluvial.publish`, and return their number."""
        return await self._publish(topic, events, lambda records: records)

    async def backfill(self, topic: str, events: EventData) -> int:
        """Publish events in the order of their times for `Fluvial.backfill`, and return their number."""
        return await self._publish(topic, events, EventRecords.sort_by_time)

    async def _publish(self, name: str, events: EventData, arrange: Callable[[EventRecords], EventRecords]) -> int:
        def encode() -> tuple[str, EventRecords]:
            destination = self._find_destination(name)
            return destination.validator.topic, arrange(
                encode_events(events, destination.validator, destination.now_ms())
            )

        async with self._turn:
            topic, records = await asyncio.to_thread(encode)
            publisher = await self._ensure_publisher()
            delivery = await publisher.publish(topic, records.keys, records.values)
        await delivery
        return len(records.values)

    async def close(self) -> None:
        """Wait for the events that are on their way, and disconnect."""
        async with self._turn:
            self._publisher = None
            await self._connections.aclose()

    async def _ensure_publisher(self) -> Publisher:
        if self._publisher is not None and self._publisher.fatal is not None:
            self._publisher = None
            await self._connections.aclose()
        if self._publisher is None:
            self._publisher = await self._connections.enter_async_context(open_publisher(self._settings.kafka))
        return self._publisher

    def _find_destination(self, name: str) -> _Destination:
        catalog = self._load_catalog()
        topic = _name_event_topic(name, catalog)
        if (catalog, topic) not in self._destinations:
            self._destinations[catalog, topic] = self._describe(catalog, topic)
        return self._destinations[catalog, topic]

    def _describe(self, catalog: Catalog, topic: str) -> _Destination:
        settings = self._settings
        check_private_fields(settings.gateway, catalog)
        partitions = partition_counts(settings.kafka, {topic})
        claim_pseudonym_keys(settings, [topic])
        with open_registry(settings.registry) as registry:
            validator = event_validator(settings, event_topic(catalog, topic), registry, settings.gateway.pseudonyms)
        return _Destination(validator, event_clock(settings.kafka, partitions))


def _name_event_topic(name: str, catalog: Catalog) -> str:
    kafka = catalog.kafka
    if kafka.topic(name) not in catalog.event_topics:
        known = ", ".join(topic.removeprefix(kafka.topic_prefix) for topic in catalog.event_topics)
        raise PipelineError(f"{name} is not a declared table or event topic", hint=f"publish to one of {known}")
    return kafka.topic(name)
