"""Select the events of a batch by their time."""

import numpy as np

from fluvial.base.formats.columnar.records import I64, Mask
from fluvial.pipelines.plan.planned import PlannedPipeline
from fluvial.stream_apps.worker.operators.batch import EVENT, StageBatch, take_batch


def times_of(batch: StageBatch, pipeline: PlannedPipeline) -> I64:
    """Return the event time of each record. That of a tick has no meaning."""
    return batch.events.longs(pipeline.event_time).values


def are_within(times: I64, begin: int, end: int | None) -> Mask:
    """Return which times are in a half-open range; None stands for no end."""
    return times >= begin if end is None else (times >= begin) & (times < end)


def take_events(batch: StageBatch, pipeline: PlannedPipeline, begin: int, end: int | None) -> StageBatch:
    """Return the events in a range of event times, without ticks."""
    return select_records(batch, (batch.kind == EVENT) & are_within(times_of(batch, pipeline), begin, end))


def select_records(batch: StageBatch, is_selected: Mask) -> StageBatch:
    """Return some records, without a copy if they are the whole batch."""
    return batch if is_selected.all() else take_batch(batch, np.flatnonzero(is_selected))
