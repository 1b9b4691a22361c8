"""Where aligned windows start and end, compiled: at multiples of a step, or at the edges of a calendar (`layout.Config`)."""

from fluvial.base.compiling import inlined, internal


@inlined
def last_start(instant, config):
    """Return the greatest start at or before an instant. It is also the greatest end, because the hop divides the size."""
    if len(config.edges) > 0:
        return _edge(instant, 0, config.edges, config.cycle)
    return (instant - config.offset) // config.hop * config.hop + config.offset


@inlined
def end_of(start, config):
    """Return the end of the window with this start."""
    if len(config.edges) > 0:
        return _edge(start, 1, config.edges, config.cycle)
    return start + config.size


@internal
def _edge(instant, later, edges, cycle):
    """Return the greatest edge at or before an instant, or the one that is ``later`` edges after it."""
    last = len(edges) - 1
    shift = 0
    if instant < edges[0]:
        shift = (instant - edges[0]) // cycle * cycle
    elif instant >= edges[last]:
        shift = ((instant - edges[last]) // cycle + 1) * cycle
    # Only a tick near the limits of int64 is still outside.
    instant = min(max(instant - shift, edges[0]), edges[last] - 1)
    # The edges are almost evenly spaced, so the estimate is at most a few places off.
    at = min((instant - edges[0]) // ((edges[last] - edges[0]) // last), last - 1)
    while edges[at] > instant:
        at -= 1
    while edges[at + 1] <= instant:
        at += 1
    return edges[at + later] + shift
