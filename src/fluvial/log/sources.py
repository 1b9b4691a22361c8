"""Read ranges of offsets again: from a topic, outside of any consumer group, or from the files of ``fluvial archive``."""

import asyncio
import time
from collections.abc import AsyncIterator, Iterable, Mapping
from dataclasses import dataclass
from types import TracebackType
from typing import Protocol

from confluent_kafka import KafkaException
from confluent_kafka.admin import OffsetSpec

from fluvial.archive.locations import storage_at
from fluvial.archive.reader import Place, archived_bounds, archived_gaps, archived_partitions, first_since, read_archive
from fluvial.columnar.records import RecordColumns
from fluvial.errors import TransportError
from fluvial.log.replays import ReplayError
from fluvial.settings import KafkaSettings
from fluvial.transport.admin import admin_client, partition_counts
from fluvial.transport.offsets import list_offsets
from fluvial.transport.reading import LogReader

POLL_SECONDS = 0.5
SILENCE_SECONDS = 60.0
TIMEOUT_SECONDS = 30.0
FETCH_BYTES = 2 << 20
# Without this, librdkafka logs discarded responses on stderr.
QUIET = {"log_level": 4}


@dataclass(frozen=True, slots=True)
class LogExtent:
    """The available records: first and end offset per partition, and the result of a look-up by timestamp.

    ``since[p]`` is the first (offset, timestamp) at or after the requested time, None if there is none.
    """

    bounds: Mapping[int, tuple[int, int]]
    since: Mapping[int, tuple[int, int] | None]


class LogBatch(Protocol):
    """Consecutive records of one partition, parsed by the thread that processes them."""

    @property
    def partition(self) -> int: ...
    @property
    def first_offset(self) -> int: ...
    @property
    def next_offset(self) -> int: ...
    def columns(self) -> RecordColumns: ...


class LogSource(Protocol):
    """A log of which offset ranges can be read repeatedly. ``name`` identifies it."""

    name: str

    async def __aenter__(self) -> "LogSource": ...
    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None: ...
    async def extent(self, timestamp_ms: int) -> LogExtent: ...
    def read(self, stretches: Mapping[int, tuple[int, int]]) -> AsyncIterator[LogBatch]: ...


class TopicSource:
    """A Kafka topic, of which only committed records are read. An async context manager."""

    def __init__(self, kafka: KafkaSettings, topic: str, *, rate: float = 0, fetch_bytes: int = FETCH_BYTES) -> None:
        """Create a source; with ``rate`` > 0, fetches are small enough for an even rate of records."""
        self._kafka = kafka
        self._topic = self.name = topic
        fetch_bytes = int(min(max(rate * 16, 64 << 10), fetch_bytes)) if rate else fetch_bytes
        self._reader = LogReader(kafka, {topic}, partition_bytes=fetch_bytes)

    async def __aenter__(self) -> "TopicSource":
        await self._reader.__aenter__()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        await self._reader.__aexit__(kind, error, traceback)

    async def bounds(self, partition: int) -> tuple[int, int]:
        """Return the first offset of a partition, and its end.

        Raises:
            TransportError: Kafka does not answer.
        """
        return (await self._reader.bounds([(self._topic, partition)]))[self._topic, partition]

    async def extent(self, timestamp_ms: int) -> LogExtent:
        """Return the bounds of every partition, and the first offsets with this broker timestamp or later.

        Raises:
            TransportError: Kafka does not answer.
        """
        count = (await asyncio.to_thread(partition_counts, self._kafka, {self._topic}))[self._topic]
        # Look up timestamps first: records that arrive meanwhile are then included.
        since = await asyncio.to_thread(_since, self._kafka, self._topic, range(count), max(timestamp_ms, 0))
        bounds = await self._reader.bounds((self._topic, p) for p in range(count))
        return LogExtent({p: at for (_, p), at in bounds.items()}, since)

    async def read(self, stretches: Mapping[int, tuple[int, int]]) -> AsyncIterator[LogBatch]:
        """Yield the batches of all partitions, in offset order per partition; the last one may extend beyond the end.

        Raises:
            TransportError: Kafka does not answer, or retention has deleted records.
        """
        left = {p: end for p, (start, end) in stretches.items() if start < end}
        self._reader.start({(self._topic, p): stretches[p][0] for p in left})
        last_batch = time.monotonic()
        while left:
            found = await self._reader.fetch(POLL_SECONDS)
            if found:
                last_batch = time.monotonic()
            elif time.monotonic() - last_batch > SILENCE_SECONDS:
                raise TransportError(
                    f"no records of {self._topic} received for {SILENCE_SECONDS:.0f} s",
                    hint="check Kafka with `fluvial status`",
                )
            for batch in found:
                if batch.partition not in left:
                    continue  # fetched before its partition was finished
                if batch.next_offset >= left[batch.partition]:
                    del left[batch.partition]
                    self._reader.stop((self._topic, batch.partition))
                yield batch


def log_extent(kafka: KafkaSettings, topic: str) -> LogExtent:
    """Return the bounds and the first record of each partition of a topic. Blocking.

    Raises:
        TransportError: Kafka does not answer.
    """

    async def look_up() -> LogExtent:
        async with TopicSource(kafka, topic) as source:
            return await source.extent(0)

    return asyncio.run(look_up())


def _since(
    kafka: KafkaSettings, topic: str, partitions: Iterable[int], timestamp_ms: int
) -> dict[int, tuple[int, int] | None]:
    admin = admin_client(kafka, QUIET)
    specs = {(topic, p): OffsetSpec.for_timestamp(timestamp_ms) for p in partitions}
    try:
        answers = list_offsets(admin, specs, TIMEOUT_SECONDS)
    except KafkaException as e:
        raise TransportError(
            f"Kafka at {kafka.brokers} does not answer: {e.args[0].str()}", hint="check it with `fluvial status`"
        ) from None
    return {p: None if at.offset < 0 else (at.offset, at.timestamp) for (_, p), at in answers.items()}


@dataclass(frozen=True, slots=True)
class ArchivedBatch:
    """Consecutive archived records of one partition."""

    partition: int
    first_offset: int
    next_offset: int
    records: RecordColumns

    def columns(self) -> RecordColumns:
        """Return the records."""
        return self.records


class ArchiveSource:
    """A topic in an archive. An async context manager, like `TopicSource`."""

    def __init__(self, directory: Place, topic: str) -> None:
        self._directory = storage_at(directory)
        self._topic = topic
        self.name = f"{topic} in {self._directory}"

    async def __aenter__(self) -> "ArchiveSource":
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        pass

    async def extent(self, timestamp_ms: int) -> LogExtent:
        """Return the available offsets of each partition, and the first ones with this broker timestamp or later.

        Raises:
            ReplayError: the archive does not contain the topic.
            ArchiveError: a file is damaged.
        """
        return await asyncio.to_thread(self._extent, timestamp_ms)

    async def read(self, stretches: Mapping[int, tuple[int, int]]) -> AsyncIterator[LogBatch]:
        """Yield the batches of all partitions in turn, each partition's in offset order.

        Raises:
            ArchiveError: a file is damaged, or offsets are missing.
        """
        at = {p: start for p, (start, end) in stretches.items() if start < end}
        files = {
            p: read_archive(self._directory, self._topic, p, start=start, end=stretches[p][1])
            for p, start in at.items()
        }
        while files:
            for p in list(files):
                records = await asyncio.to_thread(next, files[p], None)
                if records is None:
                    del files[p]
                    continue
                first, at[p] = at[p], records.next_offset
                yield ArchivedBatch(p, first, records.next_offset, records)

    def _extent(self, timestamp_ms: int) -> LogExtent:
        partitions = archived_partitions(self._directory, self._topic)
        if not partitions:
            raise ReplayError(
                f"{self._directory} contains no archive of {self._topic}",
                hint=f"`fluvial archive {self._topic} --to {self._directory}` creates one",
            )
        bounds, since = {}, {}
        for p in partitions:
            at = self._directory, self._topic, p
            first, end = archived_bounds(*at)
            since[p] = found = first_since(*at, timestamp_ms)
            # A gap before the range is treated like deleted records. A gap within the range stops reading.
            before = [after for _, after in archived_gaps(*at) if found is not None and after <= found[0]]
            bounds[p] = max([first, *before]), end
        return LogExtent(bounds, since)
