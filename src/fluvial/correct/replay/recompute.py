"""Recomputing a range of a pipeline's rows from the log, as pure functions.

The rows depend on the log below an end, on the range and on the lateness rule, and on nothing else: not on how the log
was cut into batches, nor on the content of any table.

When a key's events are in several partitions, because partitions were added or producers disagree about the
partitioner, one state folds all partitions in (partition, offset) order. The live rows of such a key come from one
partition only, the last writer's.
"""

from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass, replace
from typing import Literal, Protocol, runtime_checkable

import numpy as np

from fluvial.columnar.records import I64, Column, Mask, Spans
from fluvial.correct.replay.baselines import Baselines
from fluvial.engine import layout as k
from fluvial.engine.hashing import joined
from fluvial.engine.keys import key_spans
from fluvial.engine.rows import Rows, concat_rows
from fluvial.engine.windows import Aggregation, StageBatch
from fluvial.plan.planned import PlannedPipeline
from fluvial.stream_apps.operators.windows.repair.recompute import NEVER_LATE_MS, without_lateness
from fluvial.stream_apps.validation import take_batch

# The source partition of rows that combine all partitions.
ALL_PARTITIONS = -1

# The allowed lateness: as the pipeline declares, a number of ms, or without limit.
Lateness = Literal["declared", "unlimited"] | int


@dataclass(frozen=True, slots=True)
class ReplayCounts:
    """The windows that a replay writes, those that are still open (not written), and the included late events.

    ``open_split_windows`` are the open windows of keys that have events in several partitions.
    """

    windows: int = 0
    open_windows: int = 0
    late_events: int = 0
    open_split_windows: int = 0

    def __add__(self, other: "ReplayCounts") -> "ReplayCounts":
        return ReplayCounts(
            self.windows + other.windows,
            self.open_windows + other.open_windows,
            self.late_events + other.late_events,
            self.open_split_windows + other.open_split_windows,
        )


class PartitionReplay(Protocol):
    """Processes the validated batches of one partition in offset order up to the end."""

    def process(self, batch: StageBatch) -> None: ...


@runtime_checkable
class SecondPass(Protocol):
    """A `PartitionReplay` that may then need some offsets a second time."""

    def second_pass(self) -> tuple[int, int] | None: ...
    def process_second_pass(self, batch: StageBatch) -> None: ...


class ReplayedRows(Protocol):
    """The result: the rows of closed windows, the keys of the range, and counts."""

    def columns(self, generation: int) -> dict[str, Column]: ...
    def keys(self) -> Spans: ...
    @property
    def counts(self) -> ReplayCounts: ...


class Replay(PartitionReplay, ReplayedRows, Protocol):
    """The replay of one partition: input and result."""


@dataclass(frozen=True, slots=True)
class WindowRange:
    """Windows that start at or after ``begin`` and before ``end`` (epoch ms)."""

    begin: int
    end: int

    def holds(self, start: I64) -> Mask:
        """Return for each window start whether the window belongs to the span."""
        return (start >= self.begin) & (start < self.end)


def new_replay(
    pipeline: PlannedPipeline,
    partition: int,
    span: WindowRange,
    lateness: Lateness,
    *,
    end: int,
    upstream_partitions: int = 0,
    first_offset: int = 0,
    exported: Collection[str] = (),
) -> Replay:
    """Return the replay of one partition whose log is read up to ``end`` (exclusive).

    ``first_offset`` is that of its oldest record: see `Baselines`. The rows also have the states of the ``exported``
    aggregates.
    """
    has_one_window_per_event = pipeline.window.is_tiled
    # With ordered aggregates, a late event also changes later windows.
    is_by_window = has_one_window_per_event and not pipeline.named_aggregates.ordered()
    if is_by_window and lateness in ("declared", "unlimited"):
        return _TwoPass(pipeline, partition, span, lateness, end, upstream_partitions, exported)
    return _SinglePass(pipeline, partition, span, lateness, end, upstream_partitions, first_offset, exported)


class _SinglePass:
    """Reads the log once. One aggregation with the requested lateness has the values, another with the declared one the clocks.

    With unlimited lateness, all windows of the range stay in memory until the end.
    """

    def __init__(
        self,
        pipeline: PlannedPipeline,
        partition: int,
        span: WindowRange,
        lateness: Lateness,
        end: int,
        upstream_partitions: int,
        first_offset: int,
        exported: Collection[str],
    ) -> None:
        self._span, self._end = span, end
        self._baselines = Baselines(pipeline, first_offset)
        self._input_times = input_times(pipeline, span)
        self._times = event_times(pipeline, span)
        self._all_count = lateness == "unlimited"
        self._event_time = pipeline.event_time
        self._values = Aggregation(
            with_lateness(pipeline, lateness),
            partition=partition,
            upstream_partitions=upstream_partitions,
            exported=exported,
        )
        self._same = lateness == "declared"
        self._clock = (
            self._values
            if self._same
            else Aggregation(clock_of(pipeline), partition=partition, upstream_partitions=upstream_partitions)
        )
        self._kept: list[Rows] = []
        self._found: Rows | None = None
        self._open = self._late = 0

    def process(self, batch: StageBatch) -> None:
        if not self._same:
            self._late += self._inside(batch, self._clock.fold(batch)[1].record)
        if self._all_count:
            batch = take_events(batch, self._event_time, self._input_times)
        rows, late = self._values.fold(batch)
        self._baselines.add(rows)
        if not self._same:
            self._late -= self._inside(batch, late.record)
        kept = np.flatnonzero((rows["final"] == 1) & self._span.holds(rows["start"]))
        if len(kept):
            self._kept.append(rows.take(kept))

    def columns(self, generation: int) -> dict[str, Column]:
        self._values.generation = generation
        return self._values.columns_with_states(self._rows())

    def keys(self) -> Spans:
        ids = np.unique(self._all()[0]["key"])
        return joined(self._values.key_columns(ids))

    @property
    def counts(self) -> ReplayCounts:
        return ReplayCounts(len(self._rows()), self._open, self._late)

    def _inside(self, batch: StageBatch, at: I64) -> int:
        """Return how many of the given events are in the range."""
        time, (begin, end) = times_of(batch, self._event_time)[at], self._times
        return int(((time >= begin) & (time < (end if end is not None else NEVER_LATE_MS))).sum())

    def _all(self) -> tuple[Rows, int]:
        still = self._values.still_open(self._end - 1)
        self._baselines.add(still)
        still = still.take(np.flatnonzero(self._span.holds(still["start"])))
        return concat_rows([*self._kept, still]), len(still)

    def _rows(self) -> Rows:
        if self._found is None:
            rows, still = self._all()
            final = np.ones(len(rows), np.bool_)
            if self._same:
                final[len(rows) - still :] = False
            else:
                ids = self._clock.key_ids(self._values.key_columns(rows["key"]))
                final = rows["end"] <= self._clock.closed_for(ids)
            self._open = int((~final).sum())
            self._found = rows.take(np.flatnonzero(final & self._baselines.are_known(rows)))
            self._found["final"][:] = 1
        return self._found


class _TwoPass:
    """Reads the log with the declared lateness, then once more for the windows that had late events, which it recomputes.

    So it has no more windows in memory than a worker, and windows without late events keep the offset that closed them.
    """

    def __init__(
        self,
        pipeline: PlannedPipeline,
        partition: int,
        span: WindowRange,
        lateness: Lateness,
        end: int,
        upstream_partitions: int,
        exported: Collection[str],
    ) -> None:
        self._pipeline, self._partition, self._span, self._end = pipeline, partition, span, end
        self._window = pipeline.window
        self._recomputes = lateness == "unlimited"
        self._live = Aggregation(
            live_rule(pipeline),
            partition=partition,
            upstream_partitions=upstream_partitions,
            exported=exported,
        )
        self._recomputed = Aggregation(
            with_lateness(pipeline, "unlimited"),
            partition=partition,
            upstream_partitions=upstream_partitions,
            exported=exported,
        )
        self._kept: list[Rows] = []
        # Windows with late events, as (key id, start), and the last offset of these events.
        self._missed: list[I64] = []
        self._last = -1
        self._late = 0
        # Per batch: first and next offset, least and greatest event time.
        self._index: list[tuple[int, int, int, int]] = []
        self._codes: I64 | None = None
        self._made: tuple[Rows, Rows, Rows] | None = None

    def process(self, batch: StageBatch) -> None:
        if not len(batch):
            return
        rows, late = self._live.fold(batch)
        kept = np.flatnonzero(self._span.holds(rows["start"]))
        if len(kept):
            self._kept.append(rows.take(kept))
        times = times_of(batch, self._pipeline.event_time)
        if not self._recomputes:
            return
        is_event = batch.kind == k.EVENT
        if is_event.any():
            self._index.append(
                (
                    int(batch.offset[0]),
                    int(batch.offset[-1]) + 1,
                    int(times[is_event].min()),
                    int(times[is_event].max()),
                )
            )
        start = self._window.last_start(times[late.record])
        inside = np.flatnonzero(self._span.holds(start))
        if len(inside):
            at = late.record[inside]
            ids = self._live.key_ids(key_columns_of(batch, self._pipeline, at))
            self._missed.append(np.unique(np.stack([ids, start[inside]], axis=1), axis=0))
            self._last = max(self._last, int(batch.offset[at].max()))
            self._late += len(inside)

    def second_pass(self) -> tuple[int, int] | None:
        if not self._missed:
            return None
        missed = np.unique(np.concatenate(self._missed), axis=0)
        self._missed = [missed]
        low, high = int(missed[:, 1].min()), self._window.end_of(int(missed[:, 1].max()))
        first = next(a for a, _, least, greatest in self._index if least < high and greatest >= low)
        return first, self._last + 1

    def process_second_pass(self, batch: StageBatch) -> None:
        p, codes = self._pipeline, self._missed_codes()
        batch = take_events(batch, p.event_time, (self._span.begin, self._span.end))
        if not len(batch):
            return
        at = np.arange(len(batch))
        code = self._code(self._live.key_ids(key_columns_of(batch, p, at)), times_of(batch, p.event_time))
        place = np.minimum(np.searchsorted(codes, code), len(codes) - 1)
        self._recomputed.fold(select_events(batch, codes[place] == code))

    def columns(self, generation: int) -> dict[str, Column]:
        live, recomputed, _ = self._rows()
        self._live.generation = generation
        return self._live.columns_with_states(concat_rows([live, recomputed]))

    def keys(self) -> Spans:
        ids = np.concatenate([rows["key"] for rows in self._rows()])
        return joined(self._live.key_columns(np.unique(ids)))

    @property
    def counts(self) -> ReplayCounts:
        live, recomputed, still = self._rows()
        return ReplayCounts(len(live) + len(recomputed), len(still), self._late)

    def _rows(self) -> tuple[Rows, Rows, Rows]:
        """Return the windows without late events, the recomputed ones (with the same key ids), and those still open."""
        if self._made is None:
            still = self._live.still_open(self._end - 1)
            live = concat_rows([still.take(np.arange(0)), *self._kept])
            recomputed = self._recomputed.still_open(self._end - 1)
            if self._missed:
                codes = self._missed_codes()
                code = self._code(live["key"], live["start"])
                place = np.minimum(np.searchsorted(codes, code), len(codes) - 1)
                live = live.take(np.flatnonzero(codes[place] != code))
                recomputed["key"][:] = self._live.key_ids(self._recomputed.key_columns(recomputed["key"]))
                recomputed["final"][:] = 1
            inside = np.flatnonzero(self._span.holds(still["start"]))
            self._made = live, recomputed, still.take(inside)
        return self._made

    def _missed_codes(self) -> I64:
        if self._codes is None:
            missed = np.unique(np.concatenate(self._missed), axis=0)
            self._codes = np.unique(self._code(missed[:, 0], missed[:, 1]))
        return self._codes

    def _code(self, ids: I64, time: I64) -> I64:
        """Return one number per (key, window)."""
        step_ms = self._window.step_ms
        windows = (self._span.end - self._span.begin) // step_ms
        return ids * windows + (self._window.last_start(time) - self._span.begin) // step_ms


class AcrossPartitions:
    """Aggregates all events of the range together, with a clock per partition that decides which windows are closed.

    With ``time="key"``, the partition with the greatest time of a key closes its windows: its events go there now. With
    ``time="partition"``, all partitions that have the key must have closed them. The rows have source partition −1, and the
    offset before the greatest end.
    """

    def __init__(
        self,
        pipeline: PlannedPipeline,
        span: WindowRange,
        ends: Mapping[int, int],
        *,
        upstream_partitions: int = 0,
        first_offset: int = 0,
        exported: Collection[str] = (),
    ) -> None:
        self._pipeline, self._span = pipeline, span
        self._baselines = Baselines(pipeline, first_offset)
        self._last = max(ends.values(), default=0) - 1
        self._times = event_times(pipeline, span)
        self._values = Aggregation(
            with_lateness(pipeline, "unlimited"),
            partition=ALL_PARTITIONS,
            upstream_partitions=upstream_partitions,
            exported=exported,
        )
        self._clocks = {
            p: Aggregation(clock_of(pipeline), partition=p, upstream_partitions=upstream_partitions) for p in ends
        }
        # Values are added in the order of their offsets, so the offsets of a partition follow those of the partitions before.
        self._first_offset = {p: sum(end for other, end in ends.items() if other < p) for p in ends}
        self._late = 0
        self._found: tuple[Rows, Rows] | None = None

    def partition(self, number: int) -> "PartitionInput":
        """Return the input for the batches of a partition. Process whole partitions in ascending order."""
        return PartitionInput(self, number)

    def process(self, partition: int, batch: StageBatch) -> None:
        """Process the next records of a partition."""
        late = self._clocks[partition].fold(batch)[1].record
        time, (begin, end) = times_of(batch, self._pipeline.event_time)[late], self._times
        self._late += int(((time >= begin) & (time < (NEVER_LATE_MS if end is None else end))).sum())
        events = take_events(batch, self._pipeline.event_time, input_times(self._pipeline, self._span))
        self._values.fold(replace(events, offset=events.offset + self._first_offset[partition]))

    def columns(self, generation: int) -> dict[str, Column]:
        """Return the rows of the closed windows."""
        self._values.generation = generation
        return self._values.columns_with_states(self._rows()[0])

    def keys(self) -> Spans:
        """Return the keys of the range."""
        ids = np.unique(np.concatenate([rows["key"] for rows in self._rows()]))
        return joined(self._values.key_columns(ids))

    @property
    def counts(self) -> ReplayCounts:
        """Written windows, windows that are still open, and included late events."""
        closed, still = self._rows()
        owners = np.zeros(len(still), np.int64)
        for _, _, known in self._look_up(still["key"]):
            owners += known
        return ReplayCounts(len(closed), len(still), self._late, int((owners > 1).sum()))

    def _rows(self) -> tuple[Rows, Rows]:
        if self._found is None:
            rows = self._values.still_open(self._last)
            self._baselines.add(rows)
            rows = rows.take(np.flatnonzero(self._span.holds(rows["start"])))
            closed = rows["end"] <= self._closed_for(rows["key"])
            rows["final"][:] = 1
            is_written = closed & self._baselines.are_known(rows)
            self._found = rows.take(np.flatnonzero(is_written)), rows.take(np.flatnonzero(~closed))
        return self._found

    def _look_up(self, ids: I64) -> Iterator[tuple[Aggregation, I64, Mask]]:
        """Yield the clock of each partition, its ids of the keys, and whether it has events of them."""
        columns = self._values.key_columns(ids)
        for clock in self._clocks.values():
            theirs, keys = clock.key_ids(columns), clock.windows.keys
            at = np.minimum(theirs, len(keys) - 1)
            yield clock, theirs, (theirs < len(keys)) & (keys["sibling"][at] != k.UNKNOWN)

    def _closed_for(self, ids: I64) -> I64:
        by_key = self._pipeline.time == "key"
        newest = np.full(len(ids), k.NO_TIME, np.int64)
        closed = np.full(len(ids), k.NO_TIME if by_key else -k.NO_TIME, np.int64)
        for clock, theirs, known in self._look_up(ids):
            through = clock.closed_for(theirs)
            if by_key:
                times = clock.windows.keys["time"]
                time = np.where(known, times[np.minimum(theirs, len(times) - 1)], k.NO_TIME)
                better = known & ((time > newest) | ((time == newest) & (through > closed)))
                newest, closed = np.where(better, time, newest), np.where(better, through, closed)
            else:
                closed = np.where(known, np.minimum(closed, through), closed)
        return closed


class PartitionInput:
    """The input of an `AcrossPartitions` for the batches of one partition."""

    def __init__(self, whole: AcrossPartitions, number: int) -> None:
        self._whole = whole
        self._number = number

    def process(self, batch: StageBatch) -> None:
        """Process the next records."""
        self._whole.process(self._number, batch)


def overlapping_windows(pipeline: PlannedPipeline, begin: int, end: int) -> WindowRange:
    """Return the windows that overlap ``begin`` ≤ t < ``end``; for sessions, those that start there."""
    window = pipeline.window
    return WindowRange(begin if window.is_merging else window.first_start(begin), window.next_start(end))


def event_times(pipeline: PlannedPipeline, span: WindowRange) -> tuple[int, int | None]:
    """Return the half-open range of event times in the span's windows (None: sessions have no greatest length)."""
    w = pipeline.window
    if w.is_merging:
        return span.begin - w.merge_gap_ms, None
    return span.begin, w.last_end(span.end - 1)


def input_times(pipeline: PlannedPipeline, span: WindowRange) -> tuple[int, int | None]:
    """Return the event times on which the span's rows depend: with ordered aggregates, also all earlier ones."""
    begin, end = event_times(pipeline, span)
    return (k.NO_TIME if pipeline.named_aggregates.ordered() else begin), end


def live_rule(pipeline: PlannedPipeline) -> PlannedPipeline:
    """Return the pipeline as it is declared, without early rows."""
    return replace(pipeline, early_ms=0)


def with_lateness(pipeline: PlannedPipeline, lateness: Lateness) -> PlannedPipeline:
    """Return the pipeline with another allowed lateness, and an idle timeout that does not undercut it."""
    if lateness == "declared":
        return live_rule(pipeline)
    if lateness == "unlimited":
        return without_lateness(pipeline)
    idle = max(pipeline.idle_timeout_ms, pipeline.window.length_ms + lateness)
    return replace(pipeline, early_ms=0, lateness_ms=lateness, idle_timeout_ms=idle)


def clock_of(pipeline: PlannedPipeline) -> PlannedPipeline:
    """Return the pipeline with only a count: enough to find out which windows are closed."""
    return replace(pipeline, early_ms=0, aggregates=("count",), value=None, distinct=None, top=None)


def take_events(batch: StageBatch, event_time: str, times: tuple[int, int | None]) -> StageBatch:
    """Return the events in a half-open range of event times (None: without an end), without ticks."""
    begin, end = times
    time = times_of(batch, event_time)
    wanted = (batch.kind == k.EVENT) & (time >= begin)
    if end is not None:
        wanted &= time < end
    return select_events(batch, wanted)


def select_events(batch: StageBatch, wanted: Mask) -> StageBatch:
    return batch if wanted.all() else take_batch(batch, np.flatnonzero(wanted))


def times_of(batch: StageBatch, event_time: str) -> I64:
    return batch.events.longs(event_time).values


def key_columns_of(batch: StageBatch, pipeline: PlannedPipeline, at: I64) -> list[Spans]:
    return [column.take(at) for column in key_spans(batch.events.columns, pipeline.key)]
