"""Publish a program's events to the event topics of a deployment."""

import asyncio
from collections.abc import Callable
from contextlib import AsyncExitStack
from dataclasses import dataclass

from fluvial.avro.registry import Registry
from fluvial.declare.graph import Catalog
from fluvial.errors import PipelineError
from fluvial.library.events import EventData, EventRecords, encode_events
from fluvial.producers.convert.privacy import check_private_fields
from fluvial.producers.event_topics import event_topic
from fluvial.producers.gateway.validation import EventValidator, event_validator
from fluvial.producers.ticks import LatestTimes, completion_ticks, event_clock, publish_completion
from fluvial.settings import Settings
from fluvial.transport.admin import partition_counts
from fluvial.transport.publisher import Publisher


@dataclass(frozen=True, slots=True)
class _Destination:
    """What is needed to publish to one topic."""

    validator: EventValidator
    partitions: int
    now_ms: Callable[[], int]


class EventPublisher:
    """Connects at its first use, and belongs to that event loop until `close`."""

    def __init__(self, settings: Settings, catalog: Catalog) -> None:
        self._settings = settings
        self._catalog = catalog
        self._destinations: dict[str, _Destination] = {}
        self._publisher: Publisher | None = None
        self._connections = AsyncExitStack()
        # Calls reach the log in their order, although a large one takes longer to encode.
        self._turn = asyncio.Lock()

    async def publish(self, topic: str, events: EventData) -> int:
        """See `Fluvial.publish`."""
        async with self._turn:
            destination, records = await asyncio.to_thread(self._encode, topic, events)
            publisher = await self._ensure_publisher()
            delivery = await publisher.publish(destination.validator.topic, records.keys, records.values)
        await delivery
        return len(records.values)

    async def backfill(self, topic: str, events: EventData) -> int:
        """See `Fluvial.backfill`."""
        async with self._turn:
            destination, records = await asyncio.to_thread(self._encode, topic, events)
            records, topic = await asyncio.to_thread(records.sort_by_time), destination.validator.topic
            publisher = await self._ensure_publisher()
            await (await publisher.publish(topic, records.keys, records.values))
            latest = LatestTimes()
            await asyncio.to_thread(latest.add, records.keys, records.times)
            keys, times = latest.result()
            pipelines, now_ms = self._catalog.pipelines, destination.now_ms()
            completion = completion_ticks(keys, times, topic, pipelines, destination.partitions, now_ms)
            await publish_completion(publisher, topic, completion)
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
            self._publisher = await self._connections.enter_async_context(Publisher(self._settings.kafka))
        return self._publisher

    def _encode(self, topic: str, events: EventData) -> tuple[_Destination, EventRecords]:
        name = self._settings.kafka.topic(topic)
        if name not in self._destinations:
            self._destinations[name] = self._describe(name)
        destination = self._destinations[name]
        return destination, encode_events(events, destination.validator, destination.now_ms())

    def _describe(self, topic: str) -> _Destination:
        settings, catalog = self._settings, self._catalog
        if topic not in catalog.event_topics:
            known = ", ".join(name.removeprefix(settings.kafka.topic_prefix) for name in catalog.event_topics)
            raise PipelineError(f"no pipeline reads events from {topic}", hint=f"publish to one of {known}")
        check_private_fields(settings.gateway, catalog)
        partitions = partition_counts(settings.kafka, {topic})
        with Registry(settings.registry) as registry:
            validator = event_validator(settings, event_topic(catalog, topic), registry, settings.gateway.pseudonyms)
        return _Destination(validator, partitions[topic], event_clock(settings.kafka, partitions))
