"""Decides which plan a view runs over tables with a retention, and which of its deployed plans workers may continue."""

from dataclasses import replace
from functools import lru_cache

from fluvial.stream_apps.plan.views.expiry.lifetimes import Lifetimes
from fluvial.stream_apps.plan.views.nodes import Recompute
from fluvial.stream_apps.plan.views.planned import PlannedView


def find_suitable_plan(view: PlannedView) -> PlannedView | None:
    """Return a view with its cheapest plan that needs no expired events, if it has one.

    If it is deployed with a plan that needs them, it counts as changed. So the ``apply`` that adds the retention rebuilds it.
    """
    if not suits_retention(view):
        return replace(view.compact, oldest_version=view.version) if suits_retention(view.compact) else None
    if view.compact_nodes and not suits_retention(view.compact):
        view = replace(view, compact_nodes=())
    # If version 5 suits the retention, a deployed view may have that retention with any earlier plan.
    return view if suits_retention(view.in_version(5)) else replace(view, oldest_version=view.version)


def add_suitable_version(chosen: PlannedView, newest: PlannedView) -> PlannedView:
    """Return the ``chosen`` plan of a view with its counterpart in version 8, unless that needs expired events.

    ``newest`` has all plans of the view, whether they suit the retention or not.
    """
    if newest.version < 8:
        return chosen
    is_regular = chosen.in_version(6).nodes == newest.in_version(6).nodes
    counterpart = newest if is_regular else newest.compact
    if counterpart.digest == chosen.digest or not suits_retention(counterpart):
        return chosen
    compact_nodes = chosen.compact_nodes
    if compact_nodes and suits_retention(newest.compact):
        compact_nodes = newest.compact_nodes
    chosen = replace(chosen, types=newest.types, labels=newest.labels, combined_totals=newest.combined_totals)
    return chosen.with_plans(8, counterpart.nodes, compact_nodes)


def suits_retention(view: PlannedView) -> bool:
    """Return whether no node of a plan needs expired events, also in the views that it scans."""
    return not any(map(find_need, view.parts))


@lru_cache(1024)
def find_need(view: PlannedView) -> Recompute | None:
    """Return the first of a view's own nodes that needs expired events and does not get them."""
    return None if view.declared.on_expiry == "keep" else Lifetimes(view).find_need()
