"""Plans ``on_expiry = 'freeze'``: chooses the `Recompute.event_times` by which nodes recognize the rows of expired events.

SELECT building, max(celsius) FROM readings JOIN devices USING (device) GROUP BY building

The query reads no time, but the join and the total both store that of each reading. No rule aggregates the events before
such a join: a total of a day could not tell its expired events from the others.

This does not depend on the retentions of the tables, because adding or removing one must not change a plan.

With this option, a join is frozen: it forgets an expired event, and the rows that the event has produced stay as they are. The
same columns let totals and top Ns over a changing table with a retention summarize its expired rows.
"""

from collections.abc import Mapping, Sequence
from dataclasses import replace

from fluvial.stream_apps.plan.views.builder import Builder
from fluvial.stream_apps.plan.views.nodes import (
    SUMMARIZING_KINDS,
    Join,
    KeptEvents,
    Node,
    Recompute,
    Scan,
    ViewScan,
    freezes_matches,
    is_time,
)
from fluvial.stream_apps.plan.views.traversal import list_nodes, reads_expiring_rows


def mark_join[Matching: Recompute](builder: Builder, node: Matching) -> Matching:
    """Return a join or subquery with its ``event_times`` set, if its view has ``on_expiry = 'freeze'``."""
    if builder.on_expiry != "freeze":
        return node
    times = [list_event_times(source, builder.types) for source in node.inputs]
    marked = [time for side in list_freezable_sides(node) for time in times[side]]
    if not marked and isinstance(node, Join) and not node.is_filter:
        # This join cannot be frozen. With event times, the view is refused instead of ignoring its option.
        marked = [*times[0], *times[1]]
    if not marked:
        return node
    # Later nodes must not rely on reading all of its rows again.
    return replace(node, event_times=tuple(marked), traits=replace(node.traits, is_changing=True))


def list_freezable_sides(node: Recompute) -> tuple[int, ...]:
    """Return the inputs from which a row can go, with its matches, while the matches of all other rows stay right."""
    if not isinstance(node, Join):
        return (0,)
    return {"INNER": (0, 1), "RIGHT": (1,), "FULL": (), "ASOF RIGHT": (), "ASOF FULL": ()}.get(node.join_type, (0,))


def list_frozen_times(rows: Node, types: Mapping[str, str]) -> tuple[str, ...]:
    """Return the columns with event times, if the rows come from a frozen join, also one in a scanned view.

    The rows of a changing table with a retention count too: they can be removed until they expire, and never afterwards.
    """
    nodes = list_nodes(rows)
    has_frozen_view = any(isinstance(node, ViewScan) and node.view.has_frozen_joins for node in nodes)
    can_freeze = has_frozen_view or any(map(freezes_matches, nodes)) or reads_expiring_rows(rows)
    return list_event_times(rows, types) if can_freeze else ()


def list_expiring_times(rows: Node, types: Mapping[str, str]) -> tuple[str, ...]:
    """Return the columns with event times, if the rows come from a changing table with a retention."""
    return list_event_times(rows, types) if reads_expiring_rows(rows) else ()


def list_event_times(rows: Node, types: Mapping[str, str]) -> tuple[str, ...]:
    """Return the columns that may tell whether the events of a row have expired. `Frontiers` knows which of them do."""
    times: dict[Node, Sequence[str]] = {}
    for node in list_nodes(rows):
        inherited = [time for source in node.inputs for time in times[source]]
        times[node] = [column for column in _list_candidates(node, inherited) if is_time(types[column])]
    return tuple(times[rows])


def _list_candidates(node: Node, inherited: Sequence[str]) -> Sequence[str]:
    in_key = [column for column in node.columns if column in node.traits.key]
    if isinstance(node, Scan):
        return in_key if node.can_expire else ()
    if isinstance(node, ViewScan):
        view = node.view
        inherited = list_event_times(view.nodes[-1], view.types)
        passed = [column for column in node.columns if view.output_by_name[node.fields[column]] in inherited]
    else:
        passed = [column for column in node.columns if column in inherited]
    if not inherited or isinstance(node, KeptEvents):
        return ()
    if isinstance(node, Recompute) and node.kind in SUMMARIZING_KINDS and node.kind != "top":
        return in_key
    # If the time itself is gone, any column may have been computed from it.
    return passed or node.columns
