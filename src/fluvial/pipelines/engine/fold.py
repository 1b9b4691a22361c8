"""Tumbling, hopping and calendar windows: their part of the main loop (`loop`), compiled.

An event touches few cache lines: a row of the keys, a row of the windows, and the window's identities (`sets`). The
aggregates follow later, from the `tape`.

Of a calendar, ``config.size`` and ``config.hop`` are the length of its shortest window. That is enough to compare a start with
``closed_through``, which is always an edge, and to skip work while the next edge cannot have been reached.
"""

from typing import NamedTuple

import numpy as np

from fluvial.base.compiling import inlined, internal, kernel, non_negative, prefetch
from fluvial.base.formats.columnar.hashing import CACHED_KEYS, mix
from fluvial.base.formats.columnar.record_arrays import Table
from fluvial.base.formats.columnar.records import I64
from fluvial.pipelines.engine.clock import append
from fluvial.pipelines.engine.grid import end_of, last_start
from fluvial.pipelines.engine.layout import (
    ADD,
    ARENA,
    BY_KEY,
    DUE,
    ENDS,
    NO_TIME,
    NOTHING,
    ROWS,
    SKIP,
    WINDOWS,
)
from fluvial.pipelines.engine.loop import ADVANCE, count_late, main_loop
from fluvial.pipelines.engine.regions import free_region
from fluvial.pipelines.engine.sets import is_repeated, open_identities, places_needed, prefetch_identity
from fluvial.pipelines.engine.tape import write_row, write_step

# How many records ahead the key, its window, and the window's sets are requested from memory.
AHEAD_KEY, AHEAD_WINDOW, AHEAD_SETS = 24, 16, 8
CACHE_LINE = 64


class WindowArrays(NamedTuple):
    """The state of the aligned windows of one pipeline and partition, as records of `layout`.

    ``record_keys`` has the first key of each record key, ``free`` the free places of ``windows``, ``table`` the windows by
    the hash of key and start; ``ends`` is ascending, and only used when the partition's time closes windows.
    """

    state: Table
    upstream_times: I64
    keys: Table
    record_keys: I64
    windows: Table
    free: I64
    table: I64
    regions: Table
    arena: Table
    ends: Table


@inlined
def _prepare(i, records, config, arrays, out):
    """Return what is too full for another record, or `NOTHING`."""
    state, cover = arrays.state[0], config.cover
    if len(arrays.keys) > CACHED_KEYS:
        _prefetch(i, records, arrays)
    if state.free < cover:
        return WINDOWS
    if state.ends + cover > len(arrays.ends):
        return ENDS
    if state.rows + cover > len(out.rows) or state.steps + 2 * cover > len(out.steps):
        return ROWS
    return NOTHING


@inlined
def _end_of(w, config):
    return end_of(w.start, config)


@inlined
def _prefetch(i, records, arrays):
    """Request what later records need: with many keys, waiting for memory is what takes the time."""
    key, keys, windows = records.key, arrays.keys, arrays.windows
    if i + AHEAD_KEY < len(key) and key[i + AHEAD_KEY] >= 0:
        prefetch(keys, key[i + AHEAD_KEY], 0)
    if i + AHEAD_WINDOW < len(key) and key[i + AHEAD_WINDOW] >= 0:
        k = keys[key[i + AHEAD_WINDOW]]
        if k.previous >= 0:
            prefetch(keys, k.previous, 0)
        if k.next >= 0:
            prefetch(keys, k.next, 0)
        if k.current >= 0:
            prefetch(windows, k.current, 0)
            prefetch(windows, k.current, CACHE_LINE)
    if i + AHEAD_SETS < len(key) and key[i + AHEAD_SETS] >= 0:
        window = keys[key[i + AHEAD_SETS]].current
        if window >= 0:
            w = windows[window]
            prefetch_identity(w, records.identity_a[i + AHEAD_SETS], records.identity_b[i + AHEAD_SETS], arrays.arena)


# --- events


@inlined
def _fold_event(i, closed_through, records, config, arrays, out):
    """Fold an event; return `ADVANCE` if its key's windows may close, `ARENA` if nothing was done, else `NOTHING`."""
    state, key, time = arrays.state[0], non_negative(records.key[i]), records.time[i]
    newest = _newest_start(key, time, config, arrays)
    # Before anything is changed: what is folded must not be folded again.
    places = _places_needed(key, newest, closed_through, config, arrays)
    if state.arena_used + places > len(arrays.arena):
        state.arena_needed = places
        return ARENA
    k = arrays.keys[key]
    if not _add(i, newest, closed_through, records, config, arrays, out) or config.mode != BY_KEY or time <= k.time:
        return NOTHING
    if time - config.lateness < k.closed_through + config.hop:
        k.time = time
        return NOTHING
    return ADVANCE


@inlined
def _newest_start(key, time, config, arrays):
    """Return the start of the newest window that holds an instant; a division is avoided where the last one fits."""
    window = arrays.keys[key].current
    if config.hop == config.size and window >= 0:
        w = arrays.windows[window]
        if w.key == key and w.start <= time < w.start + config.size:
            return w.start
    return last_start(time, config)


@inlined
def _places_needed(key, newest, closed_through, config, arrays):
    """Return how many unused places of the arena an event may take in all of its windows that are not closed."""
    places, start = np.int64(0), newest
    while start > newest - config.size and start + config.size > closed_through:
        places += places_needed(_find(key, start, arrays), arrays.windows)
        start -= config.hop
    return places


@inlined
def _add(i, newest, closed_through, records, config, arrays, out):
    """Add an event to its windows that are not closed, and count it; return whether any of them aggregated it."""
    state, key, time = arrays.state[0], non_negative(records.key[i]), records.time[i]
    a, b = records.identity_a[i], records.identity_b[i]
    is_identified = config.identified and (a != NO_TIME or b != NO_TIME)
    is_aggregated, is_duplicate = False, False
    start = newest
    while start > newest - config.size and start + config.size > closed_through:
        window = _find(key, start, arrays)
        if window < 0:
            window = non_negative(_open(key, start, time, config, arrays))
        arrays.keys[key].current = window
        w = arrays.windows[window]
        remembered_from = w.last_time - config.remembered
        if time < w.last_time:
            settled_before = min(w.last_time, state.time) - config.disorder if config.disorder else NO_TIME
            accepted_from = max(settled_before, remembered_from if is_identified else NO_TIME)
            if time < accepted_from:  # R35, R64
                closed_through = accepted_from
                break
        if is_identified and is_repeated(w, a, b, time, remembered_from, state, arrays.regions, arrays.arena):
            w.duplicates += 1
            is_duplicate = True
        else:
            is_aggregated = True
            w.count += 1
            w.last_time = max(w.last_time, time)
            write_step(ADD, window, i, state, out)
            if config.early > 0 and time >= w.early_at:
                w.early_at = time + config.early
                if config.defers_early_rows:
                    w.row = DUE
                else:
                    _emit(window, np.int64(0), records.offset[i], config, arrays, out)
        start -= config.hop
    if is_aggregated:
        state.aggregated += 1
    elif is_duplicate:
        state.duplicates += 1
    else:
        count_late(i, time, closed_through, state, out)
    return is_aggregated


@internal
def _emit(window, final, offset, config, arrays, out):
    """Write the row of a window as of a record's offset. It replaces the window's earlier row of this call (R33)."""
    state, w = arrays.state[0], arrays.windows[window]
    if 0 <= w.row < state.rows and out.rows[w.row].slot == window:
        out.steps[out.rows[w.row].step].action = SKIP
    else:
        w.row = state.rows
        state.rows += 1
    write_row(w.row, window, w, _end_of(w, config), final, offset, state, out)


# --- opening and closing


@inlined
def _find(key, start, arrays):
    """Return the open window of a key that starts at an instant, the key's last used one first; −1 if there is none."""
    windows, table = arrays.windows, arrays.table
    window = arrays.keys[key].current
    if window >= 0 and windows[window].key == key and windows[window].start == start:
        return window
    mask = len(table) - 1
    at = np.int64(mix(key, start)) & mask
    while table[at] >= 0:
        window = table[at]
        if windows[window].key == key and windows[window].start == start:
            return window
        at = (at + 1) & mask
    return np.int64(-1)


@internal
def _open(key, start, time, config, arrays):
    """Open a window, and link it to its key, or to its end when the partition's time closes windows."""
    state, keys, table = arrays.state[0], arrays.keys, arrays.table
    state.free -= 1
    window = arrays.free[state.free]
    mask = len(table) - 1
    at = np.int64(mix(key, start)) & mask
    while table[at] >= 0:
        at = (at + 1) & mask
    table[at] = window
    w = arrays.windows[window]
    w.key = key
    w.start = start
    w.count = 0
    w.duplicates = 0
    w.early_at = time + config.early
    w.last_time = time
    w.row = -1
    open_identities(w, config, state, arrays.regions, arrays.arena)
    if config.mode == BY_KEY:
        if keys[key].windows < 0:
            append(key, state, keys)
        w.next = keys[key].windows
        keys[key].windows = window
    else:
        _link_end(window, _end_of(w, config), arrays)
    return window


@inlined
def _link_end(window, end, arrays):
    """Link a window to the others that end at the same time."""
    state, ends = arrays.state[0], arrays.ends
    at = state.ends
    while at > 0 and ends[at - 1].time > end:
        at -= 1
    if at > 0 and ends[at - 1].time == end:
        arrays.windows[window].next = ends[at - 1].window
        ends[at - 1].window = window
        return
    for x in range(state.ends, at, -1):
        ends[x].time = ends[x - 1].time
        ends[x].window = ends[x - 1].window
    ends[at].time = end
    ends[at].window = window
    arrays.windows[window].next = -1
    state.ends += 1


@internal
def _release(window, arrays):
    """Remove a window from the table, by shifting what follows back, and free its place and its sets."""
    state, windows, table = arrays.state[0], arrays.windows, arrays.table
    w = windows[window]
    mask = len(table) - 1
    gap = np.int64(mix(w.key, w.start)) & mask
    while table[gap] != window:
        gap = (gap + 1) & mask
    at = gap
    while True:
        at = (at + 1) & mask
        other = table[at]
        if other < 0:
            break
        home = np.int64(mix(windows[other].key, windows[other].start)) & mask
        if (at - home) & mask >= (at - gap) & mask:
            table[gap] = other
            gap = at
    table[gap] = -1
    free_region(w.identities, w.identities_class, arrays.regions, arrays.arena)
    w.key = -1
    arrays.free[state.free] = window
    state.free += 1


@inlined
def _finish(window, offset, config, arrays, out):
    """Write the final row of a window and free it; return False if that would take the room for an event's own output."""
    state, cover = arrays.state[0], config.cover
    if state.rows + cover >= len(out.rows) or state.steps + 2 * cover >= len(out.steps):
        return False
    _emit(window, np.int64(1), offset, config, arrays, out)
    _release(window, arrays)
    return True


@inlined
def _close_ended(now, offset, config, arrays, out):
    """Close the windows that end before the partition's time; return False if the output is full before that."""
    state = arrays.state[0]
    is_unchanged = now - config.lateness < state.closed_through + config.hop
    is_unchanged &= state.ends == 0 or arrays.ends[0].time > state.closed_through
    return is_unchanged or _close_through(last_start(now - config.lateness, config), offset, config, arrays, out)


@internal
def _close_through(through, offset, config, arrays, out):
    state, ends = arrays.state[0], arrays.ends
    if through > state.closed_through:
        state.closed_through = through
    done, has_room = 0, True
    while has_room and done < state.ends and ends[done].time <= through:
        while has_room and ends[done].window >= 0:
            following = arrays.windows[ends[done].window].next
            has_room = _finish(ends[done].window, offset, config, arrays, out)
            if has_room:
                ends[done].window = following
        done += has_room
    if done > 0:
        for x in range(done, state.ends):
            ends[x - done].time = ends[x].time
            ends[x - done].window = ends[x].window
        state.ends -= done
    return has_room


_fold_records = main_loop(
    prepare=_prepare,
    fold_event=_fold_event,
    end_of=_end_of,
    closed_through_at=last_start,
    finish=_finish,
    close_ended=_close_ended,
)


@kernel
def fold(records, first, config, arrays, out):
    """Fold records into aligned windows: see `loop.main_loop`."""
    return _fold_records(records, first, config, arrays, out)


@kernel
def rebuild_table(windows, table):
    """Fill an empty table (−1) with all open windows."""
    mask = len(table) - 1
    for window in range(len(windows)):
        w = windows[window]
        if w.key >= 0:
            at = np.int64(mix(w.key, w.start)) & mask
            while table[at] >= 0:
                at = (at + 1) & mask
            table[at] = window


@kernel
def emit_early(windows, offset, config, arrays, out):
    """Write an early row of each of the given windows."""
    for window in windows:
        _emit(window, np.int64(0), offset, config, arrays, out)
