"""The thread that owns a publisher's confluent-kafka producer: it passes records on, and collects their delivery reports.

The event loop cannot do that: polling also requests OAuth tokens, and waits for the GIL once for each record.

The publisher hands the thread records in "chunks", and the thread counts their outcomes in a `DeliveryChunk`. A chunk is
"settled" when each of its records is acknowledged or has failed.
"""

import asyncio
import contextlib
import logging
import queue
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import islice, repeat, zip_longest
from operator import length_hint
from typing import Any

from confluent_kafka import TIMESTAMP_LOG_APPEND_TIME, KafkaError, KafkaException, Message, Producer

from fluvial.base.transport.connection import librdkafka_producer_config
from fluvial.base.transport.deliveries import DeliveryChunk, hash_record
from fluvial.base.transport.drivers import open_producer
from fluvial.base.transport.outgoing import BY_KEY, NOW, Headers, OutgoingRecords, Record
from fluvial.settings import KafkaSettings

log = logging.getLogger(__name__)

# New records wait at most this long while the thread waits for delivery reports.
POLL_SECONDS = 0.005
# Without records, the producer is still polled for its log and for new tokens.
IDLE_POLL_SECONDS = 0.5
# Not all brokers know a new topic at once, and a broker that has just started may know none.
MISSING_SECONDS = 30.0
# Other threads can get the GIL after this many records.
RECORDS_PER_TURN = 4_096
# The first lookups may be answered on the bootstrap connection, which librdkafka then closes.
START_LOOKUPS = 3
START_LOOKUP_SECONDS = 0.2
CLOSED = "the publisher was closed"

ReportCallback = Callable[[KafkaError | None, Message], None]
# Some records with the headers of each, or with none at all.
_FewRecords = tuple[DeliveryChunk, Sequence[Record], Sequence[Headers]]


class ProducerStoppedError(Exception):
    """Ends the thread; its argument is the reason."""


@dataclass(frozen=True, slots=True)
class ProducerOptions:
    """What a `Publisher` tells its thread. Both callbacks run on the event loop.

    Attributes:
        on_settled: gets chunks whose records all have an outcome.
        on_stopped: gets the reason when the thread has ended. Other chunks will get no outcome.
    """

    kafka: KafkaSettings
    timeout_seconds: float
    linger_ms: int
    on_settled: Callable[[Sequence[DeliveryChunk]], None]
    on_stopped: Callable[[str], None]


class ProducerThread:
    """Writes the records of each partition once and in order, and continues after records that have failed.

    Public methods and those that enqueue jobs are called on the event loop, and the others on the thread. A "job" is a function
    that the thread takes from a queue. `_serve` alternates between running the queued jobs and polling for delivery reports.

    Raises:
        SettingsError: a setting is missing, contradicts another, or names a file that cannot be read.
    """

    _client: Producer

    def __init__(self, options: ProducerOptions) -> None:
        self._options = options
        self._config: dict[str, Any] = librdkafka_producer_config(options.kafka) | {
            "acks": "all",
            "enable.idempotence": True,
            "partitioner": "murmur2_random",
            "linger.ms": options.linger_ms,
            # No limit: the publisher measures the time itself, and calls `expire`.
            "message.timeout.ms": 0,
            "topic.metadata.propagation.max.ms": int(1000 * MISSING_SECONDS),
            # No limits: the publisher waits for capacity, whereas a full queue would refuse records.
            "queue.buffering.max.messages": 0,
            "queue.buffering.max.kbytes": 2**31 - 1,
        }
        self._loop = asyncio.get_running_loop()
        self._thread = threading.Thread(target=self._run, name="fluvial-publisher", daemon=True)
        self._jobs: queue.SimpleQueue[Callable[[], None]] = queue.SimpleQueue()
        self._few: list[_FewRecords] = []
        self._settled_chunks: list[DeliveryChunk] = []
        self._stop_reason: str | None = None
        self._last_sent_at = float("-inf")
        self._is_starting = True
        self._expired_topic = ""
        self._skips_linger = False

    def start(self) -> None:
        """Connect in the background."""
        self._thread.start()

    def send(self, chunk: DeliveryChunk, records: OutgoingRecords) -> None:
        """Queue at least one record. The chunk gets their outcome, and only the thread may change it."""
        self._enqueue_few()
        self._enqueue(partial(self._send, chunk, records))
        self._hurry_after_pause()

    def send_few(self, chunk: DeliveryChunk, records: Sequence[Record], headers: Sequence[Headers]) -> None:
        """Queue a few records as pairs of key and value. All calls in one turn of the event loop become one job of the thread."""
        if not self._few:
            self._loop.call_soon(self._enqueue_few)
        self._few.append((chunk, records, headers))

    def _enqueue_few(self) -> None:
        if self._few:
            self._enqueue(partial(self._send_few, self._few))
            self._few = []
            self._hurry_after_pause()

    def _hurry_after_pause(self) -> None:
        now = time.monotonic()
        if now > self._last_sent_at + self._options.linger_ms / 1000:  # after a pause, no others are likely to follow
            self.hurry()
        self._last_sent_at = now

    def hurry(self) -> None:
        """Send the queued records without waiting for others."""
        self._enqueue(self._skip_linger)

    def expire(self, chunk: DeliveryChunk) -> None:
        """Give up a chunk that has waited too long, and with it all unacknowledged records.

        If librdkafka let only the old ones expire, it would send the others again in a new epoch. A broker that has stored them
        and waits for its replicas would then store them twice.
        """
        self._enqueue(partial(self._start_over, chunk))

    def _start_over(self, chunk: DeliveryChunk) -> None:
        if not chunk.open:
            return
        self._expired_topic = chunk.delivery.topic
        while len(self._client):  # a request that is partly sent can only be purged after its timeout
            self._client.purge()
            self._client.flush(POLL_SECONDS)
            self._poll()
        # Its sequence numbers may be in use, so a broker could take new records for repetitions.
        self._client = open_producer(self._options.kafka, self._config)

    def renew(self) -> None:
        """Continue with a new client, when the queued records are acknowledged."""
        self._enqueue(self._renew)

    def _renew(self) -> None:
        self._skip_linger()
        while len(self._client):
            self._poll()
        self._client = open_producer(self._options.kafka, self._config)
        self._is_starting = True

    def _enqueue(self, job: Callable[[], None]) -> None:
        self._jobs.put(job)

    def stop(self, why: str) -> None:
        """Drop all records and end the thread, for the first reason given. The thread may call this too."""
        self._stop_reason = self._stop_reason or why
        self._jobs.put(self._raise_if_stopped)

    def _run(self) -> None:
        try:
            self._client = open_producer(self._options.kafka, self._config)
            try:
                self._serve()
            finally:
                self._client.purge()
                # Only its report frees the callback of a record.
                with contextlib.suppress(KafkaException):
                    self._client.poll(0)
                del self._client
        except ProducerStoppedError as e:
            why = str(e)
        except KafkaException as e:
            why = self._describe_fatal(e.args[0])
        except Exception as e:
            log.exception("the publisher has failed")
            why = repr(e)
        self._call_on_loop(partial(self._options.on_stopped, why))

    def _serve(self) -> None:
        while True:
            if not len(self._client):
                with contextlib.suppress(queue.Empty):
                    self._jobs.get(timeout=IDLE_POLL_SECONDS)()
            for _ in range(self._jobs.qsize()):
                self._raise_if_stopped()
                self._jobs.get()()
            self._poll()

    def _skip_linger(self) -> None:
        self._skips_linger = True

    def _poll(self, busy_seconds: float = 0) -> None:
        """Wait briefly for delivery reports, and pass the chunks that they complete to the event loop.

        While jobs are queued, it waits only for ``busy_seconds``.
        """
        self._raise_if_stopped()
        if self._skips_linger:
            self._skips_linger = self._client.flush(POLL_SECONDS) > 0
        else:
            self._client.poll(POLL_SECONDS if len(self._client) and self._jobs.empty() else busy_seconds)
        if self._settled_chunks:
            self._report_settled()
        self._raise_if_stopped()

    def _report_settled(self) -> None:
        self._call_on_loop(partial(self._options.on_settled, self._settled_chunks))
        self._settled_chunks = []

    def _raise_if_stopped(self) -> None:
        if self._stop_reason is not None:
            raise ProducerStoppedError(self._stop_reason)

    def _call_on_loop(self, callback: Callable[[], None]) -> None:
        try:
            self._loop.call_soon_threadsafe(callback)
        except RuntimeError:  # the loop was closed without leaving the publisher
            self.stop(CLOSED)

    def _send(self, chunk: DeliveryChunk, records: OutgoingRecords) -> None:
        self._produce_chunk(chunk, records, self._new_callback(chunk, 1))
        if self._is_starting:
            self._speed_up_start(chunk.delivery.topic)

    def _send_few(self, chunks: Sequence[_FewRecords]) -> None:
        self._skips_linger = False
        produce: Callable[..., None] = self._client.produce
        for chunk, records, headers in chunks:
            callback = self._new_callback(chunk, 1)
            for (key, value), own_headers in zip_longest(records, headers):
                try:
                    produce(chunk.delivery.topic, value, key, BY_KEY, callback, None, NOW, own_headers or None)
                except KafkaException as e:
                    chunk.failed_hashes.append(hash_record(key, value))
                    self._fail(chunk, KafkaError(e.args[0].code()), key, BY_KEY)
            self._end_producing(chunk, callback)
        if self._is_starting:
            self._speed_up_start(chunks[0][0].delivery.topic)

    def _end_producing(self, chunk: DeliveryChunk, callback: ReportCallback) -> None:
        """A hook for subclasses, which is called when librdkafka has accepted or refused each record of a chunk."""

    def _produce_chunk(self, chunk: DeliveryChunk, records: OutgoingRecords, callback: ReportCallback) -> None:
        self._produce(chunk, records, repeat(callback))
        self._end_producing(chunk, callback)

    def _speed_up_start(self, topic: str | None) -> None:
        """Request metadata a few times. A connected librdkafka then asks for its producer id at once, not after half a second."""
        self._is_starting = False
        with contextlib.suppress(KafkaException):
            for _ in range(START_LOOKUPS):
                self._client.list_topics(topic, timeout=START_LOOKUP_SECONDS)

    def _new_callback(self, chunk: DeliveryChunk, records: int) -> ReportCallback:
        """Return the callback for delivery reports that each stand for a number of records."""

        def count_report(error: KafkaError | None, message: Message) -> None:
            if error is not None:
                chunk.failed_hashes.append(hash_record(message.key(), message.value()))
                self._fail(chunk, error, message.key(), message.partition())
                return
            chunk.open -= records
            if not chunk.open:
                kind, timestamp = message.timestamp()
                # The response to a repeated batch may lack the time.
                if kind == TIMESTAMP_LOG_APPEND_TIME and timestamp > 0:
                    chunk.delivery.broker_ms = timestamp
                self._settled_chunks.append(chunk)

        return count_report

    def _produce(
        self, chunk: DeliveryChunk, records: OutgoingRecords, callbacks: Iterable[ReportCallback | None]
    ) -> None:
        """Call `produce` for each record, without running Python code in between."""
        self._skips_linger = False
        partitions = [BY_KEY] * len(records) if records.partitions is None else records.partitions.tolist()
        remaining_topics = repeat(chunk.delivery.topic, len(records))
        keys = records.keys.as_iterable()
        arguments: list[Iterable[Any]] = [remaining_topics, records.values.as_iterable(), keys, partitions, callbacks]
        produce: Callable[..., None] = self._client.produce
        if records.timestamps is not None or records.headers is not None or records.shared_headers:
            # Arguments are positional, because keywords cost as much as the headers. The None is for the callback's alias.
            timestamps = repeat(NOW) if records.timestamps is None else records.timestamps.tolist()
            arguments += [repeat(None), timestamps, _list_headers(records)]
        calls = map(produce, *arguments, strict=False)
        while length_hint(remaining_topics):
            self._raise_if_stopped()
            try:
                deque(islice(calls, RECORDS_PER_TURN), maxlen=0)
            except KafkaException as e:  # `calls` continues with the next record
                row = len(records) - length_hint(remaining_topics) - 1
                key = records.keys.bytes_at(row)
                chunk.failed_hashes.append(hash_record(key, records.values.bytes_at(row)))
                self._fail(chunk, KafkaError(e.args[0].code()), key, partitions[row])

    def _fail(self, chunk: DeliveryChunk, error: KafkaError, key: bytes | None, partition: int | None) -> None:
        """Count a record that librdkafka has refused, or reported as failed."""
        chunk.error = chunk.error or self._describe_failure(error, chunk.delivery.topic, key, partition)
        chunk.failed += 1
        chunk.open -= 1
        if not chunk.open:
            self._settled_chunks.append(chunk)

    def _describe_failure(self, error: KafkaError, topic: str, key: bytes | None, partition: int | None) -> str:
        if self._expired_topic and error.code() in (KafkaError._PURGE_QUEUE, KafkaError._PURGE_INFLIGHT):
            return describe_timeout(self._expired_topic, self._options.timeout_seconds)
        if error.code() == KafkaError._MSG_TIMED_OUT:
            return describe_timeout(topic, self._options.timeout_seconds)
        if error.code() == KafkaError._UNKNOWN_PARTITION and partition not in (None, BY_KEY):
            return f"the topic has no partition {partition}"
        # Marks and the events of a table without a key have none.
        if error.code() == KafkaError.INVALID_RECORD and key is None:
            return (
                f"{error.str()}: a compacted topic rejects records without a key. Compaction also "
                f"deletes events, so set cleanup.policy=delete on {topic}"
            )
        return str(error.str())

    def _describe_fatal(self, error: KafkaError) -> str:
        return self._stop_reason or f"{KafkaError(error.code()).str()}: {error.str()}"


def _list_headers(records: OutgoingRecords) -> Iterable[Headers | None]:
    shared = records.shared_headers
    if records.headers is None:
        return repeat(shared or None)
    return [shared + own or None for own in records.headers] if shared or not all(records.headers) else records.headers


def describe_timeout(topic: str, seconds: float) -> str:
    """Return the reason for records that have waited too long."""
    return f"Kafka did not acknowledge records for {topic} within {seconds:.0f} s"
