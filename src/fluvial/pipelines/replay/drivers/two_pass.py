"""The driver that includes all late events, if each of them changes only one window."""

from typing import NamedTuple

import numpy as np

from fluvial.base.formats.columnar.keys import key_spans
from fluvial.base.formats.columnar.records import I64, Mask
from fluvial.pipelines.engine.rows import Rows, concat_rows
from fluvial.pipelines.repair.ranges import find
from fluvial.pipelines.replay.drivers.base import Driver
from fluvial.pipelines.replay.drivers.batches import select_records, take_events, times_of
from fluvial.pipelines.replay.drivers.keyed_ticks import KeyedTicks
from fluvial.pipelines.replay.drivers.task import ReplayTask
from fluvial.stream_apps.worker.operators.batch import EVENT, StageBatch


class _BatchTimes(NamedTuple):
    first_offset: int
    least_time: int
    greatest_time: int


class TwoPass(Driver):
    """Reads the log with the declared lateness, then once more for the windows that had late events, which it recomputes.

    So only these stay open longer than in a worker, and the others keep the offset that closed them.
    """

    def __init__(self, task: ReplayTask) -> None:
        super().__init__(task)
        self._keyed_ticks = {task.partition: KeyedTicks(self._windows)}
        self._recomputed = task.new_windows("unlimited")
        self._batch_times: list[_BatchTimes] = []
        # For each batch with late events, int64[2, n]: key id and start of their windows.
        self._missed_windows: list[I64] = []
        # After the first pass: the `_number_windows` of all these, ascending.
        self._missed_numbers = np.zeros(0, np.int64)
        self._last_late_offset = -1

    def _aggregate(self, partition: int, batch: StageBatch) -> None:
        """Process the next records, and note the windows that miss their late events."""
        late = self._fold(batch)
        self._keyed_ticks[partition].add(batch)
        times = times_of(batch, self.task.pipeline)
        if len(valid_times := times[batch.kind == EVENT]):
            self._batch_times.append(_BatchTimes(int(batch.offset[0]), int(valid_times.min()), int(valid_times.max())))
        starts = self.task.pipeline.window.last_start(times[late])
        is_in_span = self.task.span.holds(starts)
        if len(late := late[is_in_span]):
            self._missed_windows.append(np.unique(np.stack([self._key_ids(batch, late), starts[is_in_span]]), axis=1))
            self._last_late_offset = int(batch.offset[late].max())
            self._late_events += len(late)

    def offsets_to_repeat(self) -> tuple[int, int] | None:
        """Return the offsets that have all events of the windows with late events."""
        if not self._missed_windows:
            return None
        key_ids, starts = np.concatenate(self._missed_windows, axis=1)
        self._missed_numbers = np.unique(self._number_windows(key_ids, starts))
        begin = int(starts.min())
        end = self.task.pipeline.window.end_of(int(starts.max()))
        first_batch = next(
            batch for batch in self._batch_times if batch.least_time < end and batch.greatest_time >= begin
        )
        return first_batch.first_offset, self._last_late_offset + 1

    def process_again(self, batch: StageBatch) -> None:
        """Aggregate the events of the windows with late events."""
        pipeline = self.task.pipeline
        if len(batch := take_events(batch, pipeline, self.task.span.begin, self.task.span.end)):
            is_missed = self._are_missed(self._key_ids(batch, np.arange(len(batch))), times_of(batch, pipeline))
            self._recomputed.fold(select_records(batch, is_missed))

    def _split_rows(self) -> tuple[Rows, Rows]:
        closed_rows, open_rows = super()._split_rows()
        if not self._missed_windows:
            return closed_rows, open_rows
        closed_rows = closed_rows.take(np.flatnonzero(~self._are_missed(closed_rows["key"], closed_rows["start"])))
        recomputed = self._recomputed.still_open(self.task.last_offset)
        recomputed["key"][:] = self._windows.key_ids(self._recomputed.key_columns(recomputed["key"]))
        return concat_rows([closed_rows, recomputed]), open_rows

    def _key_ids(self, batch: StageBatch, positions: I64) -> I64:
        fields = key_spans(batch.events.columns, self.task.pipeline.key)
        return self._windows.key_ids([field.take(positions) for field in fields])

    def _are_missed(self, key_ids: I64, times: I64) -> Mask:
        return find(self._missed_numbers, self._number_windows(key_ids, times)) >= 0

    def _number_windows(self, key_ids: I64, times: I64) -> I64:
        """Return a number for the window of each key and time in the span."""
        window = self.task.pipeline.window
        span = self.task.span
        windows_per_key = (span.end - span.begin) // window.step_ms
        return key_ids * windows_per_key + (window.last_start(times) - span.begin) // window.step_ms
