"""The driver for any window and lateness."""

import numpy as np

from fluvial.base.formats.columnar.records import I64, Spans
from fluvial.pipelines.engine.rows import Rows, concat_rows
from fluvial.pipelines.replay.drivers.base import Driver
from fluvial.pipelines.replay.drivers.batches import are_within, take_events, times_of
from fluvial.pipelines.replay.drivers.keyed_ticks import KeyedTicks
from fluvial.pipelines.replay.drivers.task import ReplayTask
from fluvial.pipelines.replay.ranges import event_times, input_times
from fluvial.stream_apps.worker.operators.batch import StageBatch


class SinglePass(Driver):
    """Aggregates with the requested lateness, while a clock with the declared one finds out what the worker has closed.

    With unlimited lateness, all windows of the range stay in memory until the end.
    """

    def __init__(self, task: ReplayTask) -> None:
        super().__init__(task, task.lateness)
        self._clocks = {partition: task.new_clock() for partition in task.ends}
        self._keyed_ticks = {partition: KeyedTicks(clock) for partition, clock in self._clocks.items()}
        self._event_times = event_times(task.pipeline, task.span)
        self._input_times = input_times(task.pipeline, task.span)

    def _aggregate(self, partition: int, batch: StageBatch) -> None:
        """Process the next records. It counts the events that are late for the worker, but not for the replay."""
        _, late = self._clocks[partition].fold(batch)
        self._keyed_ticks[partition].add(batch)
        self._late_events += self._count_in_range(batch, late.record)
        if self.task.lateness == "unlimited":
            batch = take_events(batch, self.task.pipeline, *self._input_times)
        self._late_events -= self._count_in_range(batch, self._fold(batch))

    def _count_in_range(self, batch: StageBatch, positions: I64) -> int:
        return int(are_within(times_of(batch, self.task.pipeline)[positions], *self._event_times).sum())

    def _split_rows(self) -> tuple[Rows, Rows]:
        rows = concat_rows(list(super()._split_rows()))
        is_closed = rows["end"] <= self._closed_through(self._windows.key_columns(rows["key"]))
        return rows.take(np.flatnonzero(is_closed)), rows.take(np.flatnonzero(~is_closed))

    def _closed_through(self, keys: list[Spans]) -> I64:
        """Return the time through which the worker has closed the windows of each key."""
        clock = self._clocks[self.task.partition]
        return clock.closed_for(clock.key_ids(keys))
