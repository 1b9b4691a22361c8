"""Read the events of some times from the log, with the help of the index.

Nothing here does I/O. Generators yield requests, which `service` or `offline` carries out before they continue.
"""

from collections.abc import Callable, Generator, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

import numpy as np

from fluvial.base.formats.columnar.record_arrays import Table
from fluvial.base.formats.columnar.records import I64, Mask, RecordColumns
from fluvial.base.transport.erased import select_records
from fluvial.pipelines.repair.index import BLANK, TimeIndex, slices_of
from fluvial.pipelines.repair.ranges import ENDLESS, TimeRanges, find
from fluvial.stream_apps.worker.operators.batch import StageBatch, take_batch

if TYPE_CHECKING:
    from fluvial.stream_apps.worker.stage import PartitionStage

# Reading this many records that are not needed takes about as long as another request.
BRIDGED_OFFSETS = 4_096

Offsets = tuple[int, int]


@dataclass(frozen=True, slots=True)
class StartRange:
    """The windows that start at or after ``begin`` and before ``end``.

    ``generation`` is that of a replay which has written their rows. ``is_kept``: these rows have events that the partition
    lacks, so a repair must not replace them.
    """

    begin: int
    end: int
    generation: int
    is_kept: bool = False


class DecodingCache:
    """Keeps the last decoded batch for the other jobs that get the same records; see `shared_reads`."""

    def __init__(self) -> None:
        self._last: tuple[RecordColumns, StageBatch] | None = None

    def validate(self, stage: "PartitionStage", records: RecordColumns) -> StageBatch:
        """Return the valid ticks and events."""
        if self._last is None or self._last[0] is not records:
            self._last = None  # so that the next batch can use its memory
            self._last = records, stage.validate(records)[0]
        return self._last[1]


@dataclass(frozen=True, slots=True)
class Surroundings:
    """What a job has to know besides the log.

    Attributes:
        available: the offset ranges of its partition that Kafka or the archive has, ascending and not adjacent.
        erased: the offsets to ignore, ascending.
        ranges: the windows whose rows replays have written.
        decoding: is shared by jobs that run side by side.
    """

    available: Sequence[Offsets]
    erased: I64 = field(default_factory=lambda: np.zeros(0, np.int64))
    ranges: Sequence[StartRange] = ()
    decoding: DecodingCache = field(default_factory=DecodingCache, compare=False)


@dataclass(frozen=True, slots=True)
class Read:
    """A request to pass the records of half-open offset ranges to ``consume``, in order, until it returns False."""

    ranges: Sequence[Offsets]
    consume: Callable[[RecordColumns], bool]


@dataclass(slots=True)
class Seek:
    """A request to set ``offset`` to the greatest one before which all records are known to be older than a timestamp."""

    timestamp_ms: int
    offset: int = 0


type Requests[Result] = Generator[Read | Seek, None, Result]


def resume[Result](requests: Requests[Result]) -> Read | Seek | Result:
    """Return the next request, or at the end the result."""
    try:
        return next(requests)
    except StopIteration as end:
        result: Result = end.value
        return result


class SliceReader:
    """Reads events by their time, and knows which ones are deleted. It fills the blanks of ``index`` where it needs to."""

    def __init__(self, stage: "PartitionStage", index: TimeIndex, surroundings: Surroundings) -> None:
        self._stage = stage
        self._index = index
        self._available = surroundings.available
        self._erased = surroundings.erased
        self._decoding = surroundings.decoding

    def time_bounds(self) -> tuple[int, int]:
        """Return times before and after which no event can be read."""
        slices = self._index.slices
        blanks = self._index.blanks
        last = int(slices["last"].max(initial=-ENDLESS))
        blanks = blanks[[bool(self._available_parts(begin, end)) for begin, end in blanks[["begin", "end"]].tolist()]]
        if len(blanks):
            return -ENDLESS, max(last, int(blanks["last"].max()))
        return int(slices["first"].min(initial=ENDLESS)), last

    def read(
        self, firsts: I64, lasts: I64, first_offset: int, consume: Callable[[RecordColumns, StageBatch], bool]
    ) -> Requests[None]:
        """Pass the valid events in some time ranges to ``consume``, from about an offset on, until it returns False."""
        yield from self.fill_blanks(int(firsts.min()))
        first_offset = min(first_offset, self._index.unread_from)
        times = TimeRanges(firsts, lasts)
        slices = self._index.slices
        slices = slices[times.overlap(slices["first"], slices["last"]) & (slices["end"] > first_offset)]

        def consume_events(records: RecordColumns) -> bool:
            records, batch = self._validate(records)
            time = batch.events.longs(self._stage.plan.event_time).values
            rows = np.flatnonzero(batch.events.ok & times.overlap(time, time))
            return not len(rows) or consume(records, batch if len(rows) == len(batch) else take_batch(batch, rows))

        yield Read(
            [part for begin, end in _covering_offsets(slices) for part in self._available_parts(begin, end)],
            consume_events,
        )

    def lacks_events(
        self, firsts: I64, lasts: I64, first_offsets: I64 | int = 0, complete_after: I64 | int = 0
    ) -> Mask:
        """Return which time ranges may have events that the log no longer has. Call `fill_blanks` first.

        ``first_offsets``: where the key of each range was first seen. If the offsets before 50 are deleted, a key that first
        came at 70 has lost nothing. ``complete_after``: an offset before which each range is known to need no records.
        """
        lacks = np.zeros(len(firsts), np.bool_)
        slices = self._deleted(self._index.slices)
        blanks = self._deleted(self._index.blanks)
        if len(slices):
            lacks |= TimeRanges(slices["first"], slices["last"]).overlap(firsts, lasts)
            lacks &= np.minimum(first_offsets, self._index.unread_from) < slices["end"].max()
        for begin, end, last, is_unread in blanks.tolist():
            lacks |= (firsts <= last) & ((first_offsets < end) | bool(is_unread)) & (begin >= complete_after)
        return lacks

    def fill_blanks(self, first_time: int) -> Requests[None]:
        """Index the parts of the blanks that may have events of this time or later.

        If events may be an hour ahead of their broker timestamp, a repair from 10:00 on skips the records before 09:00.
        """
        blanks = self._index.blanks
        if not (blanks["last"] >= first_time).any():
            return
        seek = Seek(max(first_time - self._stage.max_ahead_ms, 0))
        yield seek
        remaining = []
        unindexed = []
        unread = blanks[blanks["is_unread"] == 1]
        for begin, end, last, is_unread in blanks.tolist():
            cut = min(max(seek.offset, begin), end) if last >= first_time else end
            if cut > begin:
                remaining.append((begin, cut, min(last, first_time - 1), is_unread))
            for part_begin, part_end in self._available_parts(cut, end):
                if part_begin > cut:
                    remaining.append((cut, part_begin, last, is_unread))
                unindexed.append((part_begin, part_end))
                cut = part_end
            if cut < end:
                remaining.append((cut, end, last, is_unread))

        def add_to_index(records: RecordColumns) -> bool:
            if slices := slices_of(self._validate(records)[1], self._stage.plan.event_time):
                self._index.add(slices)
                first_begin, _, _, _ = slices[0]
                _, last_end, _, _ = slices[-1]
                if ((unread["begin"] < last_end) & (unread["end"] > first_begin)).any():
                    self._index.unread_from = min(self._index.unread_from, first_begin)
            return True

        yield Read(unindexed, add_to_index)
        self._index.blanks = np.array(remaining, BLANK)
        yield from self._date_deleted_blanks()

    def _date_deleted_blanks(self) -> Requests[None]:
        """Bound the event times of deleted blanks by the timestamp of the next record. Otherwise all times would seem lost."""
        blanks = self._index.blanks
        timestamps = list[int]()

        def note_timestamp(records: RecordColumns) -> bool:
            timestamps.extend(records.timestamp[:1].tolist())
            return not timestamps

        for first, after in self._available:
            is_undated = (blanks["end"] <= first) & (blanks["last"] == ENDLESS)
            if is_undated.any():
                timestamps.clear()
                yield Read(self._available_parts(first, min(after, self._index.end)), note_timestamp)
                if timestamps:
                    blanks["last"][is_undated] = min(timestamps[0] + self._stage.max_ahead_ms, ENDLESS)

    def _validate(self, records: RecordColumns) -> tuple[RecordColumns, StageBatch]:
        records = select_records(records, np.flatnonzero(find(self._erased, records.offset) < 0))
        return records, self._decoding.validate(self._stage, records)

    def _available_parts(self, begin: int, end: int) -> list[Offsets]:
        parts = [(max(begin, first), min(end, after)) for first, after in self._available]
        return [(first, after) for first, after in parts if first < after]

    def _deleted(self, ranges: Table) -> Table:
        """Return the slices or blanks that have deleted offsets. With the log from 50 on, 0 to 80 is returned as 0 to 50."""
        ranges = ranges.copy()
        is_whole = np.zeros(len(ranges), np.bool_)
        for first, after in self._available:
            is_whole |= (ranges["begin"] >= first) & (ranges["end"] <= after)
            ranges["end"][(ranges["end"] > first) & (ranges["end"] <= after)] = first
        return ranges[~is_whole]


def _covering_offsets(slices: Table) -> list[Offsets]:
    """Return ascending offset ranges that cover slices."""
    if not len(slices):
        return []
    slices = slices[np.argsort(slices["begin"])]
    ends = np.maximum.accumulate(slices["end"])
    cuts = np.flatnonzero(slices["begin"][1:] > ends[:-1] + BRIDGED_OFFSETS)
    return list(zip(slices["begin"][np.append(0, cuts + 1)].tolist(), ends[np.append(cuts, -1)].tolist(), strict=True))
