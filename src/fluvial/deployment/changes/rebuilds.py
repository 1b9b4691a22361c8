"""The record of a view's rebuild, and the digests that any rebuild replaces."""

from collections.abc import Iterable

from fluvial.base.transport.deployment import RebuildInput, ViewRebuild
from fluvial.deployment.changes.deployed import Deployed
from fluvial.stream_apps.plan.digests import DIGEST
from fluvial.stream_apps.plan.views.planned import PlannedView

# So many earlier declarations of a view or pipeline are recognised as outdated.
EARLIER_DIGESTS = 20


def plan_view_rebuild(
    view: PlannedView, deployed: Deployed, raised_by: int, tables: Iterable[RebuildInput]
) -> ViewRebuild:
    """Return the rebuild of a view. It has no horizon, because any row may depend on any record."""
    return ViewRebuild(
        view.digest, raised_by, earlier_digests=list_earlier_digests(view.name, deployed), inputs=tuple(tables)
    )


def list_earlier_digests(name: str, deployed: Deployed, rule_names: Iterable[str] = ()) -> tuple[str, ...]:
    """Return the digests that a view or pipeline and its alert rules have had."""
    before = deployed.deployment.pipeline_rebuild(name)
    digests = [*before.earlier_digests, before.digest, *before.rules.values()]
    digests.append(deployed.description(name).get(DIGEST, ""))
    digests += [state.fingerprint for rule in rule_names for state in deployed.stored(f"alert:{rule}")]
    return tuple(dict.fromkeys(filter(None, digests)))[-EARLIER_DIGESTS:]
