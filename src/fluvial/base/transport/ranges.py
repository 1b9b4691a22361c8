"""Read ranges of offsets record by record, in the calling thread and without joining a group. For batches, see `reading`."""

from collections.abc import Iterator, Mapping
from contextlib import closing, suppress
from dataclasses import dataclass, field
from typing import Any

from confluent_kafka import KafkaError, KafkaException, TopicPartition

from fluvial.base.transport.admin import KafkaRequestError
from fluvial.base.transport.client_pool import CLIENT_POOL, Lease
from fluvial.base.transport.connection import librdkafka_config
from fluvial.base.transport.drivers import open_consumer
from fluvial.base.transport.messages import PlainRecord
from fluvial.base.transport.offsets import PartitionId
from fluvial.errors import TransportError
from fluvial.settings import KafkaSettings

RECORDS_PER_POLL = 100
POLL_SECONDS = 0.005
# If a poll takes longer, the process could not run. That says nothing about Kafka.
MAX_POLL_SECONDS = 1.0
# Left to itself, a connected consumer looks up the leaders of a newly assigned topic after up to this time.
LEADER_LOOKUP_SECONDS = 1.0
SMALL_FETCHES = {"queued.min.messages": 1, "max.partition.fetch.bytes": 64 << 10, "log_level": 2}
# The size of the queue also limits a whole response. Small records take several times their size in librdkafka.
LARGE_FETCHES = {
    "queued.max.messages.kbytes": 8 << 10,
    "queued.min.messages": 10_000,
    "max.partition.fetch.bytes": 8 << 20,
}
_CONSUMER_OPTIONS = {
    "enable.auto.commit": False,
    "auto.offset.reset": "earliest",
    "isolation.level": "read_committed",
    "check.crcs": True,
    # The end of a partition is a separate event, because transaction markers use offsets without a record.
    "enable.partition.eof": True,
    # The broker reports the end by an empty response, after waiting for this time.
    "fetch.wait.max.ms": 1,
    # By default, a full queue stops fetching for a second.
    "fetch.queue.backoff.ms": 10,
}

# By partition: the first offset, and the one after the last (None: the current end).
OffsetRanges = Mapping[int, tuple[int, int | None]]


@dataclass(frozen=True, slots=True)
class ReadOptions:
    """The options of a `RecordReader`.

    Attributes:
        group: the consumer group. It is never joined, but the user needs the permission to describe it.
        fetches: librdkafka's options for the size of fetches, such as `SMALL_FETCHES` or `LARGE_FETCHES`.
        silence_seconds: a read fails if no record arrives for this long.
    """

    group: str = "fluvial-reader"
    fetches: Mapping[str, int] = field(default_factory=dict)
    silence_seconds: float = 30.0


def read_range(
    kafka: KafkaSettings, topic: str, ranges: OffsetRanges, options: ReadOptions | None = None
) -> Iterator[tuple[int, PlainRecord]]:
    """Connect, yield the committed records in some ranges of offsets with their partitions, and disconnect."""
    with closing(RecordReader(kafka, options or ReadOptions())) as reader:
        yield from reader.read_range(topic, ranges)


class RecordReader:
    """Reads committed records. It connects on first use. Reads raise `TransportError` if Kafka is silent or denies access."""

    def __init__(self, kafka: KafkaSettings, options: ReadOptions) -> None:
        self._kafka = kafka
        self._options = options
        self._lease: Lease | None = None
        self._is_assigned = False

    def read_range(self, topic: str, ranges: OffsetRanges) -> Iterator[tuple[int, PlainRecord]]:
        """Yield records with their partitions, in offset order per partition.

        A partition is read from its oldest record if the first offset is outside its log.
        """
        unfinished = {(topic, at): begin for at, (begin, end) in ranges.items() if end is None or begin < end}
        for (_, partition), record in self._consume(unfinished):
            _, end = ranges[partition]
            if end is None or record.offset < end:
                yield partition, record
            if end is not None and record.offset + 1 >= end:
                del unfinished[topic, partition]

    def read_first(self, offsets: Mapping[PartitionId, int]) -> Iterator[tuple[PartitionId, PlainRecord]]:
        """Yield the first record at or after an offset, of each partition that has one."""
        unfinished = dict(offsets)
        for place, record in self._consume(unfinished):
            del unfinished[place]
            yield place, record

    def close(self) -> None:
        """Return the consumer to the pool of clients. After a failed or abandoned read, close it instead."""
        if self._lease is None:
            return
        if self._is_assigned:
            self._lease.client.close()
        else:
            self._lease.release()
        self._lease = None

    def _consume(self, unfinished: dict[PartitionId, int]) -> Iterator[tuple[PartitionId, PlainRecord]]:
        """Yield the records of each partition from its offset, until it ends or the caller removes it from the dict."""
        if not unfinished:
            return
        topics = sorted({topic for topic, _ in unfinished})
        action = f"read {', '.join(topics)}"
        consumer = self._connect(topics)
        self._is_assigned = True
        consumer.assign([TopicPartition(*place, offset) for place, offset in unfinished.items()])
        silent_seconds = 0.0
        while unfinished:
            polled_at = self._kafka.clients.clock()
            # With a time limit, the call would wait for a full list.
            messages = consumer.consume(RECORDS_PER_POLL, timeout=0) or consumer.consume(1, timeout=POLL_SECONDS)
            silent_seconds += min(self._kafka.clients.clock() - polled_at, MAX_POLL_SECONDS)
            for message in messages:
                place = message.topic(), message.partition()
                if (error := message.error()) is None:
                    if place in unfinished:
                        yield place, _as_record(message)
                        silent_seconds = 0.0
                elif error.code() == KafkaError._PARTITION_EOF:
                    unfinished.pop(place, None)
                elif error.fatal() or not error.retriable():
                    raise KafkaRequestError(action, error)
            if unfinished and silent_seconds > self._options.silence_seconds:
                raise TransportError(
                    f"cannot {action}: no answer for {self._options.silence_seconds:.0f} s",
                    hint="check Kafka with `fluvial status`",
                )
        consumer.unassign()
        self._is_assigned = False

    def _connect(self, topics: list[str]) -> Any:
        if self._lease is None:
            config = {**librdkafka_config(self._kafka), **_CONSUMER_OPTIONS, **self._options.fetches}
            config["group.id"] = self._kafka.id(self._options.group)
            key = self._kafka.clients, frozenset(config.items())
            self._lease = CLIENT_POOL.lease(key, lambda: open_consumer(self._kafka, config))
            if not self._lease.is_reused:
                return self._lease.client
        with suppress(KafkaException):  # it only saves time
            for topic in topics:
                self._lease.client.list_topics(topic, timeout=LEADER_LOOKUP_SECONDS)
        return self._lease.client


def _as_record(message: Any) -> PlainRecord:
    _, timestamp = message.timestamp()
    return PlainRecord(message.offset(), timestamp, message.key(), message.value(), message.headers() or ())
