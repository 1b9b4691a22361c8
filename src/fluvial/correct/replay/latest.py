"""Replays of `Latest` pipelines. They restore missing and outdated rows exactly as the worker writes them.

A row of a higher generation would stay in the table, whatever newer events follow. So these rows have the worker's generation,
and the offset of their event.
"""

import numpy as np

from fluvial.columnar.records import Column, Spans
from fluvial.correct.replay.recompute import ReplayCounts, WindowRange
from fluvial.engine.hashing import joined
from fluvial.engine.rows import Rows
from fluvial.engine.windows import Aggregation, StageBatch
from fluvial.plan.planned import PlannedPipeline


class LatestReplay:
    """The rows of one partition's keys whose newest event is in a range."""

    def __init__(self, pipeline: PlannedPipeline, partition: int, span: WindowRange, upstream_partitions: int) -> None:
        self._span = span
        self._aggregation = Aggregation(pipeline, partition=partition, upstream_partitions=upstream_partitions)

    def process(self, batch: StageBatch) -> None:
        """Process the next records."""
        self._aggregation.fold(batch)

    def columns(self, generation: int) -> dict[str, Column]:
        """Return the rows."""
        self._aggregation.generation = generation
        return self._aggregation.columns(self._rows())

    def keys(self) -> Spans:
        """Return their keys."""
        return joined(self._aggregation.key_columns(self._rows()["key"]))

    @property
    def counts(self) -> ReplayCounts:
        """The number of rows."""
        return ReplayCounts(windows=len(self._rows()))

    def _rows(self) -> Rows:
        rows = self._aggregation.still_open(self._aggregation.last_offset)
        return rows.take(np.flatnonzero(self._span.holds(rows["start"])))
