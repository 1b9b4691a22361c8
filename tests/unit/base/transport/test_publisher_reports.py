"""A delivery reports exactly the records that were not acknowledged, and waits for all others."""

import asyncio
import os
import sys
import weakref
from collections.abc import AsyncIterator, Iterator

import numpy as np
import pytest
from confluent_kafka import KafkaError, KafkaException, Message, Producer

from fluvial.base.formats.columnar.columns import spans_from_strings
from fluvial.base.transport import drivers, gapless, producer
from fluvial.base.transport.bulk import BulkPublisher
from fluvial.base.transport.partitioner import partition_for
from fluvial.base.transport.publisher import ProducerRecord, Publisher
from fluvial.errors import PublishError
from support.messages import read_to_end
from support.mock_kafka import MockKafka, mock_kafka
from support.transport import eventually

pytestmark = pytest.mark.slow

TOPIC = "readings"
PRODUCE, INIT_PRODUCER_ID = 0, 22
KEYS = spans_from_strings([f"sensor-{n}" for n in range(20)])
TOO_LARGE = "x" * 9_000_000


@pytest.fixture
def kafka() -> Iterator[MockKafka]:
    with mock_kafka() as cluster:
        cluster.create_topic(TOPIC, partitions=2)
        yield cluster


@pytest.fixture(params=[Publisher, BulkPublisher])
def publisher_class(request: pytest.FixtureRequest) -> type[Publisher]:
    return request.param


@pytest.fixture
async def publisher(kafka: MockKafka, publisher_class: type[Publisher]) -> AsyncIterator[Publisher]:
    async with publisher_class(kafka.settings, linger_ms=0) as publisher:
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


async def test_records_published_at_once_each_have_their_own_outcome(kafka: MockKafka, publisher: Publisher) -> None:
    kafka.take_away(TOPIC, 1)
    present_key, absent_key = KEYS.take(np.unique(partition_for(KEYS, 2), return_index=True)[1]).tolist()
    waiting = publisher.publish_at_once(TOPIC, [(present_key, b"0"), (absent_key, b"waits")])
    refused = publisher.publish_at_once(TOPIC, [(present_key, TOO_LARGE.encode()), (present_key, b"1")])
    stored = publisher.publish_at_once(TOPIC, [(present_key, b"2")])
    later = await publisher.publish_records(TOPIC, [ProducerRecord(present_key, b"3")])
    await stored
    await later
    with pytest.raises(PublishError, match="1 of 2 records"):
        await refused
    assert not waiting.done()
    kafka.give_back(TOPIC, 1)
    await waiting
    values = [record.value() for record in read_to_end(kafka.settings, TOPIC, 2) if record.key() == present_key]
    assert values == [b"0", b"1", b"2", b"3"]


async def test_records_are_not_published_at_once_beyond_the_capacity(
    kafka: MockKafka, publisher_class: type[Publisher]
) -> None:
    kafka.take_away(TOPIC, 0)
    kafka.take_away(TOPIC, 1)
    async with publisher_class(kafka.settings, max_in_flight=1) as publisher:
        waiting = publisher.publish_at_once(TOPIC, [(b"a", b"1")])
        assert publisher.publish_at_once(TOPIC, [(b"a", b"2")]) is None
    with pytest.raises(PublishError, match="closed"):
        await waiting


async def test_a_failure_is_reported_although_later_records_succeed(kafka: MockKafka, publisher: Publisher) -> None:
    kafka.take_away(TOPIC, 1)
    kafka.answer_with_errors(PRODUCE, KafkaError.INVALID_TIMESTAMP)
    keys = KEYS.take(np.unique(partition_for(KEYS, 2), return_index=True)[1])
    delivery = await publisher.publish(TOPIC, keys, keys)
    await eventually(lambda: any(chunk.failed for chunk in publisher._chunks))
    kafka.give_back(TOPIC, 1)
    with pytest.raises(PublishError, match=r"1 of 2 records .* Invalid timestamp"):
        await delivery


@pytest.mark.parametrize("values", [["0", TOO_LARGE, "2"], [TOO_LARGE]], ids=["one", "all"])
async def test_records_that_the_producer_rejects_are_reported(publisher: Publisher, values: list[str]) -> None:
    for delivery in (
        await publisher.publish(TOPIC, None, spans_from_strings(values)),
        await publisher.publish_records(TOPIC, [ProducerRecord(None, value.encode()) for value in values]),
    ):
        with pytest.raises(PublishError, match=f"1 of {len(values)} records .* too large"):
            await delivery


@pytest.mark.parametrize(
    "code",
    [
        KafkaError.NOT_LEADER_FOR_PARTITION,
        KafkaError.NOT_ENOUGH_REPLICAS,
        KafkaError.UNKNOWN_PRODUCER_ID,
        KafkaError._TRANSPORT,
    ],
)
async def test_temporary_errors_are_retried(kafka: MockKafka, publisher: Publisher, code: int) -> None:
    kafka.answer_with_errors(INIT_PRODUCER_ID, KafkaError.COORDINATOR_LOAD_IN_PROGRESS)
    kafka.answer_with_errors(PRODUCE, code, code)
    # The mock stores a second request that waits on the connection that it closes. Unlike Kafka, it also stores the repetition.
    keys = KEYS[:1] if code == KafkaError._TRANSPORT else KEYS
    await (await publisher.publish(TOPIC, keys, keys))
    assert sorted(m.key() for m in read_to_end(kafka.settings, TOPIC, 2)) == sorted(keys.tolist())


@pytest.mark.parametrize(
    ("request_kind", "code", "reason"),
    [
        (PRODUCE, KafkaError.OUT_OF_ORDER_SEQUENCE_NUMBER, "out of order"),
        (INIT_PRODUCER_ID, KafkaError.CLUSTER_AUTHORIZATION_FAILED, "Cluster authorization failed"),
    ],
)
async def test_nothing_is_published_after_a_fatal_error(
    kafka: MockKafka, publisher: Publisher, request_kind: int, code: int, reason: str
) -> None:
    kafka.answer_with_errors(request_kind, code)
    with pytest.raises(PublishError, match=f"20 of 20 records .* {reason}"):
        await (await publisher.publish(TOPIC, KEYS, KEYS))
    assert publisher.broken.is_set()
    with pytest.raises(PublishError, match=f"any more: .*{reason}"):
        await publisher.publish(TOPIC, KEYS, KEYS)


async def test_a_gapless_publisher_names_a_reason_that_is_reported_after_the_fatal_error(
    kafka: MockKafka, monkeypatch: pytest.MonkeyPatch
) -> None:
    class ProducerWithEarlyFatalError(Producer):
        def flush(self, *_):
            raise KafkaException(KafkaError(KafkaError._GAPLESS_GUARANTEE, fatal=True))

    monkeypatch.setattr(drivers, "Producer", ProducerWithEarlyFatalError)
    monkeypatch.setattr(gapless, "REASON_SECONDS", 60.0)
    kafka.answer_with_errors(INIT_PRODUCER_ID, KafkaError.COORDINATOR_LOAD_IN_PROGRESS)
    kafka.answer_with_errors(PRODUCE, KafkaError.INVALID_RECORD)
    async with Publisher(kafka.settings, gapless=True) as publisher:
        with pytest.raises(PublishError, match="a compacted topic rejects"):
            await (await publisher.publish_records(TOPIC, [ProducerRecord(None, b"tick", partition=0)]))


async def test_only_records_for_an_unknown_partition_fail(kafka: MockKafka, publisher: Publisher) -> None:
    delivery = await publisher.publish(TOPIC, None, KEYS[:3], partition=np.array([0, 7, 0]))
    later = await publisher.publish(TOPIC, None, KEYS[3:4], partition=0)
    with pytest.raises(PublishError, match=r"1 of 3 records .* no partition 7"):
        await delivery
    await later
    assert [m.value() for m in read_to_end(kafka.settings, TOPIC, 2)] == [b"sensor-0", b"sensor-2", b"sensor-3"]


async def test_records_for_a_missing_topic_fail_before_their_timeout(
    kafka: MockKafka, monkeypatch: pytest.MonkeyPatch, publisher_class: type[Publisher]
) -> None:
    monkeypatch.setattr(producer, "MISSING_SECONDS", 0.1)
    kafka.set_topic_error("missing", KafkaError.UNKNOWN_TOPIC_OR_PART)
    kafka.set_topic_error("denied", KafkaError.TOPIC_AUTHORIZATION_FAILED)
    async with publisher_class(kafka.settings) as publisher:
        for topic, reason in (("missing", "Unknown topic"), ("denied", "authorization failed")):
            with pytest.raises(PublishError, match=f"20 of 20 records for {topic} .* {reason}"):
                await (await publisher.publish(topic, KEYS, KEYS))
        await (await publisher.publish(TOPIC, KEYS, KEYS))


async def test_only_records_after_recent_ones_linger_and_only_until_a_flush(
    kafka: MockKafka, publisher_class: type[Publisher]
) -> None:
    async with asyncio.timeout(60), publisher_class(kafka.settings, linger_ms=100_000) as publisher:
        await (await publisher.publish(TOPIC, KEYS, KEYS))
        second = await publisher.publish(TOPIC, KEYS, KEYS)
        await asyncio.sleep(0.1)
        assert not second.future.done()
        await publisher.flush()
        assert second.future.done()


async def test_columns_of_different_lengths_are_rejected(publisher: Publisher) -> None:
    with pytest.raises(ValueError, match="must have 20 rows"):
        await publisher.publish(TOPIC, KEYS[:1], KEYS)


async def test_expired_records_are_not_acknowledged(kafka: MockKafka) -> None:
    kafka.take_away(TOPIC, 1)
    async with BulkPublisher(kafka.settings, timeout_seconds=0.2) as publisher:
        with pytest.raises(PublishError, match=r"20 of 20 records .* did not acknowledge"):
            await (await publisher.publish(TOPIC, KEYS, KEYS, partition=1))


async def test_younger_records_expire_too_and_are_not_sent_again(
    kafka: MockKafka, publisher_class: type[Publisher]
) -> None:
    kafka.take_away(TOPIC, 1)
    async with publisher_class(kafka.settings) as publisher:
        old = await publisher.publish(TOPIC, KEYS, KEYS, partition=1)
        publisher._unacknowledged._now += 121
        young = await publisher.publish(TOPIC, KEYS, KEYS, partition=1)
        for delivery in (old, young):
            with pytest.raises(PublishError, match="did not acknowledge"):
                await asyncio.wait_for(delivery, 60)
        kafka.give_back(TOPIC, 1)
        await (await publisher.publish(TOPIC, KEYS[:1], KEYS[:1], partition=1))
    assert len(list(read_to_end(kafka.settings, TOPIC, 2))) == 1


async def test_records_that_a_stopping_producer_drops_are_not_acknowledged(
    kafka: MockKafka, publisher: Publisher
) -> None:
    kafka.take_away(TOPIC, 1)
    delivery = await publisher.publish(TOPIC, KEYS, KEYS)
    await (await publisher.publish(TOPIC, KEYS, KEYS, partition=0))
    publisher._producer.stop("stopped")
    with pytest.raises(PublishError, match=r"20 of 20 records .* stopped"):
        await delivery


@pytest.fixture
def _default_scheduling_policy():
    """Parallel test processes have another one, which the producer would inherit."""
    policy = os.sched_getscheduler(0)
    os.sched_setscheduler(0, os.SCHED_OTHER, os.sched_param(0))
    yield
    os.sched_setscheduler(0, policy, os.sched_param(0))


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux has SCHED_BATCH")
@pytest.mark.usefixtures("_default_scheduling_policy")
async def test_the_producer_does_not_preempt_the_event_loop(kafka: MockKafka) -> None:
    async with BulkPublisher(kafka.settings) as publisher:
        await (await publisher.publish(TOPIC, KEYS, KEYS))
        assert os.sched_getscheduler(publisher._producer._thread.native_id) == os.SCHED_BATCH
        assert os.sched_getscheduler(0) == os.SCHED_OTHER


def test_confluent_kafka_keeps_a_callback_until_its_last_record_has_an_outcome(kafka: MockKafka) -> None:
    client = Producer({"bootstrap.servers": kafka.settings.brokers, "delivery.report.only.error": True})
    kafka.take_away(TOPIC, 1)
    calls = []

    def note_report(error: KafkaError, message: Message) -> None:
        calls.append((message.partition(), error.code()))

    weakref.finalize(note_report, calls.append, "freed")
    for partition in (1, 0):
        client.produce(TOPIC, b"value", partition=partition, callback=note_report)
    del note_report
    while len(client) > 1:
        client.poll(0.01)
    assert calls == []
    client.purge()
    client.flush()
    assert calls == [(1, KafkaError._PURGE_QUEUE), "freed"]
