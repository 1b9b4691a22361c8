"""A producer after whose first failed record no later one reaches that partition.

A `Publisher` with ``gapless=True`` runs this thread, for records whose order matters. A "chunk" is the records that the publisher
hands over together.

A broker accepts a batch only if its sequence number follows that of the producer's previous batch, and with
``enable.gapless.guarantee`` librdkafka stops at a rejected batch. So the acknowledgement of a record also acknowledges the
earlier ones of its partition, and only the last one needs a delivery report. Three cases remain:

- A broker that has no batch of the producer yet accepts any sequence number. So the first record of a partition is sent alone.
- librdkafka continues after records that have expired. So none expires there, and the publisher stops the thread instead.
- librdkafka continues after a record that it refuses itself, such as one that is too large. So the thread stops.

With five records of a partition in flight, librdkafka sends no further batch to it. If others have waited beyond their linger,
its thread then polls the socket without a pause. So large records, of which a request has only a few, wait here instead.
"""

import contextlib
import logging
import random
import time
from collections import Counter, defaultdict, deque
from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from itertools import chain, zip_longest

import numpy as np
from confluent_kafka import KafkaError, KafkaException, Message

from fluvial.base.formats.columnar.columns import read_only, spans_from_strings
from fluvial.base.formats.columnar.records import FEW_STRINGS, I64, LONG_STRING_BYTES, Spans
from fluvial.base.formats.columnar.strings import compact_strings
from fluvial.base.transport.connection import BATCH_BYTES
from fluvial.base.transport.deliveries import DeliveryChunk
from fluvial.base.transport.outgoing import BY_KEY, OutgoingRecords
from fluvial.base.transport.partitioner import NO_KEY, partition_for
from fluvial.base.transport.producer import (
    POLL_SECONDS,
    RECORDS_PER_TURN,
    ProducerOptions,
    ProducerThread,
    ReportCallback,
    describe_timeout,
)

# What is known about a topic expires: it may get more partitions, and brokers forget a producer that is idle for a day.
METADATA_SECONDS = 300.0
REASON_SECONDS = 1.0
# librdkafka's limit for each partition of an idempotent producer.
MAX_RECORDS_IN_FLIGHT = 5

# These errors are only consequences of an earlier error, which has the real reason.
_CONSEQUENCES = frozenset({KafkaError._PURGE_QUEUE, KafkaError._PURGE_INFLIGHT, KafkaError._FATAL})


@dataclass(frozen=True, slots=True)
class _Topic:
    """What the producer knows about a topic, until ``expires_at``.

    Attributes:
        started_partitions: the partitions in which a record has been acknowledged.
        unacknowledged_sizes: the sizes of the large records in flight, by partition.
    """

    partition_count: int
    expires_at: float
    started_partitions: set[int] = field(default_factory=set)
    unacknowledged_sizes: dict[int, deque[int]] = field(default_factory=lambda: defaultdict(deque))


class GaplessProducerThread(ProducerThread):
    """Stops at the first record that fails.

    `ProducerThread` explains the thread and its jobs. Its `_produce` passes records to librdkafka, `_poll` collects their
    delivery reports, and `_new_callback` counts one report for a given number of records.
    """

    def __init__(self, options: ProducerOptions) -> None:
        super().__init__(options)
        self._config |= {"enable.gapless.guarantee": True}
        self._config["logger"].addFilter(_is_for_users)
        self._topics: dict[str, _Topic] = {}

    def expire(self, chunk: DeliveryChunk) -> None:
        """Stop, so that no later record overtakes the chunk."""
        self.stop(describe_timeout(chunk.delivery.topic, self._options.timeout_seconds))

    def _renew(self) -> None:
        super()._renew()
        self._topics.clear()

    def _serve(self) -> None:
        try:
            super()._serve()
        except KafkaException as e:
            if e.args[0].code() == KafkaError._GAPLESS_GUARANTEE:
                self._wait_for_reason()
            raise

    def _wait_for_reason(self) -> None:
        """Wait for the report of the rejected batch, which librdkafka queues only after the fatal error."""
        deadline = time.monotonic() + REASON_SECONDS
        while self._stop_reason is None and len(self._client) and time.monotonic() < deadline:
            with contextlib.suppress(KafkaException):
                self._client.poll(POLL_SECONDS)

    def _send(self, chunk: DeliveryChunk, records: OutgoingRecords) -> None:
        """Send a chunk with few delivery reports. That requires choosing the partitions here, instead of in librdkafka."""
        name = chunk.delivery.topic
        while name not in self._topics or time.monotonic() > self._topics[name].expires_at:
            # A record comes before the lookup, so that librdkafka waits for the topic, or reports why it cannot be written.
            self._send_and_wait(chunk, records.take(np.arange(1)))
            self._look_up(name)
            records = records.take(np.arange(1, len(records)))
            if not len(records):
                return
        topic = self._topics[name]
        partitions = _choose_partitions(records, topic.partition_count)
        records = replace(records, partitions=partitions)
        are_large = chunk.bytes > LONG_STRING_BYTES * chunk.records
        if not are_large and len(records) <= FEW_STRINGS and topic.started_partitions.issuperset(partitions.tolist()):
            self._send_unsorted(chunk, records, partitions.tolist())
            return
        runs = _group_rows(partitions)
        if new_partitions := runs.keys() - topic.started_partitions:
            self._send_and_wait(chunk, records.take(np.array([runs[partition][0] for partition in new_partitions])))
            topic.started_partitions.update(new_partitions)
            runs |= {partition: runs[partition][1:] for partition in new_partitions}
        if are_large:
            for row in _interleave(runs.values()):
                self._send_large(chunk, records.take(np.array([row])), topic.unacknowledged_sizes[partitions.item(row)])
        else:
            self._send_sorted(chunk, records, runs)

    def _send_large(self, chunk: DeliveryChunk, record: OutgoingRecords, unacknowledged_sizes: deque[int]) -> None:
        """Pass one record on as soon as librdkafka can send it, or needs it to fill a batch."""
        while len(unacknowledged_sizes) >= MAX_RECORDS_IN_FLIGHT and sum(unacknowledged_sizes) > BATCH_BYTES:
            self._poll(POLL_SECONDS)
        count_report = self._new_callback(chunk, 1)

        def make_room(error: KafkaError | None, message: Message) -> None:
            unacknowledged_sizes.popleft()
            count_report(error, message)

        unacknowledged_sizes.append(record.count_bytes())
        self._produce(chunk, record, [make_room])

    def _send_sorted(self, chunk: DeliveryChunk, records: OutgoingRecords, runs: dict[int, I64]) -> None:
        """Send the records partition by partition, with a callback for the last of each. ``runs`` has their row numbers."""
        callbacks: list[ReportCallback | None] = []
        for rows in filter(len, runs.values()):
            callbacks += [None] * (len(rows) - 1)
            callbacks.append(self._new_callback(chunk, len(rows)))
        order = np.concatenate(list(runs.values()))
        # In parts, so that their copies are small and stay in the processor's cache.
        for first in range(0, len(order), RECORDS_PER_TURN):
            part = records.take(order[first : first + RECORDS_PER_TURN])
            # Strings that are adjacent in their buffer become bytes without a loop in Python.
            values = compact_strings(part.values) if isinstance(part.values, Spans) else part.values
            part = replace(part, keys=compact_strings(part.keys), values=values)
            self._produce(chunk, part, callbacks[first : first + RECORDS_PER_TURN])

    def _send_unsorted(self, chunk: DeliveryChunk, records: OutgoingRecords, partitions: list[int]) -> None:
        """Send a few records in their given order. Sorting and copying them would take longer than it saves."""
        last_rows = {partition: row for row, partition in enumerate(partitions)}
        callbacks: list[ReportCallback | None] = [None] * len(records)
        for partition, count in Counter(partitions).items():
            callbacks[last_rows[partition]] = self._new_callback(chunk, count)
        self._produce(chunk, records, callbacks)

    def _send_and_wait(self, chunk: DeliveryChunk, records: OutgoingRecords) -> None:
        """Return when some records are acknowledged. No others of their chunk may be in flight."""
        unsent_count = chunk.open - len(records)
        super()._send(chunk, records)
        while chunk.open > unsent_count:
            self._skip_linger()
            self._poll()

    def _look_up(self, name: str) -> None:
        """Note the number of partitions of a topic, if a broker reports it."""
        with contextlib.suppress(KafkaException):
            metadata = self._client.list_topics(name, timeout=self._options.kafka.request_timeout_seconds)
            if partitions := metadata.topics[name].partitions:
                self._topics[name] = _Topic(len(partitions), time.monotonic() + METADATA_SECONDS)

    def _fail(self, chunk: DeliveryChunk, error: KafkaError, key: bytes | None, partition: int | None) -> None:
        if error.code() not in _CONSEQUENCES:
            topic = chunk.delivery.topic
            self.stop(f"a record for {topic} failed: {self._describe_failure(error, topic, key, partition)}")


def _is_for_users(record: logging.LogRecord) -> bool:
    """Drop librdkafka's warning about an option that users cannot change, also from the logs of their own programs."""
    return "enable.gapless.guarantee is experimental" not in record.getMessage()


def _choose_partitions(records: OutgoingRecords, count: int) -> I64:
    """Return the partition of each record; those with neither a key nor a partition share a random one."""
    if records.partitions is not None and BY_KEY not in records.partitions:
        return records.partitions
    partitions = _partition_keys(records.keys, count)
    partitions[partitions == NO_KEY] = random.SystemRandom().randrange(count)
    if records.partitions is None:
        return partitions
    return np.where(records.partitions == BY_KEY, partitions, records.partitions)


def _partition_keys(keys: Spans, count: int) -> I64:
    # Each other combination of writable and read-only arrays would be compiled separately.
    return partition_for(Spans(read_only(keys.buffer), read_only(keys.start), read_only(keys.length)), count)


def _group_rows(partitions: I64) -> dict[int, I64]:
    """Return the row numbers of each partition, in order."""
    # NumPy has a radix sort only for 16 bits, which is several times as fast.
    narrow = partitions.astype(np.int16)
    rows = np.argsort(narrow if (narrow == partitions).all() else partitions, kind="stable")
    starts = np.flatnonzero(np.diff(partitions[rows])) + 1
    return {int(partitions[run[0]]): run for run in np.split(rows, starts)}


def _interleave(runs: Iterable[I64]) -> list[int]:
    """Return the rows of all partitions in turns, so that all have requests in flight."""
    turns = zip_longest(*(rows.tolist() for rows in runs))
    return [row for row in chain.from_iterable(turns) if row is not None]


def compile_partitioner() -> None:
    """Compile the code for publishing, or load it from numba's cache. Blocking."""
    _partition_keys(compact_strings(spans_from_strings(["key"])), 1)
