"""The publisher: columns of records into Kafka, each acknowledged by all in-sync replicas or reported as failed.

A trace travels in a header of the first record of those that are published together.
"""

import asyncio
import contextlib
import logging
import queue
import threading
import time
from collections import deque
from collections.abc import Callable, Generator, Iterable, Sequence
from functools import partial
from itertools import repeat
from types import TracebackType
from typing import Any, NamedTuple

import numpy as np
from confluent_kafka import TIMESTAMP_LOG_APPEND_TIME, KafkaError, KafkaException, Message, Producer

from fluvial import failpoints
from fluvial.errors import PublishError
from fluvial.records import I64, RecordColumns, Spans
from fluvial.settings import KafkaSettings
from fluvial.traces import MAX_LINKS, TRACEPARENT, TraceSpan
from fluvial.transport.connection import librdkafka_producer_config
from fluvial.transport.record_batches import header_value

log = logging.getLogger(__name__)

MAX_IN_FLIGHT_BYTES = 128 << 20
# A dead letter contains a record of its topic's maximum size; by default, librdkafka rejects more than 1 MB for any topic.
# The most that librdkafka counts in addition to key and value.
RECORD_OVERHEAD_BYTES = 64
TIMEOUT_SECONDS = 120.0
LINGER_MS = 20
CHUNK_RECORDS = 5_000
DRAIN_SECONDS = 10.0
POLL_SECONDS = 0.005

DeliveryCallback = Callable[[KafkaError | None, Message], None]


class ProducerRecord(NamedTuple):
    """One record to publish, with headers; ``timestamp`` is in epoch ms, None lets the client set it."""

    key: bytes | None
    value: bytes | None
    headers: tuple[tuple[str, bytes], ...] = ()
    partition: int | None = None
    timestamp: int | None = None


class Delivery:
    """The outcome of one `Publisher.publish`; await it.

    ``broker_ms`` is then the timestamp that the broker has set for one of the records (epoch ms); None if producers set them.

    Raises:
        PublishError: a record was not acknowledged; it may or may not be in the log.
    """

    def __init__(self, topic: str, records: int, loop: asyncio.AbstractEventLoop) -> None:
        self.topic = topic
        self.records = records
        self.future: asyncio.Future[None] = loop.create_future()
        self.awaited = False
        self.failed = 0
        self.broker_ms: int | None = None
        self.first_error: str | None = None
        self._open = records
        if records == 0:
            self.future.set_result(None)

    def __await__(self) -> Generator[Any, None, None]:
        self.awaited = True
        return asyncio.shield(self.future).__await__()

    def abandon(self, why: str) -> None:
        """Report every unfinished record as not acknowledged."""
        self.settle(self._open, self._open, why)

    def fail(self, why: str) -> None:
        """Report the delivery as failed at once, and ignore later reports. The error is only raised if it is awaited."""
        self.awaited = True
        self.abandon(why)
        self.future.exception()

    def settle(self, records: int, failed: int, error: str | None) -> None:
        """Count ``records`` more as settled, ``failed`` of them unacknowledged. Call it only on the event loop."""
        self._open -= records
        self.failed += failed
        self.first_error = self.first_error or error
        if self._open <= 0 and not self.future.done():
            if self.failed:
                self.future.set_exception(
                    PublishError(
                        f"{self.failed} of {self.records} records for {self.topic} were not acknowledged: "
                        f"{self.first_error}",
                        hint="they may or may not be in the log; publish them again if duplicates are recognised",
                    )
                )
            else:
                self.future.set_result(None)


def _describe_failure(error: KafkaError, message: Message) -> str:
    # The broker's response does not say why a record is invalid. Ticks are the usual records without a key.
    if error.code() == KafkaError.INVALID_RECORD and message.key() is None:
        return (
            f"{error.str()}: a compacted topic rejects records without a key, such as ticks. Compaction also deletes "
            f"events, so set cleanup.policy=delete on {message.topic()}"
        )
    return str(error.str())


class DeliveryChunk:
    """Delivery reports of up to `CHUNK_RECORDS` records, counted on the publisher's thread and settled together.

    ``on_failure`` is called when a record fails, before the others have been reported.
    """

    __slots__ = (
        "bytes", "delivery", "error", "failed", "on_failure", "records", "refused", "reports", "settle", "settled",
    )  # fmt: skip

    def __init__(
        self,
        settle: Callable[["DeliveryChunk"], None],
        on_failure: Callable[["DeliveryChunk"], None],
        delivery: Delivery,
        records: int,
        size: int,
    ) -> None:
        self.settle = settle
        self.on_failure = on_failure
        self.delivery = delivery
        self.records = records
        self.bytes = size
        self.reports = 0
        self.refused = 0
        self.failed = 0
        self.error: str | None = None
        self.settled = False

    @property
    def complete(self) -> bool:
        """Whether every record was acknowledged, has failed or was rejected."""
        return self.reports + self.refused >= self.records

    def reported(self, error: KafkaError | None, message: Message) -> None:
        """Count one delivery report; called for every record."""
        if error is not None:
            self.failed += 1
            self.error = self.error or _describe_failure(error, message)
            self.on_failure(self)
        elif not self.reports:
            stamped_by, at = message.timestamp()
            if stamped_by == TIMESTAMP_LOG_APPEND_TIME:
                self.delivery.broker_ms = at
        self.reports += 1
        if self.reports + self.refused == self.records:
            self.settle(self)

    def refuse(self, records: int, error: str) -> None:
        """Count records that the producer rejected; called at most once."""
        self.error = self.error or error
        self.refused = records
        self.on_failure(self)
        if self.complete:
            self.settle(self)


class Publisher:
    """Publishes columns of records: acks=all, idempotent, partitioned like Java (murmur2), with a limited number in flight.

    Use it as an async context manager; leaving it waits for all records in flight. ``broken`` is set when nothing can be
    published any more (`fatal`). ``max_in_flight`` limits the number of unacknowledged records, whose size is limited to
    128 MiB. A record that is not acknowledged within ``timeout_seconds`` has failed. Records wait ``linger_ms`` for
    others of their partition.

    ``gapless``: after a record has failed, no later one reaches the log. Everything that is still queued fails as well, and the
    publisher is `fatal`. This is for records whose order matters to their readers.

    Raises:
        PublishError: on leaving, if a record was not acknowledged and its `Delivery` was not awaited.
    """

    def __init__(
        self,
        kafka: KafkaSettings,
        *,
        max_in_flight: int = 200_000,
        gapless: bool = False,
        timeout_seconds: float = TIMEOUT_SECONDS,
        linger_ms: int = LINGER_MS,
    ) -> None:
        self._gapless = gapless
        self._max_record_bytes = kafka.max_request_bytes - RECORD_OVERHEAD_BYTES
        self._timeout_seconds = timeout_seconds
        self._max_in_flight = max_in_flight
        self._chunk = max(1, min(CHUNK_RECORDS, max_in_flight // 4))
        self._config = {
            **librdkafka_producer_config(kafka),
            "acks": "all",
            "enable.idempotence": True,
            # librdkafka warns that this option is experimental, even if it is false.
            **({"enable.gapless.guarantee": True} if gapless else {}),
            "partitioner": "murmur2_random",
            "linger.ms": linger_ms,
            # In spite of its gapless guarantee, librdkafka sends later records after one has expired. So none expires there
            # (0): `_work` stops the producer instead.
            "message.timeout.ms": 0 if gapless else int(1000 * timeout_seconds),
            # After this time, a broker that hangs or is unreachable is abandoned for its successor; the default is 60 s.
            "socket.timeout.ms": 10_000,
            # Never reached: `publish` waits for capacity first, because a full queue would let later records overtake.
            "queue.buffering.max.messages": 2 * max_in_flight + CHUNK_RECORDS,
            "queue.buffering.max.kbytes": (4 * MAX_IN_FLIGHT_BYTES) >> 10,
            "error_cb": self._on_error,
        }
        self._fatal: str | None = None
        self._records = 0
        self._bytes = 0
        self._pending: set[Delivery] = set()
        self._failures: list[Delivery] = []

    async def __aenter__(self) -> "Publisher":
        self._loop = asyncio.get_running_loop()
        self._room = asyncio.Event()
        self.broken = asyncio.Event()
        self._admission = asyncio.Lock()
        self._producer = Producer(self._config)
        self._jobs: queue.SimpleQueue[Callable[[], None] | None] = queue.SimpleQueue()
        self._unacknowledged = UnacknowledgedChunks(self._timeout_seconds)
        self._thread = threading.Thread(target=self._work, name="fluvial-publisher", daemon=True)
        self._thread.start()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        try:
            if error is None:
                await self.flush()
            elif self._pending:
                await asyncio.wait([d.future for d in self._pending], timeout=DRAIN_SECONDS)
        finally:
            self._jobs.put(None)
            await asyncio.to_thread(self._thread.join, 5)
            for delivery in list(self._pending):
                delivery.abandon("the publisher was closed")

    @property
    def fatal(self) -> str | None:
        """Why nothing can be published any more; None if it can."""
        return self._fatal

    @property
    def in_flight(self) -> int:
        """The number of unacknowledged records."""
        return self._records

    async def publish(
        self,
        topic: str,
        keys: Spans | None,
        values: Spans,
        *,
        partition: int | None = None,
        timestamps: I64 | None = None,
    ) -> Delivery:
        """Pass n records to the producer, waiting only for capacity; records of one partition keep their order.

        ``keys`` and ``values`` have n spans each (length −1 is null), ``timestamps`` n epoch milliseconds (then
        sending takes several times as long).

        Raises:
            PublishError: the publisher is `fatal`, so nothing more can be published.
        """
        n = len(values)
        delivery = self._begin(topic, n)
        for a in range(0, n, self._chunk):
            rows = slice(a, min(a + self._chunk, n))
            chunk_keys = None if keys is None else keys[rows]
            chunk_values = values[rows]
            chunk_timestamps = None if timestamps is None else timestamps[rows]
            size = _size(chunk_values) + (0 if chunk_keys is None else _size(chunk_keys))
            chunk = await self._admit(delivery, len(chunk_values), size)
            self._submit(self._send, chunk, topic, chunk_keys, chunk_values, partition, chunk_timestamps)
        return delivery

    async def publish_records(self, topic: str, records: Sequence[ProducerRecord]) -> Delivery:
        """Pass a few records with headers to the producer; otherwise like `publish`."""
        delivery = self._begin(topic, len(records))
        for a in range(0, len(records), self._chunk):
            part = records[a : a + self._chunk]
            size = sum(len(r.key or b"") + len(r.value or b"") for r in part)
            chunk = await self._admit(delivery, len(part), size)
            self._submit(self._send_records, chunk, topic, part)
        return delivery

    async def flush(self) -> None:
        """Wait until everything published so far is acknowledged.

        Raises:
            PublishError: some of it was not, and its `Delivery` was not awaited.
        """
        if self._pending:
            await asyncio.wait([d.future for d in self._pending])
        unseen, self._failures = [d for d in self._failures if not d.awaited], []
        for delivery in unseen:
            await delivery

    async def flush_or_abandon(self, within_seconds: float) -> None:
        """Wait for unacknowledged records, but only for this time, then abandon them: for a shutdown that must not wait.

        Abandoned records may or may not be in the log.
        """
        if self._pending:
            await asyncio.wait([d.future for d in self._pending], timeout=within_seconds)
        for delivery in list(self._pending):
            delivery.fail("the publisher was closed")

    def _begin(self, topic: str, records: int) -> Delivery:
        if self._fatal is not None:
            raise PublishError(
                f"cannot publish to {topic} any more: {self._fatal}",
                hint="restart; unacknowledged records may or may not be in the log",
            )
        delivery = Delivery(topic, records, self._loop)
        if records:
            self._pending.add(delivery)
            delivery.future.add_done_callback(lambda _: self._settled(delivery))
        return delivery

    def _settled(self, delivery: Delivery) -> None:
        self._pending.discard(delivery)
        if not delivery.future.cancelled() and delivery.future.exception() is not None and not delivery.awaited:
            self._failures.append(delivery)  # awaited ones are not kept: a long outage has millions

    async def _admit(self, delivery: Delivery, records: int, size: int) -> DeliveryChunk:
        try:
            async with self._admission:
                while self._records and (
                    self._records + records > self._max_in_flight or self._bytes + size > MAX_IN_FLIGHT_BYTES
                ):
                    self._room.clear()
                    await self._room.wait()
                self._records += records
                self._bytes += size
        except asyncio.CancelledError:
            # These records will never be sent: without this, `flush`, and with it the shutdown, would wait for them indefinitely.
            delivery.fail("publishing was cancelled")
            raise
        return DeliveryChunk(self._settle_soon, self._on_failure, delivery, records, size)

    def _submit(self, send: Any, chunk: DeliveryChunk, *args: Any) -> None:
        self._jobs.put(partial(self._guarded, send, chunk, *args))

    def _guarded(self, send: Any, chunk: DeliveryChunk, *args: Any) -> None:
        if self._fatal is not None:
            chunk.refuse(chunk.records, self._fatal)
            return
        self._unacknowledged.add(chunk)
        try:
            refused = send(chunk.reported, *args)
        except BaseException as e:  # noqa: BLE001 — the delivery must report any error
            chunk.refuse(chunk.records, repr(e))
        else:
            if refused:
                chunk.refuse(len(refused), str(refused[0]))

    def _send(
        self,
        callback: DeliveryCallback,
        topic: str,
        keys: Spans | None,
        values: Spans,
        partition: int | None,
        timestamps: I64 | None,
    ) -> list[Any]:
        texts = values.tolist()
        names = [None] * len(texts) if keys is None else keys.tolist()
        if timestamps is not None:
            rows = zip(names, texts, timestamps.tolist(), strict=True)
            return self._send_records(callback, topic, (ProducerRecord(k, v, (), partition, t) for k, v, t in rows))
        if self._gapless and (largest := _largest(keys, values)) > self._max_record_bytes:
            # librdkafka would drop only this record, and send the later ones.
            return [f"a record of {largest} bytes is too large"] * len(texts)
        # No Python code runs per record. `produce_batch` takes almost twice as long, because it needs a dict for each.
        at = -1 if partition is None else partition
        calls = map(self._producer.produce, repeat(topic), texts, names, repeat(at), repeat(callback))
        refused: list[Any] = []
        while True:
            try:
                deque(calls, maxlen=0)
            except KafkaException as e:  # `calls` continues with the next record
                refused.append(KafkaError(e.args[0].code()))
            else:
                return refused

    def _send_records(self, callback: DeliveryCallback, topic: str, records: Iterable[ProducerRecord]) -> list[Any]:
        refused: list[Any] = []
        for r in records:
            if refused and self._gapless:
                refused.append(refused[0])
                continue
            try:
                self._producer.produce(
                    topic,
                    value=r.value,
                    key=r.key,
                    partition=-1 if r.partition is None else r.partition,
                    timestamp=r.timestamp or 0,
                    headers=list(r.headers),
                    on_delivery=callback,
                )
            except (KafkaException, BufferError, ValueError, TypeError) as e:
                refused.append(e)
        return refused

    def _settle_soon(self, chunk: DeliveryChunk) -> None:
        # After the event loop has been closed, the delivery is no longer awaited.
        with contextlib.suppress(RuntimeError):
            self._loop.call_soon_threadsafe(self._settle, chunk)

    def _settle(self, chunk: DeliveryChunk) -> None:
        if chunk.settled:
            return
        failpoints.hit("publisher.before-delivery-report")
        chunk.settled = True
        self._records -= chunk.records
        self._bytes -= chunk.bytes
        chunk.delivery.settle(chunk.records, min(chunk.failed + chunk.refused, chunk.records), chunk.error)
        self._room.set()

    def _work(self) -> None:
        # One thread sends and polls, because a second one that polls would constantly compete for the GIL.
        purged = False
        while True:
            try:
                job = self._jobs.get_nowait() if len(self._producer) else self._jobs.get()
            except queue.Empty:
                self._producer.poll(POLL_SECONDS)
            else:
                if job is None:
                    break
                job()
                self._producer.poll(0)
            overdue = self._unacknowledged.overdue()
            if overdue is not None and self._gapless:
                topic, limit = overdue.delivery.topic, self._timeout_seconds
                self._stop(f"Kafka did not acknowledge records for {topic} within {limit:.0f} s")
            if self._fatal is not None and not purged:
                # In each partition, this drops the end of the queue: records on their way to the broker precede it.
                self._unacknowledged.fail(self._fatal)
                self._producer.purge()
                purged = True
        self._producer.purge()
        self._producer.poll(0)

    def _on_failure(self, chunk: DeliveryChunk) -> None:
        if self._gapless and self._fatal is None:
            self._stop(f"a record for {chunk.delivery.topic} failed: {chunk.error}")

    def _on_error(self, error: KafkaError) -> None:
        if error.fatal():
            self._stop(error.str())

    def _stop(self, why: str) -> None:
        """Accept no more records, for the first reason given."""
        if self._fatal is None:
            self._fatal = why
            with contextlib.suppress(RuntimeError):  # the loop is closed already
                self._loop.call_soon_threadsafe(self.broken.set)


def _size(spans: Spans) -> int:
    return int(np.maximum(spans.length, 0).sum())


def _largest(keys: Spans | None, values: Spans) -> int:
    """Return the bytes of the largest record, key and value together."""
    sizes = values.length.clip(0) if keys is None else values.length.clip(0) + keys.length.clip(0)
    return int(sizes.max(initial=0))


class UnacknowledgedChunks:
    """Chunks that wait for their acknowledgement, the oldest first. Not thread-safe.

    Time in which the process itself was suspended does not count, because nothing could be acknowledged then.
    """

    # A longer interval between two checks counts as a suspension.
    STEP_SECONDS = 1.0

    def __init__(self, timeout_seconds: float, clock: Callable[[], float] = time.monotonic) -> None:
        self._timeout_seconds = timeout_seconds
        self._clock = clock
        self._chunks: deque[tuple[float, DeliveryChunk]] = deque()
        self._looked = clock()
        self._now = 0.0

    def add(self, chunk: DeliveryChunk) -> None:
        """Add a chunk that is being sent."""
        self._chunks.append((self._now, chunk))

    def overdue(self) -> DeliveryChunk | None:
        """Return the oldest chunk if it has waited longer than the timeout."""
        looked = self._clock()
        self._now += min(looked - self._looked, self.STEP_SECONDS)
        self._looked = looked
        while self._chunks and self._chunks[0][1].complete:
            self._chunks.popleft()
        if self._chunks and self._now - self._chunks[0][0] > self._timeout_seconds:
            return self._chunks[0][1]
        return None

    def fail(self, why: str) -> None:
        """Set the reason for chunks that are about to be reported as failed."""
        for _, chunk in self._chunks:
            chunk.error = chunk.error or why


async def publish_traced(
    publisher: Publisher, topic: str, keys: Spans, values: Spans, span: TraceSpan | None
) -> list[Delivery]:
    """Publish columns of records in order; with a span, the first record has its header.

    Raises:
        PublishError: see `Publisher.publish`.
    """
    if span is None or not len(values):
        return [await publisher.publish(topic, keys, values)]
    first = ProducerRecord(keys.bytes_at(0), values.bytes_at(0), ((TRACEPARENT, span.traceparent.encode()),))
    first_delivery = await publisher.publish_records(topic, [first])
    rest = np.arange(1, len(values))
    return (
        [first_delivery, await publisher.publish(topic, keys.take(rest), values.take(rest))]
        if len(rest)
        else [first_delivery]
    )


def traceparents(records: RecordColumns) -> list[str]:
    """Return the distinct traceparents in the headers of records, up to `MAX_LINKS`."""
    if not len(records):
        return []
    # A record without headers has the count 0 there, in one byte.
    rows = np.flatnonzero(records.value.buffer[records.header_start] != 0)
    found: dict[str, None] = {}
    for row in rows.tolist():
        value = header_value(records, row, TRACEPARENT)
        if value is not None:
            found[value.decode("ascii", errors="replace")] = None
            if len(found) == MAX_LINKS:
                break
    return list(found)
