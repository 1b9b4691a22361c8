"""The index of a partition: which offsets have events of which times. It lets a repair read only parts of the log.

A slice is a range of offsets and a range of event time. It may cover more of both than it has events, but never fewer. If the
offsets 0 to 99 have events from 12:00 to 12:01 and a late one of 09:00, they get two slices, and a repair of 10:00 skips them.
"""

from collections.abc import Iterator, Mapping
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fluvial.base.formats.columnar.record_arrays import Table
from fluvial.base.formats.columnar.records import I64
from fluvial.pipelines.engine.layout import fields
from fluvial.pipelines.repair.ranges import ENDLESS, pairs
from fluvial.stream_apps.checkpoints.snapshots import SnapshotBuffer, State, load_table, store_table
from fluvial.stream_apps.worker.operators.batch import StageBatch

# The offsets from `begin` up to `end` have events from the time `first` through `last`.
SLICE = fields("begin end first last")
# Offsets without slices, whose events are not after `last`. `is_unread`: the pipeline has not processed them either.
BLANK = fields("begin end last is_unread")

# Times that are less than about a minute apart belong to one slice.
GRAIN_BITS = 16
GRAIN_MS = 1 << GRAIN_BITS
SLICE_EVENTS = 8_192
# Late events and broken clocks get slices of their own, so that the times in between do not seem to be there.
MOST_TIME_RANGES = 32
# Beyond this number, old slices are merged, until each covers about 1 / `SLICES_PER_AGE` of the offsets since.
MOST_SLICES = 8_192
SLICES_PER_AGE = 128
# Markers of transactions leave gaps of a few offsets.
HARMLESS_GAP = 16
MOST_BLANKS = 256

# The fields of `SLICE`.
Slice = tuple[int, int, int, int]


def slices_of(batch: StageBatch, event_time: str) -> list[Slice]:
    """Return the slices that cover the events of a batch. All pipelines of a topic share this work."""
    if ("index", event_time) not in batch.shared:
        offsets = batch.offset
        times = batch.events.longs(event_time).values
        if batch.kind.any():
            offsets = offsets[batch.events.ok]
            times = times[batch.events.ok]
        batch.shared["index", event_time] = [
            part
            for at in range(0, len(times), SLICE_EVENTS)
            for part in _split_at_time_gaps(offsets[at : at + SLICE_EVENTS], times[at : at + SLICE_EVENTS])
        ]
    slices: list[Slice] = batch.shared["index", event_time]
    return slices


def _split_at_time_gaps(offsets: I64, times: I64) -> Iterator[Slice]:
    begin = int(offsets[0])
    end = int(offsets[-1]) + 1
    first = int(times.min())
    last = int(times.max())
    if last - first <= 2 * GRAIN_MS:
        yield begin, end, first, last
        return
    grains = times >> GRAIN_BITS
    grains = np.unique(np.append(grains[:-1][grains[:-1] != grains[1:]], grains[-1]))
    gaps = np.diff(grains)
    cuts = np.flatnonzero(gaps > 1)
    cuts = np.sort(cuts[np.argsort(-gaps[cuts], kind="stable")[: MOST_TIME_RANGES - 1]])
    firsts = grains[cuts + 1] << GRAIN_BITS
    lasts = (grains[cuts] + 1 << GRAIN_BITS) - 1
    for run_first, run_last in zip([first, *firsts.tolist()], [*lasts.tolist(), last], strict=True):
        yield begin, end, run_first, run_last


class TimeIndex:
    """The slices of the offsets before ``end``, and the ``blanks`` between them.

    From the offset ``unread_from`` on, slices can have events of keys that the pipeline has only met later.
    """

    def __init__(self) -> None:
        self.end = 0
        self.unread_from = ENDLESS
        self.blanks = np.zeros(0, BLANK)
        self._slices = np.zeros(0, SLICE)
        # Appending to an array would copy it for each batch.
        self._newest: list[Slice] = []

    @property
    def slices(self) -> Table:
        """The slices, `SLICE` each. The array is replaced, never changed."""
        if self._newest:
            self._slices = np.concatenate([self._slices, np.array(self._newest, SLICE)])
            self._newest = []
        return self._slices

    def advance(self, first_offset: int, end: int, *, is_unread: bool) -> None:
        """Take note of the offsets of the next records. Those that were left out before them become a blank."""
        if first_offset > self.end + (HARMLESS_GAP if self.end else 0):
            self.blanks = np.append(self.blanks, np.array([(self.end, first_offset, ENDLESS, is_unread)], BLANK))
        if len(self.blanks) > MOST_BLANKS:
            merged = self.blanks["begin"][0], self.blanks["end"][1], self.blanks["last"][:2].max(), 1
            self.blanks = np.append(np.array([merged], BLANK), self.blanks[2:])
        self.end = end

    def add(self, slices: list[Slice]) -> None:
        """Add slices. A single one extends the newest if both together are small, so that small batches do not fill the index."""
        if len(slices) == 1 and self._newest:
            begin, end, first, last = self._newest[-1]
            new_begin, new_end, new_first, new_last = slices[0]
            first = min(first, new_first)
            last = max(last, new_last)
            if end <= new_begin and new_end - begin <= SLICE_EVENTS and last - first <= GRAIN_MS:
                self._newest[-1] = begin, new_end, first, last
                return
        self._newest += slices
        self._limit_slices()

    def _limit_slices(self) -> None:
        if len(self._slices) + len(self._newest) > MOST_SLICES:
            self._slices = _merge_old(self.slices, self.end)

    def copy(self) -> "TimeIndex":
        """Return an index that later changes of this one do not affect."""
        other = TimeIndex()
        other.end = self.end
        other.blanks = self.blanks.copy()
        other._slices = self.slices
        other.unread_from = self.unread_from
        return other

    def learn(self, earlier: "TimeIndex") -> None:
        """Take over an earlier copy, in which blanks have been filled, and keep what has been added since."""
        self.unread_from = min(self.unread_from, earlier.unread_from)
        later = self.slices[self.slices["end"] > earlier.end]
        self._slices = np.concatenate([earlier.slices, later])
        self._limit_slices()
        self.blanks = np.concatenate([earlier.blanks, self.blanks[self.blanks["end"] > earlier.end]])

    def state(self, buffer: SnapshotBuffer) -> State:
        """Return a copy of the state."""
        return {
            **store_table("slices", self.slices, buffer),
            **store_table("blanks", self.blanks, buffer),
            "offsets": np.array([self.end, self.unread_from], np.int64),
        }

    def restore(self, arrays: Mapping[str, NDArray[Any]]) -> None:
        """Restore a state that `state` returned."""
        self._slices = load_table(arrays, "slices", lambda n: np.zeros(n, SLICE)).copy()
        self._newest = []
        self.blanks = load_table(arrays, "blanks", lambda n: np.zeros(n, BLANK)).copy()
        self.end, self.unread_from = arrays["offsets"].tolist()


def _merge_old(slices: Table, end: int) -> Table:
    """Return about half of `MOST_SLICES`: neighbouring slices are combined, and only the widest gaps in time remain."""
    level = np.log2(np.maximum((end - slices["begin"]) // SLICES_PER_AGE, 1)).astype(np.int64) + 1
    group = np.unique(slices["begin"] >> level << level, return_inverse=True)[1]
    order = np.lexsort((slices["first"], group))
    slices = slices[order]
    group = group[order]
    reached = np.maximum.accumulate(pairs(group, slices["last"])).imag
    gaps = np.where(group[1:] == group[:-1], slices["first"][1:] - reached[:-1], np.inf)
    cuts = np.argsort(-gaps, kind="stable")[: MOST_SLICES // 2]
    starts = np.concatenate([[0], np.sort(cuts[gaps[cuts] > GRAIN_MS]) + 1])
    merged = np.zeros(len(starts), SLICE)
    for name, reduce in (("begin", np.minimum), ("end", np.maximum), ("first", np.minimum), ("last", np.maximum)):
        merged[name] = reduce.reduceat(slices[name], starts)
    return merged
