"""A gapless publisher on a mock cluster: after a record has failed, no later one reaches the log."""

import asyncio
import itertools
from collections.abc import Iterator
from contextlib import suppress

import pytest
from confluent_kafka import Consumer, TopicPartition

from fluvial.base.formats.columnar.columns import spans_from_strings
from fluvial.base.formats.record_batches import TICK_HEADER
from fluvial.base.transport.deliveries import DeliveryChunk, UnacknowledgedChunks
from fluvial.base.transport.gapless import MAX_RECORDS_IN_FLIGHT, GaplessProducerThread
from fluvial.base.transport.producer import RECORDS_PER_TURN
from fluvial.base.transport.publisher import Delivery, ProducerRecord, Publisher
from fluvial.errors import PublishError
from support.mock_kafka import MockKafka, mock_kafka

pytestmark = pytest.mark.slow

TOPIC = "posts-by-hashtag"
TICK = ProducerRecord(None, None, ((TICK_HEADER, b"1700000000000"),), partition=0)


@pytest.fixture
def kafka() -> Iterator[MockKafka]:
    with mock_kafka() as cluster:
        cluster.create_topic(TOPIC)
        yield cluster


def log_of(kafka: MockKafka) -> list[bytes | None]:
    """Return the values in the topic, None for a tick."""
    consumer = Consumer({"bootstrap.servers": kafka.settings.brokers, "group.id": "reader"})
    place = TopicPartition(TOPIC, 0, 0)
    try:
        _, end = consumer.get_watermark_offsets(place, timeout=30)
        consumer.assign([place])
        values: list[bytes | None] = []
        while len(values) < end:
            values += [m.value() for m in consumer.consume(end - len(values), 30)]
        return values
    finally:
        consumer.close()


async def published_while_away(publisher: Publisher, until: Delivery) -> int:
    """Publish records and ticks until a delivery is settled; return the number of records."""
    count = 0
    with suppress(PublishError):
        while not until.future.done():
            await publisher.publish(TOPIC, None, spans_from_strings([str(count + 1)]), partition=0)
            await publisher.publish_records(TOPIC, [TICK])
            count += 1
            await asyncio.sleep(0.02)
    return count


async def test_records_of_several_turns_keep_their_order(kafka: MockKafka) -> None:
    values = [b"%d" % number for number in range(2 * RECORDS_PER_TURN + 10)]
    async with Publisher(kafka.settings, gapless=True) as publisher:
        await (await publisher.publish(TOPIC, None, spans_from_strings(values), partition=0))

    assert log_of(kafka) == values


async def test_large_records_wait_outside_librdkafka_and_keep_their_order(kafka: MockKafka, monkeypatch) -> None:
    queue_lengths = []
    produce = GaplessProducerThread._produce

    def produce_and_count(thread, *arguments):
        produce(thread, *arguments)
        queue_lengths.append(len(thread._client))

    monkeypatch.setattr(GaplessProducerThread, "_produce", produce_and_count)
    values = [bytes([number]) * (100_000 if number % 7 else 8) for number in range(40)]
    async with Publisher(kafka.settings, gapless=True) as publisher:
        await publisher.publish_records(TOPIC, [ProducerRecord(None, value, partition=0) for value in values])
        await publisher.publish_records(TOPIC, [TICK])

    assert log_of(kafka) == [*values, None]
    # The length also counts reports and lines of the log.
    assert max(queue_lengths) <= 4 * MAX_RECORDS_IN_FLIGHT


async def test_large_records_that_wait_fail_at_the_timeout(kafka: MockKafka) -> None:
    record = ProducerRecord(None, bytes(100_000), partition=0)
    async with Publisher(kafka.settings, gapless=True, timeout_seconds=2) as publisher:
        await (await publisher.publish_records(TOPIC, [TICK, TICK]))
        kafka.take_away(TOPIC)
        with pytest.raises(PublishError, match="did not acknowledge"):
            await (await publisher.publish_records(TOPIC, [record] * 2 * MAX_RECORDS_IN_FLIGHT))


async def test_no_record_follows_an_unacknowledged_one(kafka: MockKafka) -> None:
    publisher = Publisher(kafka.settings, gapless=True, timeout_seconds=2)
    with suppress(PublishError):
        async with publisher:
            await (await publisher.publish(TOPIC, None, spans_from_strings(["before"]), partition=0))
            kafka.take_away(TOPIC)
            first = await publisher.publish(TOPIC, None, spans_from_strings(["0"]), partition=0)
            assert await published_while_away(publisher, first) > 0
            kafka.give_back(TOPIC)
            await publisher.publish(TOPIC, None, spans_from_strings(["after"]), partition=0)
    assert log_of(kafka) == [b"before"]
    assert publisher.fatal == f"Kafka did not acknowledge records for {TOPIC} within 2 s"
    assert publisher.broken.is_set()
    with pytest.raises(PublishError, match=publisher.fatal):
        await first


async def test_records_keep_their_order_if_the_partition_returns_in_time(kafka: MockKafka) -> None:
    async with Publisher(kafka.settings, gapless=True) as publisher:
        kafka.take_away(TOPIC)
        for n in range(20):
            await publisher.publish(TOPIC, None, spans_from_strings([str(n)]), partition=0)
        kafka.give_back(TOPIC)
    assert log_of(kafka) == [str(n).encode() for n in range(20)]


@pytest.mark.parametrize("with_headers", [False, True])
async def test_no_record_follows_one_that_is_too_large(kafka: MockKafka, with_headers: bool) -> None:
    values = ["0", "x" * 9_000_000, "2"]
    with suppress(PublishError):
        async with Publisher(kafka.settings, gapless=True) as publisher:
            if with_headers:
                delivery = await publisher.publish_records(TOPIC, [ProducerRecord(None, v.encode()) for v in values])
            else:
                delivery = await publisher.publish(TOPIC, None, spans_from_strings(values))
            with pytest.raises(PublishError, match="too large"):
                await delivery
            with pytest.raises(PublishError, match="too large"):
                await publisher.publish(TOPIC, None, spans_from_strings(["3"]))
    assert log_of(kafka) in ([], [b"0"])


async def test_time_of_a_suspended_process_does_not_count() -> None:
    clock = iter([0.0, 0.0, 0.5, 600.0, 600.9, 601.4, 602.4, 602.5])
    waiting = UnacknowledgedChunks(3, lambda: next(clock))
    chunk = DeliveryChunk(Delivery(TOPIC, 1, asyncio.get_running_loop()), 1, 0, open=1)
    waiting.add(chunk)
    assert [waiting.overdue() for _ in range(4)] == [None] * 4
    assert waiting.overdue() is chunk
    chunk.open = 0
    assert waiting.overdue() is None


async def test_records_may_wait_as_long_as_a_slow_broker_acknowledges_earlier_ones() -> None:
    waiting = UnacknowledgedChunks(3, itertools.count().__next__)
    slow_topics = set()
    waiting.on_slow_progress = slow_topics.add
    first, second = (DeliveryChunk(Delivery(TOPIC, 9, asyncio.get_running_loop()), 9, 0, open=9) for _ in range(2))
    waiting.add(first)
    waiting.add(second)
    while first.open:
        first.open -= 1
        assert waiting.overdue() is None
    assert slow_topics == {TOPIC}
    assert [waiting.overdue() for _ in range(4)] == [None, None, None, second]
