"""Lets the sessions over a changing table expire. A session that has ended before the horizon can no longer change.

    session by author           keeps the rows from the horizon on, and those of the session that reaches it
    total by (author, start)    is also grouped by the end, and drops the sessions that have ended before the horizon

Only the end of a session tells whether it can expire, because an open session can have begun at any time. Sessions over a table
of events work differently: `rules.panes` summarizes the events in short time buckets, called "panes". That needs the first and
the last time of each pane, which a deletion in a changing table could take away.
"""

from collections.abc import Sequence

from fluvial.stream_apps.plan.views.expiry.bounds import Bounds
from fluvial.stream_apps.plan.views.expiry.cutoffs import Cutoff, NodeCutoffs
from fluvial.stream_apps.plan.views.nodes import POSITION, Node, Recompute
from fluvial.stream_apps.plan.views.traversal import list_nodes, reads_expiring_rows


def is_expiring_session(node: Node) -> bool:
    """Return whether a node finds sessions with a constant gap in rows that can both change and expire."""
    is_session = isinstance(node, Recompute) and node.kind == "session" and node.accesses[0].before.gap > 0
    return is_session and reads_expiring_rows(node)


def follow_sessions(node: Recompute, bounds: Bounds) -> tuple[dict[str, int], NodeCutoffs] | None:
    """Return the earliest end that a changing session can have, by column, and which stored rows the node may drop.

    ``bounds`` has the earliest times of future changes of the input. Return None if the session's time is not among them.
    """
    [access] = node.accesses
    if access.position is None or access.position not in bounds:
        return None
    time = bounds[access.position]
    cutoff = Cutoff(POSITION, time, kept_gap=access.before.gap)
    ends = (column for column, text in node.select.items() if text == "window_end")
    return dict.fromkeys(ends, time), NodeCutoffs((cutoff,), cutoff)


def find_implied_end(rows: Node, groups: Sequence[str]) -> str | None:
    """Return the column with the end of an expiring session, if ``groups`` has the session's key and start.

    The plan must not be pruned yet, so that ``rows`` still has that column.
    """
    for node in filter(is_expiring_session, list_nodes(rows)):
        assert isinstance(node, Recompute)
        start, end = node.columns[-2:]
        if {start, *node.accesses[0].scope} <= set(groups) and end in rows.columns:
            return end
    return None
