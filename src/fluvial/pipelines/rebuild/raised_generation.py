"""The rebuilds of all pipelines after ``worker.generation`` was raised."""

from dataclasses import replace

from fluvial.base.transport.deployment import (
    PipelineRebuild,
    Rebuild,
)
from fluvial.base.transport.registry import Registry
from fluvial.deployment.changes import ChangeError
from fluvial.deployment.changes.deployed import Deployed
from fluvial.deployment.changes.stored_rows import KeyspaceReader
from fluvial.pipelines.plan.fingerprints import digest_of
from fluvial.pipelines.plan.graph import select_planned
from fluvial.pipelines.plan.planned import PlannedRekey
from fluvial.pipelines.rebuild.planner import RebuildPlanner
from fluvial.pipelines.rebuild.replays import replays_to_repeat
from fluvial.settings import Settings
from fluvial.stream_apps.plan.graph import Catalog


def plan_reprocessing(
    settings: Settings, catalog: Catalog, registry: Registry, deployed: Deployed, rows: KeyspaceReader | None
) -> dict[str, Rebuild]:
    """See `ChangesFacet`."""
    if rows is not None:
        _refuse_to_undo_replays(settings, catalog, rows, deployed)
    return _plan_all(RebuildPlanner(settings, catalog, registry, deployed, rows), deployed)


def _refuse_to_undo_replays(settings: Settings, catalog: Catalog, rows: KeyspaceReader, deployed: Deployed) -> None:
    pipelines = select_planned(catalog, settings.worker.pipelines) if deployed.manifests else ()
    if names := [p.name for p in pipelines if replays_to_repeat(p, rows.replays(p.name), None)]:
        generation = settings.worker.generation
        raise ChangeError(
            f"generation {generation} would undo replays of {', '.join(names)}: its rows would lack the events of these",
            hint=f"run `fluvial apply` with worker.generation={generation}: it computes the rows and repeats the replays",
        )


def _plan_all(planner: RebuildPlanner, deployed: Deployed) -> dict[str, Rebuild]:
    rebuilds: dict[str, Rebuild] = {}
    for name, step in planner.steps.items():
        raised_by = deployed.deployment.raised_by(name)
        if isinstance(step.declared, PlannedRekey):
            # Its topic keeps the earlier copies, which its readers read again.
            rebuilds[name] = PipelineRebuild(
                digest_of(step.declared), raised_by, "done", horizon=deployed.deployment.horizon(name)
            )
            continue
        rebuild = planner.plan(step, raised_by)
        topic = planner.event_topic(step)
        stored_ids = {manifest.values.get("topic_id") for manifest in deployed.checkpoints_of(topic).values()}
        if stored_ids != {deployed.log(topic).topic_id}:  # the rows may be of another log
            rebuild = replace(rebuild, keeps_below=deployed.deployment.generation(name))
        rebuilds[name] = rebuild if deployed.manifests else replace(rebuild, status="done")
    return rebuilds
