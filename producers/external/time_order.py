"""Merges the partitions of an external topic by event time, so that the copier writes its history in order. Pure.

Converted events wait here until all partitions have been fetched up to their time. Each "portion" that is taken continues every
partition without a gap, so one offset per partition says what is copied.

For events, the order only saves work: views change few of their earlier rows. The changes of a changing table keep the order of
their partition, and are merged by the timestamps of their records. That decides between the versions of a key that has moved to
another partition, as when the topic has got more partitions.
"""

from collections import deque
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace

import numpy as np

from fluvial.base.formats.columnar.columns import concat_spans
from fluvial.base.transport.dead_letters import DeadLetter
from fluvial.producers.external.conversion import EncodedEvents

# Partitions are fetched until their waiting events have this size together.
BUFFER_BYTES = 16 << 20
# This share of a fetch's latest times is ignored: one wrong clock would otherwise release the other partitions too early.
OUTLIER_SHARE = 0.01
_EARLIEST, _LATEST = np.iinfo(np.int64).min, np.iinfo(np.int64).max


@dataclass(frozen=True, slots=True)
class Portion:
    """What one transaction copies: events in the order of their times, dead letters, and the ``offsets`` after them."""

    events: EncodedEvents | None
    letters: Sequence[DeadLetter]
    offsets: Mapping[int, int]


@dataclass(slots=True)
class _Partition:
    """The waiting events (``blocks``, one for each fetch) and dead letters of a partition.

    They come from the offsets between ``taken`` and ``fetched``, which is exclusive. ``end`` is the end of the partition's log.
    """

    taken: int
    fetched: int
    end: int
    newest_record_ms: int = 0
    blocks: deque[EncodedEvents] = field(default_factory=deque)
    letters: deque[DeadLetter] = field(default_factory=deque)

    @property
    def horizon(self) -> int:
        """The time up to which its events have been fetched, if they are in order. It is unrelated to the horizon of a table."""
        if self.fetched >= self.end:
            return _LATEST
        if not self.blocks:
            return _EARLIEST
        times = self.blocks[-1].time
        rank = len(times) - 1 - int(len(times) * OUTLIER_SHARE)
        return int(np.partition(times, rank)[rank])

    @property
    def size_bytes(self) -> int:
        events = sum(int(block.values.length.sum()) for block in self.blocks)
        return events + sum(len(letter.fields["payload"] or b"") + 1_000 for letter in self.letters)

    def take(self, horizon: int) -> tuple[list[EncodedEvents], list[DeadLetter]]:
        """Remove and return the events that may be copied up to the time ``horizon``, and the dead letters among them.

        The result must end at one offset, although the times may be out of order. So this counts the events up to ``horizon``,
        and takes that many from the beginning. The events of one record are never separated.
        """
        count = sum(int(np.count_nonzero(block.time <= horizon)) for block in self.blocks)
        blocks = []
        while count > 0:
            block = self.blocks.popleft()
            cut = int(np.searchsorted(block.offset, block.offset[min(count, len(block)) - 1], side="right"))
            blocks.append(block[:cut])
            if cut < len(block):
                self.blocks.appendleft(block[cut:])
            count -= cut
        self.taken = int(self.blocks[0].offset[0]) if self.blocks else self.fetched
        letters = []
        while self.letters and self.letters[0].fields["offset"] < self.taken:
            letters.append(self.letters.popleft())
        return blocks, letters


class TimeOrder:
    """The converted records of all partitions that are not copied yet."""

    def __init__(self, offsets: Mapping[int, int], ends: Mapping[int, int]) -> None:
        """Begin at these offsets, by partition. A partition holds back the others until it has been fetched to its end."""
        self._partitions = {number: _Partition(offset, offset, ends[number]) for number, offset in offsets.items()}

    @property
    def has_backlog(self) -> bool:
        """Whether a partition has records that are not fetched yet."""
        return any(partition.fetched < partition.end for partition in self._partitions.values())

    def partitions_to_fetch(self) -> list[int]:
        """Return the partitions that have room for more records."""
        share = BUFFER_BYTES / len(self._partitions)
        return [number for number, partition in self._partitions.items() if partition.size_bytes < share]

    def add(self, number: int, events: EncodedEvents, letters: Sequence[DeadLetter], fetched: int, end: int) -> None:
        """Add what the records of a partition before the offset ``fetched`` have become; its log ends at ``end``."""
        partition = self._partitions[number]
        if events.record_ms is not None and len(events):
            times = np.maximum.accumulate(np.maximum(events.record_ms, partition.newest_record_ms))
            partition.newest_record_ms = int(times[-1])
            events = replace(events, time=times)
        partition.blocks += [events] if len(events) else []
        partition.letters += letters
        partition.fetched, partition.end = fetched, end

    def take(self) -> Portion | None:
        """Remove and return the events up to the time to which all partitions are fetched; None if no partition advances."""
        before = self._offsets()
        horizon = min(partition.horizon for partition in self._partitions.values())
        parts = [partition.take(horizon) for partition in self._partitions.values()]
        if self._offsets() == before:
            return None
        blocks = [block for own_blocks, _ in parts for block in own_blocks]
        letters = [letter for _, own_letters in parts for letter in own_letters]
        return Portion(_sort_by_time(blocks) if blocks else None, letters, self._offsets())

    def _offsets(self) -> dict[int, int]:
        return {number: partition.taken for number, partition in self._partitions.items()}


def _sort_by_time(blocks: Sequence[EncodedEvents]) -> EncodedEvents:
    times = np.concatenate([block.time for block in blocks])
    order = np.argsort(times, kind="stable")
    return EncodedEvents(
        offset=np.concatenate([block.offset for block in blocks])[order],
        time=times[order],
        keys=concat_spans([block.keys for block in blocks]).take(order),
        values=concat_spans([block.values for block in blocks]).take(order),
    )
