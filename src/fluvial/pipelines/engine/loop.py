"""The main loop of all kinds of windows: the steps of docs/reference/semantics.md, compiled, one record at a time."""

import numpy as np

from fluvial.base.compiling import inlined, internal, non_negative
from fluvial.pipelines.engine.clock import advance, link_sibling, see, unlink
from fluvial.pipelines.engine.layout import BY_KEY, FOREVER, NO_TIME, NOTHING, ROWS
from fluvial.stream_apps.worker.operators.batch import EVENT, FILTERED, KEYED_TICK

# An event has been aggregated, and advances the time of its key.
ADVANCE = -1


@inlined
def count_late(i, time, closed_through, state, out):
    """Count record number i as late, and list it."""
    late = out.late[state.late_rows]
    late.record = i
    late.late_by = closed_through - time
    late.closed_through = closed_through
    state.late_rows += 1
    state.late += 1


def main_loop(*, prepare, fold_event, end_of, closed_through_at, finish, close_ended):
    """Return the compiled function ``(records, first, config, arrays, out)`` for one kind of window.

    It folds records from number ``first`` on, and returns the number of the record before which it stopped. Then
    ``state.need`` says what is full; the caller uses the output, makes room and continues. ``state.rows`` and
    ``state.steps`` count the output of the call; ``out.late`` is continued from call to call.

    Args:
        prepare: ``(i, records, config, arrays, out)`` returns what is too full for record i, or `NOTHING`.
        fold_event: ``(i, closed_through, records, config, arrays, out)`` returns `ADVANCE`, `NOTHING`, or what is full.
        end_of: ``(window, config)`` returns the end of an open window.
        closed_through_at: ``(watermark, config)`` returns through when windows are closed at a watermark.
        finish: ``(slot, offset, config, arrays, out)`` writes a final row and frees the slot; False if the output is full.
        close_ended: ``(now, offset, config, arrays, out)`` closes windows by the partition's time; False likewise.
    """

    @internal
    def close(key, limit, offset, config, arrays, out):
        """Close a key's windows that end at or before ``limit``; return False if the output is full before that."""
        k, windows = arrays.keys[key], arrays.windows
        if k.windows < 0:
            return True
        due, previous, window = np.int64(-1), np.int64(-1), k.windows
        while window >= 0:
            following = windows[window].next
            if end_of(windows[window], config) > limit:
                previous = window
            else:
                if previous >= 0:
                    windows[previous].next = following
                else:
                    k.windows = following
                due = _insert_by_start(window, due, windows)
            window = following
        has_room = True
        while due >= 0:
            following = windows[due].next
            has_room = has_room and finish(due, offset, config, arrays, out)
            if not has_room:
                windows[due].next = k.windows
                k.windows = due
            due = following
        if k.windows < 0:
            unlink(key, arrays.state[0], arrays.keys)
        return has_room

    @inlined
    def advance_key(key, time, offset, config, arrays, out):
        """Advance a key's time and close its windows; return False if the output is full before that."""
        k = arrays.keys[key]
        k.time = max(k.time, time)
        k.closed_through = max(k.closed_through, closed_through_at(k.time - config.lateness, config))
        return close(key, k.time - config.lateness, offset, config, arrays, out)

    @inlined
    def close_idle_keys(now, offset, config, arrays, out):
        """Close all windows of the keys that have been idle too long; return False if the output is full before that."""
        state, keys, windows = arrays.state[0], arrays.keys, arrays.windows
        while state.oldest >= 0 and now - keys[state.oldest].seen >= config.idle:
            k = keys[state.oldest]
            window = k.windows
            while window >= 0:
                k.closed_through = max(k.closed_through, end_of(windows[window], config))
                window = windows[window].next
            if not close(state.oldest, np.int64(FOREVER), offset, config, arrays, out):
                return False
        return True

    @inlined
    def fold_records(records, first, config, arrays, out):
        state, keys = arrays.state[0], arrays.keys
        by_key = config.mode == BY_KEY
        state.rows = 0
        state.steps = 0
        state.need = NOTHING
        for record in range(first, len(records.time)):
            i = non_negative(record)
            need = prepare(i, records, config, arrays, out)
            if need != NOTHING:
                state.need = need
                return i
            kind, time, offset = records.kind[i], records.time[i], records.offset[i]
            if state.resume == 0:
                now = advance(kind, time, records.upstream[i], config.mode, state, arrays.upstream_times)
                if by_key:
                    done = kind == KEYED_TICK or close_idle_keys(now, offset, config, arrays, out)
                else:
                    done = now == NO_TIME or close_ended(now, offset, config, arrays, out)
                if not done:
                    state.need = ROWS
                    return i
            if kind != EVENT:
                if by_key and kind == KEYED_TICK and records.record_key[i] >= 0:
                    key = arrays.record_keys[records.record_key[i]]
                    while key >= 0:
                        see(key, state.time, state, keys)
                        if not advance_key(key, time, offset, config, arrays, out):
                            state.need = ROWS
                            return i
                        key = keys[key].sibling
                if kind == FILTERED:
                    state.filtered += 1
                else:
                    state.ticks += 1
                continue
            key = non_negative(records.key[i])
            if state.resume == 0:
                link_sibling(key, records.record_key[i], keys, arrays.record_keys)
                if by_key:
                    see(key, state.time, state, keys)
                closed_through = keys[key].closed_through if by_key else state.closed_through
                outcome = fold_event(i, closed_through, records, config, arrays, out)
                if outcome == NOTHING:
                    continue
                if outcome != ADVANCE:
                    state.need = outcome
                    return i
                state.resume = 1
            if not advance_key(key, time, offset, config, arrays, out):
                state.need = ROWS
                return i
            state.resume = 0
        return len(records.time)

    return fold_records


@inlined
def _insert_by_start(window, first, windows):
    """Insert a window into an ascending list and return its first one. A key's list mostly descends, so this is quick."""
    if first < 0 or windows[window].start < windows[first].start:
        windows[window].next = first
        return window
    previous = first
    while windows[previous].next >= 0 and windows[windows[previous].next].start < windows[window].start:
        previous = windows[previous].next
    windows[window].next = windows[previous].next
    windows[previous].next = window
    return first
