"""A removed view keeps its state if Kafka has deleted records that it was computed from, until ``--drop-removed``.

So applying older declarations by mistake, or for a rollback, can be undone. Its generation stays, which makes workers pass its
state on.
"""

from collections.abc import Collection, Iterable
from dataclasses import replace

from fluvial.operations.rebuild import ChangeError
from fluvial.operations.rebuild.changes import Change
from fluvial.operations.rebuild.deployed import Deployed
from fluvial.plan.digests import SELECT_OF
from fluvial.settings import Settings
from fluvial.storage.log.bounds import read_logs
from fluvial.stream_apps.views.plan.planned import PlannedView
from fluvial.transport.deployment import Rebuild


def find_irreplaceable_views(settings: Settings, deployed: Deployed, ignored: Collection[str]) -> dict[str, set[str]]:
    """Return the deployed views whose state Kafka's records cannot restore, each with its topics. Blocking."""
    rebuilds = deployed.deployment.rebuilds
    unfinished = {name for name, rebuild in rebuilds.items() if rebuild.is_unfinished and rebuild.is_held}
    topics_by_view = {
        name: {state.topic for state in states}
        for name, states in deployed.states_by_owner.items()
        if name not in ignored and name not in unfinished and SELECT_OF + name in deployed.description(name)
    }
    if not topics_by_view:
        return {}
    logs = read_logs(settings, set().union(*topics_by_view.values()))
    shortened_topics = {topic for topic, log in logs.items() if any(log.first_offsets)}
    return {name: topics for name, topics in topics_by_view.items() if topics & shortened_topics}


def refuse_to_discard_views(settings: Settings, deployed: Deployed, ignored: Collection[str]) -> None:
    """Check that a raised generation, whose workers delete all earlier checkpoints, takes no left-out view with it.

    Raises:
        ChangeError: it would.
    """
    if deployed.is_generation_raised and (names := sorted(find_irreplaceable_views(settings, deployed, ignored))):
        raise ChangeError(
            f"worker.generation={settings.worker.generation} would discard the state of {', '.join(names)}, "
            "whose records Kafka has deleted",
            hint="include these views and run `fluvial plan`, or drop them with `fluvial apply --drop-removed`",
        )


def plan_suspension(name: str, deployed: Deployed) -> tuple[Rebuild, Change]:
    """Return the removal of a view that keeps its state, and the description of that."""
    rebuild = deployed.deployment.rebuilds.get(name) or Rebuild(deployed.current(name, name)[0].fingerprint, 0)
    effects = (
        "stop computing it",
        "keep its table, and its state, whose records Kafka has deleted; --drop-removed drops both",
    )
    change = Change(name, "remove", deployed.deployment.generation(name), ("it is no longer declared",), effects)
    return replace(rebuild, status="removed", archive=""), change


def resume_views(views: Iterable[PlannedView], deployed: Deployed) -> tuple[Deployed, dict[str, Change]]:
    """Return the deployment in which those that have kept their state continue, and the change of each."""
    rebuilds = dict(deployed.deployment.rebuilds)
    changes = {}
    for view in views:
        name = view.name
        if name in rebuilds and rebuilds[name].status == "removed" and _has_whole_state(view, deployed):
            rebuilds[name] = replace(rebuilds[name], status="log")
            effect = "continue from the state that it had when it was removed"
            changes[name] = Change(name, "add", deployed.deployment.generation(name), effects=(effect,))
    return replace(deployed, deployment=replace(deployed.deployment, rebuilds=rebuilds)), changes


def _has_whole_state(view: PlannedView, deployed: Deployed) -> bool:
    """Return whether a removed view has a state wherever it cannot read its records again. Damaged checkpoints lose it."""
    stored_partitions = {(state.topic, state.partition) for state in deployed.current(view.name, view.name)}
    start_offsets = {
        (table.topic, partition): offset
        for table in deployed.deployment.rebuilds[view.name].tables
        for partition, offset in enumerate(table.first_offsets)
    }
    shortened_partitions = {
        (topic, partition)
        for topic in view.topics.values()
        for partition, first_offset in enumerate(deployed.log(topic).first_offsets)
        if first_offset > start_offsets.get((topic, partition), 0)
    }
    return bool(stored_partitions) and shortened_partitions <= stored_partitions
