"""Create topics, produce records, read offsets and run apps on a real Kafka."""

import asyncio
import time
import uuid
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager
from typing import Any

from confluent_kafka import Consumer, KafkaError, KafkaException, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, AlterConfigOpType, ConfigEntry, ConfigResource, NewTopic

from fluvial.base.formats.columnar.records import RecordColumns
from fluvial.base.transport.app import BatchApp, BatchTopic, batch_app
from fluvial.base.transport.connection import librdkafka_config
from fluvial.settings import KafkaSettings
from support.waiting import rest, until


@contextmanager
def fresh_topic(kafka: KafkaSettings, partitions: int = 1, **config: str) -> Iterator[str]:
    """Create a topic with a unique name, and delete it afterwards.

    Records never expire unless ``config`` sets a retention. Otherwise Kafka might delete the records of tests that use old
    timestamps.
    """
    name, config = f"test-{uuid.uuid4().hex[:12]}", {"retention.ms": "-1", **config}
    admin = AdminClient(librdkafka_config(kafka))
    admin.create_topics([NewTopic(name, partitions, 1, config=config)])[name].result(30)
    # Brokers learn of a topic after the controller.
    until(lambda: name in admin.list_topics(timeout=30).topics, 300, f"{name} exists")
    try:
        yield name
    finally:
        admin.delete_topics([name])[name].result(30)


def change_topic_setting(kafka: KafkaSettings, topic: str, setting: str, value: str) -> None:
    """Change a setting of a topic, and wait until a broker reports it. The controller answers before the brokers know."""
    admin = AdminClient(librdkafka_config(kafka))
    change = ConfigEntry(setting, value, incremental_operation=AlterConfigOpType.SET)
    resource = ConfigResource(ConfigResource.Type.TOPIC, topic, incremental_configs=[change])
    admin.incremental_alter_configs([resource])[resource].result(30)

    def current_value() -> str:
        [described] = admin.describe_configs([ConfigResource(ConfigResource.Type.TOPIC, topic)]).values()
        return str(described.result(30)[setting].value)

    until(lambda: current_value() == value, 120, f"{topic} has {setting}={value}")


def produce(
    kafka: KafkaSettings, name: str, values: Sequence[bytes | None], *, partition: int = 0, codec: str = "none"
) -> None:
    """Produce values to one partition, with their indexes as keys, and wait for the acknowledgements."""
    producer = Producer(librdkafka_config(kafka) | {"compression.type": codec, "linger.ms": 5})
    for i, value in enumerate(values):
        producer.produce(name, value, str(i).encode(), partition=partition)
    assert producer.flush(30) == 0


@contextmanager
def transaction(kafka: KafkaSettings, *, commit: bool) -> Iterator[Producer]:
    """Yield a producer inside a transaction, then commit or abort the transaction."""
    producer = Producer(librdkafka_config(kafka) | {"transactional.id": uuid.uuid4().hex, "linger.ms": 0})
    producer.init_transactions(30)
    producer.begin_transaction()
    yield producer
    assert producer.flush(30) == 0
    if commit:
        producer.commit_transaction(30)
    else:
        producer.abort_transaction(30)


# Errors while a coordinator or a leader moves. librdkafka does not mark all of them as retriable.
_RETRIABLE = {
    KafkaError.COORDINATOR_LOAD_IN_PROGRESS,
    KafkaError.COORDINATOR_NOT_AVAILABLE,
    KafkaError.NOT_COORDINATOR,
    KafkaError.LEADER_NOT_AVAILABLE,
    KafkaError.NOT_LEADER_FOR_PARTITION,
    KafkaError._TRANSPORT,
    KafkaError._TIMED_OUT,
    KafkaError._WAIT_COORD,
}


def _with_retries[Result](request: Callable[[], Result], seconds: float = 30.0) -> Result:
    """Repeat a request while a coordinator or a leader moves."""
    deadline = time.monotonic() + seconds
    while True:
        try:
            return request()
        except KafkaException as e:
            error = e.args[0]
            if not (error.retriable() or error.code() in _RETRIABLE) or time.monotonic() > deadline:
                raise
        time.sleep(0.1)


def ends(kafka: KafkaSettings, name: str, partitions: int = 1) -> list[int]:
    """Return the end offset of each partition."""
    consumer = Consumer(librdkafka_config(kafka) | {"group.id": "ends"})

    def end_offsets() -> list[int]:
        return [consumer.get_watermark_offsets(TopicPartition(name, p), 30)[1] for p in range(partitions)]

    try:
        return _with_retries(end_offsets)
    finally:
        consumer.close()


def committed(kafka: KafkaSettings, group: str, name: str, partitions: int = 1) -> list[int]:
    """Return the group's committed offset of each partition, or −1001 if there is none."""
    consumer = Consumer(librdkafka_config(kafka) | {"group.id": group})
    topic_partitions = [TopicPartition(name, p) for p in range(partitions)]
    try:
        return [tp.offset for tp in _with_retries(lambda: consumer.committed(topic_partitions, 30))]
    finally:
        consumer.close()


def group_id() -> str:
    """Return a unique consumer group id."""
    return f"test-{uuid.uuid4().hex[:12]}"


def app_for(kafka: KafkaSettings, name: str, group: str, *, partitions: int | None = None, **options: Any) -> BatchApp:
    """Return an app that reads one batch topic, with a short session timeout."""
    app = batch_app(group, kafka, topics=[BatchTopic(name, partitions)], **options)
    app.conf.broker_session_timeout = 6.0
    app.conf.broker_heartbeat_interval = 1.0
    app.conf.broker_commit_interval = 0.2
    return app


def rows(columns: RecordColumns) -> list[tuple[int, bytes | None]]:
    """Return the offset and value of each record."""
    return [(int(columns.offset[i]), columns.value.bytes_at(i)) for i in range(len(columns))]


async def eventually(check: Callable[[], bool], seconds: float = 120.0) -> None:
    """Wait until ``check`` is true."""
    started = time.monotonic()
    deadline = started + seconds
    while not check():
        assert time.monotonic() < deadline, f"not within {seconds} s"
        await asyncio.sleep(rest(started))
        started = time.monotonic()


@asynccontextmanager
async def running(app: BatchApp) -> AsyncIterator[asyncio.Task[None]]:
    """Run the app and stop it gracefully afterwards. If the app has failed, its exception is raised on exit."""
    task = asyncio.ensure_future(app.run())
    try:
        yield task
    finally:
        if not task.done():
            await app.stop()
        await asyncio.wait([task], timeout=120)
    task.result()


async def failure_of(app: BatchApp, seconds: float = 120.0) -> BaseException:
    """Run the app until it fails, and return the exception."""
    try:
        await asyncio.wait_for(app.run(), seconds)
    except Exception as e:
        return e
    raise AssertionError("the app stopped without an error")


def members(kafka: KafkaSettings, group: str) -> int:
    admin = AdminClient(librdkafka_config(kafka))
    return len(admin.describe_consumer_groups([group])[group].result(30).members)
