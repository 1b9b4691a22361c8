"""Committed offsets outlive the broker's `offsets.retention.minutes`, so that a consumer group detects deleted records."""

import asyncio
from collections.abc import Iterator
from pathlib import Path

import pytest
from aiokafka import AIOKafkaConsumer
from aiokafka import TopicPartition as Assigned
from confluent_kafka import TopicPartition
from confluent_kafka.admin import AdminClient

from fluvial.base.transport.app import BatchApp
from fluvial.base.transport.connection import aiokafka_config, librdkafka_config
from fluvial.base.transport.gaps import MissingOffsetsError
from fluvial.operations.cluster import ClusterSpec, LocalCluster
from fluvial.operations.cluster.servers.kafka import KafkaBroker
from fluvial.settings import KafkaSettings
from support.transport import app_for, committed, eventually, failure_of, fresh_topic, group_id, produce, running

pytestmark = [
    pytest.mark.integration,
    pytest.mark.faults,
    pytest.mark.trial,
    pytest.mark.filterwarnings("ignore::DeprecationWarning"),
]

NO_OFFSET = -1001


@pytest.fixture
def kafka(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[KafkaSettings]:
    """Start a broker that keeps the offsets of an empty group for one minute, the minimum."""
    properties = KafkaBroker.properties
    retention = "offsets.retention.minutes=1\noffsets.retention.check.interval.ms=1000\n"
    monkeypatch.setattr(KafkaBroker, "properties", lambda broker: properties(broker) + retention)
    cluster = LocalCluster(tmp_path / "cluster", ClusterSpec(ports="any"))
    cluster.start_server("kafka-1")
    yield cluster.settings.kafka
    cluster.wipe()


def reader(kafka: KafkaSettings, topic: str, group: str) -> BatchApp:
    """Return an app that continues from the committed offsets, like a sink."""
    app = app_for(kafka, topic, group)

    @app.agent(app.batch_topic(topic))
    async def read(stream):
        async for _ in stream:
            pass

    return app


async def commit_with_aiokafka(kafka: KafkaSettings, topic: str, group: str) -> None:
    consumer = AIOKafkaConsumer(topic, group_id=group, enable_auto_commit=False, **aiokafka_config(kafka))
    await consumer.start()
    await consumer.commit({Assigned(topic, 0): 10})
    await consumer.stop()


async def test_group_reports_deleted_records_after_the_offset_retention(kafka: KafkaSettings) -> None:
    group, other = group_id(), group_id()
    with fresh_topic(kafka) as topic:
        produce(kafka, topic, [b"row"] * 10)
        async with running(reader(kafka, topic, group)):
            await eventually(lambda: committed(kafka, group, topic) == [10])
        await commit_with_aiokafka(kafka, topic, other)
        await eventually(lambda: committed(kafka, other, topic) == [NO_OFFSET], 300)
        produce(kafka, topic, [b"row"] * 10)
        admin = AdminClient(librdkafka_config(kafka))
        await asyncio.to_thread(admin.delete_records([TopicPartition(topic, 0, 15)])[TopicPartition(topic, 0)].result)
        error = await failure_of(reader(kafka, topic, group))
    assert isinstance(error, MissingOffsetsError)
    assert f"cannot read {topic}[0] from offset 10:" in str(error)
    assert "5 offsets were deleted unread" in str(error)
