"""Handles a worker that starts with a higher ``worker.generation`` than the deployment record has.

Raising this setting makes workers compute all tables and views again from Kafka's records. The first such worker records that as
a rebuild of each view. It refuses if rows would be lost or old rows would stay, because only `fluvial apply` handles these
safely.
"""

from contextlib import AbstractContextManager, nullcontext, suppress
from dataclasses import replace

from fluvial.base.transport.admin import count_partitions
from fluvial.base.transport.deployment import (
    APPLY_HINT,
    DeploymentRecord,
    Rebuild,
    RebuildInput,
    deployment_topic,
    read_deployment,
    store_deployment,
)
from fluvial.base.transport.fencing import CURRENT_LEASE
from fluvial.deployment.changes import ChangeError
from fluvial.deployment.changes.compare import has_state
from fluvial.deployment.changes.deployed import Deployed, read_deployed
from fluvial.deployment.changes.rebuilds import plan_view_rebuild
from fluvial.deployment.changes.views.new_views import require_whole_logs
from fluvial.deployment.changes.views.removals import refuse_to_discard_rows
from fluvial.deployment.provision.lease import hold_command_lease
from fluvial.errors import LeaseHeldError
from fluvial.settings import Settings
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.views.planned import PlannedView
from fluvial.stream_apps.plan.views.step import TABLE_PREFIX

# How often a worker that waits for the lease looks whether it still needs it.
LEASE_WAIT_SECONDS = 10.0


def record_raised_generation(settings: Settings, catalog: Catalog, deployment: DeploymentRecord) -> DeploymentRecord:
    """Return the deployment record for a raised generation, after storing it unless another process was quicker. Blocking.

    Raises:
        ChangeError: computing everything again would discard stored rows, or leave old rows of a view.
        FluvialError: Kafka does not answer, or does not accept the record.
    """
    try:
        deployed = read_deployed(settings, catalog.plans(settings.worker.pipelines))
    except ChangeError:
        return deployment  # other workers have a higher generation, whose rows win
    refuse_to_discard_rows(settings, deployed, ())
    rebuilds = dict(deployment.rebuilds)
    if deployed.is_generation_raised:
        # A view that this worker does not run has no state in the new generation: `fluvial apply` can add it again.
        rebuilds = {name: rebuild.as_removed() for name, rebuild in rebuilds.items()}
        # The logs of tables are whole, so workers store them again.
        rebuilds |= {
            name: replace(rebuilds[name], status="done")
            for name, rebuild in deployment.rebuilds.items()
            if name.startswith(TABLE_PREFIX) and rebuild.status != "removed"
        }
        rebuilds |= {view.name: _plan_view(view, deployed) for view in catalog.select_views(settings.worker.pipelines)}
    has_topic = count_partitions(settings.kafka, settings.kafka.topic(deployment_topic(settings.worker.group))) > 0
    raised = replace(deployment, rebuilds=rebuilds, recorded_generation=deployment.worker_generation)
    if not has_topic:
        return deployment
    # Another worker may be quicker. Or `fluvial apply` records the generation, and then waits for this worker.
    while (recorded := read_deployment(settings)) == deployment:
        with suppress(LeaseHeldError), _hold_lease(settings):
            if read_deployment(settings) == deployment:
                store_deployment(settings, raised)
    return recorded


def _hold_lease(settings: Settings) -> AbstractContextManager[object]:
    """Take the lease, unless the worker runs inside a command that already holds it."""
    return nullcontext() if CURRENT_LEASE.get() else hold_command_lease(settings, "fluvial worker", LEASE_WAIT_SECONDS)


def _plan_view(view: PlannedView, deployed: Deployed) -> Rebuild:
    """Return the rebuild of a view that has no rows yet.

    Raises:
        ChangeError: the view has rows. New rows can have other ids, so they would stand beside the old ones. And the worker would
            delete the old checkpoints, which may be the only copy of records that Kafka has deleted.
            It is also raised for a new view that would lack such records.
    """
    generation = deployed.deployment.worker_generation
    if has_state(view, deployed):
        raise ChangeError(
            f"a worker cannot raise the generation of view {view.name} to {generation}: its previous rows would stay",
            hint=f"with worker.generation={generation}, {APPLY_HINT}",
        )
    require_whole_logs(view, deployed)
    logs = {topic: deployed.log(topic) for topic in view.table_topics.values()}
    tables = [RebuildInput(topic, own.first_offsets, own.end_offsets) for topic, own in logs.items()]
    return plan_view_rebuild(view, deployed, deployed.deployment.raised_by(view.name), tables)
