"""Finds the version of its plan with which each view is deployed. That decides which shuffle topic it uses.

A catalog has the newest versions. Whoever follows the records of running views needs the deployed ones instead.
"""

from collections.abc import Sequence

from fluvial.base.transport.admin import KafkaAdmin
from fluvial.base.transport.deployment import DeploymentRecord, open_worker_records, read_deployment
from fluvial.settings import Settings
from fluvial.stream_apps.declare.digest_suffixes import remove_suffixes
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.views.planned import PlannedView


def read_deployed_catalog(settings: Settings, catalog: Catalog, deployment: DeploymentRecord | None = None) -> Catalog:
    """Return a catalog whose views have the deployed topics. Blocking; needs no access to checkpoints.

    A view whose versions all have the same topics keeps its newest plan; see `read_running_catalog`.

    Raises:
        TransportError: Kafka does not answer.
    """
    if not catalog.tables:
        return catalog
    deployment = deployment or read_deployment(settings)
    catalog = catalog.with_division(deployment.division)
    views = [view for view in catalog.newest.views if any(other.route != view.route for other in view.deployable_plans)]
    if not views:
        return catalog
    digests = read_recorded_digests(settings, views, deployment)
    # Such a view is new, edited, of another worker group, or run by workers that record no digests.
    if unknown_views := [view for view in views if not view.can_continue(digests.get(view.name, ""))]:
        own_topics = {view.original.shuffle_topic for view in unknown_views}
        topics = KafkaAdmin.connect(settings.kafka).find_partition_counts(own_topics)
        digests |= {view.name: view.original.digest for view in unknown_views if view.original.shuffle_topic in topics}
    return catalog.with_versions(digests)


def read_running_catalog(settings: Settings, catalog: Catalog) -> Catalog:
    """Like `read_deployed_catalog`, but all views also have the deployed nodes and digests."""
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
    """Return the views of which workers have recorded any version. Blocking."""
    keys = (key.split("|") for key in open_worker_records(settings).read_encoded())
    return {parts[1] for parts in keys if parts[0] == "plan" and parts[2] == str(settings.worker.generation)}


def record_digests(settings: Settings, views: Sequence[PlannedView]) -> None:
    """Record the versions of views that have no rebuild. Blocking."""
    open_worker_records(settings).write({_name_record(settings, view): remove_suffixes(view.digest) for view in views})


def _name_record(settings: Settings, view: PlannedView) -> str:
    # With the digest in the key, a start with an edited view decides nothing about the deployed one.
    return f"plan|{view.name}|{settings.worker.generation}|{remove_suffixes(view.original.digest)}"
