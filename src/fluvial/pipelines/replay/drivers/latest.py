"""Replays of `Latest` pipelines. They restore missing and outdated rows exactly as the worker writes them.

A row of a higher generation would stay in the table, whatever newer events follow. So these rows have the worker's generation,
and the offset of their event.
"""

from fluvial.base.formats.columnar.strings import joined
from fluvial.pipelines.replay.drivers.base import Driver
from fluvial.pipelines.replay.drivers.task import ReplayCounts, ReplayedRows
from fluvial.stream_apps.worker.operators.batch import StageBatch


class NewestEvents(Driver):
    """The rows of one partition's keys whose newest event is in a range."""

    def _aggregate(self, partition: int, batch: StageBatch) -> None:
        """Process the next records."""
        self._windows.fold(batch)

    def finish(self, generation: int) -> ReplayedRows:
        """Return the rows, which are never final."""
        rows = self._take_span(self._windows.still_open(self._windows.last_offset))
        self._windows.generation = generation
        keys = joined(self._windows.key_columns(rows["key"]))
        return ReplayedRows(self._windows.columns(rows), keys, ReplayCounts(windows=len(rows)))
