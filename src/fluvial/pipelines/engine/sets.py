"""The identities of open windows: regions of 2^class places in one arena, which are freed with their window.

They are an open-addressing table, or an identity log, which takes about 4 instead of 30 bytes for each reading of a device.

A log is for identities that consist of the event time and the same numeric field. Its first place is the identity added last.
Then follow the differences of time and number between consecutive ones, 1 to 8 bytes each (little-endian), and a byte with
their lengths. A search goes backwards until all remaining events are older, so events in order need none. After a long
search, or an identity of another kind, the log becomes a table.

With ``identity_ms``, a full region first drops the identities that are no longer needed. Their first word has their time.
"""

import numpy as np

from fluvial.base.compiling import inlined, internal, kernel, leading_zeros, load_word, prefetch, store_word
from fluvial.base.formats.columnar.hashing import mix
from fluvial.pipelines.engine.layout import FOREVER, NO_TIME, SMALLEST_CLASS, TAG_BITS
from fluvial.pipelines.engine.regions import PLACE_BYTES, allocate, copy_region, free_region

# An identity adds three numbers to a log, each written as a whole word.
APPENDED_BYTES = 24
# A flag in the byte of the lengths: no identity before this one has a later time.
IN_ORDER = 64
# More than the readings of an hour at one per ten seconds, so that a device can repeat all of them.
LONGEST_SEARCH = 512
ABSENT, PRESENT, UNDECIDED = range(3)
# Without a limit, the time from which identities are remembered is below this, and no first word stands for such a time.
UNLIMITED = -(FOREVER >> 1)
# How many windows ahead their sets are requested from memory while they are copied.
AHEAD_WINDOWS = 12


@inlined
def open_identities(w, config, state, regions, arena):
    """Give a new window its empty identities: a single place if the pipeline has none."""
    w.identities_class = SMALLEST_CLASS if config.identified else 0
    w.identities_count = 0
    w.identities = allocate(w.identities_class, np.int64(0), state, regions, arena)
    w.log_bytes = PLACE_BYTES


@inlined
def places_needed(window, windows):
    """Return how many unused places of the arena an event may take in a window (−1: a new one)."""
    if window < 0:
        return np.int64(2 << SMALLEST_CLASS)
    w = windows[window]
    # A log has fewer than six identities per place, and a table is at most 3/4 full.
    return (8 if w.log_bytes else 2) << w.identities_class


@inlined
def is_repeated(w, a, b, time, remembered_from, state, regions, arena):
    """Return whether a window has the identity (a, b) of an event at ``time`` already, and add it if not.

    Identities of events before ``remembered_from`` may be forgotten.
    """
    if w.log_bytes:
        found = _search_log(w, a, b, time, arena)
        if found == ABSENT:
            _append_to_log(w, a, b, time, remembered_from, state, regions, arena)
        if found != UNDECIDED:
            return found == PRESENT
        _log_to_table(w, state, regions, arena)
    return _is_in_table(w, a, b, remembered_from, state, regions, arena)


@inlined
def prefetch_identity(w, a, b, arena):
    """Request the memory that `is_repeated` will need."""
    if w.log_bytes:
        prefetch(arena, w.identities, 0)
        prefetch(arena, w.identities, w.log_bytes)
    else:
        prefetch(arena, w.identities + (np.int64(mix(a, b)) & ((1 << w.identities_class) - 1)), 0)


@inlined
def _search_log(w, a, b, time, arena):
    x, y, end = arena[w.identities].key, arena[w.identities].value, w.log_bytes
    if a >> TAG_BITS != time or (w.identities_count and (a ^ x) & ((1 << TAG_BITS) - 1)):
        return UNDECIDED
    if w.identities_count == 0 or time > w.last_time:
        return ABSENT
    for _ in range(LONGEST_SEARCH):
        if x == a and y == b:
            return PRESENT
        if end == PLACE_BYTES or (x >> TAG_BITS < time and _read(w.identities, end, 1, arena) & IN_ORDER):
            return ABSENT
        x, y, end = _previous(x, y, w.identities, end, arena)
    return UNDECIDED


@inlined
def _append_to_log(w, a, b, time, remembered_from, state, regions, arena):
    if w.log_bytes + APPENDED_BYTES > PLACE_BYTES << w.identities_class:
        _make_room_in_log(w, remembered_from, state, regions, arena)
    last = arena[w.identities]
    if w.identities_count:
        a_bytes = _write(time - (last.key >> TAG_BITS), w, arena)
        b_bytes = _write(_difference(b, last.value), w, arena)
        _write((a_bytes - 1) | (b_bytes - 1) << 3 | (IN_ORDER if time >= w.last_time else 0), w, arena)
    last.key = a
    last.value = b
    w.identities_count += 1


@internal
def _make_room_in_log(w, remembered_from, state, regions, arena):
    """Drop the old part of a full log. Double its region unless a quarter is free then, so that this stays rare."""
    if remembered_from > UNLIMITED and w.identities_count:
        _shorten_log(w, remembered_from, arena)
        if 4 * (w.log_bytes + APPENDED_BYTES) <= 3 * PLACE_BYTES << w.identities_class:
            return
    first = allocate(w.identities_class + 1, np.int64(0), state, regions, arena)
    copy_region(arena, w.identities, w.identities_class, arena, first)
    free_region(w.identities, w.identities_class, regions, arena)
    w.identities = first
    w.identities_class += 1


@inlined
def _shorten_log(w, remembered_from, arena):
    """Let a log begin with the last identity up to which all are older than an instant."""
    x, y, end, count = arena[w.identities].key, arena[w.identities].value, w.log_bytes, np.int64(1)
    while end > PLACE_BYTES and not (x >> TAG_BITS < remembered_from and _read(w.identities, end, 1, arena) & IN_ORDER):
        x, y, end = _previous(x, y, w.identities, end, arena)
        count += 1
    dropped_bytes = end - PLACE_BYTES
    for at in range(end, w.log_bytes, 8):
        store_word(arena, w.identities, at - dropped_bytes, load_word(arena, w.identities, at))
    w.log_bytes -= dropped_bytes
    w.identities_count = count


@inlined
def _previous(a, b, first, end, arena):
    """Return the identity before (a, b), whose differences end at byte ``end`` of a log, and where its own end."""
    lengths = _read(first, end, 1, arena)
    a_bytes, b_bytes = (lengths & 7) + 1, (lengths >> 3 & 7) + 1
    b = _difference(b, _read(first, end - 1, b_bytes, arena))
    a = _difference(a, _read(first, end - 1 - b_bytes, a_bytes, arena) << TAG_BITS)
    return a, b, end - 1 - b_bytes - a_bytes


@inlined
def _difference(x, y):
    """Return x − y modulo 2⁶⁴."""
    return np.int64(np.uint64(x) - np.uint64(y))


@inlined
def _write(number, w, arena):
    """Append a signed number to a window's log in as few bytes as possible, and return how many."""
    n = (72 - leading_zeros(np.uint64(number ^ (number >> 63)))) >> 3
    store_word(arena, w.identities, w.log_bytes, np.uint64(number))
    w.log_bytes += n
    return n


@inlined
def _read(first, end, n, arena):
    """Return the signed number in the n bytes before byte ``end`` of a log."""
    return np.int64(load_word(arena, first, end - 8)) >> (64 - 8 * n)


@internal
def _log_to_table(w, state, regions, arena):
    size = np.int64(SMALLEST_CLASS)
    while (w.identities_count + 1) * 4 > 3 << size:
        size += 1
    first = allocate(size, np.int64(NO_TIME), state, regions, arena)
    a, b, end = arena[w.identities].key, arena[w.identities].value, w.log_bytes
    for _ in range(w.identities_count):
        place = arena[find_identity(a, b, first, (1 << size) - 1, arena)]
        place.key = a
        place.value = b
        if end > PLACE_BYTES:
            a, b, end = _previous(a, b, w.identities, end, arena)
    free_region(w.identities, w.identities_class, regions, arena)
    w.identities = first
    w.identities_class = size
    w.log_bytes = 0


@inlined
def find_identity(a, b, first, mask, arena):
    """Return the place of an identity in a window's table, or the free place where it belongs."""
    at = np.int64(mix(a, b)) & mask
    while True:
        place = arena[first + at]
        if (place.key == a and place.value == b) or (place.key == NO_TIME and place.value == NO_TIME):
            return first + at
        at = (at + 1) & mask


@internal
def _is_in_table(w, a, b, remembered_from, state, regions, arena):
    """Return whether a window's table has the identity (a, b) already, and add it if not."""
    mask = (np.int64(1) << w.identities_class) - 1
    place = find_identity(a, b, w.identities, mask, arena)
    if arena[place].key == a and arena[place].value == b:
        return True
    if (w.identities_count + 1) * 4 > (mask + 1) * 3:
        _rebuild_table(w, remembered_from, state, regions, arena)
        place = find_identity(a, b, w.identities, (np.int64(1) << w.identities_class) - 1, arena)
    arena[place].key = a
    arena[place].value = b
    w.identities_count += 1
    return False


@inlined
def _is_remembered(entry, remembered_from):
    return (entry.key != NO_TIME or entry.value != NO_TIME) and entry.key >> TAG_BITS >= remembered_from


@internal
def _rebuild_table(w, remembered_from, state, regions, arena):
    """Move the identities that are still needed to a new table, which is twice as large if they fill half of the old one."""
    old_places = range(w.identities, w.identities + (np.int64(1) << w.identities_class))
    if remembered_from > UNLIMITED:
        w.identities_count = 0
        for old in old_places:
            w.identities_count += _is_remembered(arena[old], remembered_from)
    size = w.identities_class + (2 * w.identities_count >= 1 << w.identities_class)
    first = allocate(size, np.int64(NO_TIME), state, regions, arena)
    for old in old_places:
        if _is_remembered(arena[old], remembered_from):
            place = find_identity(arena[old].key, arena[old].value, first, (np.int64(1) << size) - 1, arena)
            arena[place].key = arena[old].key
            arena[place].value = arena[old].value
    free_region(w.identities, w.identities_class, regions, arena)
    w.identities = first
    w.identities_class = size


# --- compaction and checkpoints


@kernel
def take_sets(windows, arena, every, sets, bounds):
    """Copy the sets of all open windows, in the order of the windows, to ``sets``.

    What means nothing elsewhere (places in the arena, rows of the output) is removed from ``windows``.
    ``bounds[i]`` becomes the entry at which window i · ``every`` begins, and its last element the number of entries.
    """
    n = np.int64(0)
    for window in range(len(windows)):
        if window + AHEAD_WINDOWS < len(windows) and windows[window + AHEAD_WINDOWS].key >= 0:
            prefetch(arena, windows[window + AHEAD_WINDOWS].identities, 0)
        if window % every == 0:
            bounds[window // every] = n
        w = windows[window]
        if w.key >= 0:
            n = copy_region(arena, w.identities, w.identities_class, sets, n)
        w.identities = 0
        w.row = min(w.row, -1)
    bounds[-1] = n


@kernel
def place_sets(windows):
    """Set where the sets of every open window are when they lie in the order of the windows; return their entries."""
    n = np.int64(0)
    for window in range(len(windows)):
        w = windows[window]
        if w.key >= 0:
            w.identities = n
            n += np.int64(1) << w.identities_class
    return n
