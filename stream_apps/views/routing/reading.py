"""Fetches the batches that a `Merge` needs."""

import asyncio
import time
from collections.abc import AsyncGenerator, Callable, Iterable, Sequence

from fluvial.errors import TransportError
from fluvial.formats.columnar.records import I64, RecordColumns, before_offset
from fluvial.settings import KafkaSettings
from fluvial.stream_apps.views.routing.merging import Merge, Merged
from fluvial.transport.fetch import FetchedBatch
from fluvial.transport.reading import POLL_SECONDS, SILENCE_SECONDS, LogReader

# Of all partitions together, before decompression.
FETCH_BYTES = 4 << 20
MIN_PARTITION_BYTES = 32 << 10
# Parsing fewer takes less time than handing them to a thread.
SMALL_FETCH_BYTES = 64 << 10
FETCH_WAIT_MS = 500


class MergeReader:
    """Fills a merge from Kafka, while its ``log`` is open. Methods raise like `LogReader`.

    Attributes:
        parse: returns the arguments of `Merge.add` for a large fetch, in another thread. ``prepare`` then gets the records.
    """

    def __init__(
        self,
        kafka: KafkaSettings,
        topic: str,
        first_offsets: Sequence[int],
        prepare: Callable[[RecordColumns], RecordColumns],
    ) -> None:
        self._topic = topic
        self._prepare = prepare
        self._assigned_count = 0
        self.parse: Callable[[FetchedBatch], tuple[RecordColumns, I64 | None]] = _parse_records
        self.merge = Merge(topic, first_offsets)
        partition_bytes = max(FETCH_BYTES // max(len(first_offsets), 2), MIN_PARTITION_BYTES)
        self.log = LogReader(kafka, {topic}, partition_bytes=partition_bytes, wait_ms=FETCH_WAIT_MS)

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
        """Fetch until records can leave the merge, or all partitions are at their ends."""
        advanced_at = time.monotonic()
        while partitions := self.merge.list_needed_partitions():
            if await self.fetch(partitions, POLL_SECONDS):
                advanced_at = time.monotonic()
            elif time.monotonic() - advanced_at > SILENCE_SECONDS:
                raise TransportError(
                    f"no records of {self._topic}[{partitions[0]}] received for {SILENCE_SECONDS:.0f} s",
                    hint="check Kafka with `fluvial status`, and whether a producer has an open transaction",
                )


def _parse_records(batch: FetchedBatch) -> tuple[RecordColumns, None]:
    return batch.columns(), None


async def read_merged(
    kafka: KafkaSettings, topic: str, first_offsets: Sequence[int], end_offsets: Sequence[int]
) -> AsyncGenerator[Merged, None]:
    """Yield the records between two offsets of each partition in the order of a router, in at least one part.

    Raises:
        TransportError: Kafka does not answer, or has deleted some.
    """
    reader = MergeReader(kafka, topic, first_offsets, lambda batch: before_offset(batch, end_offsets[batch.partition]))
    merge = reader.merge
    merge.set_ends(end_offsets)
    async with reader.log:
        while True:
            await reader.fill()
            merge.set_ends(end_offsets)
            yield merge.take()
            if not merge and not merge.count_unfetched():
                return
