"""Sessions: their part of the main loop (`loop`), compiled.

Events are kept until their session is final, then written to the tape, in offset order: a session that merges two others has to
give the result that it would have given as one session from the beginning.

A long session settles its oldest events instead: it writes them to the tape and drops them. Their repetitions would be late,
and they precede all other open events of their key in the log, so no merge can change their order. They are more than the gap
before the key's watermark, which only its first open session can be. So of two sessions that merge, at most one has settled any.
"""

from typing import NamedTuple

import numpy as np

from fluvial.base.compiling import inlined, internal, kernel
from fluvial.base.formats.columnar.hashing import mix
from fluvial.base.formats.columnar.record_arrays import Table
from fluvial.base.formats.columnar.records import I64
from fluvial.pipelines.engine.clock import append
from fluvial.pipelines.engine.layout import (
    ADD,
    BY_KEY,
    EVENTS,
    FOREVER,
    HEAP,
    IDENTITIES,
    NO_TIME,
    NOTHING,
    WINDOWS,
)
from fluvial.pipelines.engine.loop import ADVANCE, count_late, main_loop
from fluvial.pipelines.engine.regions import sort_by
from fluvial.pipelines.engine.tape import write_row, write_step

# The first rows of `SessionArrays.tape_inputs`.
TIME, KEY_ID, FIRST_INPUT = range(3)


class SessionArrays(NamedTuple):
    """The state of the sessions of one pipeline and partition, as records of `layout`.

    ``identities`` is an open-addressing table of (event, its offset); ``heap`` has the ends of sessions, the least first,
    and is only used when the partition's time closes sessions. The inputs of the aggregates are words:
    ``record_inputs`` [inputs, records] of the batch, ``event_inputs`` [events, inputs], and ``tape_inputs``
    [`FIRST_INPUT` + inputs, steps] of the events on the tape. ``former_starts`` has, for each record of the batch, the start
    that it has taken from a session by extending or merging it; otherwise `NO_TIME`. No event takes two.
    """

    state: Table
    upstream_times: I64
    keys: Table
    record_keys: I64
    windows: Table
    events: Table
    record_inputs: I64
    event_inputs: I64
    tape_inputs: I64
    free: I64
    free_events: I64
    identities: Table
    heap: Table
    former_starts: I64


@inlined
def _prepare(i, records, config, arrays, out):
    """Return what is too full for another record, or `NOTHING`."""
    state = arrays.state[0]
    if state.free < 1:
        return WINDOWS
    if state.free_events < 1:
        return EVENTS
    if (state.identities + 1) * 2 > len(arrays.identities):
        return IDENTITIES
    if state.heap + 2 > len(arrays.heap):
        return HEAP
    return NOTHING


@inlined
def _end_of(session, config):
    return session.last + config.size


@inlined
def _closed_through(watermark, config):
    """Return the watermark itself: sessions have no aligned ends."""
    return watermark


# --- events


@inlined
def _fold_event(i, closed_through, records, config, arrays, out):
    """Add an event to its session, and count it; return `ADVANCE` if its key's sessions may close, else `NOTHING`."""
    state, key, time = arrays.state[0], records.key[i], records.time[i]
    if time + config.size <= closed_through:
        count_late(i, time, closed_through, state, out)
        return NOTHING
    a, b = records.identity_a[i], records.identity_b[i]
    is_identified = config.identified and (a != NO_TIME or b != NO_TIME)
    place = np.int64(0)
    if is_identified:
        place, repeated = _find_identity(key, time, a, b, config, arrays)
        if repeated >= 0:
            arrays.windows[repeated].duplicates += 1
            state.duplicates += 1
            return NOTHING
    session = _session_of(i, key, time, config, arrays)
    state.free_events -= 1
    event = arrays.free_events[state.free_events]
    e, s = arrays.events[event], arrays.windows[session]
    e.offset = records.offset[i]
    e.time = time
    e.identity_a = a
    e.identity_b = b
    e.session = session
    e.next = -1
    for number in range(len(arrays.record_inputs)):
        arrays.event_inputs[event, number] = arrays.record_inputs[number, i]
    _append_event(event, s, arrays.events)
    s.count += 1
    if time < s.start:
        s.start = time
    if time > s.last:
        s.last = time
    if is_identified:
        arrays.identities[place].key = event
        arrays.identities[place].value = records.offset[i]
        state.identities += 1
    state.aggregated += 1
    return ADVANCE if config.mode == BY_KEY else NOTHING


@inlined
def _append_event(event, session, events):
    if session.last_event >= 0:
        events[session.last_event].next = event
    else:
        session.first_event = event
    session.last_event = event


@inlined
def _free_event(event, state, arrays):
    arrays.events[event].offset = -1
    arrays.free_events[state.free_events] = event
    state.free_events += 1


@inlined
def _is_near(session, time, gap):
    """Return whether an event at an instant joins a session."""
    return session.start - gap <= time <= session.last + gap


@inlined
def identity_place(key, a, b, identities):
    """Return where the search for an identity begins."""
    return np.int64(mix(mix(key, a), b)) & (len(identities) - 1)


@internal
def _find_identity(key, time, a, b, config, arrays):
    """Return a free place for an identity, and the earliest session near the event that has it already (−1: none)."""
    events, sessions, identities = arrays.events, arrays.windows, arrays.identities
    place, found = identity_place(key, a, b, identities), np.int64(-1)
    while identities[place].key >= 0:
        e = events[identities[place].key]
        # The event's place may have been used again since: then it has another offset.
        if e.offset == identities[place].value and e.identity_a == a and e.identity_b == b:
            s = sessions[e.session]
            if s.key == key and _is_near(s, time, config.size) and (found < 0 or s.start < sessions[found].start):
                found = e.session
        place = (place + 1) & (len(identities) - 1)
    return place, found


@internal
def _session_of(i, key, time, config, arrays):
    """Return the session that record i joins: a new one, or the one into which all sessions near it are merged."""
    state, keys, sessions = arrays.state[0], arrays.keys, arrays.windows
    joined, session = np.int64(-1), keys[key].windows
    while session >= 0:
        following = sessions[session].next
        if _is_near(sessions[session], time, config.size):
            if time < sessions[session].start:
                arrays.former_starts[i] = sessions[session].start
            joined = session if joined < 0 else _merge(joined, session, arrays)
        session = following
    if joined >= 0:
        return joined
    state.free -= 1
    session = arrays.free[state.free]
    s = sessions[session]
    s.key = key
    s.start = time
    s.last = time
    s.first_event = -1
    s.last_event = -1
    s.count = 0
    s.settled = 0
    s.slot = 0
    s.duplicates = 0
    if config.mode == BY_KEY and keys[key].windows < 0:
        append(key, state, keys)
    s.next = keys[key].windows
    keys[key].windows = session
    if config.mode != BY_KEY:
        push_end(time + config.size, session, s.generation, state, arrays.heap)
    return session


@internal
def _merge(one, other, arrays):
    """Merge two sessions of a key, the smaller one into the larger one, and return that."""
    sessions, events = arrays.windows, arrays.events
    if sessions[one].count < sessions[other].count:
        one, other = other, one
    a, b = sessions[one], sessions[other]
    event = b.first_event
    while event >= 0:
        events[event].session = one
        event = events[event].next
    events[a.last_event].next = b.first_event
    a.last_event = b.last_event
    a.count += b.count
    a.settled += b.settled
    a.slot = max(a.slot, b.slot)
    a.duplicates += b.duplicates
    if b.start < a.start:
        a.start = b.start
    if b.last > a.last:
        a.last = b.last
    _unlink_session(other, arrays)
    b.first_event = -1
    _release(other, arrays)
    return one


# --- closing


@internal
def _unlink_session(session, arrays):
    """Remove a session from its key's list."""
    keys, sessions = arrays.keys, arrays.windows
    key = sessions[session].key
    if keys[key].windows == session:
        keys[key].windows = sessions[session].next
        return
    previous = keys[key].windows
    while sessions[previous].next != session:
        previous = sessions[previous].next
    sessions[previous].next = sessions[session].next


@internal
def _release(session, arrays):
    """Free a session's place and those of its events."""
    state, events, s = arrays.state[0], arrays.events, arrays.windows[session]
    event = s.first_event
    while event >= 0:
        _free_event(event, state, arrays)
        event = events[event].next
    s.key = -1
    s.generation += 1
    arrays.free[state.free] = session
    state.free += 1


@inlined
def _has_room(session, arrays, out):
    """Return whether the output has room for a session's events and its row."""
    state = arrays.state[0]
    state.steps_needed = arrays.windows[session].count - arrays.windows[session].settled + 1
    return state.rows < len(out.rows) and state.steps + state.steps_needed <= len(out.steps)


@internal
def _finish(session, offset, config, arrays, out):
    """Write the final row of a session and free it; return False if the output is full."""
    if not _has_room(session, arrays, out):
        return False
    _emit(session, offset, config, arrays, out)
    _release(session, arrays)
    return True


@internal
def _close_ended(now, offset, config, arrays, out):
    """Close the sessions that end before the partition's time; return False if the output is full before that."""
    state, sessions, heap = arrays.state[0], arrays.windows, arrays.heap
    through = now - config.lateness
    if through > state.closed_through:
        state.closed_through = through
    while state.heap > 0 and heap[0].time <= through:
        session = heap[0].session
        s = sessions[session]
        end = s.last + config.size
        is_known = s.key >= 0 and s.generation == heap[0].generation
        if is_known and end <= through:
            if not _has_room(session, arrays, out):
                return False
            _unlink_session(session, arrays)
            _finish(session, offset, config, arrays, out)
        _pop_end(state, heap)
        if is_known and end > through:  # it has grown since
            push_end(end, session, s.generation, state, heap)
    return True


@internal
def push_end(time, session, generation, state, heap):
    """Add the end of a session to the heap."""
    at = state.heap
    state.heap += 1
    while at > 0:
        parent = (at - 1) >> 1
        if heap[parent].time <= time:
            break
        heap[at] = heap[parent]
        at = parent
    heap[at].time = time
    heap[at].session = session
    heap[at].generation = generation


@internal
def _pop_end(state, heap):
    """Remove the least end from the heap."""
    state.heap -= 1
    last, at = state.heap, np.int64(0)
    while True:
        child = 2 * at + 1
        if child >= last:
            break
        if child + 1 < last and heap[child + 1].time < heap[child].time:
            child += 1
        if heap[last].time <= heap[child].time:
            break
        heap[at] = heap[child]
        at = child
    heap[at] = heap[last]


_fold_records = main_loop(
    prepare=_prepare,
    fold_event=_fold_event,
    end_of=_end_of,
    closed_through_at=_closed_through,
    finish=_finish,
    close_ended=_close_ended,
)


@kernel
def fold(records, first, config, arrays, out):
    """Fold records into sessions: see `loop.main_loop`."""
    return _fold_records(records, first, config, arrays, out)


# --- result rows


@kernel
def emit_open(sessions, offset, config, arrays, out):
    """Write each of the given sessions as if it closed now; it remains open."""
    for session in sessions:
        _emit(session, offset, config, arrays, out)


@internal
def _emit(session, offset, config, arrays, out):
    """Write a session's events in offset order, and its final row. Sessions without settled events share the slot 0."""
    state = arrays.state[0]
    s = arrays.windows[session]
    _write_events(session, np.int64(FOREVER), arrays, out)
    state.rows += 1
    write_row(state.rows - 1, s.slot, s, _end_of(s, config), 1, offset, state, out)


@internal
def _write_events(session, before_offset, arrays, out):
    """Write the events of a session before an offset to the tape, in offset order."""
    state, s, events, inputs = arrays.state[0], arrays.windows[session], arrays.events, arrays.tape_inputs
    first = end = state.steps
    event = s.first_event
    # Until they get times and keys, these two rows are used to sort the events.
    while event >= 0:
        if events[event].offset < before_offset:
            inputs[TIME, end] = events[event].offset
            inputs[KEY_ID, end] = event
            end += 1
        event = events[event].next
    sort_by(inputs[TIME, first:end], inputs[KEY_ID, first:end])
    for step in range(first, end):
        event = inputs[KEY_ID, step]
        inputs[TIME, step] = events[event].time
        inputs[KEY_ID, step] = s.key
        for number in range(len(inputs) - FIRST_INPUT):
            inputs[FIRST_INPUT + number, step] = arrays.event_inputs[event, number]
        write_step(ADD, s.slot, step, state, out)


# --- settling


@kernel
def settle(sessions, complete_before, arrays, out):
    """Settle events of sessions that have slots of their own, and that begin before and end after their ``complete_before``.

    That is the least time of an event that would not be late. It is lowered to the least time of those that are still kept.
    """
    for number in range(len(sessions)):
        session = sessions[number]
        before_offset = _first_unsettled_offset(session, complete_before[number], arrays)
        _write_events(session, before_offset, arrays, out)
        complete_before[number] = min(complete_before[number], _drop_events(session, before_offset, arrays))


@inlined
def _first_unsettled_offset(session, complete_before, arrays):
    """Return the least offset of the key's events that are too new, or in its other sessions."""
    offset = np.int64(FOREVER)
    other = arrays.keys[arrays.windows[session].key].windows
    while other >= 0:
        event = arrays.windows[other].first_event
        while event >= 0:
            if other != session or arrays.events[event].time >= complete_before:
                offset = min(offset, arrays.events[event].offset)
            event = arrays.events[event].next
        other = arrays.windows[other].next
    return offset


@inlined
def _drop_events(session, before_offset, arrays):
    """Free a session's events before an offset. Return the least time of the others, of which there is at least one."""
    state = arrays.state[0]
    events = arrays.events
    s = arrays.windows[session]
    least_time = np.int64(FOREVER)
    event = s.first_event
    s.last_event = -1
    while event >= 0:
        if events[event].offset < before_offset:
            _free_event(event, state, arrays)
            s.settled += 1
        else:
            _append_event(event, s, events)
            least_time = min(least_time, events[event].time)
        event = events[event].next
    events[s.last_event].next = -1
    return least_time


# --- after growth and from checkpoints


@kernel
def fill_identities(sessions, events, identities):
    """Put the identities of all kept events into the empty table and return their number."""
    n = 0
    for event in range(len(events)):
        e = events[event]
        if e.offset >= 0 and (e.identity_a != NO_TIME or e.identity_b != NO_TIME):
            place = identity_place(sessions[e.session].key, e.identity_a, e.identity_b, identities)
            while identities[place].key >= 0:
                place = (place + 1) & (len(identities) - 1)
            identities[place].key = event
            identities[place].value = e.offset
            n += 1
    return n


@kernel
def fill_heap(sessions, gap, state, heap):
    """Put the end of every open session into the heap."""
    state[0].heap = 0
    for session in range(len(sessions)):
        s = sessions[session]
        if s.key >= 0:
            push_end(s.last + gap, session, s.generation, state[0], heap)
