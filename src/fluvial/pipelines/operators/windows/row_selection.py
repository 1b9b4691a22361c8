"""Select the events of a pipeline that reads copies of rows, among which are corrections (R95)."""

from dataclasses import replace
from typing import Literal

import numpy as np

from fluvial.base.formats.columnar.columns import longs
from fluvial.base.formats.columnar.records import RecordColumns
from fluvial.pipelines.operators.selection import Selection
from fluvial.pipelines.plan.planned import PlannedPipeline
from fluvial.pipelines.plan.row_schemas import UPSTREAM_VERSION
from fluvial.pipelines.repair.versions import RETRACTION, is_correction
from fluvial.stream_apps.worker.operators.batch import EVENT, FILTERED, StageBatch

# Whether corrections are filtered, or kept as events besides the versions that they replace.
Corrections = Literal["filter", "keep"]


def live_corrections(pipeline: PlannedPipeline) -> Corrections:
    """Return what live windows do. Only `Latest` applies corrections itself: each is newer than the row that it replaces."""
    return "keep" if pipeline.late == "repair" and pipeline.window.keeps_only_newest else "filter"


def new_selection(
    pipeline: PlannedPipeline, corrections: Corrections, *, generation: int, upstream_partitions: int
) -> Selection:
    """Return the selection of any pipeline."""
    if pipeline.reads_rows:
        return RowSelection(pipeline, corrections, generation=generation, upstream_partitions=upstream_partitions)
    return Selection(pipeline, generation=generation, upstream_partitions=upstream_partitions)


class RowSelection(Selection):
    """Corrections are published at any time, so they take no part in recognising repeated copies by their order."""

    def __init__(
        self, pipeline: PlannedPipeline, corrections: Corrections, *, generation: int, upstream_partitions: int
    ) -> None:
        super().__init__(pipeline, generation=generation, upstream_partitions=upstream_partitions)
        self._corrections = corrections

    def filter_copies(self, records: RecordColumns, batch: StageBatch) -> StageBatch:
        """See `Selection.filter_copies`."""
        has_version = batch.events.longs(UPSTREAM_VERSION).valid
        if not has_version.any():
            return super().filter_copies(records, batch)
        batch = replace(batch, kind=np.where(has_version, np.uint8(FILTERED), batch.kind))
        batch = super().filter_copies(records, batch)
        return self._keep_corrections(batch) if self._corrections == "keep" else batch

    def _keep_corrections(self, batch: StageBatch) -> StageBatch:
        events = batch.events
        is_kept = is_correction(batch, self._generation) & (events.longs("upstream_index").values != RETRACTION)
        # The rows of one repair share their offset, which `UPSTREAM_IDENTITY` would take for a repetition.
        offsets = longs(np.where(is_kept, -1 - batch.offset, events.longs("upstream_offset").values))
        events = replace(events, columns={**events.columns, "upstream_offset": offsets})
        return replace(batch, kind=np.where(is_kept, np.uint8(EVENT), batch.kind), events=events)
