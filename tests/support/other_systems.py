"""Topics of other systems on real servers, and deployments that copy them."""

import json
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from confluent_kafka import Producer, TopicPartition
from confluent_kafka.admin import NewPartitions, NewTopic, OffsetSpec

from fluvial.base.formats.avro.schema import DatumReader
from fluvial.base.transport.admin import admin_client, partition_counts
from fluvial.base.transport.connection import librdkafka_config
from fluvial.settings import KafkaSettings, Settings
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.loading import load_catalog
from support.deployment import create_topics, separate_deployment
from support.external import schema_with
from support.messages import read_to_end
from support.servers import unique_topic
from support.settings import configured
from support.waiting import until


class SourceTopic:
    """A topic that an ordinary producer writes, with librdkafka's own partitioner."""

    def __init__(self, kafka: KafkaSettings, name: str) -> None:
        self.name = name
        self._kafka = kafka
        self.admin = admin_client(kafka)

    def producer(self, **options: Any) -> Producer:
        return Producer(librdkafka_config(self._kafka) | {"enable.idempotence": True} | options)

    def send(self, values: Iterable[Any], partition: int = -1) -> None:
        """Publish dicts as JSON, and bytes as they are, without keys."""
        producer = self.producer()
        for value in values:
            producer.produce(self.name, json.dumps(value) if isinstance(value, dict) else value, partition=partition)
        assert producer.flush(60) == 0

    def set_partitions(self, count: int) -> None:
        self.admin.create_partitions([NewPartitions(self.name, count)])[self.name].result(60)
        self.wait_for_partitions(count)

    def wait_for_partitions(self, count: int) -> None:
        def count_partitions() -> int:
            topic = self.admin.list_topics(timeout=30).topics.get(self.name)
            return len(topic.partitions) if topic else 0

        until(lambda: count_partitions() == count, 60)

    def ends(self) -> list[int]:
        places = [TopicPartition(self.name, p) for p in range(partition_counts(self._kafka, {self.name})[self.name])]
        answers = self.admin.list_offsets(dict.fromkeys(places, OffsetSpec.latest()))
        return [answers[place].result(60).offset for place in places]


@contextmanager
def source_topic(kafka: KafkaSettings, partitions: int, name: str = "", **config: str) -> Iterator[SourceTopic]:
    """Provide a new topic outside any prefix. ``config`` has underscores instead of dots."""
    topic = SourceTopic(kafka, name or unique_topic("foreign"))
    options = {name.replace("_", "."): value for name, value in config.items()}
    topic.admin.create_topics([NewTopic(topic.name, partitions, config=options)])[topic.name].result(60)
    try:
        topic.wait_for_partitions(partitions)
        yield topic
    finally:
        topic.admin.delete_topics([topic.name])[topic.name].exception(60)


@dataclass(frozen=True)
class CopyDeployment:
    """The topics of a deployment that copies a source into ``topic``. Its events have an ``id`` and an ``event_time``."""

    settings: Settings
    catalog: Catalog

    @property
    def topic(self) -> str:
        return self.settings.kafka.topic("orders")

    def messages(self, suffix: str = "") -> list[Any]:
        return list(read_to_end(self.settings.kafka, self.topic + suffix, self.settings.kafka.partitions))

    def ids(self) -> list[str]:
        """Return the ids of the committed events, sorted."""
        reader = DatumReader(schema_with(), lambda _: schema_with())
        return sorted(reader.read(value)["id"] for message in self.messages() if (value := message.value()))


@contextmanager
def copy_deployment(cluster: Settings, folder: Path, external: str) -> Iterator[CopyDeployment]:
    """Provide a deployment without tables. ``external`` is the Python text of its source."""
    file = folder / f"{unique_topic('copy').replace('-', '_')}.py"
    file.write_text(
        f"from fluvial import *\nTOPIC = Topic('orders', 'Order', 'id', source={external})\n"
        f"DECLARATION = Declaration(topics=[TOPIC], schemas={schema_with()!r})\n"
    )
    with separate_deployment(cluster, "copy") as settings:
        worker = {"declarations": str(file), "shipped": False}
        settings = configured(settings, kafka={"partitions": 2, "session_seconds": 6.0}, worker=worker)
        settings = configured(settings, gateway={"pseudonyms": ""})
        catalog = load_catalog(settings)
        create_topics(settings, catalog)
        yield CopyDeployment(settings, catalog)
