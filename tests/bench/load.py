"""The input topics: seeded sensor readings, about one per sensor and second of event time."""

import asyncio
import time
from collections.abc import Collection, Sequence
from functools import cache

import numpy as np
from confluent_kafka import KafkaException, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic, OffsetSpec
from workloads import Input

from fluvial.base.formats.avro.encoder import Encoder
from fluvial.base.formats.avro.schema import load_schema
from fluvial.base.formats.columnar.columns import doubles, longs, repeat_text, spans_from_strings
from fluvial.base.formats.columnar.records import Column, Spans
from fluvial.base.transport.connection import librdkafka_config
from fluvial.base.transport.publisher import Publisher
from fluvial.base.transport.registry import Registry
from fluvial.deployment.provision.topics import ensure_topics, topic_specs
from fluvial.settings import KafkaSettings, Settings
from fluvial.stream_apps.declare.topics import READINGS
from fluvial.stream_apps.plan.graph import Catalog

SEED = 1
CHUNK = 100_000
BEGIN_MS = 1_760_000_000_000
DISORDER_MS = 2_000
SITES = 50
METRICS = ("temperature", "humidity", "pressure", "power")
TIMEOUT_SECONDS = 30.0
RETRY_SECONDS = 0.5


def provision(settings: Settings, catalog: Catalog) -> None:
    """Create the topics of a catalog and of the worker group in the settings, and register the schemas."""
    ensure_topics(
        AdminClient(librdkafka_config(settings.kafka)), topic_specs(catalog, settings.kafka, settings.worker.group)
    )
    with Registry(settings.registry) as registry:
        for topic in catalog.topics:
            registry.register(topic.subject, dict(topic.schema))


def create_topic(kafka: KafkaSettings, name: str, partitions: int) -> None:
    """Create a topic with Kafka's own defaults."""
    admin = AdminClient(librdkafka_config(kafka))
    for future in admin.create_topics([NewTopic(name, partitions, 1)]).values():
        future.result()


def delete_topics(kafka: KafkaSettings, prefix: str, except_for: Collection[str] = ()) -> None:
    """Delete every topic whose name begins with ``prefix``."""
    admin = AdminClient(librdkafka_config(kafka))
    topics = admin.list_topics(timeout=TIMEOUT_SECONDS).topics
    names = [name for name in topics if name.startswith(prefix) and name not in except_for]
    if names:
        for future in admin.delete_topics(names).values():
            future.result()


def records_in(kafka: KafkaSettings, topic: str) -> int:
    """Return how many records a topic holds (0 when it does not exist)."""
    admin = AdminClient(librdkafka_config(kafka))
    found = admin.list_topics(timeout=TIMEOUT_SECONDS).topics.get(topic)
    if found is None:
        return 0
    return sum(end_offsets(admin, topic, list(found.partitions)).values())


def end_offsets(admin: AdminClient, topic: str, partitions: Sequence[int]) -> dict[int, int]:
    """Return the end offset of each partition; retries, as a broker that has just started may fail."""
    latest = {TopicPartition(topic, p): OffsetSpec.latest() for p in partitions}
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while True:
        try:
            found = admin.list_offsets(latest, request_timeout=TIMEOUT_SECONDS)
            return {tp.partition: int(f.result().offset) for tp, f in found.items()}
        except KafkaException:
            if time.monotonic() > deadline:
                raise
            time.sleep(RETRY_SECONDS)


def readings(rng: np.random.Generator, first: int, n: int, source: Input) -> dict[str, Column]:
    """Return readings number ``first`` … as columns, of random sensors."""
    sensors = source.sensors
    sensor = rng.integers(0, sensors, n)
    number = np.arange(first, first + n)
    time = BEGIN_MS + number * 1000 // sensors + rng.integers(0, DISORDER_MS, n)
    value = 20 + 5 * rng.random(n)
    return {
        "sensor_id": names("sensor-%06d", sensors).take(sensor),
        "site": names("site-%d", SITES).take(sensor % SITES),
        "metric": spans_from_strings(METRICS).take(sensor % len(METRICS)),
        "event_time": longs(time),
        "value": doubles(value),
        "unit": repeat_text("C", n),
        "sequence": longs(number),
    }


async def fill(settings: Settings, topic: str, events: int, source: Input) -> None:
    """Publish ``events`` readings to an existing topic."""
    schema = load_schema(READINGS.event)
    with Registry(settings.registry) as registry:
        registry.register(f"{topic}-value", dict(schema))
        encoder = Encoder(schema, registry.schema_id(f"{topic}-value", schema))
    rng = np.random.default_rng(SEED)
    async with Publisher(settings.kafka) as publisher:
        for first in range(0, events, CHUNK):
            columns = readings(rng, first, min(CHUNK, events - first), source)
            values = await asyncio.to_thread(encoder.encode, columns)
            await publisher.publish(topic, _spans(columns["sensor_id"]), values)
        await publisher.flush()


@cache
def names(pattern: str, n: int) -> Spans:
    """Return n numbered names."""
    return spans_from_strings([pattern % i for i in range(n)])


def _spans(column: Column) -> Spans:
    assert isinstance(column, Spans)
    return column
