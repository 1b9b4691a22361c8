"""The operator that joins the copies of both sides in one partition (R112 to R114)."""

from collections import Counter
from collections.abc import Mapping
from typing import Self

import numpy as np

from fluvial.base.diagnostics import metrics
from fluvial.base.formats.columnar.columns import values_of
from fluvial.base.formats.columnar.records import EARLIEST_MS, I64, Column, Mask, RecordColumns, take_columns
from fluvial.pipelines.engine.rows import Late
from fluvial.pipelines.operators.copy.repartition import copy_events
from fluvial.pipelines.operators.join.buffer import EventBuffer
from fluvial.pipelines.operators.join.inputs import is_right
from fluvial.pipelines.operators.join.left_out import LeftOutCounter
from fluvial.pipelines.operators.join.matching import (
    KEY_HASH,
    concat_events,
    join_events,
    left_events,
    right_events,
)
from fluvial.pipelines.operators.join.pending import JoinRepairs
from fluvial.pipelines.operators.selection import Selection
from fluvial.pipelines.operators.windows.late_events import late_events
from fluvial.pipelines.plan.fingerprints import rekey_fingerprint
from fluvial.pipelines.plan.planned import PlannedPipeline
from fluvial.pipelines.plan.steps import JoinStep
from fluvial.pipelines.repair.protocol import RepairedOperator
from fluvial.pipelines.repair.ranges import ENDLESS
from fluvial.stream_apps.checkpoints.snapshots import SnapshotBuffer, State, part_of, with_prefix
from fluvial.stream_apps.worker.operators.batch import EVENT, FILTERED, PARTITION_TICK, StageBatch
from fluvial.stream_apps.worker.operators.protocol import Arrays, Copies, Flow, OperatorContext
from fluvial.stream_apps.worker.validation import Rejection

# The number of a joined event begins with its time, so numbers also keep growing if a checkpoint and the log's start are lost.
_NUMBER_BITS = 10
_OUTCOMES = ("ticks", "aggregated", "duplicates", "late", "filtered")


class _NewCopies(Selection):
    """Marks repeated copies, and records of another generation, as `FILTERED` (R47)."""

    def apply(self, records: RecordColumns, batch: StageBatch) -> tuple[StageBatch, list[Rejection]]:
        return self._filter_repeated_copies(records, batch), []


class JoinOperator(RepairedOperator):
    """Publishes the joined events of a pipeline to its repartition topic, in the order of their times.

    Attributes:
        pipeline: the planned pipeline.
        time: the least time that the partitions of both sides have announced; −`ENDLESS` until all have.
        repairs: None if the pipeline drops late events.
    """

    repairs: JoinRepairs | None

    @classmethod
    def from_step(cls, step: JoinStep, context: OperatorContext) -> Self:
        return cls(
            step.pipeline,
            partition=context.partition,
            generation=context.generation,
            upstream_partitions=context.upstream_partitions,
        )

    def __init__(self, pipeline: PlannedPipeline, *, partition: int, generation: int, upstream_partitions: int) -> None:
        """``upstream_partitions`` is the number of partitions of both sides together."""
        assert pipeline.rekey is not None
        assert pipeline.rekey.join is not None
        self.pipeline = pipeline
        self._rekey = pipeline.rekey
        self._join = pipeline.rekey.join
        self.name = f"rekey:{self._rekey.topic}"
        self.fingerprint = rekey_fingerprint(self._rekey)
        self._partition = partition
        self._generation = generation
        self._upstream_partitions = upstream_partitions
        self._selection = _NewCopies(pipeline, generation=generation, upstream_partitions=2 * upstream_partitions)
        self._announced: dict[int, int] = {}
        self.time = -ENDLESS
        self._lefts = EventBuffer(pipeline.event_time)
        self._rights = EventBuffer(pipeline.event_time)
        # Left events before this time have been published, or are late.
        self._released_before = -ENDLESS
        self._last_number = -1
        self._counts = Counter[str]()
        self._left_out = LeftOutCounter(pipeline.event_time)
        self.repairs = JoinRepairs(self._rekey, generation) if pipeline.is_repaired else None

    @property
    def newest_ms(self) -> int | None:
        return self.time if self.time > -ENDLESS else None

    def gauges(self) -> Mapping[metrics.MetricSpec, float]:
        return {metrics.JOIN_EVENTS: self.waiting_events}

    def ledger(self) -> dict[str, int]:
        """Return the outcomes, in which events in time count as aggregated, and what is left out of the joined events."""
        return {outcome: self._counts[outcome] for outcome in _OUTCOMES} | self._left_out.counts

    @property
    def waiting_events(self) -> int:
        """The number of events in memory."""
        return len(self._lefts) + len(self._rights)

    def state_bytes(self) -> int:
        """Return the approximate size of `state`. Safe to call while a batch is processed."""
        return self._lefts.size_bytes + self._rights.size_bytes + self._left_out.size_bytes

    def process(self, flow: Flow) -> None:
        """Buffer both sides, publish the left events whose interval is complete, and invalidate what late events change.

        Raises:
            PipelineError: a function of the pipeline fails.
        """
        join = self._join
        batch = self._selection.apply(flow.records, flow.batch)[0]
        bounds = np.maximum(self._advance_time(batch) - join.delay_ms, -ENDLESS)
        times = batch.events.longs(join.left.event_time).values
        is_event = batch.kind == EVENT
        from_right = is_right(batch.events)
        accepted_from = bounds + join.within_ms * (from_right & (bounds > -ENDLESS))
        # The time of the last left event that each event is, or can match.
        last_left_times = times + join.before_ms * from_right
        is_late = is_event & (times < accepted_from)
        is_needed = is_event & (last_left_times >= bounds)
        # A late right event counts for exactly the left ones that still wait at its offset, however the log is fetched.
        cuts = np.flatnonzero(is_late & is_needed)
        cuts = cuts[np.unique(bounds[cuts], return_index=True)[1]].tolist()
        for begin, end in zip([0, *cuts], [*cuts, len(batch)], strict=True):
            rows = begin + np.flatnonzero(is_needed[begin:end])
            self._lefts.add(left_events(join, batch.events, rows[~from_right[rows]]))
            right_rows = rows[from_right[rows]]
            rights = right_events(join, batch.events, right_rows)
            self._rights.add(rights)
            self._left_out.add(rights, is_late[right_rows])
            self._release(flow, int(bounds[end]) if end < len(batch) else self.time - join.delay_ms)
        self._count(batch, is_late)
        if self.repairs is not None:
            self.repairs.note_batch(flow.records, flow.batch)
        if len(late := np.flatnonzero(is_late)):
            missed = Late(late, accepted_from[late] - times[late], accepted_from[late])
            flow.output.late.append(late_events(self.pipeline, self._generation, flow.records, batch, missed))
            if self.repairs is not None:
                keys = values_of(left_events(join, batch.events, late), KEY_HASH)
                firsts = times[late] - join.within_ms * from_right[late]
                self.repairs.add(keys, firsts, np.minimum(last_left_times[late], bounds[late] - 1))

    def _advance_time(self, batch: StageBatch) -> I64:
        """Apply the ticks of a batch, and return the time after each record."""
        times = np.full(len(batch), self.time)
        ticks = np.flatnonzero(batch.kind == PARTITION_TICK)
        for row, upstream, tick in zip(ticks, batch.upstream[ticks].tolist(), batch.tick[ticks].tolist(), strict=True):
            before = self._announced.get(upstream, -ENDLESS)
            self._announced[upstream] = max(before, min(tick, ENDLESS))
            if before <= self.time and len(self._announced) >= self._upstream_partitions:
                times[row] = self.time = max(self.time, min(self._announced.values()))
        return np.maximum.accumulate(times)

    def _release(self, flow: Flow, bound: int) -> None:
        """Publish the left events before a time, and announce it."""
        if bound <= self._released_before:
            return
        join = self._join
        columns = dict[str, Column]()
        if parts := self._lefts.take_before(bound):
            lefts = concat_events(parts)
            lefts = take_columns(lefts, np.argsort(values_of(lefts, join.left.event_time), kind="stable"))
            times = values_of(lefts, join.left.event_time)
            candidates = self._rights.candidates(values_of(lefts, KEY_HASH), int(times[-1]) + join.within_ms)
            rights = concat_events(candidates or [right_events(join, flow.batch.events, np.zeros(0, np.int64))])
            joined = join_events(join, lefts, rights, self._number(times), None)
            self._left_out.note_matches(rights, joined)
            columns, copied = copy_events(
                self._rekey, joined.batch, join.left.event_time, self._partition, self._generation
            )
            columns = columns if len(copied) else {}
        self._rights.take_before(bound - join.before_ms)
        self._left_out.expire_before(bound - join.before_ms)
        self._released_before = bound
        flow.output.rekeyed.append(Copies(self._rekey, self._partition, self._generation, columns, bound))

    def _number(self, times: I64) -> I64:
        """Return ascending numbers for the next joined events, by which the pipeline recognises repeated copies."""
        steps = np.arange(len(times))
        least = np.maximum(((times - EARLIEST_MS) << _NUMBER_BITS) - steps, self._last_number + 1)
        numbers: I64 = np.maximum.accumulate(least) + steps
        self._last_number = int(numbers[-1])
        return numbers

    def _count(self, batch: StageBatch, is_late: Mask) -> None:
        kinds = np.bincount(batch.kind, minlength=FILTERED + 1).tolist()
        late = int(is_late.sum())
        self._counts.update(
            ticks=kinds[PARTITION_TICK], aggregated=kinds[EVENT] - late, late=late, filtered=kinds[FILTERED]
        )

    def state(self, buffer: SnapshotBuffer) -> State:
        """Return a copy of the state."""
        return {
            **with_prefix("left", self._lefts.state()),
            **with_prefix("right", self._rights.state()),
            **with_prefix("left_out", self._left_out.state()),
            **with_prefix("repairs", self.repairs.state(buffer) if self.repairs else {}),
            "newest_copies": self._selection.newest_copies.copy(),
            "announced": np.array(sorted(self._announced.items()), np.int64).reshape(-1, 2),
            "progress": np.array([self.time, self._released_before, self._last_number], np.int64),
            "counts": np.array([self._counts[outcome] for outcome in _OUTCOMES], np.int64),
        }

    def restore(self, arrays: Arrays) -> None:
        """Restore a state that `state` returned."""
        self._lefts.restore(part_of("left", arrays))
        self._rights.restore(part_of("right", arrays))
        self._left_out.restore(part_of("left_out", arrays))
        if self.repairs is not None:
            self.repairs.restore(part_of("repairs", arrays))
        self._selection.newest_copies = arrays["newest_copies"].copy()
        self._announced = dict(arrays["announced"].tolist())
        self.time, self._released_before, self._last_number = arrays["progress"].tolist()
        self._counts = Counter(dict(zip(_OUTCOMES, arrays["counts"].tolist(), strict=True)))
