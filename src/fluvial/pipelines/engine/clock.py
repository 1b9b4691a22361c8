"""The clocks of a partition and its keys, which decide what is late: for windows, sessions and silence alerts.

They follow docs/reference/semantics.md. The functions take the record of a state and an array of keys with at least the
fields that they use (`layout`).
"""

from fluvial.base.compiling import inlined
from fluvial.pipelines.engine.layout import REKEYED, UNKNOWN
from fluvial.stream_apps.worker.operators.batch import KEYED_TICK, PARTITION_TICK


@inlined
def advance(kind, time, upstream, mode, state, upstream_times):
    """Advance the partition's time by a record and return it.

    Behind a rekeyed topic it is the least time that the upstream partitions have announced.
    """
    if mode == REKEYED:
        if kind == PARTITION_TICK and upstream >= 0:
            if time > upstream_times[upstream]:
                upstream_times[upstream] = time
            least = upstream_times[0]
            for announced in upstream_times:
                if announced < least:
                    least = announced
            if least > state.time:
                state.time = least
    elif kind != KEYED_TICK and time > state.time:
        state.time = time
    return state.time


@inlined
def unlink(key, state, keys):
    """Remove a key from the list of active keys."""
    previous, following = keys[key].previous, keys[key].next
    if previous >= 0:
        keys[previous].next = following
    else:
        state.oldest = following
    if following >= 0:
        keys[following].previous = previous
    else:
        state.newest = previous


@inlined
def append(key, state, keys):
    """Append a key to the list of active keys, as the one seen last."""
    keys[key].previous = state.newest
    keys[key].next = -1
    if state.newest >= 0:
        keys[state.newest].next = key
    else:
        state.oldest = key
    state.newest = key


@inlined
def see(key, now, state, keys):
    """Note that a key is active at the partition's time ``now``."""
    keys[key].seen = now
    if keys[key].windows >= 0 and state.newest != key:
        unlink(key, state, keys)
        append(key, state, keys)


@inlined
def link_sibling(key, record_key, keys, first_keys):
    """Link a new key to the others of its record key, so that a tick with that record key reaches all of them."""
    if keys[key].sibling == UNKNOWN:
        if record_key >= 0:
            keys[key].sibling = first_keys[record_key]
            first_keys[record_key] = key
        else:
            keys[key].sibling = -1
