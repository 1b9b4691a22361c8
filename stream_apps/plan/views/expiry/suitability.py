"""Tells whether a plan can run while the events of its tables expire.

A plan "suits" the retention of its tables unless a node needs expired events, such as a join that can match an event of any age.
With ``on_expiry = 'keep'``, a view stores these events itself. The planner only offers plans that suit.
"""

from functools import lru_cache

from fluvial.stream_apps.plan.views.nodes import Recompute
from fluvial.stream_apps.plan.views.planned import PlannedView


def suits_retention(view: PlannedView) -> bool:
    """Return whether no node of a plan needs expired events, also in the views that it scans."""
    return not view.has_expiring_input or not any(map(find_need, view.parts))


@lru_cache(1024)
def find_need(view: PlannedView) -> Recompute | None:
    """Return the first of a view's own nodes that needs expired events and does not get them."""
    # This loads Numba and Kafka's clients.
    from fluvial.stream_apps.plan.views.expiry.lifetimes import Lifetimes

    return None if view.declared.on_expiry == "keep" else Lifetimes(view).find_need()
