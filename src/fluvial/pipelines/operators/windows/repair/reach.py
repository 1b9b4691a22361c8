"""How far a missed event reaches: the rows that it changes, and the events on which these depend (R92 to R94).

For a missed event of 10:20, whose key has other events at 08:50, 10:00 and 12:10:

    pipeline                         outdated rows                      events needed
    hourly sum                       10:00                              10:00 to 11:00
    sessions, gap of 30 minutes      the session from 10:00             09:30 to 10:50
    hourly increase                  10:00 and 12:00, the next reading  08:00 to 13:00
    hourly, with `has_long_memory`   until the live state is right      from a baseline at or before 10:00
"""

from collections.abc import Mapping
from dataclasses import dataclass

import numpy as np

from fluvial.base.formats.columnar.columns import values_of
from fluvial.base.formats.columnar.record_arrays import Table
from fluvial.base.formats.columnar.records import I64, Column, Longs, is_null
from fluvial.pipelines.aggregates import OrderedAggregate
from fluvial.pipelines.engine.rows import Rows
from fluvial.pipelines.plan.planned import PlannedPipeline
from fluvial.pipelines.repair.ranges import ENDLESS, KeyTimes


@dataclass(frozen=True, slots=True)
class EntryReach:
    """How far each entry reaches, in event time. A time is ±`ENDLESS` where the events that were read show no limit.

    Attributes:
        first, last: the rows to publish overlap this range.
        known_last: the same as ``last``, but without the windows that the key may still get.
        needed_first, needed_last: these rows depend on the events in this range.
        own_end: the windows of the entry's own events end here.
        known_end: those through ``known_last`` end here.
    """

    first: I64
    last: I64
    known_last: I64
    needed_first: I64
    needed_last: I64
    own_end: I64
    known_end: I64


@dataclass(frozen=True, slots=True)
class BaselineTimes:
    """Between which times the state of each entry's key is recomputed, in a pipeline with `has_long_memory`.

    Attributes:
        known_from: the recomputation has begun with the key's state at this time; −`ENDLESS`: with its first reading.
        right_from: the live windows have had the right state again at this time; `ENDLESS`: not yet.
    """

    known_from: I64
    right_from: I64


def has_long_memory(pipeline: PlannedPipeline) -> bool:
    """Return whether a row may depend on more than one reading before its window."""
    aggregates = pipeline.named_aggregates.values()
    return any(isinstance(aggregate, OrderedAggregate) and aggregate.has_long_memory() for aggregate in aggregates)


class SeenEvents:
    """Key and time of the events of a recomputation, as far as `find_reach` needs them."""

    def __init__(self, pipeline: PlannedPipeline) -> None:
        self._pipeline = pipeline
        self._ordered = [pipeline.named_aggregates[name] for name in pipeline.named_aggregates.ordered()]
        self._parts = [np.zeros((2 + len(self._ordered), 0), np.int64)]
        self.size_bytes = 0

    def add(self, keys: I64, columns: Mapping[str, Column]) -> None:
        """Add events with the hashes of their keys, and note for which ordered aggregates each is a reading."""
        if not self._ordered:
            return
        filters = self._pipeline.named_aggregates.filter_of_function()
        rows = [keys, values_of(columns, self._pipeline.event_time)]
        for aggregate in self._ordered:
            is_reading = ~is_null(columns[aggregate.field])
            if aggregate.where is not None:
                passes = columns[filters[aggregate.where]]
                assert isinstance(passes, Longs)
                is_reading &= passes.valid & (passes.values != 0)
            rows.append(is_reading.astype(np.int64))
        self._parts.append(np.stack(rows))
        self.size_bytes += self._parts[-1].nbytes

    def readings(self) -> list[KeyTimes]:
        """Return the readings of each ordered aggregate."""
        keys, times, *flags = np.concatenate(self._parts, axis=1)
        return [KeyTimes(keys[flag == 1], times[flag == 1]) for flag in flags]


def find_reach(
    pipeline: PlannedPipeline,
    entries: Table,
    rows: Rows,
    row_keys: I64,
    events: SeenEvents,
    baseline_times: BaselineTimes | None,
) -> EntryReach:
    """Return the reach of entries, from the rows and events that a recomputation has found around them."""
    window = pipeline.window
    keys = entries["key"]
    first = entries["first"]
    last = np.maximum(entries["last"], entries["reach"])
    gap_ms = window.merge_gap_ms if window.is_merging else 0
    # An event at the very end of a session still inclusive_end it.
    inclusive_end = int(window.is_merging)

    def end_through(times: I64) -> I64:
        if not gap_ms:
            return window.last_end(times)
        ends = KeyTimes(row_keys, rows["start"], rows["end"]).greatest_through(keys, times + gap_ms)
        return np.maximum(ends, times + gap_ms)

    if gap_ms:
        starts = KeyTimes(row_keys, rows["end"], rows["start"]).least_after(keys, first - 1)
        needed_first = np.minimum(starts, first) - gap_ms
    else:
        needed_first = window.first_start(first)
    known_last = last
    own_first = needed_first
    if readings := events.readings():
        preceding: I64 = np.stack([some.greatest_through(keys, needed_first - 1) for some in readings]).min(axis=0)
        needed_first = np.where(preceding > -ENDLESS, window.first_start(preceding), -ENDLESS)
        following = np.array([some.least_after(keys, entries["last"]) for some in readings])
        known_last = np.maximum(last, np.where(following < ENDLESS, following, -ENDLESS).max(axis=0))
        last = np.maximum(last, following.max(axis=0))
    if baseline_times is not None:
        needed_first = np.where(
            baseline_times.known_from > -ENDLESS, np.minimum(own_first, baseline_times.known_from), needed_first
        )
        newest = KeyTimes(row_keys, rows["start"]).greatest_through(keys, np.full(len(keys), ENDLESS))
        has_caught_up = baseline_times.right_from < ENDLESS
        known_last = np.maximum(known_last, np.where(has_caught_up, baseline_times.right_from - 1, newest))
        last = np.where(has_caught_up, known_last, ENDLESS)
    known_end = end_through(known_last)
    return EntryReach(
        first=first - inclusive_end,
        last=np.minimum(last + gap_ms, ENDLESS),
        known_last=known_last,
        needed_first=needed_first,
        needed_last=np.where(last < ENDLESS, known_end - 1 + inclusive_end, ENDLESS),
        own_end=end_through(entries["last"]),
        known_end=known_end,
    )
