"""Finds the records that a worker would reject, without running it."""

import numpy as np

from fluvial.base.formats.columnar.records import EventColumns, RecordColumns, RowError
from fluvial.stream_apps.plan.plans import TopicPlan
from fluvial.stream_apps.worker.engine import WorkerFacet
from fluvial.stream_apps.worker.validation import validate_records


def find_unusable(
    records: RecordColumns, events: EventColumns, plan: TopicPlan, *, max_ahead_ms: int, upstream_partitions: int
) -> list[RowError]:
    """Return an error for each record that is invalid for every reader of a topic, ascending.

    Raises:
        PipelineError: a function of a pipeline fails.
    """
    batch, errors = validate_records(
        records, events, plan, max_ahead_ms=max_ahead_ms, upstream_partitions=upstream_partitions
    )
    if plan.erasing_steps:  # tables and views take every valid record
        return errors
    for offset, reason in WorkerFacet.load().find_rejected_by_all(plan, batch).items():
        errors.append(
            RowError(int(np.searchsorted(records.offset, offset)), "validate", reason.error_type, reason.message)
        )
    return sorted(errors, key=lambda error: error.row)
