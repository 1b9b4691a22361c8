"""Publish a program's events, and the versions of its lookups."""

import asyncio
from collections.abc import Callable
from contextlib import AsyncExitStack
from dataclasses import dataclass
from functools import partial

from fluvial.base.transport.admin import partition_counts
from fluvial.base.transport.publisher import Publisher, open_publisher
from fluvial.base.transport.registry import open_registry
from fluvial.deployment.provision.key_fingerprints import claim_pseudonym_keys
from fluvial.errors import PipelineError
from fluvial.library.events import EventData, EventRecords, encode_events
from fluvial.producers.convert.privacy import check_private_fields
from fluvial.producers.event_topics import event_topic
from fluvial.producers.gateway.validation import EventValidator, event_validator
from fluvial.producers.ticks import LatestTimes, event_clock, publish_completion
from fluvial.services.engine import ServicesFacet
from fluvial.settings import Settings
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.lookups import find_lookup


@dataclass(frozen=True, slots=True)
class _Destination:
    """What is needed to publish to one topic."""

    catalog: Catalog
    validator: EventValidator
    partitions: int
    now_ms: Callable[[], int]


class EventPublisher:
    """Connects at its first use, and belongs to that event loop until `close`. ``load_catalog`` may block."""

    def __init__(self, settings: Settings, load_catalog: Callable[[], Catalog]) -> None:
        self._settings = settings
        self._load_catalog = load_catalog
        self._destinations: dict[tuple[Catalog, str], _Destination] = {}
        self._publisher: Publisher | None = None
        self._connections = AsyncExitStack()
        # Calls reach the log in their order, although a large one takes longer to encode.
        self._turn = asyncio.Lock()

    async def publish(self, topic: str, events: EventData) -> int:
        """See `Fluvial.publish`."""
        return await self._publish(partial(_name_event_topic, topic), events)

    async def update_lookup(self, name: str, versions: EventData) -> int:
        """See `Fluvial.update_lookup`."""
        return await self._publish(partial(_name_lookup_topic, name), versions)

    async def _publish(self, name_topic: Callable[[Catalog], str], events: EventData) -> int:
        async with self._turn:
            destination, records = await asyncio.to_thread(self._encode, name_topic, events)
            publisher = await self._ensure_publisher()
            delivery = await publisher.publish(destination.validator.topic, records.keys, records.values)
        await delivery
        return len(records.values)

    async def backfill(self, topic: str, events: EventData) -> int:
        """See `Fluvial.backfill`."""
        async with self._turn:
            destination, records = await asyncio.to_thread(self._encode, partial(_name_event_topic, topic), events)
            topic, catalog = destination.validator.topic, destination.catalog
            records = await asyncio.to_thread(records.sort_by_time)
            publisher = await self._ensure_publisher()
            await (await publisher.publish(topic, records.keys, records.values))
            latest = LatestTimes()
            await asyncio.to_thread(latest.add, records.keys, records.times)
            keys, times = latest.result()
            pipelines, now_ms = catalog.engine.pipelines, destination.now_ms()
            completion = catalog.load_facet(ServicesFacet).plan_completion(
                keys, times, topic, pipelines, destination.partitions, now_ms
            )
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
            self._publisher = await self._connections.enter_async_context(open_publisher(self._settings.kafka))
        return self._publisher

    def _encode(self, name_topic: Callable[[Catalog], str], events: EventData) -> tuple[_Destination, EventRecords]:
        catalog = self._load_catalog()
        topic = name_topic(catalog)
        if (catalog, topic) not in self._destinations:
            self._destinations[catalog, topic] = self._describe(catalog, topic)
        destination = self._destinations[catalog, topic]
        return destination, encode_events(events, destination.validator, destination.now_ms())

    def _describe(self, catalog: Catalog, topic: str) -> _Destination:
        settings = self._settings
        check_private_fields(settings.gateway, catalog)
        partitions = partition_counts(settings.kafka, {topic})
        claim_pseudonym_keys(settings, [topic])
        with open_registry(settings.registry) as registry:
            if topic in catalog.event_topics:
                validator = event_validator(
                    settings, event_topic(catalog, topic), registry, settings.gateway.pseudonyms
                )
            else:
                validator = next(
                    v
                    for v in catalog.load_facet(ServicesFacet)
                    .list_version_validators(settings, catalog, registry)
                    .values()
                    if v.topic == topic
                )
        return _Destination(catalog, validator, partitions[topic], event_clock(settings.kafka, partitions))


def _name_event_topic(name: str, catalog: Catalog) -> str:
    kafka = catalog.kafka
    if kafka.topic(name) not in catalog.event_topics:
        known = ", ".join(topic.removeprefix(kafka.topic_prefix) for topic in catalog.event_topics)
        raise PipelineError(f"no pipeline reads events from {name}", hint=f"publish to one of {known}")
    return kafka.topic(name)


def _name_lookup_topic(name: str, catalog: Catalog) -> str:
    return catalog.kafka.topic(find_lookup(catalog.engine.lookups, name).topic)
