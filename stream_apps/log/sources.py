"""Read ranges of offsets again: from a topic, outside of any consumer group, or from the files of ``fluvial archive``.

Rebuilds, audits and erasures use these sources. A range is a first offset and an exclusive end, and ranges are given by partition
number.
"""

import asyncio
from collections.abc import AsyncIterator, Mapping
from typing import Protocol

from fluvial.base.archive.locations import storage_at
from fluvial.base.archive.reader import (
    Place,
    archived_bounds,
    archived_files,
    archived_gaps,
    archived_partitions,
    open_file,
    read_archive,
)
from fluvial.base.transport.admin import KafkaAdmin, partitions_of
from fluvial.base.transport.fetch import FetchedBatch, batch_of
from fluvial.base.transport.reading import open_log_reader, read_batches
from fluvial.settings import KafkaSettings
from fluvial.stream_apps.log.bounds import Log

FETCH_BYTES = 2 << 20


class LogSource(Protocol):
    """A log of which offset ranges can be read repeatedly. ``name`` identifies it."""

    name: str

    async def __aenter__(self) -> "LogSource": ...
    async def __aexit__(self, *_: object) -> None: ...
    def read(self, ranges: Mapping[int, tuple[int, int]]) -> AsyncIterator[FetchedBatch]: ...


class TopicSource:
    """A Kafka topic, of which only committed records are read. An async context manager."""

    def __init__(self, kafka: KafkaSettings, topic: str, *, fetch_bytes: int = FETCH_BYTES) -> None:
        self._kafka = kafka
        self._topic = self.name = topic
        self._reader = open_log_reader(kafka, {topic}, partition_bytes=fetch_bytes)

    async def __aenter__(self) -> "TopicSource":
        await self._reader.__aenter__()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._reader.__aexit__()

    async def read_bounds(self) -> dict[int, tuple[int, int]]:
        """Return the first offset and the end of each partition.

        Raises:
            TransportError: Kafka does not answer.
        """
        admin = await asyncio.to_thread(KafkaAdmin.connect, self._kafka)
        places = partitions_of(await asyncio.to_thread(admin.partition_counts, [self._topic]))
        bounds = await self._reader.bounds(places)
        return {partition: bounds[topic, partition] for topic, partition in places}

    def read(self, ranges: Mapping[int, tuple[int, int]]) -> AsyncIterator[FetchedBatch]:
        """Yield the batches of each partition from a first offset to an end. The last batch may extend beyond that end."""
        return read_batches(self._reader, self._topic, ranges)


def read_bounds(kafka: KafkaSettings, topic: str) -> dict[int, tuple[int, int]]:
    """Connect, and return the first offset and the end of each partition of a topic. Blocking.

    Raises:
        TransportError: Kafka does not answer.
    """

    async def look_up() -> dict[int, tuple[int, int]]:
        async with TopicSource(kafka, topic) as source:
            return await source.read_bounds()

    return asyncio.run(look_up())


class ArchiveSource:
    """A topic in an archive. An async context manager, like `TopicSource`."""

    def __init__(self, directory: Place, topic: str) -> None:
        self._directory = storage_at(directory)
        self._topic = topic
        self.name = f"{topic} in {self._directory}"

    async def __aenter__(self) -> "ArchiveSource":
        return self

    async def __aexit__(self, *_: object) -> None:
        pass

    async def read(self, ranges: Mapping[int, tuple[int, int]]) -> AsyncIterator[FetchedBatch]:
        """Yield the batches of all partitions in turn, each partition's in offset order.

        Raises:
            ArchiveError: a file is damaged, or offsets are missing.
        """
        next_offsets = {partition: begin for partition, (begin, end) in ranges.items() if begin < end}
        files = {
            partition: read_archive(self._directory, self._topic, partition, start=begin, end=ranges[partition][1])
            for partition, begin in next_offsets.items()
        }
        while files:
            for partition in list(files):
                records = await asyncio.to_thread(next, files[partition], None)
                if records is None:
                    del files[partition]
                    continue
                yield batch_of(records, next_offsets[partition])
                next_offsets[partition] = records.next_offset


def archived_ranges(archive: str, topic: str, log: Log) -> dict[int, tuple[int, int]]:
    """Return for each partition the range of archived offsets that lets a reader begin before Kafka's first offset. Blocking.

    A range has no gap, and reaches at least up to the first offset of ``log``. Partitions without such a range are left out, as
    are those whose archive is of an earlier topic with the same name.

    Raises:
        ArchiveError: the archive cannot be read.
    """
    storage = storage_at(archive)
    ranges = {}
    for partition in archived_partitions(storage, topic):
        parquet, footer = open_file(archived_files(storage, topic, partition)[-1], topic, partition)
        parquet.close()
        first, end = archived_bounds(storage, topic, partition)
        first = max([first, *(after for _, after in archived_gaps(storage, topic, partition))])
        is_same_topic = footer.topic_id in ("", log.topic_id) and partition < len(log.first_offsets)
        if is_same_topic and first < log.first_offsets[partition] <= end:
            ranges[partition] = first, end
    return ranges
