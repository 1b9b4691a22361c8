"""Creates the entry of the deployment record that tells workers to compute a view again.

`fluvial apply` uses this, and so does a worker whose ``worker.generation`` was raised. The entry has the new digest and the
replaced ones, by which an old declaration of the view can be recognised later.
"""

from collections.abc import Iterable

from fluvial.base.transport.deployment import RebuildInput, ViewRebuild
from fluvial.deployment.changes.deployed import Deployed
from fluvial.stream_apps.plan.digests import DIGEST
from fluvial.stream_apps.plan.views.planned import PlannedView

# How many replaced digests of a view are remembered.
EARLIER_DIGESTS = 20


def plan_view_rebuild(
    view: PlannedView, deployed: Deployed, raised_by: int, tables: Iterable[RebuildInput]
) -> ViewRebuild:
    """Return the entry for a rebuild of a view. Nothing is stored.

    Args:
        raised_by: is added to ``worker.generation`` to give the view's new generation.
        tables: the topics that the view reads again, with their offsets.
    """
    return ViewRebuild(
        view.digest, raised_by, earlier_digests=_list_earlier_digests(view.name, deployed), inputs=tuple(tables)
    )


def _list_earlier_digests(name: str, deployed: Deployed) -> tuple[str, ...]:
    before = deployed.deployment.view_rebuild(name)
    digests = [*before.earlier_digests, before.digest, deployed.description(name).get(DIGEST, "")]
    return tuple(dict.fromkeys(filter(None, digests)))[-EARLIER_DIGESTS:]
