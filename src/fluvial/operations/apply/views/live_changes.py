"""Decides which changes running services follow without a restart, and which views stay live meanwhile."""

from fluvial.operations.apply.planning.changes import ChangePlan
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.views.nodes import SHUFFLE


def can_reload(plan: ChangePlan, catalog: Catalog) -> bool:
    """Return whether a plan leaves copies, stored rows and the topics of all these as they are."""
    sql_names = {*catalog.tables, *(view.name for view in catalog.views)}
    changed_names = {change.name for change in plan.changes if change.action not in ("remove", "configure", "resolve")}
    read_topics = set(catalog.plans())
    # A loss of the shuffle topic rebuilds its views. Otherwise, its checkpoints only go because its last view has left.
    if not any(SHUFFLE in view.topics for view in catalog.views if view.name in changed_names):
        read_topics.discard(catalog.shuffle_topic)
    has_lost_topics = not read_topics.isdisjoint(plan.alterations.lost_topics)
    return changed_names <= sql_names and not (plan.alterations.copies or has_lost_topics)


def list_live_former_views(plan: ChangePlan, catalog: Catalog) -> tuple[str, ...]:
    """Return the views whose former versions may go on until the new ones have caught up."""
    held_views = [view for view in catalog.views if plan.deployment.is_held(view.name)]
    # Two versions cannot share the view's own shuffle topic, nor continue in one that has lost records.
    return tuple(
        view.name
        for view in held_views
        if view.own_shuffle_topic not in (*view.topics.values(), *plan.alterations.lost_topics)
    )
