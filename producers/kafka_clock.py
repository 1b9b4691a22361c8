"""The clock with which Kafka stamps records, so that a producer can refuse the events that a worker would refuse.

A worker rejects an event that is too far ahead of its record's timestamp. This machine's clock may be behind the log: machines
without a battery start in the past, and clocks are set back. Every event would then seem to be too far ahead, so the newest
record's timestamp is a lower bound, if the broker's clock confirms it.
"""

import asyncio
import logging
import time
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

from fluvial.base.formats.columnar.records import EARLIEST_MS
from fluvial.base.formats.record_batches import TICK_HEADER
from fluvial.base.transport.admin import KafkaAdmin, partitions_of
from fluvial.base.transport.publisher import ProducerRecord, Publisher, open_publisher
from fluvial.errors import PublishError, TransportError
from fluvial.settings import KafkaSettings

log = logging.getLogger(__name__)

TIMEOUT_SECONDS = 10.0
WARN_BEHIND_MS = 60_000
# A timestamp that is further ahead of this machine's clock is compared with that of a new record.
PROBE_AHEAD_MS = 5_000
# Kafka reveals its time only in the timestamp of a record. All readers skip one with this header and without a value.
TIME_PROBE = ProducerRecord(b"", None, ((TICK_HEADER, b"%d" % EARLIEST_MS),))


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
    """Publish a `TIME_PROBE`, and return the clock of the topic's records.

    Raises:
        PublishError: Kafka did not acknowledge it.
    """
    clock = TopicClock()
    delivery = await publisher.publish_records(topic, [TIME_PROBE])
    await delivery
    clock.set(delivery.broker_ms)
    return clock


def event_clock(kafka: KafkaSettings, partitions: Mapping[str, int]) -> Callable[[], int]:
    """Return a clock in epoch ms that is not behind the newest record of some topics, if the broker confirms its time.

    ``partitions`` has the partition count of each topic. Blocking.
    """
    newest_ms = read_newest_timestamp(kafka, partitions)
    if newest_ms > kafka.clients.now_ms() + PROBE_AHEAD_MS:
        # A producer may have set that timestamp, so ask the broker. Use a new thread, as this one may run an event loop.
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
