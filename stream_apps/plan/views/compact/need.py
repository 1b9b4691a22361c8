"""Tells whether a compact plan could improve on a view's regular plan, so that most views need not be planned twice.

`stores_avoidable_events` is the cheap test before planning it. `have_same_stores` tells afterwards whether it made a difference.
"""

from fluvial.stream_apps.plan.views.compact.event_paths import has_events
from fluvial.stream_apps.plan.views.compact.event_values import is_bucket
from fluvial.stream_apps.plan.views.compact.stored_times import lacks_scope_time
from fluvial.stream_apps.plan.views.compact.wide_sums import is_wide
from fluvial.stream_apps.plan.views.nodes import SUMMARIZING_KINDS, ClockFilter, Join, Recompute, is_time
from fluvial.stream_apps.plan.views.planned import PlannedView
from fluvial.stream_apps.plan.views.rounded_clocks import moves_in_steps


def stores_avoidable_events(view: PlannedView) -> bool:
    """Return whether one of a view's own nodes stores events, and a compact rule may apply to it."""
    stateful = [node for node in view.nodes if isinstance(node, Recompute)]
    has_summaries = any(node.kind in SUMMARIZING_KINDS for node in stateful)
    for node in stateful:
        if not node.stores_input or not any(map(has_events, node.inputs)):
            continue
        has_bucket = any(is_time(view.types[column]) for column in node.accesses[0].scope)
        has_wide_column = any(is_wide(view.types[column]) for column in node.inputs[0].columns)
        has_rule = {
            "aggregate": not has_bucket,
            "clock": has_summaries and _may_compare_totals(node),
            "join": has_summaries or _may_ignore_matches(node),
            "subquery": True,
            "top": True,
            "total": not has_bucket,
            "window": has_wide_column,
        }
        if has_rule.get(node.kind) or lacks_scope_time(view.types, node):
            return True
    return False


def _may_compare_totals(node: Recompute) -> bool:
    """Return whether a node compares with the clock in whole time buckets, so that it could read totals."""
    if not isinstance(node, ClockFilter):
        return False
    return moves_in_steps(node) or is_bucket(node.inputs[0], node.accesses[0].position or "")


def _may_ignore_matches(node: Recompute) -> bool:
    """Return whether a node is a join that may only ask whether a matching event exists."""
    return isinstance(node, Join) and node.join_type in ("LEFT", "SEMI", "ANTI") and has_events(node.inputs[1])


def have_same_stores(first: PlannedView, second: PlannedView) -> bool:
    """Return whether two plans of a view have the same kinds of nodes with a state."""
    return _describe_stores(first) == _describe_stores(second)


def _describe_stores(view: PlannedView) -> list[object]:
    return [
        (type(node), [len(access.scope) for access in node.accesses], lacks_scope_time(view.types, node))
        for node in view.nodes
        if isinstance(node, Recompute)
    ]
