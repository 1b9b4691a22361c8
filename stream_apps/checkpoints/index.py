"""An index in memory of the keys in the checkpoint topic, which is updated by reading only the new records.

Workers use it to confirm their checkpoints, and to find unused files. The topic has chunks, manifests, links, and "entries",
which say that a file is stored in Kafka. The index drops the values of chunks. An "exact" read passes through a whole partition
again.

Kafka removes the tombstones of this topic after a minute, so a reader can miss a deletion. It never misses a key or its newest
value. Where a missed deletion would do harm, use `RecordKeyIndex.read_exactly`.
"""

import asyncio
import threading
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import count
from typing import NamedTuple

from fluvial.base.transport.publisher import ProducerRecord, Publisher
from fluvial.stream_apps.checkpoints.format import require_known_manifest
from fluvial.stream_apps.checkpoints.keys import MANIFEST, parse_entry_key

# Missed deletions would take memory for good, so every so many reads of a partition are exact.
READS_PER_EXACT_READ = 1_000


class StoredRecord(NamedTuple):
    """A record of the checkpoint topic."""

    partition: int
    offset: int
    key: bytes
    value: bytes | None

    @property
    def is_chunk(self) -> bool:
        """Whether the record holds bytes of an array. The keys of such records end with a number."""
        return self.key.rpartition(b"|")[2].isdigit()


# By partition: a first and a last offset (None: the end).
OffsetSpans = Mapping[int, tuple[int, int | None]]
ReadTopic = Callable[[OffsetSpans], Iterator[StoredRecord]]
# The newest record of each key that is not deleted, in the order of their offsets. The values of chunks are empty.
RecordsByKey = dict[bytes, StoredRecord]


@dataclass(slots=True)
class _PartitionIndex:
    records: RecordsByKey = field(default_factory=dict)
    # Each file in Kafka has an entry. Only the search for unused files needs entries, so they are not in ``records``.
    entered_names: set[str] = field(default_factory=set)
    next_offset: int = 0
    reads: int = 0
    # Each worker reads the manifests of all others, so parsing them at each read would grow with the square of the workers.
    known_manifests: RecordsByKey = field(default_factory=dict)

    def add(self, record: StoredRecord) -> None:
        self.next_offset = record.offset + 1
        if (name := parse_entry_key(record.key)) is not None:
            if record.value is None:
                self.entered_names.discard(name)
            else:
                self.entered_names.add(name)
            return
        self.records.pop(record.key, None)
        if record.value is not None:
            self.records[record.key] = record._replace(value=b"") if record.is_chunk else record

    def require_known_formats(self) -> None:
        """Refuse a partition with any checkpoint of a newer release: it is unknown which records and files that needs."""
        manifest_prefix = MANIFEST.encode()
        manifests = {
            key: one for key, one in self.records.items() if key.rpartition(b"|")[2].startswith(manifest_prefix)
        }
        for key, record in manifests.items():
            if record != self.known_manifests.get(key):
                topic, _, remainder = key.decode(errors="replace").partition("|")
                require_known_manifest(record.value or b"", f"{topic}[{remainder.partition('|')[0]}]")
        self.known_manifests = manifests


class RecordKeyIndex:
    """The keys of the checkpoint topic. Reads include all that was acknowledged before the call, or raise `CheckpointError`."""

    def __init__(self, read: ReadTopic) -> None:
        self._read = read
        self._partitions: dict[int, _PartitionIndex] = {}
        # One read at a time: each buffers 50 MB and more, and the others must not occupy threads while they wait.
        self._turn = asyncio.Lock()
        # The thread of a cancelled read goes on.
        self._thread_lock = threading.Lock()
        # By partition: when its last exact read began, as one of `_moments`, and its result.
        self._exact_reads: dict[int, tuple[int, RecordsByKey]] = {}
        self._moments = count()

    def scan(self, spans: OffsetSpans) -> Iterator[StoredRecord]:
        """Yield all records of some partitions, for a recovery. Later reads continue after them. Blocking."""
        indexes = {partition: _PartitionIndex() for partition in spans}
        for record in self._read(dict.fromkeys(spans, (0, None))):
            indexes[record.partition].add(record)
            yield record
        for index in indexes.values():
            index.require_known_formats()
        self._partitions.update(indexes)

    def list_known_records(self) -> list[StoredRecord]:
        """Return the records that the reads so far have shown, without another read. Safe in any thread."""
        return [record for index in self._partitions.copy().values() for record in index.records.copy().values()]

    async def read(self, partitions: Collection[int]) -> dict[int, RecordsByKey]:
        """Return the records of partitions, perhaps with some deleted ones."""
        async with self._turn:
            return await asyncio.to_thread(self._update, partitions, ())

    async def read_with_entries(self, partitions: Collection[int]) -> dict[int, tuple[RecordsByKey, set[str]]]:
        """Return the records of each partition, and the files in Kafka that have an entry as of the same offset."""

        def update() -> dict[int, tuple[RecordsByKey, set[str]]]:
            with self._thread_lock:
                indexes = self._read_news(partitions)
                contents = {number: (one.records.copy(), one.entered_names.copy()) for number, one in indexes.items()}
                self._finish_read(indexes, ())
                return contents

        async with self._turn:
            return await asyncio.to_thread(update)

    async def read_exactly(self, partition: int) -> RecordsByKey:
        """Return the records without any that was deleted before the call. Callers that wait together share a read."""
        asked_at = next(self._moments)
        async with self._turn:
            began_at, records = self._exact_reads.get(partition, (-1, {}))
            if began_at < asked_at:
                began_at = next(self._moments)
                records = (await asyncio.to_thread(self._update, [partition], [partition]))[partition]
                self._exact_reads[partition] = began_at, records
            return records

    def _update(self, partitions: Collection[int], exact_partitions: Collection[int]) -> dict[int, RecordsByKey]:
        """Read the new records, and return all records by partition. Each of ``exact_partitions`` is then read again in full."""
        with self._thread_lock:
            indexes = self._read_news(partitions)
            records = {number: index.records.copy() for number, index in indexes.items()}
            self._finish_read(indexes, exact_partitions)
            for number in exact_partitions:
                # Both passes count: a slow second one can miss a tombstone that the first has read.
                second_pass = indexes[number].records
                records[number] = {key: record for key, record in second_pass.items() if key in records[number]}
            return records

    def _read_news(self, partitions: Collection[int]) -> dict[int, _PartitionIndex]:
        indexes = {number: self._partitions.setdefault(number, _PartitionIndex()) for number in partitions}
        for record in self._read({number: (index.next_offset, None) for number, index in indexes.items()}):
            indexes[record.partition].add(record)
        return indexes

    def _finish_read(self, indexes: Mapping[int, _PartitionIndex], exact_partitions: Collection[int]) -> None:
        for number, index in indexes.items():
            index.reads += 1
            if number in exact_partitions or index.reads % READS_PER_EXACT_READ == 0:
                self._drop_missed_deletions(number, index)
            index.require_known_formats()

    def _drop_missed_deletions(self, partition: int, index: _PartitionIndex) -> None:
        """Read a partition again. Kafka removes a record before its tombstone, so a missed deletion shows now."""
        second_pass = _PartitionIndex()
        for record in self._read({partition: (0, None)}):
            second_pass.add(record)
        index.records = second_pass.records
        index.entered_names = second_pass.entered_names
        index.next_offset = second_pass.next_offset


async def write_keys(
    publisher: Publisher, topic: str, partition: int, keys: Sequence[bytes], value: bytes | None
) -> None:
    """Give keys one value (None deletes them), and wait for the acknowledgement."""
    if keys:
        records = [ProducerRecord(key, value, partition=partition) for key in keys]
        await (await publisher.publish_records(topic, records))
