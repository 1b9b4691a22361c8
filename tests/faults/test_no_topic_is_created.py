"""No client of fluvial creates a missing topic on a broker with Kafka's default, `auto.create.topics.enable=true`."""

import asyncio
from collections.abc import Iterator
from pathlib import Path

import pytest
from confluent_kafka.admin import AdminClient

from fluvial.base.transport import producer
from fluvial.base.transport.connection import librdkafka_config
from fluvial.base.transport.publisher import ProducerRecord, Publisher
from fluvial.base.transport.reading import LogReader
from fluvial.errors import PublishError
from fluvial.operations.cluster import ClusterSpec, LocalCluster
from fluvial.operations.cluster.servers.kafka import KafkaBroker
from fluvial.settings import KafkaSettings
from support.transport import app_for, eventually, fresh_topic, group_id, produce, running

pytestmark = [
    pytest.mark.integration,
    pytest.mark.faults,
    pytest.mark.extended,
    pytest.mark.filterwarnings("ignore::DeprecationWarning"),
]


@pytest.fixture
def kafka(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[KafkaSettings]:
    """Start a broker with the default. That of `fluvial up` creates no topics, to protect them from other producers."""
    properties = KafkaBroker.properties
    monkeypatch.setattr(
        KafkaBroker, "properties", lambda broker: properties(broker).replace("auto.create.topics.enable=false\n", "")
    )
    cluster = LocalCluster(tmp_path / "cluster", ClusterSpec(ports="any"))
    cluster.start_server("kafka-1")
    yield cluster.settings.kafka
    cluster.wipe()


async def ask_as_a_service(kafka: KafkaSettings, missing_topic: str) -> None:
    """Let the consumer of a running app request the metadata of a topic, as it does when one is deleted."""
    has_read = asyncio.Event()
    with fresh_topic(kafka) as topic:
        produce(kafka, topic, [b"event"])
        app = app_for(kafka, topic, group_id())

        @app.agent(app.batch_topic(topic))
        async def read(stream):
            async for _ in stream:
                has_read.set()

        async def ask() -> None:
            await app.consumer._thread._consumer._client.add_topic(missing_topic)

        async with running(app):
            await eventually(has_read.is_set)
            await app.consumer._thread.call_thread(ask)


async def test_missing_topics_stay_missing(
    kafka: KafkaSettings, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(producer, "MISSING_SECONDS", 0.1)
    for publisher in (Publisher(kafka), Publisher(kafka, gapless=True)):
        with pytest.raises(PublishError, match="Unknown topic"):
            async with publisher:
                await publisher.publish_records("missing-for-publisher", [ProducerRecord(b"key", b"value")])
    async with LogReader(kafka, {"missing-for-reader"}) as reader:
        reader.start({("missing-for-reader", 0): 0})
        await eventually(lambda: "missing-for-reader" in caplog.text)
    await ask_as_a_service(kafka, "missing-for-service")
    AdminClient(librdkafka_config(kafka)).list_topics("missing-for-admin", timeout=30)

    # Topics are created in the order of the requests, so the others would exist before this one.
    other_client = AdminClient({"bootstrap.servers": kafka.brokers, "allow.auto.create.topics": True})
    await eventually(lambda: bool(other_client.list_topics("created", timeout=30).topics["created"].partitions))
    assert [name for name in other_client.list_topics(timeout=30).topics if name.startswith("missing")] == []
