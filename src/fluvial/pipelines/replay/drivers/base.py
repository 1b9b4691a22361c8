"""The driver that reproduces the live rows. The other drivers extend it."""

import numpy as np

from fluvial.base.formats.columnar.records import I64
from fluvial.base.formats.columnar.strings import joined
from fluvial.pipelines.engine.rows import Rows, concat_rows
from fluvial.pipelines.replay.drivers.baselines import Baselines
from fluvial.pipelines.replay.drivers.forgetting_clock import ForgettingClock
from fluvial.pipelines.replay.drivers.keyed_ticks import KeyedTicks
from fluvial.pipelines.replay.drivers.task import ReplayCounts, ReplayedRows, ReplayTask
from fluvial.pipelines.replay.ranges import Lateness
from fluvial.stream_apps.worker.operators.batch import StageBatch


class Driver:
    """Aggregates batches with one allowed lateness, and collects the windows of the range as they close. Not thread-safe.

    Call `process` with all batches in offset order, then `process_again` with those of `offsets_to_repeat`, then `finish`.
    """

    def __init__(self, task: ReplayTask, lateness: Lateness = "declared") -> None:
        self.task = task
        self._windows = task.new_windows(lateness)
        self._baselines = Baselines(task.pipeline, task.first_offset)
        self._closed_rows: list[Rows] = []
        self._late_events = 0
        self._keyed_ticks: dict[int, KeyedTicks] = {}
        self._forgetting_clocks = {
            partition: ForgettingClock(task.new_clock(), offsets)
            for partition, offsets in task.forgetting.items()
            if partition in task.ends
        }

    def needs_earlier_records(self, partition: int) -> bool:
        """Return whether the rows are only right if a partition was read from its first record."""
        return partition in self._keyed_ticks and self._keyed_ticks[partition].is_uncertain

    def process(self, partition: int, batch: StageBatch) -> None:
        """Process the next records of a partition."""
        if clock := self._forgetting_clocks.get(partition):
            clock.add(batch)
        self._aggregate(partition, batch)

    def _aggregate(self, partition: int, batch: StageBatch) -> None:
        self._fold(batch)

    def offsets_to_repeat(self) -> tuple[int, int] | None:
        """End the first pass. Return the half-open range of offsets that it needs once more, if any."""
        return None

    def process_again(self, batch: StageBatch) -> None:
        """Process the next records of `offsets_to_repeat`."""

    def finish(self, generation: int) -> ReplayedRows:
        """Return the rows of the windows that the worker has closed. A row of an open one would hide its later live rows."""
        closed_rows, open_rows = self._split_rows()
        if clock := self._forgetting_clocks.get(self.task.partition):
            is_open = closed_rows["end"] > clock.closed_for(self._windows.key_columns(closed_rows["key"]))
            open_rows = concat_rows([open_rows, closed_rows.take(np.flatnonzero(is_open))])
            closed_rows = closed_rows.take(np.flatnonzero(~is_open))
        key_ids = np.union1d(closed_rows["key"], open_rows["key"])
        if not (has_baseline := self._baselines.are_known(closed_rows)).all():
            closed_rows = closed_rows.take(np.flatnonzero(has_baseline))
        closed_rows["final"][:] = 1
        self._windows.generation = generation
        return ReplayedRows(
            self._windows.columns_with_states(closed_rows),
            joined(self._windows.key_columns(key_ids)),
            ReplayCounts(len(closed_rows), len(open_rows), self._late_events, self._count_split_windows(open_rows)),
        )

    def _fold(self, batch: StageBatch) -> I64:
        """Aggregate a batch; return the positions of its late events."""
        rows, late = self._windows.fold(batch)
        self._baselines.add(rows)
        if len(rows) and len(rows := self._take_span(rows)):
            self._closed_rows.append(rows)
        return late.record

    def _split_rows(self) -> tuple[Rows, Rows]:
        """Return the rows of the range: those of closed windows, and those of open ones."""
        open_rows = self._windows.still_open(self.task.last_offset)
        self._baselines.add(open_rows)
        no_rows = open_rows.take(np.arange(0))
        return concat_rows([no_rows, *self._closed_rows]), self._take_span(open_rows)

    def _take_span(self, rows: Rows) -> Rows:
        return rows.take(np.flatnonzero(self.task.span.holds(rows["start"])))

    def _count_split_windows(self, rows: Rows) -> int:
        """Return how many rows have keys with events in several partitions."""
        return 0
