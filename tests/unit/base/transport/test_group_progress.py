"""Progress of a consumer group, on a mock cluster: an error is never taken for "no committed offset"."""

from collections.abc import Iterator
from contextlib import closing
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest
from confluent_kafka import Consumer, KafkaError, KafkaException, Producer, TopicPartition

from fluvial.base.transport.groups import CommittedOffsets, GroupPosition, GroupProgress
from fluvial.deployment.monitoring.kafka_state import KafkaObserver
from fluvial.errors import TransportError
from support.mock_kafka import MockKafka, mock_kafka
from support.waiting import until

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


@pytest.mark.parametrize("ask", [lambda group: group.read([(TOPIC, 0)], 30), lambda group: group.write(TOPIC, [3], 0)])
def test_client_that_keeps_asking_the_wrong_broker_is_replaced(kafka: MockKafka, ask: Any) -> None:
    refuse = Mock(side_effect=KafkaException(KafkaError(KafkaError.NOT_COORDINATOR)))
    with closing(CommittedOffsets(kafka.settings, GROUP)) as offsets:
        offsets._consumer = SimpleNamespace(committed=refuse, commit=refuse)
        with pytest.raises(TransportError, match="Not coordinator"):
            ask(offsets)
        assert offsets.read([(TOPIC, 0)], 30) == {(TOPIC, 0): 3}


def test_unauthorized_offset_request_raises(kafka: MockKafka, monkeypatch: pytest.MonkeyPatch) -> None:
    def refused(places: list[TopicPartition], timeout: float) -> list[Any]:
        error = KafkaError(KafkaError.TOPIC_AUTHORIZATION_FAILED)
        return [SimpleNamespace(topic=x.topic, partition=x.partition, offset=-1001, error=error) for x in places]

    offsets = CommittedOffsets(kafka.settings, GROUP)
    monkeypatch.setattr(offsets, "_consumer", SimpleNamespace(committed=refused))
    with pytest.raises(TransportError, match="Topic authorization failed"):
        offsets.read([(TOPIC, 0)], 10)


def test_groups_at_different_offsets_each_get_the_age_of_their_backlog(kafka: MockKafka) -> None:
    for group in ("new", "fluvial-look"):
        kafka.coordinate(group)
    with closing(KafkaObserver(kafka.settings, 4.0)) as observer:

        def has_both_ages() -> bool:
            state = observer.observe([TOPIC], {GROUP: [TOPIC], "new": [TOPIC]})
            assert [state.lag(group, (TOPIC, 0)) for group in (GROUP, "new")] == [2, 5]
            return state.ages.keys() == {(GROUP, TOPIC, 0), ("new", TOPIC, 0)}

        until(has_both_ages, 30, "both ages are read in time")
