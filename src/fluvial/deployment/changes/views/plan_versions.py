"""Lets a view continue with the plan with which it has begun, even if the planner would now give it another one.

A "version" of a view is the view with one of its possible plans, and is identified by that plan's digest. A rebuild records the
digest. For other views, the first worker records the digest that their checkpoints show. So a partition that has lost its
checkpoint computes the same rows again.

This module also chooses a plan with which a view can share the work of running views, and advises of better plans.
"""

import logging
from collections.abc import Collection, Iterable
from functools import partial

from fluvial.base.transport.admin import partition_counts
from fluvial.base.transport.deployment import DeploymentRecord, deployment_topic
from fluvial.deployment.changes.deployed import Deployed, read_deployed
from fluvial.settings.services import Settings
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.upgrade.released_plans import describe_faults, is_worth_sharing
from fluvial.stream_apps.plan.views.planned import PlannedView
from fluvial.stream_apps.plan.views.view_scans import digest_steps
from fluvial.stream_apps.views.deployment.deployed_plans import read_recorded_digests, record_digests

log = logging.getLogger(__name__)


def settle_versions(settings: Settings, catalog: Catalog, deployment: DeploymentRecord) -> Catalog:
    """Return a catalog in which the worker's views have their deployed plans. Missing digests are recorded first. Blocking.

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
    """Return the version of a view that scans the most running plans, given by ``digests``. In a tie, it keeps its plan."""
    if all(any(part.matches(digest) for part in view.parts) for digest in digests):
        return view
    plans = [plan for plan in view.released_plans if is_worth_sharing(plan) and plan.topics == view.topics]
    return max([view, *plans], key=partial(count_shared_parts, digests))


def count_shared_parts(digests: Collection[str], view: PlannedView) -> int:
    """Return how many of the running plans with these ``digests`` a view scans."""
    return sum(any(map(part.matches, digests)) for part in view.parts[:-1])


def advise_rebuild(view: PlannedView, deployed_digest: str) -> None:
    """Log what a view would gain from the present plan, if it is deployed with another one."""
    name = view.name
    deployed = view.as_deployed([deployed_digest])
    if warning := describe_faults(view, deployed):
        log.warning("%s", warning)
    elif deployed is not view and not deployed.variant and digest_steps(deployed) != digest_steps(view):
        names = ",".join(part.name for part in view.parts)  # alone, it would follow the views that it reads
        log.info("view %s keeps its earlier plan; `fluvial apply --rebuild %s` gives it a better one", name, names)


def list_fault_notes(views: Iterable[PlannedView], deployed: Deployed) -> list[str]:
    """Return a note for each view whose checkpoints have a plan that can give wrong rows."""
    return [note for view in views if (note := describe_faults(view, _find_version(view, deployed)))]


def _find_version(view: PlannedView, deployed: Deployed) -> PlannedView:
    """Return a view with the plan that its checkpoints have, or with the present one if there are none."""
    return view.as_deployed({state.fingerprint for state in deployed.current(view.name)})
