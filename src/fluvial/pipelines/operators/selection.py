"""Select the events of a pipeline from the valid records of its topic."""

from dataclasses import replace

import numpy as np

from fluvial.base.compiling import kernel
from fluvial.base.formats.columnar.records import I64, U8, Doubles, RecordColumns, is_null
from fluvial.base.formats.record_batches import GENERATION_HEADER, null_value_longs
from fluvial.pipelines.operators.functions import apply_functions
from fluvial.pipelines.plan.planned import PlannedPipeline
from fluvial.pipelines.plan.steps import CopyStep
from fluvial.pipelines.plan.topics import pipelines_in
from fluvial.stream_apps.plan.plans import TopicPlan
from fluvial.stream_apps.worker.operators.batch import EVENT, FILTERED, PARTITION_TICK, StageBatch, take_batch
from fluvial.stream_apps.worker.validation import Rejection


class Selection:
    """Marks what is not a pipeline's as `FILTERED`, adds its computed fields, and removes events that are invalid for it.

    Workers copy events to a repartition topic again after a restart, and once per generation. Each upstream partition copies
    in the order of its offsets, so a copy is new if it is after all earlier ones (R47). ``newest_copies`` int64[upstream
    partitions, 2] has their offset and index.
    """

    def __init__(self, pipeline: PlannedPipeline, *, generation: int = 0, upstream_partitions: int = 0) -> None:
        self._pipeline = pipeline
        self._generation = generation
        self.newest_copies = np.full((upstream_partitions if pipeline.is_repartitioned else 0, 2), -1, np.int64)

    def apply(self, records: RecordColumns, batch: StageBatch) -> tuple[StageBatch, list[Rejection]]:
        """Return the next batch as the pipeline reads it, and the invalid events. ``records`` contain those of the batch.

        Raises:
            PipelineError: a function of the pipeline fails.
        """
        return reject_invalid_events(
            self._pipeline, apply_functions(self._pipeline, self.filter_copies(records, batch))
        )

    def filter_copies(self, records: RecordColumns, batch: StageBatch) -> StageBatch:
        """Do only the first step of `apply`: filter the copies that do not count, whatever their fields are."""
        return self._filter_repeated_copies(records, batch) if self._pipeline.is_repartitioned else batch

    def _filter_repeated_copies(self, records: RecordColumns, batch: StageBatch) -> StageBatch:
        events = batch.events
        generation, ticks = events.longs("upstream_generation").values.copy(), batch.kind == PARTITION_TICK
        tick_rows = np.searchsorted(records.offset, batch.offset[ticks])
        generation[ticks] = null_value_longs(records, GENERATION_HEADER).values[tick_rows]
        kind = np.where(generation == self._generation, batch.kind, np.uint8(FILTERED))
        origin = np.stack([events.longs(f"upstream_{name}").values for name in ("partition", "offset", "index")])
        _mark_repeated(origin, self.newest_copies, kind)
        return replace(batch, kind=kind)


@kernel
def _mark_repeated(origin: I64, newest: I64, kind: U8) -> None:
    for i in range(len(kind)):
        if kind[i] != EVENT:
            continue
        partition, offset, index = origin[0, i], origin[1, i], origin[2, i]
        if not 0 <= partition < len(newest):
            kind[i] = FILTERED
        elif offset > newest[partition, 0] or (offset == newest[partition, 0] and index > newest[partition, 1]):
            newest[partition, 0], newest[partition, 1] = offset, index
        else:
            kind[i] = FILTERED


def reject_invalid_events(pipeline: PlannedPipeline, batch: StageBatch) -> tuple[StageBatch, list[Rejection]]:
    """Return a batch without the events that lack a field of the pipeline or have NaN in it, and these events."""
    columns = batch.events.columns
    is_unchecked = batch.kind == EVENT
    values = () if pipeline.value is None else (pipeline.value,)
    problems = [(is_null(columns[name]), "MissingField", f"field {name} is null") for name in (*pipeline.key, *values)]
    problems += [
        (~np.isfinite(column.values), "NotFinite", f"field {name} is NaN or infinite")
        for name in pipeline.finite_fields
        if isinstance(column := columns[name], Doubles)
    ]
    rejections = []
    for has_problem, error_type, message in problems:
        rows = np.flatnonzero(has_problem & is_unchecked)
        if len(rows):
            rejections.append(Rejection(pipeline.name, batch.offset[rows], error_type, message))
            is_unchecked[rows] = False
    if rejections:
        batch = take_batch(batch, np.flatnonzero(is_unchecked | (batch.kind != EVENT)))
    return batch, rejections


def find_rejected_by_all(plan: TopicPlan, batch: StageBatch) -> dict[int, Rejection]:
    """See `WorkerFacet`."""
    selections = [step.rekey.selection for step in plan.steps if isinstance(step, CopyStep) and not step.rekey.join]
    readers = [*pipelines_in(plan), *(p for p in selections if p is not None and p.explode is None)]
    if len(readers) < len(plan.steps):
        return {}
    reasons: dict[int, Rejection] | None = None
    for pipeline in reversed(readers):
        rejections = reject_invalid_events(pipeline, apply_functions(pipeline, batch))[1]
        own = {offset: rejection for rejection in rejections for offset in rejection.offsets.tolist()}
        reasons = own if reasons is None else {offset: own[offset] for offset in own.keys() & reasons.keys()}
        if not reasons:
            break
    return reasons or {}
