"""The record of a view's rebuild, and the digests that it replaces."""

from collections.abc import Iterable

from fluvial.base.transport.deployment import RebuildInput, ViewRebuild
from fluvial.deployment.changes.deployed import Deployed
from fluvial.stream_apps.plan.digests import DIGEST
from fluvial.stream_apps.plan.views.planned import PlannedView

# So many earlier declarations of a view are recognised as outdated.
EARLIER_DIGESTS = 20


def plan_view_rebuild(
    view: PlannedView, deployed: Deployed, raised_by: int, tables: Iterable[RebuildInput]
) -> ViewRebuild:
    """Return the rebuild of a view."""
    return ViewRebuild(
        view.digest, raised_by, earlier_digests=_list_earlier_digests(view.name, deployed), inputs=tuple(tables)
    )


def _list_earlier_digests(name: str, deployed: Deployed) -> tuple[str, ...]:
    before = deployed.deployment.view_rebuild(name)
    digests = [*before.earlier_digests, before.digest, deployed.description(name).get(DIGEST, "")]
    return tuple(dict.fromkeys(filter(None, digests)))[-EARLIER_DIGESTS:]
