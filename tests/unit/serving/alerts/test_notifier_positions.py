"""Start offsets of a notifier, on a mock cluster: no alert is posted twice, and none is skipped without a message."""

import asyncio
from collections.abc import Iterator
from typing import Any

import pytest
from aiokafka import TopicPartition as Assigned
from aiokafka.protocol.commit import OffsetFetchRequest, OffsetFetchResponse_v3
from confluent_kafka import Consumer, Producer, TopicPartition

from fluvial.base.transport.alert_consumer import AlertConsumer, PendingAlert
from fluvial.settings import AlertSettings
from fluvial.stream_apps.declare.alerts import ALERTS_TOPIC
from support.mock_kafka import MockKafka, mock_kafka

pytestmark = pytest.mark.slow

NOT_COORDINATOR = 16
SETTINGS = AlertSettings(webhook_url="http://here")
# The mock cluster keeps about 5 MB per partition.
LARGE = b"x" * 900_000


class Endpoint:
    """Accepts every alert immediately, in place of a `AlertDelivery`."""

    def __init__(self) -> None:
        self.offsets: list[int] = []

    async def put(self, waiting: PendingAlert) -> None:
        offset = waiting.record.offset
        waiting.prefix.deliver(offset, offset + 1)
        waiting.prefix.finish(offset)
        self.offsets.append(offset)

    async def run(self) -> None:
        await asyncio.Event().wait()

    async def drain(self) -> None:
        pass


@pytest.fixture
def kafka() -> Iterator[MockKafka]:
    with mock_kafka() as cluster:
        cluster.create_topic(ALERTS_TOPIC)
        cluster.coordinate(SETTINGS.group)
        yield cluster


def raise_alerts(kafka: MockKafka, count: int, value: bytes = b"") -> None:
    producer = Producer({"bootstrap.servers": kafka.settings.brokers, "batch.num.messages": 1})
    for _ in range(count):
        producer.produce(ALERTS_TOPIC, value, b"key", partition=0)
    assert producer.flush(30) == 0


def committed(kafka: MockKafka) -> int:
    consumer = Consumer({"bootstrap.servers": kafka.settings.brokers, "group.id": SETTINGS.group})
    try:
        (partition,) = consumer.committed([TopicPartition(ALERTS_TOPIC, 0)], 30)
        return int(partition.offset)
    finally:
        consumer.close()


def notifier_of(kafka: MockKafka, endpoint: Endpoint) -> AlertConsumer:
    settings = kafka.settings.model_copy(update={"session_seconds": 6.0})
    return AlertConsumer(settings, SETTINGS.group, ALERTS_TOPIC, endpoint)  # type: ignore[arg-type]


async def posted(notifier: AlertConsumer, kafka: MockKafka, end: int) -> None:
    """Run a notifier until it commits ``end``."""
    stop = asyncio.Event()
    running = asyncio.create_task(notifier.run(stop))
    async with asyncio.timeout(60):
        while await asyncio.to_thread(committed, kafka) != end:
            assert not running.done(), await running
            await asyncio.sleep(0.05)
    stop.set()
    await running


async def test_moved_coordinator_causes_no_second_delivery(kafka: MockKafka) -> None:
    before, after = Endpoint(), Endpoint()
    raise_alerts(kafka, 5)
    await posted(notifier_of(kafka, before), kafka, 5)
    raise_alerts(kafka, 2)
    notifier = notifier_of(kafka, after)
    client, answers = notifier.consumer._client, 0
    send = client.send

    async def moved(node: int, request: Any, **options: Any) -> Any:
        nonlocal answers
        if isinstance(request, OffsetFetchRequest):
            answers += 1
            if answers == 1:
                return OffsetFetchResponse_v3(0, [], NOT_COORDINATOR)
        return await send(node, request, **options)

    client.send = moved
    await posted(notifier, kafka, 7)
    assert (before.offsets, after.offsets) == ([0, 1, 2, 3, 4], [5, 6])
    assert answers > 1


async def test_offset_is_committed_again_without_new_alerts(kafka: MockKafka) -> None:
    endpoint, seen = Endpoint(), asyncio.Event()
    raise_alerts(kafka, 5)
    await posted(notifier_of(kafka, endpoint), kafka, 5)
    notifier = notifier_of(kafka, endpoint)
    commit = notifier.consumer.commit

    async def noted(offsets: dict[Assigned, int]) -> None:
        await commit(offsets)
        assert offsets == {Assigned(ALERTS_TOPIC, 0): 5}
        seen.set()

    notifier.consumer.commit = noted
    stop = asyncio.Event()
    running = asyncio.create_task(notifier.run(stop))
    async with asyncio.timeout(60):
        await seen.wait()
    stop.set()
    await running
    assert endpoint.offsets == [0, 1, 2, 3, 4]


async def test_alerts_deleted_before_delivery_are_reported(kafka: MockKafka, caplog: pytest.LogCaptureFixture) -> None:
    before, after = Endpoint(), Endpoint()
    await posted(notifier_of(kafka, before), kafka, 0)  # an empty topic
    raise_alerts(kafka, 10, LARGE)
    await posted(notifier_of(kafka, after), kafka, 10)
    first = after.offsets[0]
    assert after.offsets == list(range(first, 10))
    assert 0 < first < 10
    deleted = f"{ALERTS_TOPIC}[0]: {first} alerts (offsets 0 to {first - 1}) were deleted before they were posted"
    assert deleted in caplog.text


async def test_new_group_starts_at_oldest_available_alert(kafka: MockKafka, caplog: pytest.LogCaptureFixture) -> None:
    endpoint = Endpoint()
    raise_alerts(kafka, 10, LARGE)
    await posted(notifier_of(kafka, endpoint), kafka, 10)
    assert endpoint.offsets == list(range(endpoint.offsets[0], 10))
    assert f"starting at offset {endpoint.offsets[0]}, the oldest available" in caplog.text
