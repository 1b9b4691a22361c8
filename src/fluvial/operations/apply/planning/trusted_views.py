"""Chooses the views whose Cassandra tables `fluvial plan` does not check for lost rows, when a large application is edited.

That check samples the rows of a view, which takes 30 ms for each. Nothing is lost if the table of such a "trusted" view does lack
rows: the edit does not read it, and its sink reports the loss.
"""

from collections.abc import Sequence

from fluvial.deployment.changes.deployed import Deployed
from fluvial.deployment.stores.losses import MANY_TABLES
from fluvial.stream_apps.plan.views.planned import PlannedView


def list_trusted_views(views: Sequence[PlannedView], deployed: Deployed) -> set[str]:
    """Return the views that no edit concerns, and whose events do not expire; none if no view is new or edited."""
    if len(views) < MANY_TABLES:
        return set()
    edited_views = [view for view in views if not _is_deployed(view, deployed)]
    if not edited_views:
        return set()
    concerned_names = {one.name for view in edited_views for one in (view.declared, *view.upstream)}
    return {view.name for view in views if not _may_have_frozen_rows(view, deployed)} - concerned_names


def _is_deployed(view: PlannedView, deployed: Deployed) -> bool:
    return any(view.can_continue(state.fingerprint) for state in deployed.current(view.name))


def _may_have_frozen_rows(view: PlannedView, deployed: Deployed) -> bool:
    retentions = deployed.deployment.retentions
    has_retention = any(table.retention_ms or retentions.get(name) for name, table in view.tables.items())
    return has_retention or deployed.deployment.view_rebuild(view.name).frozen_rows is not None
