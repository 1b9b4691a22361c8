"""Copy events or final rows to a topic with another key, and announce how far the copies are complete (rule R22)."""

from collections import deque
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Self

import numpy as np

from fluvial.base.formats.columnar.columns import longs, repeat_text
from fluvial.base.formats.columnar.hashing import Interner
from fluvial.base.formats.columnar.keys import key_spans
from fluvial.base.formats.columnar.records import (
    I64,
    Column,
    DoubleLists,
    Doubles,
    EventColumns,
    Longs,
    Mask,
    StringLists,
    take,
)
from fluvial.pipelines.engine.layout import NO_TIME
from fluvial.pipelines.engine.windows import Aggregated, Aggregation
from fluvial.pipelines.operators.functions import apply_functions
from fluvial.pipelines.operators.windows.operator import WindowOperator
from fluvial.pipelines.plan.fingerprints import rekey_fingerprint
from fluvial.pipelines.plan.planned import PlannedPipeline, PlannedRekey
from fluvial.pipelines.plan.previews import previews_in
from fluvial.pipelines.plan.row_schemas import UPSTREAM_ROW, UPSTREAM_VERSION
from fluvial.pipelines.plan.steps import CopyStep
from fluvial.pipelines.repair.ranges import hash_keys
from fluvial.pipelines.repair.versions import PREVIEW
from fluvial.stream_apps.checkpoints.snapshots import SnapshotBuffer, State
from fluvial.stream_apps.worker.operators.batch import EVENT, PARTITION_TICK, StageBatch, take_batch
from fluvial.stream_apps.worker.operators.flush import Destination, Flush
from fluvial.stream_apps.worker.operators.protocol import (
    Arrays,
    Copies,
    Flow,
    Follower,
    Operator,
    OperatorContext,
    StageOutput,
)

# Downstream, the windows of about this many records per partition stay open in addition during a backlog.
LOOKAHEAD_RECORDS = 100_000
# So small a share of a batch does not hold the watermark back: one broken clock would keep all windows of a backlog open.
STRAGGLER_SHARE = 0.01


@dataclass(frozen=True, slots=True)
class _SeenBatch:
    """The size of a batch, the watermark after it, and the time of its early copies."""

    records: int
    watermark: int
    earliest: int


class Announcer:
    """Decides when to announce a watermark. Doing so later is always safe: windows downstream only stay open longer.

    While the partition has a backlog, a watermark waits until `LOOKAHEAD_RECORDS` more records have been read, and stays
    before their times. So a new pipeline also counts history that was published out of order, or while a ticker ran.
    """

    def __init__(self) -> None:
        self.announced = NO_TIME
        self._lookahead = deque[_SeenBatch]()
        self._lookahead_records = 0

    def next_watermark(self, flow: Flow, watermark: int, copied_times: I64) -> int | None:
        """Return the time to announce after the copies of a batch; None if there is nothing new."""
        if flow.is_backlog:
            watermark = self._hold_back(_SeenBatch(len(flow.batch), watermark, _earliest(copied_times, watermark)))
        else:
            self._lookahead.clear()
            self._lookahead_records = 0
        if watermark <= self.announced:
            return None
        self.announced = watermark
        return watermark

    def _hold_back(self, batch: _SeenBatch) -> int:
        self._lookahead.append(batch)
        self._lookahead_records += batch.records
        passed = None
        while self._lookahead_records - self._lookahead[0].records >= LOOKAHEAD_RECORDS:
            passed = self._lookahead.popleft()
            self._lookahead_records -= passed.records
        return NO_TIME if passed is None else min(passed.watermark, *(later.earliest for later in self._lookahead))


def _earliest(times: I64, default: int) -> int:
    stragglers = int(len(times) * STRAGGLER_SHARE)
    return int(np.partition(times, stragglers)[stragglers]) if len(times) else default


class _Repartition(Operator):
    """What copying events and copying rows have in common."""

    def __init__(self, rekey: PlannedRekey, *, event_time: str, partition: int, generation: int) -> None:
        self.name = f"rekey:{rekey.topic}"
        self.fingerprint = rekey_fingerprint(rekey)
        self._rekey = rekey
        self._event_time = event_time
        self._partition = partition
        self._generation = generation
        self._announcer = Announcer()

    def _publish(self, flow: Flow, events: StageBatch, watermark: int) -> None:
        """Publish the copies of events, which are in the order of their offsets."""
        columns, times = self._copy(events)
        announced = self._announcer.next_watermark(flow, watermark, times)
        if len(times) or announced is not None:
            copies = Copies(self._rekey, self._partition, self._generation, columns if len(times) else {}, announced)
            flow.output.rekeyed.append(copies)

    def _copy(self, events: StageBatch) -> tuple[dict[str, Column], I64]:
        return copy_events(self._rekey, events, self._event_time, self._partition, self._generation)


def copy_events(
    rekey: PlannedRekey, events: StageBatch, event_time: str, partition: int, generation: int
) -> tuple[dict[str, Column], I64]:
    """Return the copies of events, which are in the order of their offsets, and the time of each.

    Raises:
        PipelineError: a function of the pipeline that reads them fails.
    """
    selection = rekey.selection
    if selection is not None and selection.explode is not None:
        events = _explode(events, selection.explode, selection.explode)
    elif rekey.explode is not None:
        item = rekey.explode_as or rekey.explode
        events = _without_repeated_items(_explode(events, rekey.explode, item), item)
    index = _places_among_equal(events.offset)
    if selection is not None and not selection.join:  # functions follow the join, which happens after copying
        events = apply_functions(selection, events)
    names = [*rekey.fields, *([rekey.explode_as or rekey.explode] if rekey.explode else [])]
    names += [] if rekey.row_key is None else [UPSTREAM_ROW, UPSTREAM_VERSION]
    columns = {name: events.events.columns[name] for name in names}
    columns |= upstream_columns(partition, events.offset, index)
    if selection is not None:
        columns["upstream_generation"] = longs(np.full(len(events), generation))
    times = events.events.longs(event_time).values
    rows = np.flatnonzero(events.kind == EVENT)
    if len(rows) == len(events):
        return columns, times
    return {name: take(column, rows) for name, column in columns.items()}, times[rows]


def _places_among_equal(ascending: I64) -> I64:
    """Return for each number how many equal ones precede it."""
    places = np.arange(len(ascending))
    is_first = np.append(True, ascending[1:] != ascending[:-1])[: len(ascending)]
    return places - np.maximum.accumulate(places * is_first)


def rows_as_events(key: Sequence[str], columns: Mapping[str, Column], offsets: I64, versions: Longs) -> StageBatch:
    """Return result rows as the events that `copy_events` copies."""
    n = len(offsets)
    added = {UPSTREAM_ROW: longs(hash_keys(key_spans(columns, key))), UPSTREAM_VERSION: versions}
    events = EventColumns({**columns, **added}, np.ones(n, np.bool_), ())
    times = events.longs("window_start").values
    return StageBatch(np.full(n, EVENT, np.uint8), offsets, times, repeat_text(None, n), np.full(n, -1), events)


def copy_previews(
    rekey: PlannedRekey, source: PlannedPipeline, rows: Mapping[str, Column], partition: int, generation: int
) -> dict[str, Column]:
    """Return the copies of early rows that share their offset, as previews (R49).

    Raises:
        PipelineError: a function of the pipeline that reads them fails.
    """
    offsets = rows["source_offset"]
    assert isinstance(offsets, Longs)
    events = rows_as_events(source.key, rows, offsets.values, longs(np.full(len(offsets), PREVIEW)))
    return copy_events(rekey, events, "window_start", partition, generation)[0]


class EventRepartition(_Repartition):
    """Copies the events of one partition, and announces its time."""

    _time = NO_TIME

    @classmethod
    def from_step(cls, step: CopyStep, context: OperatorContext) -> Self:
        return cls(
            step.rekey, event_time=context.plan.event_time, partition=context.partition, generation=context.generation
        )

    def process(self, flow: Flow) -> None:
        """Copy the events of a batch, and advance the time with them and with the partition's ticks.

        Raises:
            PipelineError: a function of the pipeline fails.
        """
        batch = flow.batch
        is_event = batch.kind == EVENT
        self._time = int(batch.tick[batch.kind == PARTITION_TICK].max(initial=self._time))
        if is_event.any():
            # A device whose clock is ahead must not make the events of the others late.
            newest = min(batch.events.longs(self._event_time).values[is_event].max(), flow.records.timestamp.max())
            self._time = max(self._time, int(newest) // self._rekey.announce_ms * self._rekey.announce_ms)
        self._publish(flow, batch if is_event.all() else take_batch(batch, np.flatnonzero(is_event)), self._time)

    def state(self, buffer: SnapshotBuffer) -> State:
        """Return a copy of the state."""
        return {"time": np.array([self._time], np.int64)}

    def restore(self, arrays: Arrays) -> None:
        """Restore a state that `state` returned."""
        self._time = int(arrays["time"][0])


class RowRepartition(_Repartition, Follower):
    """Copies the final rows of a pipeline, and announces the least start that a later one can have."""

    _windows: WindowOperator | None = None

    @classmethod
    def from_step(cls, step: CopyStep, context: OperatorContext) -> Self:
        assert isinstance(context.head, WindowOperator)
        operator = cls(
            step.rekey, event_time="window_start", partition=context.partition, generation=context.generation
        )
        operator._windows = context.head
        return operator

    def flush(self, request: Flush, output: StageOutput) -> None:
        """Add previews of the dirty windows, if they are due (R49).

        Raises:
            PipelineError: a function of the downstream pipeline fails.
        """
        rekey = self._rekey
        if self._windows is None or not rekey.preview_ms:
            return
        source = self._windows.aggregation.pipeline
        # The events of a rollup have already waited upstream.
        rollup = Destination(self.name, (rekey.preview_ms - previews_in(source)) / 1000)
        if rows := self._windows.flush_previews(request, rollup):
            copies = copy_previews(rekey, source, rows, self._partition, self._generation)
            output.rekeyed.append(Copies(rekey, self._partition, self._generation, copies, None))

    def process(self, flow: Flow) -> None:
        """Copy the rows of a batch, in an order that depends on the log only.

        Raises:
            PipelineError: a function of the downstream pipeline fails.
        """
        aggregated = flow.aggregated
        assert isinstance(aggregated, Aggregated)
        columns = EventColumns(aggregated.columns | aggregated.states, np.ones(len(aggregated.keys), np.bool_), ())
        offset = columns.longs("source_offset").values
        start = columns.longs("window_start").values
        no_versions = longs(np.zeros_like(offset), np.zeros(len(offset), np.bool_))
        rows = rows_as_events(aggregated.aggregation.pipeline.key, columns.columns, offset, no_versions)
        final = np.flatnonzero(columns.longs("final").values)
        key_order = self._order_keys(rows, aggregated.keys)
        final = final[np.lexsort((key_order[final], start[final], offset[final]))]
        self._publish(flow, take_batch(rows, final), _least_next_start(aggregated.aggregation))

    def _order_keys(self, rows: StageBatch, key_ids: I64) -> I64:
        """Return for each row a number by which to sort those of one offset and start.

        A forgotten key gets a new id unless an alert rule has kept it, and the rules may differ after a crash. So hashes decide
        once keys are forgotten. Before, ids do, as in the copies that an older release may have left half published.
        """
        if self._windows is None or not (forgets_from := self._windows.forgetting.offsets.forgets_from):
            return key_ids
        return np.where(rows.offset > forgets_from, rows.events.longs(UPSTREAM_ROW).values, key_ids)

    def watches(self, key_ids: I64) -> Mask:
        """Return True for every key: any open window holds back the announced time."""
        return np.ones(len(key_ids), np.bool_)

    def start_after(self, windows_state: Arrays) -> bool:
        """Return whether the rows so far have been copied, if the state of the windows says so instead of its own."""
        return self._rekey.selection is None and "forward0.announced" in windows_state


def _least_next_start(aggregation: Aggregation) -> int:
    """Return the least start of a window that is open, or that an event can open without being behind the partition."""
    pipeline = aggregation.pipeline
    windows = aggregation.windows
    if windows.partition_time == NO_TIME:
        return NO_TIME
    return windows.least_start(pipeline.window.first_start(windows.partition_time - pipeline.lateness_ms))


def upstream_columns(partition: int, offset: I64, index: I64) -> dict[str, Column]:
    """Return the columns with the upstream partition, offset and index of copies."""
    return {
        "upstream_partition": longs(np.full(len(offset), partition)),
        "upstream_offset": longs(offset),
        "upstream_index": longs(index),
    }


def _explode(events: StageBatch, field: str, item_field: str) -> StageBatch:
    """Return an event for each item of a list field."""
    others = dict(events.events.columns)
    lists = others[field]
    assert isinstance(lists, StringLists | DoubleLists)
    if item_field == field:
        del others[field]
    rows = np.repeat(np.arange(len(lists)), np.diff(lists.offsets))
    exploded = take_batch(replace(events, events=replace(events.events, columns=others)), rows)
    items = lists.items[int(lists.offsets[0]) : int(lists.offsets[-1])]
    column = Doubles(items, np.ones(len(rows), np.bool_)) if isinstance(items, np.ndarray) else items
    return replace(exploded, events=replace(exploded.events, columns={**exploded.events.columns, item_field: column}))


def _without_repeated_items(events: StageBatch, item_field: str) -> StageBatch:
    event = np.searchsorted(events.offset, events.offset)
    item = Interner().ids([events.events.spans(item_field)])
    _, first = np.unique((event << 32) | item, return_index=True)
    return take_batch(events, np.sort(first))
