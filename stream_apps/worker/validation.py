"""Decodes a worker's batch, and separates the valid records from those that are invalid for every table and view of the topic.

A valid record is an event, which has a value and a plausible time, or a mark, which has no value but the tick header with a time.
Each other record gets a `RowError`, and becomes a dead letter. In a task topic, each record with a value is a pack. The packs are
opened, and their contents are validated too.
"""

from dataclasses import dataclass, replace
from functools import partial
from pkgutil import resolve_name

import numpy as np

from fluvial.base.formats.avro.decoder import Decoder
from fluvial.base.formats.columnar.records import EARLIEST_MS, I64, EventColumns, Longs, Mask, RecordColumns, RowError
from fluvial.base.formats.packs import GUESSED_HEADER, TOO_LARGE, VALUE, open_packs
from fluvial.base.formats.record_batches import TICK_HEADER, header_values, null_value_longs
from fluvial.base.formats.versions import MARK, PACK
from fluvial.base.transport.format_header import require_known_records
from fluvial.stream_apps.plan.plans import TopicPlan
from fluvial.stream_apps.worker.operators.batch import EVENT, TICK, StageBatch, Unpacked, take_batch

AHEAD_OF_TIME = "AheadOfTime"


@dataclass(frozen=True, slots=True)
class Rejection:
    """Events that are invalid for one table or view, the ``reader``: their offsets, and why."""

    reader: str
    offsets: I64
    error_type: str
    message: str


def decode_and_validate(
    records: RecordColumns, decoder: Decoder, plan: TopicPlan, *, max_ahead_ms: int
) -> tuple[StageBatch, list[RowError]]:
    """Decode a batch, and return its valid records and an error for each other one.

    For a task topic, ``decoder`` is that of the table, and `StageBatch.unpacked` has the contents of the packs. An event is
    invalid if its time is more than ``max_ahead_ms`` after its broker timestamp.
    """
    validate = partial(validate_records, plan=plan, max_ahead_ms=max_ahead_ms)
    if not plan.is_routed:
        return validate(records, decoder.decode(records))
    require_known_records(records, PACK, records.value.length >= 0)
    packed, pack_errors = open_packs(records, plan.origin_topic)
    events = decoder.decode(packed.records)
    guesses = header_values(records, GUESSED_HEADER)
    if guesses is not None and (guesses.length >= 0).any() and plan.tables:
        step = plan.tables[0]
        refuse_misrouted = resolve_name(step.guess_check)
        events = refuse_misrouted(step.table, decoder, packed, events, records.offset[guesses.length >= 0])
    if oversized_rows := np.flatnonzero(packed.entries["lengths"][:, VALUE] == TOO_LARGE).tolist():
        message = "it is too large for a task topic, or for kafka.max_request_bytes"
        oversized = [RowError(row, "decode", "RecordTooLarge", message) for row in oversized_rows]
        events = replace(events, errors=(*oversized, *events.errors))
    is_pack = records.value.length >= 0
    is_pack[[error.row for error in pack_errors]] = False
    packs = EventColumns({plan.event_time: Longs(records.timestamp, is_pack)}, is_pack, tuple(pack_errors))
    batch, errors = validate(records, packs)
    return replace(batch, unpacked=Unpacked(packed, *validate(packed.records, events))), errors


def validate_records(
    records: RecordColumns, events: EventColumns, plan: TopicPlan, *, max_ahead_ms: int
) -> tuple[StageBatch, list[RowError]]:
    """Return the valid marks and events, and one error per other record, ascending. No view has a say in this.

    A mark has no value, and the header of a tick. The ticks that earlier releases have written count as marks without effect.

    Raises:
        UnknownFormatError: a newer release has written a mark.
    """
    tick = null_value_longs(records, TICK_HEADER)
    if np.count_nonzero(tick.valid):
        require_known_records(records, MARK, tick.valid)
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
    if plan.upstream is None:  # shuffled changes follow from events that were checked already
        for row in np.flatnonzero(events.ok & (time.values > records.timestamp + max_ahead_ms)).tolist():
            ahead_ms = int(time.values[row] - records.timestamp[row])
            message = (
                f"the event is {ahead_ms} ms ahead of its broker timestamp, more than the {max_ahead_ms} ms allowed"
            )
            errors.append(RowError(row, "validate", AHEAD_OF_TIME, message))
            is_valid[row] = False
    kind = np.where(tick.valid, np.uint8(TICK), np.uint8(EVENT))
    batch = StageBatch(kind, records.offset, tick.values, events)
    if errors:
        batch = take_batch(batch, np.flatnonzero(is_valid))
    first_errors = {error.row: error for error in reversed(errors)}
    return batch, [first_errors[row] for row in sorted(first_errors)]
