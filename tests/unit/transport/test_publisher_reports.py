"""A delivery reports exactly the records that were not acknowledged, and waits for all others."""

from collections.abc import AsyncIterator, Iterator

import numpy as np
import pytest
from confluent_kafka import KafkaError

from fluvial.columns import spans_from_strings
from fluvial.errors import PublishError
from fluvial.transport.partitioner import partition_for
from fluvial.transport.publisher import ProducerRecord, Publisher
from support.mock_kafka import MockKafka, mock_kafka

pytestmark = pytest.mark.slow

TOPIC = "readings"
PRODUCE = 0
KEYS = spans_from_strings([f"sensor-{n}" for n in range(20)])
TOO_LARGE = "x" * 9_000_000


@pytest.fixture
def kafka() -> Iterator[MockKafka]:
    with mock_kafka() as cluster:
        cluster.create_topic(TOPIC, partitions=2)
        yield cluster


@pytest.fixture
async def publisher(kafka: MockKafka) -> AsyncIterator[Publisher]:
    async with Publisher(kafka.settings, linger_ms=0) as publisher:
        yield publisher
        assert publisher.in_flight == 0


async def test_a_delivery_waits_for_its_last_partition(kafka: MockKafka, publisher: Publisher) -> None:
    kafka.take_away(TOPIC, 1)
    delivery = await publisher.publish(TOPIC, KEYS, KEYS)
    await (await publisher.publish(TOPIC, KEYS, KEYS, partition=0))
    assert not delivery.future.done()
    assert publisher.in_flight == len(KEYS)
    kafka.give_back(TOPIC, 1)
    await delivery
    assert delivery.failed == 0


async def test_a_failure_is_reported_although_later_records_succeed(kafka: MockKafka, publisher: Publisher) -> None:
    await (await publisher.publish(TOPIC, KEYS, KEYS))
    kafka.take_away(TOPIC, 1)
    kafka.answer_with_errors(PRODUCE, KafkaError.TOPIC_AUTHORIZATION_FAILED)
    keys = KEYS.take(np.unique(partition_for(KEYS, 2), return_index=True)[1])
    delivery = await publisher.publish(TOPIC, keys, keys)
    kafka.give_back(TOPIC, 1)
    with pytest.raises(PublishError, match=r"1 of 2 records .* authorization failed"):
        await delivery


@pytest.mark.parametrize("values", [["0", TOO_LARGE, "2"], [TOO_LARGE]], ids=["one", "all"])
async def test_records_that_the_producer_rejects_are_reported(publisher: Publisher, values: list[str]) -> None:
    for delivery in (
        await publisher.publish(TOPIC, None, spans_from_strings(values)),
        await publisher.publish_records(TOPIC, [ProducerRecord(None, value.encode()) for value in values]),
    ):
        with pytest.raises(PublishError, match=f"1 of {len(values)} records .* too large"):
            await delivery
