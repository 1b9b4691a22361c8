"""Find the events that are not late, but are missing in a closed window: of hopping windows and of sessions (R91)."""

import numpy as np

from fluvial.columnar.records import I64, EventColumns, Mask
from fluvial.engine.layout import EVENT
from fluvial.engine.session_windows import SessionWindows
from fluvial.engine.windows import Aggregated
from fluvial.stream_apps.repair.ranges import KeyTimes, combine, find, pairs


def partly_late(aggregated: Aggregated, partition_time: int) -> I64:
    """Return the numbers of these events in their batch. ``partition_time`` is that before the batch."""
    closed_before = aggregated.closed_before
    if closed_before is None:
        return np.zeros(0, np.int64)
    aggregation, inputs = aggregated.aggregation, aggregated.inputs
    pipeline, window = aggregation.pipeline, aggregation.pipeline.window
    # No clock of a key is ahead of this one, so events that come in order need nothing more than this comparison.
    greatest_time = np.maximum(np.maximum.accumulate(inputs.time), partition_time)
    is_behind = (inputs.kind == EVENT) & (
        inputs.time <= np.maximum(closed_before, greatest_time - pipeline.lateness_ms)
    )
    is_behind[aggregated.late.record] = False
    events = np.flatnonzero(is_behind)
    if not len(events):
        return events
    key, time, offset = inputs.key[events], inputs.time[events], inputs.offset[events]
    rows = EventColumns(aggregated.columns, np.ones(len(aggregated.keys), np.bool_), ())
    final = np.flatnonzero(rows.longs("final").values)
    row_key = aggregated.keys[final]
    start, end, closed_at = (rows.longs(name).values[final] for name in ("window_start", "window_end", "source_offset"))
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
    first_start, codes = window.first_start(time), combine(combine(row_key, row_key), start)
    order = np.argsort(codes)
    row = find(codes[order], combine(combine(key, key), first_start))
    is_in_row = np.append(closed_at[order], -1)[row] > offset
    return events[(window.end_of(first_start) <= aggregation.closed_for(key)) & ~is_in_row]


def starts_session(aggregated: Aggregated, events: I64) -> Mask:
    """Return which of some events, by their numbers, start a session that is open or that their batch has closed."""
    windows = aggregated.aggregation.windows
    if not len(events) or not isinstance(windows, SessionWindows):
        return np.zeros(len(events), np.bool_)
    rows = EventColumns(aggregated.columns, np.ones(len(aggregated.keys), np.bool_), ())
    open_keys, open_starts, _ = windows.open_spans()
    starts = np.append(pairs(open_keys, open_starts), pairs(aggregated.keys, rows.longs("window_start").values))
    return np.isin(pairs(aggregated.inputs.key[events], aggregated.inputs.time[events]), starts)
