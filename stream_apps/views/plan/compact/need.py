"""Finds the nodes of a regular plan that keep a row for each event, and that the compact plan may do without."""

from fluvial.stream_apps.views.plan.compact.event_paths import has_events
from fluvial.stream_apps.views.plan.compact.stored_times import lacks_scope_time
from fluvial.stream_apps.views.plan.compact.wide_sums import is_wide
from fluvial.stream_apps.views.plan.costs import name_stored_rows
from fluvial.stream_apps.views.plan.nodes import SUMMARIZING_KINDS, Node, Recompute, ViewScan, is_enum
from fluvial.stream_apps.views.plan.planned import PlannedView


def count_event_stores(view: PlannedView) -> int:
    """Return how many inputs and outputs with events the compact rules could remove from a view's own nodes."""
    stateful = [node for node in view.nodes if isinstance(node, Recompute)]
    has_summaries = any(node.kind in SUMMARIZING_KINDS for node in stateful)
    count = sum(lacks_scope_time(view.types, node) and has_events(node) for node in stateful)
    for node in stateful:
        if "input" in (name_stored_rows(node) or "") and (has_summaries or node.kind == "subquery"):
            count += sum(has_events(rows) for rows in node.inputs if _has_rule(view, node, rows))
    return count


def scans_compact_plan(view: PlannedView) -> bool:
    """Return whether a view scans another one that has a compact plan."""
    return any(isinstance(node, ViewScan) and node.view.compact_nodes for node in view.nodes)


def _has_rule(view: PlannedView, node: Recompute, rows: Node) -> bool:
    if node.kind == "aggregate":
        return any(is_enum(view.types[column]) or is_wide(view.types[column]) for column in rows.columns)
    return node.kind in ("join", "subquery", "top", "total")
