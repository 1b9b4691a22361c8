"""Join the left events of a job again. Their new versions are a function of the log before the job's end offset (R115)."""

from dataclasses import replace

import numpy as np

from fluvial.columnar.columns import longs
from fluvial.columnar.records import I64, Mask, RecordColumns
from fluvial.engine.keys import key_spans
from fluvial.engine.layout import EVENT, Table
from fluvial.engine.stored_columns import compact
from fluvial.engine.windows import StageBatch
from fluvial.log.versions import version_of
from fluvial.stream_apps.operators.join.inputs import is_right
from fluvial.stream_apps.operators.join.matching import (
    ORIGIN,
    Columns,
    concat_events,
    join_events,
    left_events,
    right_events,
    take_events,
    values_of,
)
from fluvial.stream_apps.operators.join.pending import JoinJob
from fluvial.stream_apps.operators.windows.repair.state import Settlement
from fluvial.stream_apps.repair.corrections import JoinCorrection
from fluvial.stream_apps.repair.ranges import KeyRanges, TimeRanges, hash_keys
from fluvial.stream_apps.repair.slices import Requests, SliceReader, Surroundings
from fluvial.stream_apps.stage import PartitionStage

# A job that needs more events is divided, unless it is no longer than the interval: the live join has needed as many.
MOST_EVENTS = 300_000


class JoinRecomputation:
    """The work on one job, like `fluvial.stream_apps.operators.windows.repair.recompute.Recomputation`."""

    def __init__(self, job: JoinJob, stage: PartitionStage, surroundings: Surroundings) -> None:
        assert job.rekey.join is not None
        self.corrections: list[JoinCorrection] = []
        self._job = job
        self._join = job.rekey.join
        self._reader = SliceReader(stage, job.index, surroundings.available, surroundings.erased)
        self._lefts: list[Columns] = []
        self._rights: list[Columns] = []
        self._count = 0
        self._unrepairable = job.entries[:0]
        lengths = job.entries["last"] - job.entries["first"]
        self._can_be_divided = len(lengths) > 1 or lengths[0] > self._join.interval_ms

    def requests(self) -> Requests:
        """Yield what has to be read."""
        job = self._job
        firsts = job.entries["first"] - self._join.before_ms
        lasts = job.entries["last"] + self._join.within_ms
        yield from self._reader.fill_blanks(int(firsts.min()))
        is_lost = self._reader.lacks_events(firsts, lasts, np.zeros_like(firsts))
        self._unrepairable = job.entries[is_lost]
        if is_lost.all():
            return
        left_ranges = _Ranges(job.entries[~is_lost], 0, 0)
        right_ranges = _Ranges(job.entries[~is_lost], self._join.before_ms, self._join.within_ms)

        def consume(records: RecordColumns, batch: StageBatch) -> bool:
            self._collect(batch, left_ranges, right_ranges)
            return not self._is_too_large

        yield from self._reader.read(firsts[~is_lost], lasts[~is_lost], 0, consume)
        if self._lefts and not self._is_too_large:
            lefts, rights = _without_repeated_copies(self._lefts), _without_repeated_copies(self._rights)
            if count := len(lefts[ORIGIN]):
                version = version_of(job.generation, job.index.end)
                joined = join_events(self._join, lefts, rights, np.arange(count), version).batch
                origin = {"source_partition": job.partition, "source_offset": job.index.end}
                columns = {**joined.events.columns, **{name: longs(np.full(count, n)) for name, n in origin.items()}}
                joined = replace(joined, events=replace(joined.events, columns=columns))
                self.corrections.append(JoinCorrection(job.rekey, joined))

    def settlement(self) -> Settlement:
        """Return what has become of the job's entries."""
        entries, nothing = self._job.entries, np.zeros(0, np.int64)
        if not self._is_too_large:
            return Settlement(entries[:0], self._unrepairable, nothing)
        if len(entries) == 1:
            middle = (int(entries["first"][0]) + int(entries["last"][0])) // 2
            entries = np.concatenate([entries, entries])
            entries["last"][0], entries["first"][1], entries["events"][1] = middle, middle + 1, 0
        return Settlement(entries, entries[:0], nothing, is_too_large=True)

    @property
    def _is_too_large(self) -> bool:
        return bool(self._can_be_divided and self._count > MOST_EVENTS)

    def _collect(self, batch: StageBatch, left_ranges: "_Ranges", right_ranges: "_Ranges") -> None:
        join, copies = self._join, batch.events
        keys, times = hash_keys(key_spans(copies.columns, join.left.on)), copies.longs(join.left.event_time).values
        is_current = (batch.kind == EVENT) & (copies.longs("upstream_generation").values == self._job.generation)
        lefts = np.flatnonzero(is_current & ~is_right(copies) & left_ranges.contain(keys, times))
        rights = np.flatnonzero(is_current & is_right(copies) & right_ranges.contain(keys, times))
        self._lefts.append(compact(left_events(join, copies, lefts)))
        self._rights.append(compact(right_events(join, copies, rights)))
        self._count += len(lefts) + len(rights)


class _Ranges:
    """The keys and times of entries, each extended at both ends."""

    def __init__(self, entries: Table, before_ms: int, after_ms: int) -> None:
        of_key, of_all = entries[entries["has_all_keys"] == 0], entries[entries["has_all_keys"] == 1]
        self._of_key = KeyRanges(of_key["key"], of_key["first"] - before_ms, of_key["last"] + after_ms)
        self._of_all = TimeRanges(of_all["first"] - before_ms, of_all["last"] + after_ms)

    def contain(self, keys: I64, times: I64) -> Mask:
        return self._of_key.contain(keys, times) | self._of_all.overlap(times, times)


def _without_repeated_copies(parts: list[Columns]) -> Columns:
    events = concat_events(parts)
    return take_events(events, np.sort(np.unique(values_of(events, ORIGIN), return_index=True)[1]))
