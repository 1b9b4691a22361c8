"""Find the times at which a table may have a row of a session, so that a repair deletes these and no others (R93).

Each deletion is a tombstone, and Cassandra cannot read a partition that has too many. The table cannot tell which rows exist:
some may still be on their way, or come from a worker that has lost its partition. So they are derived from the log. An event
cannot have started a session if, at every offset at which it has counted for a key, one within the gap before it has too.

With a gap of 10, the times 0, 5, 20, 25, 12 in this order have the possible starts 0 and 20.
"""

import numpy as np

from fluvial.base.formats.columnar.record_arrays import Table
from fluvial.base.formats.columnar.records import I64, Mask
from fluvial.pipelines.engine.layout import fields
from fluvial.pipelines.repair.ranges import ENDLESS, KeyRanges, combine

# An event as it has counted for one key.
# since, until: it has counted after the records with offsets in this half-open range. A correction or a lookup's version ends it.
# is_live: the live windows have got it. They keep it whatever follows.
# identity: a hash, if events at other times can be its duplicates; otherwise 0.
MEMBERSHIP = fields("key time offset since until is_live identity")

# All predecessors up to twice this distance are tried, then ever fewer. Missing one only costs a needless deletion.
_DENSE_PREDECESSORS = 16


class SessionStarts:
    """Collects the events of a recomputation of sessions, with all keys and versions that they have had."""

    def __init__(self, gap_ms: int) -> None:
        self._gap_ms = gap_ms
        self._parts = [np.zeros(0, MEMBERSHIP)]
        self.size_bytes = 0

    def add(self, memberships: Table) -> None:
        """Add events, `MEMBERSHIP` each."""
        self._parts.append(memberships)
        self.size_bytes += memberships.nbytes

    def find(self, live_starts: KeyRanges) -> tuple[I64, I64]:
        """Return key and time of the possible starts.

        ``live_starts`` has those that the log alone does not show: the session before them was already closed.
        """
        events = np.concatenate(self._parts)
        live = events[events["is_live"] == 1]
        live["until"] = ENDLESS
        starts = np.concatenate(
            [
                _without_predecessor(events[events["since"] < events["until"]], self._gap_ms),
                _without_predecessor(live, self._gap_ms),
                events[live_starts.contain(events["key"], events["time"])],
            ]
        )
        return starts["key"], starts["time"]


def _without_predecessor(events: Table, gap_ms: int) -> Table:
    """Return the events that may have counted at some offset without any event in the gap before them."""
    # By key and time. Of simultaneous events, the first in the log is nearest to the later ones.
    events = events[np.lexsort((-events["offset"], events["time"], events["key"]))]
    keys = events["key"]
    times = events["time"]
    is_new_instant = np.ones(len(events), np.bool_)
    is_new_instant[1:] = (np.diff(keys) != 0) | (np.diff(times) != 0)
    firsts = np.flatnonzero(is_new_instant)
    instants = np.cumsum(is_new_instant) - 1
    arrivals = np.minimum.reduceat(events["offset"], firsts)[instants]
    is_aggregated = ~_may_be_duplicate(events)

    # The offsets for which each event has no predecessor yet.
    since = events["since"].copy()
    until = events["until"].copy()
    undecided = np.arange(len(events))
    distance = 1
    while len(undecided):
        earlier = firsts[instants[undecided]] - distance
        is_near = earlier >= 0
        earlier = np.maximum(earlier, 0)
        is_near &= (keys[earlier] == keys[undecided]) & (times[earlier] >= times[undecided] - gap_ms)
        # A replay joins with versions before their mark is in the log (R103), so the order of arrival counts as well.
        counts = is_near & is_aggregated[earlier] & (arrivals[earlier] < arrivals[undecided])
        covered = undecided[counts]
        begins = events["since"][earlier[counts]]
        ends = events["until"][earlier[counts]]
        since[covered] = np.where(begins <= since[covered], np.maximum(since[covered], ends), since[covered])
        until[covered] = np.where(ends >= until[covered], np.minimum(until[covered], begins), until[covered])
        undecided = undecided[is_near & (since[undecided] < until[undecided])]
        distance += max(distance // _DENSE_PREDECESSORS, 1)
    starts: Table = events[since < until]
    return starts


def _may_be_duplicate(events: Table) -> Mask:
    """Return which events have the identity of an earlier record with another time. A duplicate extends no session (R12)."""
    identified = np.flatnonzero(events["identity"])
    identified = identified[np.argsort(events["offset"][identified])]
    codes = combine(events["key"][identified], events["identity"][identified])
    _, originals, groups = np.unique(codes, return_index=True, return_inverse=True)
    times = events["time"][identified]
    may_be_duplicate = np.zeros(len(events), np.bool_)
    may_be_duplicate[identified] = times != times[originals][groups]
    return may_be_duplicate
