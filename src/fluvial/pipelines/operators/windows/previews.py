"""Previews: copies of the open windows of a pipeline, which count in the early rows of a rollup until they are final (R49)."""

from collections.abc import Mapping
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fluvial.base.formats.columnar.columns import concat_columns, longs, repeat_text
from fluvial.base.formats.columnar.records import I64, Column, EventColumns, take_columns
from fluvial.pipelines.engine.layout import NO_TIME
from fluvial.pipelines.engine.stored_columns import compact, restore_columns, store_columns
from fluvial.pipelines.operators.selection import reject_invalid_events
from fluvial.pipelines.plan.planned import PlannedPipeline
from fluvial.pipelines.plan.row_schemas import UPSTREAM_ROW, UPSTREAM_VERSION
from fluvial.pipelines.repair.ranges import combine
from fluvial.pipelines.repair.versions import PREVIEW
from fluvial.stream_apps.checkpoints.snapshots import State, part_of, with_prefix
from fluvial.stream_apps.worker.operators.batch import EVENT, StageBatch

_OFFSET = "preview__offset"
# Outdated records are dropped when there are this many more than after the last time, or twice as many.
FEWEST_TO_DROP = 1 << 14


class Previews:
    """The previews in one partition of a rollup's topic. What counts is a function of the log, however often it is tidied.

    ``newest`` is the offset of the newest preview, and −1 before the first one.
    """

    def __init__(self, pipeline: PlannedPipeline, generation: int) -> None:
        self.newest = -1
        self._pipeline = pipeline
        self._generation = generation
        self._parts: list[dict[str, Column]] = []
        # int64[2, n]: code and start of final rows. After a restart or takeover, their previews can still follow.
        self._finals = [np.zeros((2, 0), np.int64)]
        self._partition_time = NO_TIME
        self._count = self._tidy_count = 0

    def note(self, batch: StageBatch, partition_time: int) -> None:
        """Take note of the valid records of a batch. ``partition_time`` is that after them."""
        events = batch.events
        self._partition_time = partition_time
        is_copy = (batch.kind == EVENT) & (events.longs("upstream_generation").values == self._generation)
        is_preview = events.longs(UPSTREAM_VERSION).values == PREVIEW
        if len(final := np.flatnonzero(is_copy & ~is_preview)):
            self._finals.append(_codes_and_starts(events)[:, final])
        if len(previews := np.flatnonzero(is_copy & is_preview)):
            self._parts.append(compact(take_columns({**events.columns, _OFFSET: longs(batch.offset)}, previews)))
            self.newest = int(batch.offset[previews[-1]])
        self._count += len(final) + len(previews)
        if self._count > self._tidy_count + max(FEWEST_TO_DROP, self._tidy_count):
            self._drop_outdated()

    def as_events(self) -> StageBatch | None:
        """Return the previews that count now, in the order of their offsets; None if there are none."""
        self._drop_outdated()
        if not self._parts:
            return None
        events = _events_of(self._parts[0])
        offsets = events.longs(_OFFSET).values
        count = len(events.ok)
        kinds = np.full(count, EVENT, np.uint8)
        no_ticks = np.zeros(count, np.int64)
        batch = StageBatch(kinds, offsets, no_ticks, repeat_text(None, count), np.full(count, -1), events)
        return reject_invalid_events(self._pipeline, batch)[0]

    def state(self) -> State:
        """Return the state. Its arrays are never changed."""
        self._drop_outdated()
        return {
            "finals": np.ascontiguousarray(self._finals[0].T),
            "newest": np.array([self.newest], np.int64),
            **with_prefix("copies", store_columns(self._parts[0] if self._parts else {})),
        }

    def restore(self, arrays: Mapping[str, NDArray[Any]], partition_time: int) -> None:
        """Restore what `state` returned, if the checkpoint has it."""
        self._partition_time = partition_time
        if arrays:
            self._finals = [arrays["finals"].T.copy()]
            self.newest = int(arrays["newest"][0])
            self._parts = [columns] if (columns := restore_columns(part_of("copies", arrays))) else []

    def _drop_outdated(self) -> None:
        """Keep the newest preview of each row that is not final. No row before the partition's time is open any more."""
        finals = np.concatenate(self._finals, axis=1)
        self._finals = [finals := finals[:, finals[1] >= self._partition_time]]
        rows = np.zeros(0, np.int64)
        if self._parts:
            columns = {name: concat_columns([part[name] for part in self._parts]) for name in self._parts[0]}
            events = _events_of(columns)
            codes, starts = _codes_and_starts(events)
            order = np.lexsort((events.longs("upstream_offset").values, codes))
            rows = np.sort(order[np.append(np.diff(codes[order]) != 0, True)])
            rows = rows[(starts[rows] >= self._partition_time) & ~np.isin(codes[rows], finals[0])]
            self._parts = [compact(take_columns(columns, rows))] if len(rows) else []
        self._count = self._tidy_count = finals.shape[1] + len(rows)


def _codes_and_starts(events: EventColumns) -> I64:
    starts = events.longs("window_start").values
    return np.stack([combine(events.longs(UPSTREAM_ROW).values, starts), starts])


def _events_of(columns: dict[str, Column]) -> EventColumns:
    return EventColumns(columns, np.ones(len(columns[_OFFSET]), np.bool_), ())
