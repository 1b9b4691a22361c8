"""Fetches the batches that a router's `RecordMerge` needs next, in order to merge all partitions by broker time."""

import asyncio
import math
from collections.abc import AsyncGenerator, Callable, Iterable, Sequence

from fluvial.base.formats.columnar.records import I64, RecordColumns, before_offset
from fluvial.base.transport.fetch import FetchedBatch
from fluvial.base.transport.offsets import PartitionId
from fluvial.base.transport.reading import (
    POLL_SECONDS,
    SILENCE_SECONDS,
    UncommittedReader,
    open_log_reader,
    read_batches,
)
from fluvial.errors import TransportError
from fluvial.settings import KafkaSettings
from fluvial.stream_apps.views.routing.merging import Merged, RecordMerge
from fluvial.stream_apps.views.scheduling.open_transactions import OpenTransactions

# The size of one fetch over all partitions together, before decompression.
FETCH_BYTES = 4 << 20
MIN_PARTITION_BYTES = 32 << 10
# Parsing a fetch of up to this size takes less time than handing it to a thread.
SMALL_FETCH_BYTES = 64 << 10
FETCH_WAIT_MS = 500


class MergeReader:
    """Fills a `RecordMerge` from Kafka, while its ``log`` is open. Its methods raise the errors of `LogReader`.

    Attributes:
        parse: returns the arguments of `RecordMerge.add` for a large fetch, in another thread. ``prepare`` then gets the records.
    """

    def __init__(
        self,
        kafka: KafkaSettings,
        topic: str,
        first_offsets: Sequence[int],
        prepare: Callable[[RecordColumns], RecordColumns],
    ) -> None:
        self._kafka = kafka
        self._topic = topic
        self._prepare = prepare
        self._assigned_count = 0
        self.parse: Callable[[FetchedBatch], tuple[RecordColumns, I64 | None]] = _parse_records
        self.merge = RecordMerge(topic, first_offsets)
        partition_bytes = max(FETCH_BYTES // max(len(first_offsets), 2), MIN_PARTITION_BYTES)
        self.log = open_log_reader(kafka, {topic}, partition_bytes=partition_bytes, wait_ms=FETCH_WAIT_MS)

    @property
    def open_transactions(self) -> dict[PartitionId, int]:
        """The first offsets of the open transactions that it has reached."""
        return {(self._topic, partition): offset for partition, offset in self.merge.open_transactions.items()}

    async def fetch(self, partitions: Iterable[int], seconds: float) -> bool:
        """Wait for the next batches of some partitions, and return whether any has come."""
        offsets = self.merge.fetched_offsets
        if len(offsets) > self._assigned_count:
            self._assigned_count = len(offsets)
            self.log.start({(self._topic, partition): offset for partition, offset in enumerate(offsets)})
        self.log.select([(self._topic, partition) for partition in partitions])
        if not (batches := await self.log.fetch(seconds)):
            return False
        # A broker would hold a request for idle partitions, and the next one would wait behind it.
        self.log.select([])
        parsed: Iterable[tuple[RecordColumns, I64 | None]] = map(_parse_records, batches)
        if sum(batch.size_bytes for batch in batches) > SMALL_FETCH_BYTES:
            parsed = await asyncio.to_thread(list, map(self.parse, batches))
        for records, batch_tasks in parsed:
            self.merge.add(self._prepare(records), batch_tasks)
        return True

    async def fill(self) -> None:
        """Fetch until records can leave the merge, or all partitions are at their ends or at open transactions."""
        merge = self.merge
        advanced_at = self._kafka.clients.clock()
        while partitions := merge.list_needed_partitions():
            if merge.open_transactions.keys() >= set(partitions) and not merge.awaits_transaction:
                return
            if await self.fetch(partitions, POLL_SECONDS):
                advanced_at = self._kafka.clients.clock()
            elif not (silent_partitions := await self._note_transactions(partitions)):
                return
            elif self._kafka.clients.clock() - advanced_at > SILENCE_SECONDS:
                raise TransportError(
                    f"no records of {self._topic}[{silent_partitions[0]}] received for {SILENCE_SECONDS:.0f} s",
                    hint="check Kafka with `fluvial status`",
                )

    async def _note_transactions(self, partitions: Sequence[int]) -> list[int]:
        """Tell the merge which of some partitions before their ends are at open transactions, and return the others."""
        offsets = self.merge.fetched_offsets
        bounds = await self.log.bounds((self._topic, partition) for partition in partitions)
        blocked = {partition for (_, partition), (_, stable_end) in bounds.items() if stable_end == offsets[partition]}
        first_records = {
            partition: (offsets[partition], offsets[partition] + 1)
            for partition in blocked - self.merge.open_transactions.keys()
        }
        if first_records:
            async with UncommittedReader(self._kafka, {self._topic}, partition_bytes=MIN_PARTITION_BYTES) as reader:
                async for batch in read_batches(reader, self._topic, first_records):
                    times = batch.columns().timestamp
                    self.merge.note_transaction(batch.partition, int(times.min()) if len(times) else -math.inf)
        return [partition for partition in partitions if partition not in blocked]


def _parse_records(batch: FetchedBatch) -> tuple[RecordColumns, None]:
    return batch.columns(), None


async def read_merged(
    kafka: KafkaSettings, topic: str, first_offsets: Sequence[int], end_offsets: Sequence[int]
) -> AsyncGenerator[Merged]:
    """Yield the records between two offsets of each partition in the order of a router, in at least one part.

    Raises:
        TransportError: Kafka does not answer, or has deleted some of these records.
    """
    reader = MergeReader(kafka, topic, first_offsets, lambda batch: before_offset(batch, end_offsets[batch.partition]))
    merge = reader.merge
    merge.set_ends(end_offsets)
    transactions = OpenTransactions()
    async with reader.log:
        while True:
            await reader.fill()
            transactions.update(reader.open_transactions, kafka.clients.clock())
            merge.set_ends(end_offsets)
            yield merge.take()
            if not merge and not merge.count_unfetched():
                return
