"""Find the events that are not late, but are missing in a closed window: of hopping windows and of sessions (R91)."""

import numpy as np

from fluvial.base.formats.columnar.columns import values_of
from fluvial.base.formats.columnar.records import I64, Mask
from fluvial.pipelines.engine.session_windows import SessionWindows
from fluvial.pipelines.engine.windows import Aggregated
from fluvial.pipelines.repair.ranges import KeyTimes, combine, find, pairs
from fluvial.stream_apps.worker.operators.batch import EVENT


def partly_late(aggregated: Aggregated, partition_time: int) -> I64:
    """Return the positions of the events that a closed window lacks although they are not late.

    With windows of 10 minutes every 5, closed through 10:10, an event of 10:07 counts in the window from 10:05, but is missing
    in that from 10:00. ``partition_time`` is that before the batch.
    """
    closed_before = aggregated.closed_before
    if closed_before is None:
        return np.zeros(0, np.int64)
    aggregation = aggregated.aggregation
    inputs = aggregated.inputs
    pipeline = aggregation.pipeline
    window = aggregation.pipeline.window
    # No clock of a key is ahead of this one, so events that come in order need nothing more than this comparison.
    greatest_time = np.maximum(np.maximum.accumulate(inputs.time), partition_time)
    is_behind = (inputs.kind == EVENT) & (
        inputs.time <= np.maximum(closed_before, greatest_time - pipeline.lateness_ms)
    )
    is_behind[aggregated.late.record] = False
    events = np.flatnonzero(is_behind)
    if not len(events):
        return events
    key = inputs.key[events]
    time = inputs.time[events]
    offset = inputs.offset[events]
    final = np.flatnonzero(values_of(aggregated.columns, "final"))
    row_key = aggregated.keys[final]
    start, end, closed_at = (
        values_of(aggregated.columns, name)[final] for name in ("window_start", "window_end", "source_offset")
    )
    if window.is_merging:
        # A late event is a closed session, too.
        late = aggregated.late.record
        ends = KeyTimes(
            np.concatenate([row_key, inputs.key[late]]),
            np.concatenate([closed_at, inputs.offset[late]]),
            np.concatenate([end, inputs.time[late] + window.merge_gap_ms]),
        )
        return events[time <= np.maximum(closed_before[events], ends.greatest_through(key, offset))]
    # If the first window of an event is closed by now, it has the event only if its row came afterwards.
    first_start = window.first_start(time)
    codes = combine(combine(row_key, row_key), start)
    order = np.argsort(codes)
    row = find(codes[order], combine(combine(key, key), first_start))
    is_in_row = np.append(closed_at[order], -1)[row] > offset
    return events[(window.end_of(first_start) <= aggregation.closed_for(key)) & ~is_in_row]


def starts_session(aggregated: Aggregated, events: I64) -> Mask:
    """Return which of some events, by their numbers, start a session that is open or that their batch has closed."""
    windows = aggregated.aggregation.windows
    if not len(events) or not isinstance(windows, SessionWindows):
        return np.zeros(len(events), np.bool_)
    open_keys, open_starts, _ = windows.open_spans()
    starts = np.append(
        pairs(open_keys, open_starts), pairs(aggregated.keys, values_of(aggregated.columns, "window_start"))
    )
    return np.isin(pairs(aggregated.inputs.key[events], aggregated.inputs.time[events]), starts)
