"""Finds the plan with which each view is deployed. That decides which shuffle topic it uses, and how often.

A catalog has the plans that new views would get. Whoever follows the records of running views needs the deployed ones instead.

The deployment record has the digest of each rebuilt view, and workers record those of the other views in a control topic. A
view's first plan is that of the oldest planner, in which the view has a shuffle topic of its own.
"""

from collections.abc import Sequence

from fluvial.base.transport.admin import KafkaAdmin
from fluvial.base.transport.deployment import DeploymentRecord, open_worker_records, read_deployment
from fluvial.settings import Settings
from fluvial.stream_apps.declare.digest_suffixes import remove_suffixes
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.upgrade.released_plans import as_first_plan
from fluvial.stream_apps.plan.views.nodes import SHUFFLE
from fluvial.stream_apps.plan.views.planned import PlannedView


def read_deployed_catalog(settings: Settings, catalog: Catalog, deployment: DeploymentRecord | None = None) -> Catalog:
    """Return a catalog whose views have the deployed topics. Blocking; needs no access to checkpoints.

    A view without a shuffle topic keeps its present plan, because all of its plans have the same topics.

    Raises:
        TransportError: Kafka does not answer.
    """
    if not catalog.tables:
        return catalog
    deployment = deployment or read_deployment(settings)
    catalog = catalog.with_division(deployment.division)
    views = [view for view in catalog.newest.views if SHUFFLE in view.topics]
    if not views:
        return catalog
    digests = read_recorded_digests(settings, views, deployment)
    # Such a view is new, edited, of another worker group, or run by workers that record no digests.
    if unknown_views := [view for view in views if not view.can_continue(digests.get(view.name, ""))]:
        own_topics = {view.own_shuffle_topic for view in unknown_views}
        topics = KafkaAdmin.connect(settings.kafka).find_partition_counts(own_topics)
        digests |= {view.name: as_first_plan(view).digest for view in unknown_views if view.own_shuffle_topic in topics}
    return catalog.with_versions(digests)


def read_running_catalog(settings: Settings, catalog: Catalog) -> Catalog:
    """Return a catalog in which all views have their deployed plans, also those without a shuffle topic. Blocking.

    Raises `TransportError` if Kafka does not answer.
    """
    if not catalog.tables:
        return catalog
    deployment = read_deployment(settings)
    catalog = read_deployed_catalog(settings, catalog, deployment)
    views = catalog.newest.views
    recorded = read_recorded_digests(settings, views, deployment)
    digests = {view.name: view.digest for view in catalog.views}
    digests |= {view.name: recorded[view.name] for view in views if view.can_continue(recorded.get(view.name, ""))}
    return catalog.with_versions(digests)


def read_recorded_digests(
    settings: Settings, views: Sequence[PlannedView], deployment: DeploymentRecord
) -> dict[str, str]:
    """Return the digests that rebuilds or workers have recorded, by the names of the views. Blocking."""
    is_generation_raised = deployment.worker_generation > deployment.recorded_generation
    rebuilds = {} if is_generation_raised else deployment.rebuilds
    digests = {view.name: rebuilds[view.name].digest for view in views if view.name in rebuilds}
    keys = {view.name: _name_record(settings, view) for view in views if view.name not in digests}
    records = dict(open_worker_records(settings).read_all()) if keys else {}
    return digests | {name: records[key] for name, key in keys.items() if key in records}


def list_recorded_views(settings: Settings) -> set[str]:
    """Return the views of which workers have recorded any plan. Blocking."""
    keys = (key.split("|") for key in open_worker_records(settings).read_encoded())
    return {parts[1] for parts in keys if parts[0] == "plan" and parts[2] == str(settings.worker.generation)}


def record_digests(settings: Settings, views: Sequence[PlannedView]) -> None:
    """Record the plans of views that have no rebuild. Blocking."""
    open_worker_records(settings).write({_name_record(settings, view): remove_suffixes(view.digest) for view in views})


def _name_record(settings: Settings, view: PlannedView) -> str:
    # With the digest in the key, a start with an edited view decides nothing about the deployed one.
    return f"plan|{view.name}|{settings.worker.generation}|{remove_suffixes(as_first_plan(view).digest)}"
