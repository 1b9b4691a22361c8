"""Ticks: records that set the time of a partition or of a key, so that windows without new events close.

A tick has a null value and an instant in a header (docs/reference/semantics.md). The broker stamps records, and a
worker rejects an event too far ahead of that timestamp. This machine's clock may be behind the log: machines without a
battery start in the past, and clocks are set back. Every event would then be rejected as too far ahead, so the newest
record's timestamp is a lower bound, if the broker's clock confirms it.

The ticker advances the watermark of idle partitions. One per cluster is enough. Several do no harm, since the latest tick
counts. A tick ahead of the actual time would make live events late permanently, so ticks follow the slower one of this
machine's clock and Kafka's. Historic events can be imported into a topic with a ticker if event time advances per key
(sensors): partition ticks do not affect it. If event time advances per partition (posts), historic events are late; import
them into another topic.

The ticks of an import close every window that holds an imported event, and no later window. A keyed tick closes the windows
of a record key where event time advances per key. Where it advances per partition, a partition tick does. After a rekeying, a
window holds events of all partitions and closes when every partition has announced its end: so each partition, even one
without events, gets a tick that is as late as the latest event of the whole import requires. A window of
more than an hour stays open if its tick would be in the future: that would make live events late for every pipeline of the topic.
"""

import asyncio
import logging
import time
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass

import numpy as np
import pyarrow as pa

from fluvial.base.diagnostics import metrics
from fluvial.base.diagnostics.metrics import LabelledCounter, MetricFamily
from fluvial.base.formats.columnar.arrow_columns import spans_from_arrow, spans_to_arrow
from fluvial.base.formats.columnar.columns import spans_from_strings
from fluvial.base.formats.columnar.records import EARLIEST_MS, I64, Spans
from fluvial.base.formats.record_batches import TICK_HEADER
from fluvial.base.transport.admin import KafkaAdmin, partitions_of
from fluvial.base.transport.publisher import Delivery, ProducerRecord, Publisher, open_publisher
from fluvial.errors import PublishError, TransportError
from fluvial.settings import KafkaSettings

log = logging.getLogger(__name__)

TIMEOUT_SECONDS = 10.0
WARN_BEHIND_MS = 60_000
# A timestamp that is further ahead of this machine's clock is compared with that of a new record.
PROBE_AHEAD_MS = 5_000


def keyed_tick(key: bytes, instant: int) -> ProducerRecord:
    """Return the record that announces: no event of this key before ``instant`` (epoch ms) will follow."""
    return ProducerRecord(key, None, ((TICK_HEADER, b"%d" % instant),))


def partition_tick(partition: int, instant: int) -> ProducerRecord:
    """Return the record that announces: no event before ``instant`` (epoch ms) will follow in this partition."""
    return ProducerRecord(None, None, ((TICK_HEADER, b"%d" % instant),), partition)


# Kafka reveals its time only in the timestamp of a record. This tick changes no result: no event is earlier or has an
# empty key.
TIME_PROBE: ProducerRecord = keyed_tick(b"", EARLIEST_MS)


class TopicClock:
    """The timestamp that a topic's next records will get (epoch ms). It is never ahead of the broker's clock.

    If producers set the timestamps, this is the clock of this machine.
    """

    def __init__(
        self,
        wall_ms: Callable[[], int] = lambda: time.time_ns() // 1_000_000,
        steady_ms: Callable[[], int] = lambda: time.monotonic_ns() // 1_000_000,
    ) -> None:
        self._wall_ms = wall_ms
        self._steady_ms = steady_ms
        self._offset_ms: int | None = None

    def set(self, broker_ms: int | None) -> None:
        """Set the clock to the timestamp of a record that has just been acknowledged (`Delivery.broker_ms`)."""
        self._offset_ms = None if broker_ms is None else broker_ms - self._steady_ms()

    def __call__(self) -> int:
        """Return the current time in epoch ms."""
        return self._wall_ms() if self._offset_ms is None else self._offset_ms + self._steady_ms()


async def broker_clock(publisher: Publisher, topic: str) -> TopicClock:
    """Publish a tick that closes no window, and return the clock of the topic's records.

    Raises:
        PublishError: Kafka did not acknowledge the tick.
    """
    clock = TopicClock()
    delivery = await publisher.publish_records(topic, [TIME_PROBE])
    await delivery
    clock.set(delivery.broker_ms)
    return clock


def event_clock(kafka: KafkaSettings, partitions: Mapping[str, int]) -> Callable[[], int]:
    """Return a clock in epoch ms; ``partitions`` has the partition count of each topic. Blocking."""
    newest_ms = read_newest_timestamp(kafka, partitions)
    if newest_ms > kafka.clients.now_ms() + PROBE_AHEAD_MS:
        # Its producer may have set that timestamp. A thread, because the calling one may have an event loop.
        with suppress(PublishError, TransportError), ThreadPoolExecutor(1) as pool:
            newest_ms = pool.submit(asyncio.run, _probe_time(kafka, min(partitions))).result()
    behind_ms = newest_ms - kafka.clients.now_ms()
    if behind_ms > WARN_BEHIND_MS:
        log.warning("clock is behind Kafka's newest record by %d s: synchronise it", behind_ms // 1000)
    return clock_from(newest_ms)


async def _probe_time(kafka: KafkaSettings, topic: str) -> int:
    async with open_publisher(kafka, timeout_seconds=TIMEOUT_SECONDS) as publisher:
        clock = await broker_clock(publisher, topic)
    return clock()


def clock_from(
    least_ms: int, wall_ns: Callable[[], int] = time.time_ns, steady_ns: Callable[[], int] = time.monotonic_ns
) -> Callable[[], int]:
    """Return a clock in epoch ms: the wall clock, or ``least_ms`` plus the time since this call if that is later."""
    least_ns = least_ms * 1_000_000 - steady_ns()
    return lambda: max(wall_ns(), least_ns + steady_ns()) // 1_000_000


def read_newest_timestamp(kafka: KafkaSettings, partitions: Mapping[str, int]) -> int:
    """Return the broker time of the topics' newest record; 0 if they are empty or Kafka does not answer."""
    try:
        timestamps = KafkaAdmin.connect(kafka, TIMEOUT_SECONDS).newest_timestamps(partitions_of(partitions))
        return max([0, *timestamps.values()])
    except TransportError as e:
        log.info("cannot read the time of Kafka's newest records: %s", e)
        return 0


NO_TICK = np.iinfo(np.int64).min


TICKS_PER_BATCH = 10_000
_COMPACT_ROWS = 1 << 18


@dataclass(frozen=True, slots=True)
class CompletionTicks:
    """The times of ticks (epoch ms): one per key, and one per partition (`NO_TICK` if there is nothing to close)."""

    keys: Spans
    key_instant: I64
    partition_instant: I64


async def publish_completion(publisher: Publisher, topic: str, completion: CompletionTicks) -> int:
    """Publish ticks, the keyed ones first. Return how many were acknowledged.

    Raises:
        PublishError: a tick was not acknowledged.
    """
    keyed = len(completion.keys)
    for first in range(0, keyed, TICKS_PER_BATCH):
        rows = range(first, min(first + TICKS_PER_BATCH, keyed))
        ticks = [keyed_tick(completion.keys.bytes_at(i) or b"", int(completion.key_instant[i])) for i in rows]
        await publisher.publish_records(topic, ticks)
    await publisher.flush()
    partitions = np.flatnonzero(completion.partition_instant != NO_TICK).tolist()
    ticks = [partition_tick(p, int(completion.partition_instant[p])) for p in partitions]
    await publisher.publish_records(topic, ticks)
    await publisher.flush()
    return keyed + len(ticks)


class LatestTimes:
    """Collects the latest event time of each key. Memory grows with the number of different keys."""

    def __init__(self) -> None:
        self._parts: list[pa.Table] = []
        self._rows = 0
        self._limit = _COMPACT_ROWS

    def add(self, keys: Spans, times: I64) -> None:
        """Add the keys and times of events."""
        if not len(keys):
            return
        part = _greatest(pa.table({"key": spans_to_arrow(keys, pa.large_binary()), "time": times}))
        self._parts.append(part)
        self._rows += len(part)
        if self._rows > self._limit:
            self._compact()

    def result(self) -> tuple[Spans, I64]:
        """Return the different keys, sorted by their bytes, and the latest time of each."""
        self._compact()
        if not self._parts:
            return spans_from_strings([]), np.zeros(0, np.int64)
        table = self._parts[0].sort_by("key").combine_chunks()
        return spans_from_arrow(table["key"]), np.asarray(table["time"]).astype(np.int64)

    def _compact(self) -> None:
        if len(self._parts) > 1:
            self._parts = [_greatest(pa.concat_tables(self._parts))]
        self._rows = sum(len(p) for p in self._parts)
        self._limit = max(_COMPACT_ROWS, 2 * self._rows)


def _greatest(table: pa.Table) -> pa.Table:
    grouped = table.group_by("key", use_threads=False).aggregate([("time", "max")])
    return pa.table({"key": grouped["key"], "time": grouped["time_max"]})


DELAY_MS = 2_000
# Without an acknowledged tick for this long, a ticker is not ready.
SILENT_SECONDS = 30.0
# If this machine's clock is further ahead of Kafka's, a warning is logged.
CLOCK_DIFFERENCE_MS = 60_000


class Ticker:
    """Publishes ticks of (now − delay) to every partition of some topics. Their time never decreases."""

    def __init__(
        self,
        publisher: Publisher,
        topics: Mapping[str, int],
        *,
        tick_seconds: float,
        now_ms: Callable[[], int],
        delay_ms: int = DELAY_MS,
    ) -> None:
        """``topics`` has the number of partitions of each topic; ``now_ms`` is the wall clock (epoch ms).

        ``delay_ms`` is how long an event may take to reach its partition without being late.
        """
        self._publisher = publisher
        self._topics = dict(topics)
        self._tick_seconds = tick_seconds
        self._now_ms = now_ms
        self._delay_ms = delay_ms
        self._kafka_clock = TopicClock()
        self._requested_time = self._warned = False
        self._last: int | None = None
        self._ticks = LabelledCounter(metrics.TICKS)
        self._last_tick_ms = 0
        self._last_tick_at = time.monotonic()

    def collect(self) -> Iterator[MetricFamily]:
        """Return the metrics."""
        yield self._ticks.family()
        # Before the first tick there is no time: zero would mean 1970.
        yield MetricFamily(metrics.TICK_TIME, {(): self._last_tick_ms / 1000} if self._last_tick_ms else {})

    def not_ready_reason(self) -> str | None:
        """Return why the ticker is not ready, or None."""
        silent = time.monotonic() - self._last_tick_at
        late = silent > SILENT_SECONDS + self._tick_seconds
        return f"Kafka has not acknowledged a tick for {silent:.0f} s" if late else None

    async def run(self, stop: asyncio.Event) -> None:
        """Publish ticks until ``stop`` is set. Each round waits until the previous one is acknowledged or has failed.

        Raises:
            PublishError: the producer has failed permanently.
        """
        while not stop.is_set():
            deliveries = await self._send()
            try:
                for delivery in deliveries:
                    await delivery
                if deliveries:
                    self._requested_time = True
                    self._kafka_clock.set(
                        min((d.broker_ms for d in deliveries if d.broker_ms is not None), default=None)
                    )
                self._count_ticks(len(deliveries))
            except PublishError as e:
                log.warning("ticks were not acknowledged; the next ones replace them: %s", e)
            with suppress(TimeoutError):
                await asyncio.wait_for(stop.wait(), self._tick_seconds)

    def _count_ticks(self, rounds: int) -> None:
        self._last_tick_at = time.monotonic()
        if rounds and self._last is not None:
            self._last_tick_ms = self._last
            for topic, partitions in self._topics.items():
                self._ticks.add(partitions, topic)

    async def _send(self) -> list[Delivery]:
        """Send one round of ticks, or first a request for Kafka's time. Send nothing if the clock has not advanced."""
        if not self._requested_time:
            return [await self._publisher.publish_records(topic, [TIME_PROBE]) for topic in self._topics]
        here, kafka = self._now_ms(), self._kafka_clock()
        if here - kafka > CLOCK_DIFFERENCE_MS and not self._warned:
            self._warned = True
            log.warning(
                "this machine's clock is ahead of Kafka's by %d s; ticks follow Kafka's", (here - kafka) // 1000
            )
        instant = min(here, kafka) - self._delay_ms
        if self._last is not None and instant <= self._last:
            return []
        self._last = instant
        return [
            await self._publisher.publish_records(topic, [partition_tick(p, instant) for p in range(partitions)])
            for topic, partitions in self._topics.items()
        ]
