"""Progress of a consumer group, on a mock cluster: an error is never taken for "no committed offset"."""

from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any

import pytest
from confluent_kafka import Consumer, KafkaError, Producer, TopicPartition

from fluvial.errors import TransportError
from fluvial.transport.groups import CommittedOffsets, GroupPosition, GroupProgress
from support.mock_kafka import MockKafka, mock_kafka

pytestmark = pytest.mark.slow

TOPIC, GROUP = "fluvial.sensor-minute", "fluvial-sink"
OFFSET_FETCH = 9


@pytest.fixture
def kafka() -> Iterator[MockKafka]:
    """Start a mock cluster with a group that has committed three of five records."""
    with mock_kafka() as cluster:
        cluster.create_topic(TOPIC)
        cluster.coordinate(GROUP)
        producer = Producer({"bootstrap.servers": cluster.settings.brokers})
        for _ in range(5):
            producer.produce(TOPIC, b"row", partition=0)
        assert producer.flush(30) == 0
        consumer = Consumer({"bootstrap.servers": cluster.settings.brokers, "group.id": GROUP})
        consumer.commit(offsets=[TopicPartition(TOPIC, 0, 3)], asynchronous=False)
        consumer.close()
        yield cluster


@pytest.mark.parametrize(
    "error",
    [KafkaError.NOT_COORDINATOR, KafkaError.COORDINATOR_LOAD_IN_PROGRESS, KafkaError.COORDINATOR_NOT_AVAILABLE],
)
def test_request_is_retried_until_the_coordinator_is_ready(kafka: MockKafka, error: int) -> None:
    kafka.answer_with_errors(OFFSET_FETCH, error, error)
    assert GroupProgress(kafka.settings).positions(GROUP, {TOPIC}) == [GroupPosition(TOPIC, 0, 3, 0, 5)]


def test_unauthorized_offset_request_raises(kafka: MockKafka, monkeypatch: pytest.MonkeyPatch) -> None:
    def refused(places: list[TopicPartition], timeout: float) -> list[Any]:
        error = KafkaError(KafkaError.TOPIC_AUTHORIZATION_FAILED)
        return [SimpleNamespace(topic=x.topic, partition=x.partition, offset=-1001, error=error) for x in places]

    offsets = CommittedOffsets(kafka.settings, GROUP)
    monkeypatch.setattr(offsets, "_consumer", SimpleNamespace(committed=refused))
    with pytest.raises(TransportError, match="Topic authorization failed"):
        offsets.read([(TOPIC, 0)], 10)
