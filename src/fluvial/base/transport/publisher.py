"""The publisher: columns of records into Kafka, each acknowledged by all in-sync replicas or reported as failed.

Each call of `publish` returns a `Delivery`, which can be awaited. Its records go to a `ProducerThread` in "chunks", and a chunk
is "admitted" when the limits on unacknowledged records leave room for it. A chunk is "settled" when each of its records is
acknowledged or has failed. In a command that changes the deployment, publishing first checks that the command still has its
lease.

The module also writes and reads the header of OpenTelemetry traces, which only the first record of a batch has.
"""

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import replace
from types import TracebackType
from typing import Self

import numpy as np

from fluvial.base.diagnostics import failpoints
from fluvial.base.diagnostics.traces import MAX_LINKS, TRACEPARENT, TraceSpan
from fluvial.base.formats.columnar.records import I64, RecordColumns, Spans
from fluvial.base.formats.record_batches import header_values
from fluvial.base.transport.deliveries import Delivery as Delivery
from fluvial.base.transport.deliveries import DeliveryChunk, UnacknowledgedChunks
from fluvial.base.transport.fencing import require_lease
from fluvial.base.transport.gapless import GaplessProducerThread
from fluvial.base.transport.outgoing import (
    HeaderColumns,
    Headers,
    OutgoingRecords,
    Record,
    from_columns,
    from_records,
    group_by_record,
)
from fluvial.base.transport.outgoing import ProducerRecord as ProducerRecord
from fluvial.base.transport.producer import CLOSED, ProducerOptions, ProducerThread
from fluvial.errors import PublishError
from fluvial.settings import KafkaSettings

MAX_IN_FLIGHT_RECORDS = 200_000
MAX_IN_FLIGHT_BYTES = 128 << 20
TIMEOUT_SECONDS = 120.0
LINGER_MS = 20
DRAIN_SECONDS = 10.0
# librdkafka cannot be interrupted everywhere, for example while it resolves a host name.
CLOSE_SECONDS = 5.0
# How often the age of unacknowledged records is checked.
CHECK_SECONDS = 0.25


class Publisher:
    """Publishes columns of records: acks=all, idempotent, partitioned like Java (murmur2), with a limited number in flight.

    Use it as an async context manager; leaving it waits for all records in flight.
    ``broken`` is set when nothing can be published any more (`fatal`). ``max_in_flight`` limits the number of unacknowledged
    records, whose size is limited to 128 MiB. If none of the oldest is acknowledged for ``timeout_seconds``, they have
    failed, and so have the others that are unacknowledged at that moment.
    A record waits at most ``linger_ms`` for others of its partition, and not at all after a pause of that length.

    ``gapless``: after a record has failed, no later one reaches its partition. Everything that is still queued fails as well,
    and the publisher is `fatal`. This is for records whose order matters to their readers.

    Raises:
        PublishError: on leaving, if a record was not acknowledged and its `Delivery` was not awaited.
    """

    def __init__(
        self,
        kafka: KafkaSettings,
        *,
        max_in_flight: int = MAX_IN_FLIGHT_RECORDS,
        gapless: bool = False,
        timeout_seconds: float = TIMEOUT_SECONDS,
        linger_ms: int = LINGER_MS,
    ) -> None:
        self._options = ProducerOptions(kafka, timeout_seconds, linger_ms, self._on_settled, self._on_stopped)
        self._gapless = gapless
        self._max_in_flight = max_in_flight
        self._chunk_records = max(1, max_in_flight // 4)
        self._chunks: set[DeliveryChunk] = set()
        self._fatal: str | None = None
        self._records = 0
        self._bytes = 0
        self._pending: set[Delivery] = set()
        self._failures: list[Delivery] = []
        self._next_check: asyncio.TimerHandle | None = None
        #: Is called with the topic when records that have waited for seconds are acknowledged. Set it before entering.
        self.on_slow_progress: Callable[[str], None] = lambda topic: None
        #: `publish` adds these to each record.
        self.shared_headers: Headers = []

    async def __aenter__(self) -> Self:
        self._loop = asyncio.get_running_loop()
        self._room = asyncio.Event()
        self.broken = asyncio.Event()
        self._admission = asyncio.Lock()
        self._stopped: asyncio.Future[None] = self._loop.create_future()
        self._unacknowledged = UnacknowledgedChunks(self._options.timeout_seconds)
        self._unacknowledged.on_slow_progress = self.on_slow_progress
        self._is_closed = False
        self._producer = self._new_producer()
        self._producer.start()
        return self

    def _new_producer(self) -> ProducerThread:
        return GaplessProducerThread(self._options) if self._gapless else ProducerThread(self._options)

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        try:
            if error is None:
                await self.flush()
            elif self._pending:
                await asyncio.wait([d.future for d in self._pending], timeout=DRAIN_SECONDS)
        finally:
            await self._close()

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
        partition: int | I64 | None = None,
        timestamps: I64 | None = None,
        headers: HeaderColumns | None = None,
    ) -> Delivery:
        """Pass n records to the producer, waiting only for capacity; records of one partition keep their order.

        ``keys`` and ``values`` have n spans each (length −1 is null), and must not change until they are acknowledged.
        ``partition`` is one number or n, where −1 lets the key decide. ``timestamps`` has n epoch milliseconds, where 0 is
        the current time. ``headers`` has n values for each name.

        Raises:
            PublishError: the publisher is `fatal`, so nothing more can be published.
        """
        records = from_columns(keys, values, partition, timestamps, headers)
        if self.shared_headers:
            records = replace(records, shared_headers=self.shared_headers)
        return await self._publish(topic, records)

    async def publish_records(self, topic: str, records: Sequence[ProducerRecord]) -> Delivery:
        """Pass a few single records to the producer; otherwise like `publish`."""
        return await self._publish(topic, from_records(records))

    def publish_at_once(
        self, topic: str, records: Sequence[Record], headers: HeaderColumns | None = None
    ) -> "asyncio.Future[None] | None":
        """Like `publish`, but far cheaper for a few records. Return None instead of waiting for capacity or failing at once.

        The future is that of a `Delivery`. The caller may cancel it or give it an error, which does not stop the records.
        `flush` does not wait for them.
        """
        size = 0
        for key, value in records:
            size += len(key or b"") + len(value or b"")
        if self._gapless or self._fatal is not None or self._is_closed or self._admission.locked():
            return None
        if self._records + len(records) > self._max_in_flight or self._bytes + size > MAX_IN_FLIGHT_BYTES:
            return None
        require_lease()
        delivery = Delivery(topic, len(records), self._loop)
        chunk = self._add_chunk(delivery, len(records), size)
        self._producer.send_few(chunk, records, group_by_record(headers) if headers else ())
        self._watch(chunk)
        return delivery.future

    def forget_topics(self) -> None:
        """Use a new client for later records: librdkafka would refuse a topic that was deleted and created again."""
        self._producer.renew()

    def hurry(self) -> None:
        """Send what was published so far without waiting for further records."""
        if self._pending:
            self._producer.hurry()

    async def flush(self) -> None:
        """Wait until everything published so far is acknowledged.

        Raises:
            PublishError: some of it was not, and its `Delivery` was not awaited.
        """
        if self._pending:
            self._producer.hurry()
            await asyncio.wait([d.future for d in self._pending])
        unreported_failures = [d for d in self._failures if not d.awaited]
        self._failures = []
        for delivery in unreported_failures:
            await delivery

    async def flush_or_abandon(self, within_seconds: float) -> None:
        """Wait for unacknowledged records, but only for this time, then abandon them: for a shutdown that must not wait.

        Abandoned records may or may not be in the log.
        """
        if self._pending:
            await asyncio.wait([d.future for d in self._pending], timeout=within_seconds)
        for delivery in list(self._pending):
            delivery.fail(CLOSED)

    def _begin(self, topic: str, records: int) -> Delivery:
        require_lease()  # it rarely blocks, and then keeps the order of concurrent calls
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
                return self._add_chunk(delivery, records, size)
        except asyncio.CancelledError:
            # These records will never be sent: without this, `flush`, and with it the shutdown, would wait for them indefinitely.
            delivery.fail("publishing was cancelled")
            raise

    def _add_chunk(self, delivery: Delivery, records: int, size: int) -> DeliveryChunk:
        self._records += records
        self._bytes += size
        chunk = DeliveryChunk(delivery, records, size, open=records)
        self._chunks.add(chunk)
        return chunk

    async def _publish(self, topic: str, records: OutgoingRecords) -> Delivery:
        delivery = self._begin(topic, len(records))
        for part in records.split(self._chunk_records):
            self._send(await self._admit(delivery, len(part), part.count_bytes()), part)
        return delivery

    def _send(self, chunk: DeliveryChunk, records: OutgoingRecords) -> None:
        if self._fatal is not None or self._is_closed:
            self._settle(chunk, chunk.records, self._fatal or CLOSED)
            return
        self._producer.send(chunk, records)
        self._watch(chunk)

    def _watch(self, chunk: DeliveryChunk) -> None:
        self._unacknowledged.add(chunk)
        if self._next_check is None:
            self._next_check = self._loop.call_later(CHECK_SECONDS, self._check_timeouts)

    def _check_timeouts(self) -> None:
        self._next_check = None
        if (chunk := self._unacknowledged.overdue()) is not None:
            self._producer.expire(chunk)
        if self._unacknowledged:
            self._next_check = self._loop.call_later(CHECK_SECONDS, self._check_timeouts)

    def _on_settled(self, chunks: Sequence[DeliveryChunk]) -> None:
        failpoints.hit("publisher.before-delivery-report")
        for chunk in chunks:
            self._settle(chunk, chunk.failed, chunk.error)

    def _settle(self, chunk: DeliveryChunk, failed: int, error: str | None) -> None:
        if chunk in self._chunks:
            self._chunks.remove(chunk)
            self._records -= chunk.records
            self._bytes -= chunk.bytes
            chunk.delivery.failed_hashes += chunk.failed_hashes
            chunk.delivery.settle(chunk.records, failed, error)
            self._room.set()

    def _on_stopped(self, why: str) -> None:
        if not self._is_closed:
            self._fatal = why
            self.broken.set()
        self._give_up(why)
        self._stopped.set_result(None)

    def _give_up(self, why: str) -> None:
        """Report the records of all unsettled chunks as failed."""
        if self._next_check is not None:
            self._next_check.cancel()
        for chunk in list(self._chunks):
            self._settle(chunk, chunk.records, why)

    async def _close(self) -> None:
        self._is_closed = True
        self._producer.stop(CLOSED)
        self._give_up(CLOSED)
        for delivery in list(self._pending):
            delivery.abandon(CLOSED)
        await asyncio.wait([self._stopped], timeout=CLOSE_SECONDS)


def add_trace_header(headers: HeaderColumns, records: int, span: TraceSpan | None) -> HeaderColumns:
    """Return the header columns of a number of records, with the ``traceparent`` of a span added to the first record."""
    if span is None or not records:
        return headers
    return {**headers, TRACEPARENT: [span.traceparent.encode(), *[None] * (records - 1)]}


def traceparents(records: RecordColumns) -> list[str]:
    """Return the distinct traceparents in the headers of records, up to `MAX_LINKS`."""
    values = header_values(records, TRACEPARENT)
    if values is None:
        return []
    distinct_values: dict[str, None] = {}
    for row in np.flatnonzero(values.length >= 0).tolist():
        value = values.bytes_at(row)
        if value is not None:
            distinct_values[value.decode("ascii", errors="replace")] = None
            if len(distinct_values) == MAX_LINKS:
                break
    return list(distinct_values)


def open_publisher(
    kafka: KafkaSettings,
    *,
    max_in_flight: int = MAX_IN_FLIGHT_RECORDS,
    gapless: bool = False,
    timeout_seconds: float = TIMEOUT_SECONDS,
    linger_ms: int = LINGER_MS,
) -> Publisher:
    """Return a `Publisher`, or its substitute in the `Clients` of the settings."""
    create = kafka.clients.publisher or Publisher
    return create(
        kafka, max_in_flight=max_in_flight, gapless=gapless, timeout_seconds=timeout_seconds, linger_ms=linger_ms
    )
