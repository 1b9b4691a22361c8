"""Read partitions in batches from any offsets, without a consumer group: for archives, rebuilds and checks.

async with open_log_reader(settings.kafka, {"iot.readings"}) as reader:
    first, end = (await reader.bounds([("iot.readings", 3)]))["iot.readings", 3]
    reader.start({("iot.readings", 3): first})
    while first < end:
        for batch in await reader.fetch(0.5):             # a FetchedBatch
            columns = await asyncio.to_thread(batch.columns)
            first = batch.next_offset
"""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Coroutine, Iterable, Mapping
from contextlib import aclosing
from typing import Any, Self, cast

from aiokafka import AIOKafkaConsumer, TopicPartition
from aiokafka.errors import KafkaError, OffsetOutOfRangeError, TopicAuthorizationFailedError

from fluvial.base.transport.connection import aiokafka_config
from fluvial.base.transport.disconnecting import stop_consumer
from fluvial.base.transport.fetch import FetchedBatch, enable_batches
from fluvial.base.transport.metadata_requests import correct_metadata_requests
from fluvial.base.transport.offsets import PartitionId
from fluvial.errors import TransportError
from fluvial.settings import KafkaSettings

# How long connecting or disconnecting may continue after a cancellation.
GRACE_SECONDS = 1.0
POLL_SECONDS = 0.5
SILENCE_SECONDS = 60.0
SINGLE_BATCH_BYTES = 1 << 20
PARTITION_BYTES = 4 << 20
WAIT_MS = 100


class OffsetGoneError(TransportError):
    """The log no longer has the offset to read: ``place``, ``offset``."""

    def __init__(self, place: PartitionId, offset: int) -> None:
        super().__init__(
            f"{place[0]}[{place[1]}] has no offset {offset} any more",
            hint="Kafka has deleted it meanwhile; repeat the command",
        )
        self.place = place
        self.offset = offset


class LogReader:
    """Reads the committed records of topics from any offsets, in one event loop."""

    isolation_level = "read_committed"

    def __init__(
        self,
        kafka: KafkaSettings,
        topics: Iterable[str],
        *,
        partition_bytes: int = PARTITION_BYTES,
        wait_ms: int = WAIT_MS,
    ) -> None:
        """Create a reader; ``async with`` connects it. A broker without new records holds a fetch for ``wait_ms``."""
        self._wait_ms = wait_ms
        self._topics = frozenset(topics)
        self._kafka = kafka
        self._partition_bytes = partition_bytes
        self._consumer: AIOKafkaConsumer | None = None

    async def __aenter__(self) -> Self:
        """Connect.

        Raises:
            TransportError: Kafka is unavailable.
        """
        self._consumer = AIOKafkaConsumer(
            **aiokafka_config(self._kafka),
            group_id=None,
            enable_auto_commit=False,
            auto_offset_reset="none",
            isolation_level=self.isolation_level,
            max_partition_fetch_bytes=self._partition_bytes,
            fetch_max_bytes=64 << 20,
            fetch_max_wait_ms=self._wait_ms,
            fetch_min_bytes=1,
        )
        try:
            await _finish(self._consumer.start())
        except BaseException as e:
            await stop_consumer(self._consumer)
            if not isinstance(e, KafkaError):  # cancelled, because Kafka hangs
                raise
            raise TransportError(
                f"no answer from Kafka at {self._kafka.brokers}: {e}", hint="`fluvial status` shows whether it runs"
            ) from None
        correct_metadata_requests(self._consumer)
        enable_batches(self._consumer._fetcher, self._topics)
        return self

    async def __aexit__(self, *_: object) -> None:
        """Disconnect."""
        await _finish(stop_consumer(self._open))

    async def bounds(self, places: Iterable[PartitionId]) -> dict[PartitionId, tuple[int, int]]:
        """Return the available offsets of each partition: the first one, and the one after the last readable one."""
        tps = [TopicPartition(*place) for place in places]
        try:
            first, end = await self._open.beginning_offsets(tps), await self._open.end_offsets(tps)
        except KafkaError as e:
            raise TransportError(
                f"Kafka at {self._kafka.brokers} does not answer: {e}", hint="check Kafka: `fluvial status`"
            ) from e
        return {(tp.topic, tp.partition): (first[tp], end[tp]) for tp in tps}

    def partitions(self, topic: str) -> frozenset[int]:
        """Return the partitions of a topic; the list is at most five minutes old."""
        return frozenset(self._open.partitions_for_topic(topic) or ())

    def start(self, positions: Mapping[PartitionId, int]) -> None:
        """Read only these partitions, from these offsets."""
        self._open.assign([TopicPartition(*place) for place in positions])
        for place, offset in positions.items():
            self._open.seek(TopicPartition(*place), offset)

    def stop(self, place: PartitionId) -> None:
        """Stop reading a partition."""
        self._open.pause(TopicPartition(*place))

    def select(self, places: Iterable[PartitionId]) -> None:
        """Fetch only some of the started partitions for now. The others keep their positions."""
        selected = {TopicPartition(*place) for place in places}
        self._open.pause(*(self._open.assignment() - selected))
        self._open.resume(*selected)

    async def fetch(self, seconds: float, places: Iterable[PartitionId] = ()) -> list[FetchedBatch]:
        """Return the fetched batches, at most one per partition; wait at most ``seconds`` for the first one.

        With ``places``, the batches of other partitions stay for later.

        Raises:
            OffsetGoneError: retention has deleted the offset, or the topic was recreated.
            TransportError: a request fails.
        """
        try:
            fetched = await self._open.getmany(*(TopicPartition(*p) for p in places), timeout_ms=int(1000 * seconds))
        except OffsetOutOfRangeError as e:
            [(tp, offset)] = e.args[0].items()
            raise OffsetGoneError((tp.topic, tp.partition), offset) from None
        except KafkaError as e:
            raise TransportError(f"reading from Kafka failed: {e!r}", hint="check Kafka: `fluvial status`") from e
        return [record.value for records in fetched.values() for record in records]

    @property
    def _open(self) -> AIOKafkaConsumer:
        assert self._consumer is not None, "used outside its `async with`"
        return self._consumer


class UncommittedReader(LogReader):
    """A reader that also returns the records of open and aborted transactions."""

    isolation_level = "read_uncommitted"


def open_log_reader(
    kafka: KafkaSettings, topics: Iterable[str], *, partition_bytes: int = PARTITION_BYTES, wait_ms: int = WAIT_MS
) -> LogReader:
    """Return a `LogReader`, or its substitute in the `Clients` of the settings."""
    return (kafka.clients.log_reader or LogReader)(kafka, topics, partition_bytes=partition_bytes, wait_ms=wait_ms)


async def read_batches(
    reader: LogReader, topic: str, ranges: Mapping[int, tuple[int, int]]
) -> AsyncIterator[FetchedBatch]:
    """Yield the batches of each partition from a first offset to an end, in order. The last one may extend beyond the end.

    Raises:
        TransportError: Kafka does not answer, or retention has deleted records.
    """
    ends = {partition: end for partition, (begin, end) in ranges.items() if begin < end}
    if not ends:  # aiokafka can hang if it is stopped directly after a new assignment
        return
    reader.start({(topic, partition): ranges[partition][0] for partition in ends})
    clock = asyncio.get_running_loop().time
    advanced_at = clock()
    while ends:
        for batch in await reader.fetch(POLL_SECONDS):
            if batch.partition not in ends:
                continue  # fetched before its partition was finished
            if batch.next_offset >= ends[batch.partition]:
                del ends[batch.partition]
                reader.stop((topic, batch.partition))
            yield batch
            advanced_at = clock()
        if clock() - advanced_at > SILENCE_SECONDS:
            raise TransportError(
                f"no records of {topic} received for {SILENCE_SECONDS:.0f} s", hint="check Kafka with `fluvial status`"
            )


async def read_batch(kafka: KafkaSettings, place: PartitionId, offset: int) -> FetchedBatch:
    """Return the records from an offset on, as soon as there are any. No connection stays open: the next read may be far off.

    Raises:
        OffsetGoneError: Kafka has deleted them.
        TransportError: it does not answer.
    """
    topic, partition = place
    async with open_log_reader(kafka, [topic], partition_bytes=SINGLE_BATCH_BYTES) as reader:
        batches = read_batches(reader, topic, {partition: (offset, offset + 1)})
        async with aclosing(cast(AsyncGenerator[FetchedBatch], batches)):
            return await anext(batches)


def is_topic_denied(error: Exception) -> bool:
    """Return whether a `LogReader` has failed because the user may not read a topic."""
    return isinstance(error.__cause__, TopicAuthorizationFailedError)


async def _finish(step: Coroutine[Any, Any, None]) -> None:
    """Await a step that a cancellation only interrupts if Kafka hangs, because aiokafka then leaves its connection open."""
    task = asyncio.create_task(step)
    try:
        await asyncio.shield(task)
    except asyncio.CancelledError:
        await asyncio.wait([task], timeout=GRACE_SECONDS)
        task.cancel()
        await asyncio.wait([task])
        raise
