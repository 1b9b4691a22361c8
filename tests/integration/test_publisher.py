"""The publisher with a real Kafka: acknowledged records are in the log once and in order, all others are reported."""

import asyncio
import random
from collections.abc import Awaitable, Iterator
from contextlib import contextmanager

import numpy as np
import pytest
from confluent_kafka import Consumer, Message, TopicPartition

from fluvial.base.formats.columnar.records import Spans
from fluvial.base.formats.record_batches import CODECS
from fluvial.base.transport.connection import librdkafka_config
from fluvial.base.transport.partitioner import partition_for
from fluvial.base.transport.publisher import Delivery, ProducerRecord, Publisher
from fluvial.base.transport.transactions import TransactionalPublisher
from fluvial.errors import PublishError
from fluvial.settings import KafkaSettings
from support.kafka_proxy import END_TXN, KafkaProxy, Request
from support.messages import read_to_end
from support.transport import ends, eventually, fresh_topic

pytestmark = pytest.mark.integration


def spans(values: list[bytes | None]) -> Spans:
    """Return values as spans of one buffer."""
    lengths = np.array([-1 if v is None else len(v) for v in values], np.int64)
    starts = np.cumsum(lengths.clip(0)) - lengths.clip(0)
    return Spans(np.frombuffer(bytearray(b"".join(v or b"" for v in values) or b"|"), np.uint8), starts, lengths)


@contextmanager
def reader(kafka: KafkaSettings, topic: str, partitions: int) -> Iterator[Consumer]:
    """Provide a consumer at the start of every partition."""
    consumer = Consumer(librdkafka_config(kafka) | {"group.id": "reader", "enable.auto.commit": False})
    consumer.assign([TopicPartition(topic, p, 0) for p in range(partitions)])
    yield consumer
    consumer.close()


def read_all(kafka: KafkaSettings, topic: str, partitions: int = 1) -> list[Message]:
    """Return all records, in offset order per partition."""
    total = sum(ends(kafka, topic, partitions))
    with reader(kafka, topic, partitions) as consumer:
        records: list[Message] = []
        while len(records) < total:
            records += consumer.consume(total - len(records), 30)
    return sorted(records, key=lambda m: (m.partition(), m.offset()))


@pytest.mark.parametrize("gapless", [False, True])
async def test_records_are_published_once_in_order_and_partitioned_like_java(
    kafka: KafkaSettings, gapless: bool
) -> None:
    n, partitions = 30_000, 4
    keys = [f"sensor-{i % 50}".encode() for i in range(n)]
    values = [str(i).encode() for i in range(n)]
    with fresh_topic(kafka, partitions=partitions) as topic:
        async with Publisher(kafka, max_in_flight=5_000, gapless=gapless) as publisher:
            for a in range(0, n, 7_000):
                await publisher.publish(topic, spans(keys[a : a + 7_000]), spans(values[a : a + 7_000]))
        records = read_all(kafka, topic, partitions)
    assert sorted(int(m.value()) for m in records) == list(range(n))
    expected = partition_for(spans(keys), partitions)
    assert all(m.partition() == expected[int(m.value())] for m in records)
    for p in range(partitions):
        order = [int(m.value()) for m in records if m.partition() == p]
        assert order == sorted(order)


async def test_nulls_partitions_and_timestamps_are_kept(kafka: KafkaSettings) -> None:
    with fresh_topic(kafka, partitions=3) as topic:
        async with Publisher(kafka) as publisher:
            await (await publisher.publish(topic, spans([None, b"k"]), spans([b"v", None]), partition=1))
            times = np.array([1_700_000_000_000, 1_700_000_000_001], np.int64)
            await (await publisher.publish(topic, None, spans([b"a", b"b"]), partition=2, timestamps=times))
        records = read_all(kafka, topic, 3)
    assert [(m.partition(), m.key(), m.value()) for m in records] == [
        (1, None, b"v"),
        (1, b"k", None),
        (2, None, b"a"),
        (2, None, b"b"),
    ]
    assert [m.timestamp()[1] for m in records[2:]] == times.tolist()


async def test_records_with_headers_are_published(kafka: KafkaSettings) -> None:
    with fresh_topic(kafka) as topic:
        tick = ProducerRecord(None, None, (("fluvial-tick", b"1700000000000"),), partition=0, timestamp=5)
        async with Publisher(kafka) as publisher:
            await (await publisher.publish_records(topic, [tick, ProducerRecord(b"k", b"v")]))
        records = read_all(kafka, topic)
    assert [(m.key(), m.value(), m.headers()) for m in records] == [
        (None, None, [("fluvial-tick", b"1700000000000")]),
        (b"k", b"v", None),
    ]
    assert records[0].timestamp()[1] == 5


async def test_empty_publish_is_delivered_at_once(kafka: KafkaSettings) -> None:
    async with Publisher(kafka) as publisher:
        await (await publisher.publish("test-that-nobody-made", None, spans([])))


async def test_rejected_records_are_reported_by_their_delivery(kafka: KafkaSettings) -> None:
    with fresh_topic(kafka) as topic:
        async with Publisher(kafka) as publisher:
            delivery = await publisher.publish(topic, None, spans([b"ok", b"x" * 9_000_000, b"ok too"]))
            with pytest.raises(PublishError, match="1 of 3 records"):
                await delivery
            await publisher.flush()
        assert [m.value() for m in read_all(kafka, topic)] == [b"ok", b"ok too"]


async def test_unawaited_failure_is_raised_by_flush_and_on_leaving(kafka: KafkaSettings) -> None:
    with fresh_topic(kafka) as topic:
        publisher = Publisher(kafka)
        with pytest.raises(PublishError, match="1 of 1 records"):
            async with publisher:
                await publisher.publish(topic, None, spans([b"x" * 9_000_000]))
                with pytest.raises(PublishError, match="1 of 1 records"):
                    await publisher.flush()
                await publisher.publish(topic, None, spans([b"x" * 9_000_000]))
                await asyncio.sleep(0)


@pytest.mark.extended
async def test_unreachable_brokers_are_reported_without_hanging() -> None:
    unreachable = KafkaSettings(brokers="127.0.0.1:1")
    publisher = Publisher(unreachable)
    with pytest.raises(asyncio.CancelledError):
        async with publisher:
            delivery = await publisher.publish("topic", None, spans([b"1"]))
            raise asyncio.CancelledError
    with pytest.raises(PublishError, match="1 of 1 records"):
        await delivery


async def test_publishing_waits_for_capacity(kafka: KafkaSettings) -> None:
    with fresh_topic(kafka) as topic:
        async with Publisher(kafka, max_in_flight=1_000) as publisher:
            deliveries = []
            for _ in range(20):
                deliveries.append(await publisher.publish(topic, None, spans([b"x"] * 1_000)))
                assert publisher.in_flight <= 1_000
            for delivery in deliveries:
                await delivery
        assert ends(kafka, topic) == [20_000]


@pytest.mark.parametrize("gapless", [False, True])
async def test_record_without_a_key_for_a_compacted_topic_names_compaction(kafka: KafkaSettings, gapless: bool) -> None:
    with fresh_topic(kafka, **{"cleanup.policy": "compact"}) as topic:
        async with Publisher(kafka, gapless=gapless) as publisher:
            with pytest.raises(
                PublishError, match=f"a compacted topic rejects .* set cleanup.policy=delete on {topic}"
            ):
                await (await publisher.publish_records(topic, [ProducerRecord(None, None, partition=0)]))


@pytest.mark.parametrize("codec", CODECS)
async def test_columns_of_headers_and_partitions_are_published_with_each_codec(
    kafka: KafkaSettings, codec: str
) -> None:
    values = [b"%d" % n * 100 for n in range(3_000)]
    origins = [b"%d" % n if n % 3 else None for n in range(len(values))]
    with fresh_topic(kafka, partitions=2, **{"message.timestamp.type": "LogAppendTime"}) as topic:
        async with Publisher(kafka.model_copy(update={"compression": codec})) as publisher:
            partitions, headers = np.arange(len(values)) // 2_900, {"origin": spans(origins)}
            delivery = await publisher.publish(topic, None, spans(values), partition=partitions, headers=headers)
        records = read_all(kafka, topic, 2)
    assert [(m.partition(), m.value()) for m in records] == list(zip(partitions.tolist(), values, strict=True))
    assert [m.headers() for m in records] == [origin and [("origin", origin)] for origin in origins]
    assert delivery.broker_ms in {m.timestamp()[1] for m in records}


async def store_without_response(
    proxy: KafkaProxy, kafka: KafkaSettings, topic: str, publishing: Awaitable[Delivery]
) -> Delivery:
    """Return a delivery when the broker has stored its records, and the proxy holds back the response."""
    before = ends(kafka, topic)
    proxy.delay(600)
    delivery = await publishing
    await eventually(lambda: ends(kafka, topic) != before)
    assert not delivery.future.done()
    return delivery


async def test_batch_whose_response_is_lost_is_stored_once(kafka: KafkaSettings) -> None:
    with fresh_topic(kafka) as topic, KafkaProxy(kafka) as proxy:
        async with Publisher(proxy.settings) as publisher:
            await (await publisher.publish(topic, None, spans([b"0"])))
            lost = await store_without_response(
                proxy, kafka, topic, publisher.publish(topic, None, spans([b"1", b"2"]))
            )
            await publisher.publish(topic, None, spans([b"3"]))
            proxy.restore()
            proxy.reset()
        assert [m.value() for m in read_all(kafka, topic)] == [b"0", b"1", b"2", b"3"]
        assert lost.broker_ms == read_all(kafka, topic)[2].timestamp()[1]


@pytest.mark.extended
async def test_record_after_an_expired_batch_is_not_taken_for_its_repetition(kafka: KafkaSettings) -> None:
    with fresh_topic(kafka) as topic, KafkaProxy(kafka) as proxy:
        async with Publisher(proxy.settings, timeout_seconds=5) as publisher:
            await (await publisher.publish(topic, None, spans([b"0"])))
            lost = await store_without_response(proxy, kafka, topic, publisher.publish(topic, None, spans([b"1"])))
            proxy.refuse()
            with pytest.raises(PublishError, match="did not acknowledge"):
                await lost
            proxy.restore()
            await (await publisher.publish(topic, None, spans([b"2"])))
        assert [m.value() for m in read_all(kafka, topic)] == [b"0", b"1", b"2"]


async def test_records_are_stored_once_and_in_order_despite_many_reconnects(kafka: KafkaSettings) -> None:
    rng, count = random.Random(30), 0
    with fresh_topic(kafka, partitions=3) as topic, KafkaProxy(kafka) as proxy:
        proxy.delay(0.005)
        async with Publisher(proxy.settings, gapless=True, linger_ms=0) as publisher:
            while proxy.connections < 15:
                numbers = spans([b"%d" % n for n in range(count, count + rng.randint(1, 50))])
                count += len(numbers)
                delivery = await publisher.publish(topic, numbers, numbers)
                await asyncio.sleep(rng.uniform(0, 0.008))
                if rng.random() < 0.4:
                    proxy.reset()
                    await delivery
        records = read_all(kafka, topic, 3)
    placed = [(m.partition(), int(m.value())) for m in records]
    assert sorted(number for _, number in placed) == list(range(count))
    assert placed == sorted(placed)


async def test_only_committed_transactions_are_read(kafka: KafkaSettings) -> None:
    with fresh_topic(kafka, partitions=2) as topic:

        async def publish(publisher: Publisher, value: bytes) -> None:
            await (await publisher.publish(topic, None, spans([value] * 2), partition=np.arange(2)))

        async with TransactionalPublisher(kafka, topic) as first:
            await first.commit()
            for value in (b"first", b"second"):
                await publish(first, value)
                await first.commit()
            await publish(first, b"open when the successor starts")
            async with TransactionalPublisher(kafka, topic) as successor:
                with pytest.raises(PublishError, match="fenced"):
                    await first.commit()
                assert first.broken.is_set()
                await publish(successor, b"third")
                await successor.commit()
                await publish(successor, b"open on leaving")
        async with Publisher(kafka) as publisher:
            await publish(publisher, b"last")

        def committed_values() -> list[bytes]:
            return [m.value() for m in sorted(read_to_end(kafka, topic, 2), key=lambda m: m.partition())]

        await eventually(lambda: committed_values().count(b"last") == 2, 60)
        assert committed_values() == [b"first", b"second", b"third", b"last"] * 2


@pytest.mark.parametrize("earlier_values", [[], [b"0", b"1"]], ids=["first of its partition", "later"])
async def test_no_record_follows_one_that_the_broker_rejects(kafka: KafkaSettings, earlier_values: list[bytes]) -> None:
    values = [*earlier_values, random.Random(1).randbytes(300_000), b"after"]
    with fresh_topic(kafka, partitions=2, **{"max.message.bytes": "1000"}) as topic, KafkaProxy(kafka) as proxy:
        async with Publisher(proxy.settings, gapless=True, linger_ms=0) as publisher:
            await (await publisher.publish(topic, None, spans([b"other", b"other"]), partition=0))
            proxy.delay(0.1)  # time to send the next batch
            with pytest.raises(PublishError, match="too large"):
                await (await publisher.publish(topic, None, spans(values), partition=1))
            assert publisher.broken.is_set()
        assert [m.value() for m in read_all(kafka, topic, 2) if m.partition() == 1] == earlier_values


@pytest.mark.parametrize("size", [2_000, 9_000_000], ids=["by the broker", "by the client"])
async def test_transaction_with_a_rejected_record_can_only_be_aborted(kafka: KafkaSettings, size: int) -> None:
    records = [ProducerRecord(None, b"aborted"), ProducerRecord(None, random.Random(1).randbytes(size))]
    with fresh_topic(kafka, **{"max.message.bytes": "1000"}) as topic:
        async with TransactionalPublisher(kafka, topic) as publisher:
            for _ in range(2):
                assert "too large" in await publisher.publish_or_abort({topic: records})
            assert await publisher.publish_or_abort({topic: [ProducerRecord(None, b"committed")]}) is None
            await publisher.commit()
            with pytest.raises(PublishError, match="too large"):
                await (await publisher.publish_records(topic, records))
            with pytest.raises(PublishError, match="too large"):
                await publisher.commit()
        await eventually(lambda: [m.value() for m in read_to_end(kafka, topic, 1)] == [b"committed"])


async def test_transactions_may_follow_a_slow_commit_but_not_a_repeated_one(kafka: KafkaSettings) -> None:
    commits: list[Request] = []

    async def delay_commits_and_drop_the_third(request: Request) -> bool:
        if request.api_key != END_TXN:
            return True
        commits.append(request)
        await asyncio.sleep(0.6 if len(commits) == 2 else 0)
        return len(commits) != 3

    with fresh_topic(kafka) as topic, KafkaProxy(kafka) as proxy:
        proxy.intercept = delay_commits_and_drop_the_third
        async with TransactionalPublisher(proxy.settings, topic) as publisher:
            for value in (b"quick", b"slow", b"repeated"):
                await publisher.publish(topic, None, spans([value]))
                await publisher.commit()
            with pytest.raises(PublishError, match="was repeated"):
                await (await publisher.publish(topic, None, spans([b"next"])))
        await eventually(lambda: [m.value() for m in read_to_end(kafka, topic, 1)] == [b"quick", b"slow", b"repeated"])


@pytest.mark.trial
async def test_backlog_passes_a_link_that_needs_several_request_timeouts_for_it(kafka: KafkaSettings) -> None:
    rng = random.Random(1)
    values = [rng.randbytes(100) for _ in range(20_000)]
    partitions = np.arange(len(values)) // 10_000
    with fresh_topic(kafka, partitions=2) as topic, KafkaProxy(kafka) as proxy:
        proxy.upload_bytes_per_second = 64_000
        async with Publisher(proxy.settings) as publisher:
            await publisher.publish(topic, None, spans(values), partition=partitions)
        assert [m.value() for m in read_all(kafka, topic, 2)] == values


@pytest.mark.extended
async def test_request_without_a_response_is_repeated_after_the_request_timeout(kafka: KafkaSettings) -> None:
    with fresh_topic(kafka) as topic, KafkaProxy(kafka) as proxy:
        settings = proxy.settings.model_copy(update={"request_timeout_seconds": 1})
        async with Publisher(settings, timeout_seconds=kafka.request_timeout_seconds - 1) as publisher:
            await (await publisher.publish(topic, None, spans([b"0"])))
            await store_without_response(proxy, kafka, topic, publisher.publish(topic, None, spans([b"1"])))
            proxy.restore()
        assert [m.value() for m in read_all(kafka, topic)] == [b"0", b"1"]
