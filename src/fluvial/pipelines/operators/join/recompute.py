"""Join the left events of a job again. Their new versions are a function of the log before the job's end offset (R115)."""

from dataclasses import replace

import numpy as np

from fluvial.base.formats.columnar.columns import longs, values_of
from fluvial.base.formats.columnar.keys import key_spans
from fluvial.base.formats.columnar.record_arrays import Table
from fluvial.base.formats.columnar.records import I64, Mask, RecordColumns, take_columns
from fluvial.base.formats.row_versions import version_of
from fluvial.pipelines.engine.stored_columns import compact
from fluvial.pipelines.operators.join.inputs import is_right
from fluvial.pipelines.operators.join.matching import (
    ORIGIN,
    Columns,
    concat_events,
    join_events,
    left_events,
    right_events,
)
from fluvial.pipelines.plan.planned import PlannedRekey
from fluvial.pipelines.repair.protocol import EventCorrection, Job, Outcome
from fluvial.pipelines.repair.queue import split_entry
from fluvial.pipelines.repair.ranges import KeyRanges, TimeRanges, hash_keys
from fluvial.pipelines.repair.slices import Requests, SliceReader
from fluvial.stream_apps.worker.operators.batch import EVENT, StageBatch

# A job that needs more events is divided, unless it is no longer than the interval: the live join has needed as many.
MOST_EVENTS = 300_000


class JoinRecomputation:
    """Collects the events of both sides that a job needs, and joins them.

    With ``before`` of 1 minute and ``within`` of 5, the left events from 10:00 to 10:02 need the right ones from 09:59 to 10:07.
    """

    def __init__(self, job: Job, rekey: PlannedRekey, partition: int) -> None:
        assert rekey.join is not None
        self._job = job
        self._rekey = rekey
        self._join = rekey.join
        self._partition = partition
        self._lefts: list[Columns] = []
        self._rights: list[Columns] = []
        self._count = 0
        lengths = job.entries["last"] - job.entries["first"]
        self._can_be_divided = len(lengths) > 1 or lengths[0] > self._join.interval_ms

    def run(self, reader: SliceReader) -> Requests[Outcome]:
        """Yield what has to be read, and return the new versions of the joined events."""
        entries = self._job.entries
        firsts = entries["first"] - self._join.before_ms
        lasts = entries["last"] + self._join.within_ms
        yield from reader.fill_blanks(int(firsts.min()))
        is_lost = reader.lacks_events(firsts, lasts)
        left_ranges = _Ranges(entries[~is_lost], 0, 0)
        right_ranges = _Ranges(entries[~is_lost], self._join.before_ms, self._join.within_ms)

        def consume(records: RecordColumns, batch: StageBatch) -> bool:
            self._collect(batch, left_ranges, right_ranges)
            return not self._is_too_large

        if not is_lost.all():
            yield from reader.read(firsts[~is_lost], lasts[~is_lost], 0, consume)
        if not self._is_too_large:
            return Outcome(remaining=entries[:0], unrepairable=entries[is_lost], corrections=self._join_collected())
        if len(entries) == 1:
            entries = split_entry(entries)
            entries["events"][1] = 0
        return Outcome(remaining=entries, unrepairable=entries[:0], is_too_large=True)

    def _join_collected(self) -> list[EventCorrection]:
        if not any(len(part[ORIGIN]) for part in self._lefts):
            return []
        job = self._job
        lefts = _without_repeated_copies(self._lefts)
        rights = _without_repeated_copies(self._rights)
        count = len(lefts[ORIGIN])
        version = version_of(job.generation, job.index.end)
        joined = join_events(self._join, lefts, rights, np.arange(count), version).batch
        origin = {"source_partition": self._partition, "source_offset": job.index.end}
        columns = {**joined.events.columns, **{name: longs(np.full(count, n)) for name, n in origin.items()}}
        joined = replace(joined, events=replace(joined.events, columns=columns))
        return [EventCorrection(self._rekey, joined, frozenset(self._join.left_names) - {job.pipeline.explode})]

    @property
    def _is_too_large(self) -> bool:
        return bool(self._can_be_divided and self._count > MOST_EVENTS)

    def _collect(self, batch: StageBatch, left_ranges: "_Ranges", right_ranges: "_Ranges") -> None:
        join = self._join
        copies = batch.events
        keys = hash_keys(key_spans(copies.columns, join.left.on))
        times = copies.longs(join.left.event_time).values
        is_current = (batch.kind == EVENT) & (copies.longs("upstream_generation").values == self._job.generation)
        lefts = np.flatnonzero(is_current & ~is_right(copies) & left_ranges.contain(keys, times))
        rights = np.flatnonzero(is_current & is_right(copies) & right_ranges.contain(keys, times))
        self._lefts.append(compact(left_events(join, copies, lefts)))
        self._rights.append(compact(right_events(join, copies, rights)))
        self._count += len(lefts) + len(rights)


class _Ranges:
    """The keys and times of entries, each extended at both ends."""

    def __init__(self, entries: Table, before_ms: int, after_ms: int) -> None:
        of_key = entries[entries["has_all_keys"] == 0]
        of_all = entries[entries["has_all_keys"] == 1]
        self._of_key = KeyRanges(of_key["key"], of_key["first"] - before_ms, of_key["last"] + after_ms)
        self._of_all = TimeRanges(of_all["first"] - before_ms, of_all["last"] + after_ms)

    def contain(self, keys: I64, times: I64) -> Mask:
        return self._of_key.contain(keys, times) | self._of_all.overlap(times, times)


def _without_repeated_copies(parts: list[Columns]) -> Columns:
    events = concat_events(parts)
    return take_columns(events, np.sort(np.unique(values_of(events, ORIGIN), return_index=True)[1]))
