"""Which records are valid: for every reader of a topic, and for one pipeline (rules R1 to R3 and R20)."""

from dataclasses import dataclass, replace

import numpy as np

from fluvial.columnar.records import (
    EARLIEST_MS,
    I64,
    Doubles,
    EventColumns,
    Mask,
    RecordColumns,
    RowError,
    is_null,
    take_columns,
)
from fluvial.engine.layout import EVENT, KEYED_TICK, PARTITION_TICK
from fluvial.engine.windows import StageBatch
from fluvial.plan.planned import PlannedPipeline
from fluvial.plan.plans import TopicPlan
from fluvial.transport.record_batches import TICK_HEADER, UPSTREAM_HEADER, null_value_longs

AHEAD_OF_TIME = "AheadOfTime"


@dataclass(frozen=True, slots=True)
class Rejection:
    """Events that are invalid for a pipeline: their offsets, and why."""

    pipeline: str
    offsets: I64
    error_type: str
    message: str


def validate_records(
    records: RecordColumns, events: EventColumns, plan: TopicPlan, *, max_ahead_ms: int, upstream_partitions: int
) -> tuple[StageBatch, list[RowError]]:
    """Return the valid ticks and events, and one error per other record, ascending. No pipeline has a say in this.

    ``upstream_partitions`` > 0 means that the topic is rekeyed: its ticks name an upstream partition and have no key, and
    its events are not compared with the broker's clock (that was done upstream).
    """
    tick = null_value_longs(records, TICK_HEADER)
    upstream = null_value_longs(records, UPSTREAM_HEADER)
    errors = list(events.errors)
    is_valid = events.ok | tick.valid

    def refuse(rows: Mask, error_type: str, message: str) -> None:
        if rows.any():
            errors.extend(RowError(row, "validate", error_type, message) for row in np.flatnonzero(rows).tolist())
            is_valid[rows] = False

    without_tick = (records.value.length < 0) & ~is_valid
    refuse(without_tick, "NullValue", f"a null value without a {TICK_HEADER} header (epoch ms)")
    time = events.longs(plan.event_time)
    refuse(events.ok & ~time.valid, "MissingField", f"field {plan.event_time} is null")
    message = f"field {plan.event_time} is before the year 1: a clock that was never set"
    refuse(events.ok & (time.values < EARLIEST_MS), "BeforeYearOne", message)
    if upstream_partitions:
        # The partitions of the two sides of a join have the even and the odd numbers.
        numbers = upstream_partitions * (1 if plan.join is None else 2)
        is_named = upstream.valid & (upstream.values >= 0) & (upstream.values < numbers)
        message = f"a tick of a rekeyed topic has no key and names one of {upstream_partitions} upstream partitions"
        refuse(tick.valid & (~is_named | (records.key.length >= 0)), "BadTick", message)
    else:
        for row in np.flatnonzero(events.ok & (time.values > records.timestamp + max_ahead_ms)).tolist():
            ahead_ms = int(time.values[row] - records.timestamp[row])
            message = (
                f"the event is {ahead_ms} ms ahead of its broker timestamp, more than the {max_ahead_ms} ms allowed"
            )
            errors.append(RowError(row, "validate", AHEAD_OF_TIME, message))
            is_valid[row] = False
    kind = np.full(len(records), EVENT, np.uint8)
    ticks = np.flatnonzero(tick.valid)
    kind[ticks] = np.where(records.key.length[ticks] >= 0, KEYED_TICK, PARTITION_TICK)
    upstream.values[~upstream.valid] = -1
    batch = StageBatch(kind, records.offset, tick.values, records.key, upstream.values, events)
    if errors:
        batch = take_batch(batch, np.flatnonzero(is_valid))
    first_errors = {error.row: error for error in reversed(errors)}
    return batch, [first_errors[row] for row in sorted(first_errors)]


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


def take_batch(batch: StageBatch, rows: I64) -> StageBatch:
    """Return the given rows of a batch."""
    columns = take_columns(batch.events.columns, rows)
    return replace(
        batch,
        kind=batch.kind[rows],
        offset=batch.offset[rows],
        tick=batch.tick[rows],
        record_key=batch.record_key.take(rows),
        upstream=batch.upstream[rows],
        events=EventColumns(columns, batch.events.ok[rows], ()),
    )
