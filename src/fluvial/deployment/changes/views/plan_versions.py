"""Lets a view continue with the version of the planner that has begun it.

A rebuild records the digest of its plan. For other views, the first worker records the version that their checkpoints show. So
a partition that has lost its checkpoint computes the same rows again.
"""

import logging
from collections.abc import Collection, Iterable
from functools import partial

from fluvial.base.transport.admin import partition_counts
from fluvial.base.transport.deployment import DeploymentRecord, deployment_topic
from fluvial.deployment.changes.deployed import Deployed, read_deployed
from fluvial.settings.services import Settings
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.views.faults import MINOR_FAULTS
from fluvial.stream_apps.plan.views.planned import PlannedView
from fluvial.stream_apps.views.deployment.deployed_plans import read_recorded_digests, record_digests

log = logging.getLogger(__name__)

# Earlier versions may have faults, or are much slower in a backlog.
_OLDEST_VERSION_FOR_SHARING = 5


def settle_versions(settings: Settings, catalog: Catalog, deployment: DeploymentRecord) -> Catalog:
    """Return a catalog in which the worker's views have their deployed versions, after recording unknown ones. Blocking.

    Raises:
        FluvialError: Kafka does not answer, or does not accept the record.
    """
    views = catalog.newest.select_views(settings.worker.pipelines)
    digests = read_recorded_digests(settings, views, deployment)
    if unrecorded := [view for view in views if view.name not in digests]:
        partition_counts(settings.kafka, {settings.kafka.topic(deployment_topic(settings.worker.group))})  # or fail
        deployed = read_deployed(settings, ())
        versions = [view if deployed.is_generation_raised else _find_version(view, deployed) for view in unrecorded]
        record_digests(settings, versions)
        digests |= {view.name: view.digest for view in versions}
    for view in views:
        advise_rebuild(view, digests[view.name])
    return catalog.with_division(deployment.division).with_versions(digests)


def choose_sharing_version(view: PlannedView, digests: Collection[str]) -> PlannedView:
    """Return the newest version of a view among those that scan the most of the plans with some digests."""
    versions = [
        one for one in view.versions if one.version >= _OLDEST_VERSION_FOR_SHARING and one.topics == view.topics
    ]
    return max(reversed(versions), key=partial(count_shared_parts, digests), default=view)


def count_shared_parts(digests: Collection[str], view: PlannedView) -> int:
    """Return how many of the plans with some digests a view scans."""
    return sum(any(map(part.matches, digests)) for part in view.parts[:-1])


def advise_rebuild(view: PlannedView, deployed_digest: str) -> None:
    """Log what a view would gain from the newest plan, if it has an earlier one."""
    name = view.name
    deployed = view.as_deployed([deployed_digest])
    if warning := _describe_faults(view, deployed):
        log.warning("%s", warning)
    elif deployed is not view and not deployed.variant and (view.has_improved_plan or view.sorts_backlogs):
        names = ",".join(part.name for part in view.parts)  # alone, it would follow the views that it reads
        log.info("view %s keeps its earlier plan; `fluvial apply --rebuild %s` gives it a better one", name, names)


def list_fault_notes(views: Iterable[PlannedView], deployed: Deployed) -> list[str]:
    """Return a note for each view whose checkpoints have a plan that can give wrong rows."""
    return [note for view in views if (note := _describe_faults(view, _find_version(view, deployed)))]


def _describe_faults(view: PlannedView, deployed: PlannedView) -> str | None:
    if view.has_former_text and not deployed.has_former_text:
        remedy = f"to keep their order, run `fluvial apply --rebuild {view.name}`"
        return f"View {view.name} sorts the items that it takes out of a list and collects again; {remedy}."
    problems = ", and ".join(sorted(fault.value for fault in view.faults - MINOR_FAULTS))
    if not problems or deployed.version >= view.in_version(4).version:
        return None
    return f"View {view.name} may have wrong rows: its plan {problems}; run `fluvial apply --rebuild {view.name}`."


def _find_version(view: PlannedView, deployed: Deployed) -> PlannedView:
    """Return the version of a view that its checkpoints have; the newest if there are none."""
    return view.as_deployed({state.fingerprint for state in deployed.current(view.name)})
