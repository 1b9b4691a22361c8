"""The records of a late topic."""

import numpy as np

from fluvial.base.formats.columnar.columns import longs, repeat_text
from fluvial.base.formats.columnar.records import Column, RecordColumns, Spans
from fluvial.pipelines.engine.rows import Late
from fluvial.pipelines.plan.planned import PlannedPipeline
from fluvial.stream_apps.worker.operators.batch import StageBatch


def late_events(
    pipeline: PlannedPipeline, generation: int, records: RecordColumns, batch: StageBatch, late: Late
) -> tuple[Spans, dict[str, Column]]:
    """Return the record keys and the columns of ``fluvial.LateEvent``. ``records`` contain those of the batch."""
    offsets = batch.offset[late.record]
    rows = np.searchsorted(records.offset, offsets)
    count = len(offsets)
    keys = records.key.take(rows)
    return keys, {
        "pipeline": repeat_text(pipeline.name, count),
        "key": keys,
        "source_topic": repeat_text(records.topic, count),
        "source_partition": longs(np.full(count, records.partition)),
        "source_offset": longs(offsets),
        "event_time": longs(batch.events.longs(pipeline.event_time).values[late.record]),
        "late_by_ms": longs(late.late_by_ms),
        "closed_through": longs(late.closed_through),
        "generation": longs(np.full(count, generation)),
        "payload": records.value.take(rows),
    }
