"""Which records are valid for every reader of a topic (rules R1 to R3 and R20)."""

from dataclasses import dataclass

import numpy as np

from fluvial.formats.columnar.records import EARLIEST_MS, I64, EventColumns, Mask, RecordColumns, RowError
from fluvial.formats.versions import MARK
from fluvial.plan.plans import TopicPlan
from fluvial.stream_apps.operators.batch import EVENT, KEYED_TICK, PARTITION_TICK, StageBatch, take_batch
from fluvial.transport.format_header import require_known_records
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

    Raises:
        UnknownFormatError: a newer release has written a mark.
    """
    tick = null_value_longs(records, TICK_HEADER)
    if np.count_nonzero(tick.valid):
        require_known_records(records, MARK, tick.valid)
    upstream = null_value_longs(records, UPSTREAM_HEADER)
    errors = list(events.errors)
    is_valid = events.ok | tick.valid

    def refuse(rows: Mask, error_type: str, message: str) -> None:
        if np.count_nonzero(rows):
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
