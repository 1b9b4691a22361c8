"""Where lanes get their records: from the newest batches of the partition, or from Kafka if they are further behind."""

from collections import deque
from collections.abc import AsyncGenerator
from contextlib import aclosing
from typing import cast

from faust.types import TP

from fluvial.settings import KafkaSettings
from fluvial.transport.fetch import FetchedBatch
from fluvial.transport.joined_batches import join_batches
from fluvial.transport.reading import LogReader, read_batches

# A lane processes about so much at a time.
MAX_BYTES = 1 << 20
MAX_BATCHES = 512


class RecentBatches:
    """Consecutive batches that a stage has processed."""

    def __init__(self) -> None:
        self._batches = deque[FetchedBatch]()
        self._size_bytes = 0

    def add(self, batch: FetchedBatch, needed_offset: int) -> None:
        """Add the newest batch. Drop those before an offset, and the oldest ones beyond the limits."""
        batches = self._batches
        if batches and batches[-1].next_offset != batch.first_offset:
            self.clear()
        batches.append(batch)
        self._size_bytes += batch.size_bytes
        while len(batches) > 1 and (self._is_full or batches[0].next_offset <= needed_offset):
            self._size_bytes -= batches.popleft().size_bytes

    @property
    def _is_full(self) -> bool:
        return self._size_bytes > MAX_BYTES or len(self._batches) > MAX_BATCHES

    def clear(self) -> None:
        """Drop all."""
        self._batches.clear()
        self._size_bytes = 0

    def join_from(self, offset: int) -> FetchedBatch | None:
        """Return the batch that has an offset, joined with all later ones."""
        batches = [batch for batch in self._batches if batch.next_offset > offset]
        return join_batches(batches) if batches and batches[0].first_offset <= offset else None


async def read_batch(kafka: KafkaSettings, tp: TP, offset: int) -> FetchedBatch:
    """Return the records from an offset on. No connection stays open, because the next read may be minutes away.

    Raises:
        OffsetGoneError: Kafka has deleted them.
        TransportError: it does not answer.
    """
    async with LogReader(kafka, [tp.topic], partition_bytes=MAX_BYTES) as reader:
        batches = read_batches(reader, tp.topic, {tp.partition: (offset, offset + 1)})
        async with aclosing(cast(AsyncGenerator[FetchedBatch], batches)):
            return await anext(batches)
