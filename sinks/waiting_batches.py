"""The sink's queue of batches that it has fetched from Kafka. They wait for their turn, and are then written together.

A fetch has about one row per Cassandra partition, and a request costs several times as much as a row. So the sink reads ahead
while it writes, and then takes everything that has arrived for one Kafka partition. The further Cassandra falls behind, the
fuller its batches get, and the more rows are replaced before they are written.

A write also has a fixed cost, which exceeds that of hundreds of rows. So partitions with few records are written together.
"""

from collections import Counter, defaultdict, deque
from collections.abc import Callable, Sequence

import numpy as np

from fluvial.base.formats.columnar.records import I64, RecordColumns
from fluvial.base.transport.fetch import FetchedBatch
from fluvial.base.transport.joined_batches import can_join
from fluvial.sinks.rows import group_keys

# Limits of everything that waits or is being written. Batches wait as they were fetched, which is about 70 bytes per row.
MAX_RECORDS, MAX_BYTES = 1_000_000, 96 << 20
# Limits of what is written together. It takes about five times its fetched size meanwhile.
TAKEN_RECORDS, TAKEN_BYTES = 220_000, 16 << 20
# Limits of a small write, which takes few milliseconds. It may have several partitions, and needs no thread.
SMALL_RECORDS, SMALL_BYTES = 1_024, 256 << 10
# How long batches may wait although the sink could start another write, if more records are expected.
MAX_WAIT_SECONDS = 30.0
# A topic has a burst while it gets `BURST_RECORDS` within `BURST_SECONDS`. Its batches then wait briefly for a full write.
BURST_RECORDS = 10_000
BURST_SECONDS = 0.5
MAX_BURST_WAIT_SECONDS = 3.0
# A topic that gets no batch for this long has stopped filling. A worker publishes a large result with shorter pauses.
QUIET_SECONDS = 2.0
# So many records are decoded at a time. Their columns and cells take about 1 KB per row.
SLICE_RECORDS = 16_000


class WaitingBatches:
    """Queues batches by topic and partition, and lets the partitions take turns.

    A batch counts against the limits of memory from `add` until `release`, so also while it is written after `take`.
    """

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._waiting_since: dict[tuple[str, int], float] = {}
        self._waiting: dict[str, dict[int, deque[FetchedBatch]]] = {}
        self._batches_of_topic = Counter[str]()
        # By topic: the time and the records of each recent batch.
        self._arrivals = defaultdict[str, deque[tuple[float, int]]](deque)
        self._added_at: dict[str, float] = {}
        self._records = 0
        self._bytes = 0

    def has_room(self, topic: str) -> bool:
        """Return whether a topic may add a batch. A topic without batches always may, so that no backlog blocks other topics."""
        return not self._batches_of_topic[topic] or (self._records < MAX_RECORDS and self._bytes < MAX_BYTES)

    def is_waiting(self, topic: str) -> bool:
        """Return whether a topic has batches that were not taken."""
        return bool(self._waiting.get(topic))

    def can_wait(self, topic: str) -> bool:
        """Return whether there is room and time to collect more for the batches that `take` would return."""
        partition = next(iter(self._waiting.get(topic, ())), None)
        if partition is None:
            return True
        return self.has_room(topic) and self._clock() < self._waiting_since[topic, partition] + MAX_WAIT_SECONDS

    def is_filling_quickly(self, topic: str) -> bool:
        """Return whether a topic has a burst, which will soon add to the batches that `take` would return."""
        if sum(records for _, records in self._list_arrivals(topic)) < BURST_RECORDS or not self.has_room(topic):
            return False
        partition = next(iter(self._waiting[topic]))
        return self.is_filling(topic) and self._clock() < self._waiting_since[topic, partition] + MAX_BURST_WAIT_SECONDS

    def is_filling(self, topic: str) -> bool:
        """Return whether a waiting topic still gets records at any rate, and its next write is not full."""
        batches = next(iter(self._waiting[topic].values()))
        has_full_write = batches[-1].next_offset - batches[0].first_offset >= TAKEN_RECORDS
        has_full_write |= sum(batch.size_bytes for batch in batches) >= TAKEN_BYTES
        return not has_full_write and self._clock() < self._added_at[topic] + QUIET_SECONDS

    def _list_arrivals(self, topic: str) -> deque[tuple[float, int]]:
        arrivals = self._arrivals[topic]
        while arrivals and arrivals[0][0] < self._clock() - BURST_SECONDS:
            arrivals.popleft()
        return arrivals

    def add(self, batch: FetchedBatch) -> None:
        """Add the next batch of a partition."""
        self._waiting.setdefault(batch.topic, {}).setdefault(batch.partition, deque()).append(batch)
        self._waiting_since.setdefault((batch.topic, batch.partition), self._clock())
        self._list_arrivals(batch.topic).append((self._clock(), batch.next_offset - batch.first_offset))
        self._added_at[batch.topic] = self._clock()
        self._count([batch], 1)

    def take(self, topic: str) -> list[FetchedBatch]:
        """Return consecutive batches of the partition that has waited longest, and of the next ones while all are small."""
        partitions = self._waiting.get(topic)
        if not partitions:
            return []
        batches = self._take_partition(topic)
        size = _measure(batches)
        # The rest of a partition that was taken in part is now at the end, and must wait for another turn.
        for partition, waiting in list(partitions.items()):
            size += _measure(waiting)
            if partition == batches[0].partition or size > 1:
                break
            batches += self._take_partition(topic)
        return batches

    def _take_partition(self, topic: str) -> list[FetchedBatch]:
        partitions = self._waiting[topic]
        partition = next(iter(partitions))
        waiting = partitions.pop(partition)
        batches = [waiting.popleft()]
        while waiting and can_join(batches, waiting[0], TAKEN_BYTES, TAKEN_RECORDS):
            batches.append(waiting.popleft())
        if waiting:
            partitions[partition] = waiting
        else:
            del self._waiting_since[topic, partition]
        return batches

    def release(self, batches: Sequence[FetchedBatch]) -> None:
        """Free the room of batches that were taken."""
        self._count(batches, -1)

    def discard_waiting(self) -> None:
        """Forget the batches that were not taken."""
        for topic in self._waiting:
            while batches := self.take(topic):
                self.release(batches)

    def _count(self, batches: Sequence[FetchedBatch], sign: int) -> None:
        for batch in batches:
            self._batches_of_topic[batch.topic] += sign
            self._records += sign * (batch.next_offset - batch.first_offset)
            self._bytes += sign * batch.size_bytes


def are_small(batches: Sequence[FetchedBatch]) -> bool:
    """Return whether all batches together are within the limits of a small write."""
    return _measure(batches) <= 1


def _measure(batches: Sequence[FetchedBatch]) -> float:
    """Return the share of a small write that some batches take."""
    return sum(
        max((batch.next_offset - batch.first_offset) / SMALL_RECORDS, batch.size_bytes / SMALL_BYTES)
        for batch in batches
    )


def slices_by_key(records: RecordColumns) -> list[I64]:
    """Divide the numbers of the records into slices, so that the records of a key are together and in order."""
    if len(records) <= SLICE_RECORDS:
        return [np.arange(len(records))]
    order = np.argsort(group_keys(records.key)[0], kind="stable")
    return np.array_split(order, -(-len(records) // SLICE_RECORDS))
