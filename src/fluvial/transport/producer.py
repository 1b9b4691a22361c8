"""Send record batches to the leaders of their partitions, and again until they have an outcome.

Everything runs on the caller's event loop. Each broker has one request at a time, with a batch for every partition that has
records, so requests grow when the broker or the process is busy. `fluvial.transport.publisher` limits how long records wait.
"""

import asyncio
import itertools
import random
from collections import deque
from collections.abc import Callable, Coroutine, Sequence
from dataclasses import dataclass, field
from typing import Any

import numpy as np
from aiokafka.protocol.metadata import MetadataRequest
from aiokafka.protocol.produce import ProduceRequest
from confluent_kafka import KafkaError

from fluvial.columnar.records import I64
from fluvial.diagnostics import failpoints
from fluvial.errors import PublishError
from fluvial.settings import KafkaSettings
from fluvial.transport.brokers import (
    MAX_BACKOFF_SECONDS,
    REQUEST_SECONDS,
    Broker,
    Brokers,
    NoResponseError,
    backoff_seconds,
    describe_code,
)
from fluvial.transport.connection import BATCH_BYTES
from fluvial.transport.deliveries import DeliveryChunk
from fluvial.transport.outgoing import (
    OutgoingRecords,
    choose_partitions,
    compile_writing_kernels,
    encode_batch,
    split_by_partition,
)
from fluvial.transport.sequences import Identities, PartitionQueue, Run, SealedBatch

ALL_REPLICAS = -1
# A broker gives up waiting for replicas before the producer gives up the broker, so that the other partitions get an answer.
REPLICATION_MS = int(800 * REQUEST_SECONDS)
# A request with so many bytes is worth sending without waiting for more; with the second number, worth a thread for encoding.
FULL_REQUEST_BYTES, THREAD_BYTES = 256 << 10, 256 << 10
# What a batch adds to a request at most, besides its records: its header, and the name of its topic.
BATCH_OVERHEAD_BYTES = 400
# Metadata are requested at least this often, to notice new partitions.
METADATA_SECONDS = 300.0
# Not all brokers know a new topic at once, and a broker that has just started may know none.
MISSING_SECONDS = 30.0

_STORED = frozenset({0, KafkaError.DUPLICATE_SEQUENCE_NUMBER})
# After these, the producer and the log disagree about what was written.
_FATAL = frozenset(
    {KafkaError.OUT_OF_ORDER_SEQUENCE_NUMBER, KafkaError.INVALID_PRODUCER_EPOCH, KafkaError.PRODUCER_FENCED}
)
_TEMPORARY = frozenset(
    {
        KafkaError.UNKNOWN_TOPIC_OR_PART,
        KafkaError.LEADER_NOT_AVAILABLE,
        KafkaError.NOT_LEADER_FOR_PARTITION,
        KafkaError.REQUEST_TIMED_OUT,
        KafkaError.BROKER_NOT_AVAILABLE,
        KafkaError.REPLICA_NOT_AVAILABLE,
        KafkaError.NETWORK_EXCEPTION,
        KafkaError.COORDINATOR_LOAD_IN_PROGRESS,
        KafkaError.COORDINATOR_NOT_AVAILABLE,
        KafkaError.NOT_COORDINATOR,
        KafkaError.NOT_ENOUGH_REPLICAS,
        KafkaError.NOT_ENOUGH_REPLICAS_AFTER_APPEND,
        KafkaError.CONCURRENT_TRANSACTIONS,
        KafkaError.KAFKA_STORAGE_ERROR,
        KafkaError.FENCED_LEADER_EPOCH,
        KafkaError.UNKNOWN_LEADER_EPOCH,
        KafkaError.THROTTLING_QUOTA_EXCEEDED,
    }
)


@dataclass(slots=True)
class _Topic:
    """``unrouted`` has the records that wait for metadata, and ``count`` is the number of partitions in the newest ones."""

    name: str
    count: int = 0
    partitions: list[PartitionQueue] = field(default_factory=list)
    unrouted: deque[tuple[DeliveryChunk, OutgoingRecords, I64]] = field(default_factory=deque)
    missing_since: float | None = None


@dataclass(slots=True)
class _Turn:
    """When a leader may get its next request: a full one from ``not_before``, any other also not before ``linger_until``."""

    is_busy: bool = False
    not_before: float = 0.0
    linger_until: float = 0.0


class BatchProducer:
    """Writes the records of each partition once and in order. ``on_fatal`` is called with the reason if it cannot go on.

    Requests to a broker are ``linger_seconds`` apart, unless they are full.
    """

    def __init__(
        self,
        kafka: KafkaSettings,
        brokers: Brokers,
        identities: Identities,
        linger_seconds: float,
        on_fatal: Callable[[str], None],
    ) -> None:
        self._loop = asyncio.get_running_loop()
        self._brokers = brokers
        self._identities = identities
        self._linger_seconds = linger_seconds
        self._on_fatal = on_fatal
        self._compression = kafka.compression
        self._request_bytes = kafka.max_request_bytes
        self._batch_bytes = min(BATCH_BYTES, kafka.max_request_bytes) - BATCH_OVERHEAD_BYTES
        self._topics: dict[str, _Topic] = {}
        # The partitions with records, in the order of their turns.
        self._waiting: dict[PartitionQueue, None] = {}
        self._turns: dict[Broker, _Turn] = {}
        self._tasks: set[asyncio.Task[None]] = set()
        self._timer: asyncio.TimerHandle | None = None
        self._keyless = itertools.count(random.getrandbits(16))
        self._is_stopped = self._is_refreshing = False
        self._refreshed_at = float("-inf")
        self._recent_refreshes = 0

    def send(self, chunk: DeliveryChunk, records: OutgoingRecords, rows: I64) -> None:
        """Queue at least one row; the chunk gets their outcome."""
        name = chunk.delivery.topic
        topic = self._topics.get(name)
        if topic is None:
            topic = self._topics[name] = _Topic(name)
            self._recent_refreshes = 0
        if topic.unrouted or not self._route(topic, chunk, records, rows):
            topic.unrouted.append((chunk, records, rows))
        self._dispatch_at(self._loop.time())

    def drop_given_up(self) -> None:
        """Free the records that have been reported as failed."""
        for topic in self._topics.values():
            while topic.unrouted and not topic.unrouted[0][0].open:
                topic.unrouted.popleft()
        for partition in self._waiting:
            partition.drop_given_up(self._identities)

    def stop(self) -> None:
        """Send nothing any more."""
        self._is_stopped = True
        if self._timer is not None:
            self._timer.cancel()
        for task in self._tasks:
            task.cancel()

    async def close(self) -> None:
        """Stop, and wait until all tasks have ended."""
        self.stop()
        if self._tasks:
            await asyncio.wait(self._tasks)

    def _route(self, topic: _Topic, chunk: DeliveryChunk, records: OutgoingRecords, rows: I64) -> bool:
        """Add records to the queues of their partitions; return False, and add none, if one of these is unknown."""
        if not topic.count:
            return False
        numbers = choose_partitions(records, rows, topic.count, self._keyless_partition(topic))
        if records.partitions is not None and not 0 <= numbers.min() <= numbers.max() < topic.count:
            return False
        for number, run_rows, size in split_by_partition(records, rows, numbers, self._batch_bytes):
            partition = topic.partitions[number]
            partition.append(Run(chunk, records, run_rows, size))
            self._waiting[partition] = None
        return True

    def _keyless_partition(self, topic: _Topic) -> int:
        """Return a partition for records without a key, if possible an available one."""
        first = next(self._keyless)
        for number in range(first, first + topic.count):
            leader = topic.partitions[number % topic.count].leader
            if leader is not None and not leader.failures:
                return number % topic.count
        return first % topic.count

    def _dispatch_at(self, when: float) -> None:
        if self._is_stopped or (self._timer is not None and self._timer.when() <= when):
            return
        if self._timer is not None:
            self._timer.cancel()
        self._timer = self._loop.call_at(when, self._dispatch)

    def _dispatch(self) -> None:
        """Start the requests that are due."""
        self._timer, now = None, self._loop.time()
        self._waiting = {partition: None for partition in self._waiting if partition}
        lacks_metadata = any(topic.unrouted for topic in self._topics.values())
        by_leader: dict[Broker, list[PartitionQueue]] = {}
        for partition in self._waiting:
            leader = partition.leader
            lacks_metadata |= leader is None or leader.failures > 0
            if leader is not None and not partition.is_sending:
                by_leader.setdefault(leader, []).append(partition)
        for leader, partitions in by_leader.items():
            turn = self._turns.setdefault(leader, _Turn())
            if turn.is_busy:
                continue
            is_full = sum(partition.queued_bytes for partition in partitions) >= FULL_REQUEST_BYTES
            due = turn.not_before if is_full else max(turn.not_before, turn.linger_until)
            if due > now:
                self._dispatch_at(due)
            else:
                turn.is_busy = True
                # While a leader does not accept the connection, its partitions stay free for a successor.
                self._start(self._serve(leader, turn, self._take(leader, partitions) if leader.is_connected else []))
        is_outdated = bool(self._waiting) and now >= self._refreshed_at + METADATA_SECONDS
        if (lacks_metadata or is_outdated) and not self._is_refreshing:
            self._refresh_when_due(now)

    def _take(self, leader: Broker, partitions: list[PartitionQueue]) -> list[PartitionQueue]:
        """Seal the batches of a request, and return their partitions."""
        # On a slow network, a large request may have been the reason for the last failure.
        room = self._batch_bytes if leader.failures else self._request_bytes
        chosen: list[PartitionQueue] = []
        for partition in partitions:
            room -= partition.seal(self._batch_bytes).size + BATCH_OVERHEAD_BYTES
            if room < 0 and chosen:
                break
            chosen.append(partition)
            partition.is_sending = True
            self._waiting[partition] = self._waiting.pop(partition)
        return chosen

    def _start(self, work: Coroutine[Any, Any, None]) -> None:
        task = self._loop.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._on_task_done)

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        if not task.cancelled() and (error := task.exception()) is not None:
            self._on_fatal(error.message if isinstance(error, PublishError) else repr(error))
        self._dispatch_at(self._loop.time())

    async def _serve(self, leader: Broker, turn: _Turn, partitions: list[PartitionQueue]) -> None:
        """Send the batches of some partitions to their leader; without any, only connect."""
        try:
            if not partitions:
                await leader.request()
                return
            turn.linger_until = self._loop.time() + self._linger_seconds
            response = await leader.request(await self._build_request(partitions))
            # The broker reads nothing from a client that has exceeded its quota for this time.
            turn.not_before = self._loop.time() + response.throttle_time_ms / 1000
            failpoints.hit("publisher.before-delivery-report")
            self._settle(partitions, response.topics)
        except NoResponseError:
            turn.not_before = self._loop.time() + backoff_seconds(leader.failures)
        finally:
            turn.is_busy = False
            for partition in partitions:
                partition.is_sending = False

    async def _build_request(self, partitions: list[PartitionQueue]) -> Any:
        batches = [p.batch for p in partitions if p.batch is not None and p.batch.body is None]
        if sum(batch.size for batch in batches) >= THREAD_BYTES:
            await asyncio.to_thread(self._encode, batches)
        else:
            self._encode(batches)
        await self._identities.prepare(partitions)
        topics: dict[str, list[tuple[int, bytes]]] = {}
        for partition in partitions:
            batch = partition.next_attempt(self._identities.newest)
            topics.setdefault(partition.topic, []).append((partition.number, batch))
        return ProduceRequest(self._identities.transactional_id, ALL_REPLICAS, REPLICATION_MS, list(topics.items()))

    def _encode(self, batches: Sequence[SealedBatch]) -> None:
        for batch in batches:
            batch.body = encode_batch([(run.records, run.rows) for run in batch.runs], batch.size, self._compression)

    def _settle(self, partitions: list[PartitionQueue], topics: list[tuple[str, list[tuple[int, ...]]]]) -> None:
        """Report the outcomes in a response; those of stored batches first, because a failure may stop the producer."""
        outcomes = {(name, answer[0]): (answer[1], answer[3]) for name, answers in topics for answer in answers}
        failures = []
        for partition in partitions:
            code, log_append_ms = outcomes.get((partition.topic, partition.number), (KafkaError.REQUEST_TIMED_OUT, -1))
            if code in _STORED:
                partition.acknowledge(log_append_ms)
            else:
                failures.append((partition, code))
        for partition, code in failures:
            if code in _FATAL:
                self._on_fatal(f"{partition.topic}[{partition.number}]: {describe_code(code)}")
            elif code in _TEMPORARY:
                partition.leader = None
            elif code == KafkaError.UNKNOWN_PRODUCER_ID and self._identities.transactional_id is None:
                # Older brokers forget a producer when retention has deleted its records. The batch was not stored.
                partition.restart_sequence(self._identities)
                partition.leader = None
            else:
                partition.fail_batch(_describe_rejection(partition, code), self._identities)

    def _refresh_when_due(self, now: float) -> None:
        """Request metadata. Retries wait for them, so this is also their backoff."""
        if now > self._refreshed_at + 2 * MAX_BACKOFF_SECONDS:
            self._recent_refreshes = 0
        due = self._refreshed_at + backoff_seconds(self._recent_refreshes) if self._recent_refreshes else now
        if due > now:
            self._dispatch_at(due)
        else:
            self._is_refreshing = True
            self._recent_refreshes += 1
            self._start(self._refresh())

    async def _refresh(self) -> None:
        if self._refreshed_at == float("-inf"):
            await asyncio.to_thread(compile_writing_kernels)
        # Only records that were published before the request can be rejected because of its response.
        earlier = {name: len(topic.unrouted) for name, topic in self._topics.items()}
        try:
            response = await self._brokers.any().request(MetadataRequest(list(earlier)))
        except NoResponseError:
            return
        finally:
            self._is_refreshing, self._refreshed_at = False, self._loop.time()
        self._brokers.update(response.brokers)
        for code, name, *_, partitions in response.topics:
            if name in earlier:
                leaders = {} if code else {number: leader for _, number, leader, *_ in partitions}
                self._update_topic(self._topics[name], code, leaders, earlier[name])

    def _update_topic(self, topic: _Topic, code: int, leaders: dict[int, int], earlier_chunks: int) -> None:
        if leaders:
            topic.count = max(leaders) + 1
            topic.partitions += [PartitionQueue(topic.name, n) for n in range(len(topic.partitions), topic.count)]
        for partition in topic.partitions:
            partition.leader = self._brokers.leader(leaders.get(partition.number, -1))
        while leaders and topic.unrouted:
            chunk, records, rows = topic.unrouted.popleft()
            earlier_chunks -= 1
            if not chunk.open or self._route(topic, chunk, records, rows):
                continue
            if earlier_chunks < 0:
                topic.unrouted.appendleft((chunk, records, rows))
                break
            self._reject_unknown_partitions(topic, chunk, records, rows)
        self._fail_missing(topic, code, [p for p in topic.partitions if p.number not in leaders])

    def _reject_unknown_partitions(
        self, topic: _Topic, chunk: DeliveryChunk, records: OutgoingRecords, rows: I64
    ) -> None:
        numbers = choose_partitions(records, rows, topic.count, 0)
        is_unknown = (numbers < 0) | (numbers >= topic.count)
        chunk.fail(int(np.count_nonzero(is_unknown)), f"the topic has no partition {numbers[is_unknown][0]}")
        if not is_unknown.all():
            self._route(topic, chunk, records, rows[~is_unknown])

    def _fail_missing(self, topic: _Topic, code: int, missing: list[PartitionQueue]) -> None:
        """Fail the records of a topic or of partitions that the metadata deny, or have lacked for too long."""
        code = code or (KafkaError.UNKNOWN_TOPIC_OR_PART if missing else 0)
        if code != KafkaError.UNKNOWN_TOPIC_OR_PART:
            topic.missing_since = None
            if not code or code in _TEMPORARY:
                return
        elif topic.missing_since is None:
            topic.missing_since = self._loop.time()
        if topic.missing_since is not None and self._loop.time() < topic.missing_since + MISSING_SECONDS:
            return
        for partition in missing:
            if not partition.is_sending:
                partition.fail_all(describe_code(code), self._identities)
        while topic.unrouted and len(missing) == len(topic.partitions):
            chunk, _, rows = topic.unrouted.popleft()
            chunk.fail(len(rows), describe_code(code))


def _describe_rejection(partition: PartitionQueue, code: int) -> str:
    assert partition.batch is not None
    # The broker's response does not say why a record is invalid. Ticks are the usual records without a key.
    if code == KafkaError.INVALID_RECORD and any(
        (run.records.keys.length[run.rows] < 0).any() for run in partition.batch.runs
    ):
        return (
            f"{describe_code(code)}: a compacted topic rejects records without a key, such as ticks. Compaction also "
            f"deletes events, so set cleanup.policy=delete on {partition.topic}"
        )
    return describe_code(code)
