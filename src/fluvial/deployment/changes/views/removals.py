"""Finds out what the removal of tables and views would discard, for `fluvial plan`, `fluvial apply` and starting workers.

Rows that Kafka no longer has stay until ``--drop-removed``, so applying older declarations by mistake can be undone. Such rows
are in stored tables, and in the forks and private copies of some views: a table's rows that a view keeps for itself. Workers copy
an undeclared state into each new checkpoint, as long as its generation stays.
"""

from collections.abc import Collection, Mapping
from typing import Any

from fluvial.deployment.changes import ChangeError
from fluvial.deployment.changes.deployed import Deployed
from fluvial.settings import Settings
from fluvial.stream_apps.checkpoints.frozen_states import FROZEN_NODES
from fluvial.stream_apps.log.bounds import read_logs
from fluvial.stream_apps.plan.digests import SELECT_OF
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.views.nodes import SHUFFLE
from fluvial.stream_apps.plan.views.planned import PlannedView
from fluvial.stream_apps.plan.views.shuffle_schemas import SHARED_SHUFFLE_TOPIC
from fluvial.stream_apps.plan.views.step import TABLE_PREFIX

# Only a view with a fork of its own has the first of these arrays. In a table's topic, the others are a private copy.
_OWN_ROWS = ("differs_from", "input.0.0", ":segments")


def find_irreplaceable_states(settings: Settings, deployed: Deployed, ignored: Collection[str]) -> dict[str, set[str]]:
    """Return the tables and views with rows that Kafka's records cannot restore, each with its topics. Blocking."""
    topics_by_owner = {
        name: topics
        for name, states in deployed.states_by_owner.items()
        if name not in ignored
        and (topics := {state.topic for state in states if _has_own_rows(name, state.topic, deployed)})
    }
    logs = read_logs(settings, set().union(*topics_by_owner.values())) if topics_by_owner else {}
    whole_topics = {topic for topic, log in logs.items() if not any(log.first_offsets)}
    rebuilt_tables = {
        name
        for name in topics_by_owner
        if name.startswith(TABLE_PREFIX) and deployed.deployment.table_rebuild(name).differs_from_log
    }
    return {name: topics for name, topics in topics_by_owner.items() if topics - whole_topics or name in rebuilt_tables}


def refuse_to_discard_rows(settings: Settings, deployed: Deployed, ignored: Collection[str]) -> None:
    """Check that a raised ``worker.generation``, whose workers delete all earlier checkpoints, loses no irreplaceable rows.

    Raises:
        ChangeError: a table or view that is not in ``ignored`` has rows that Kafka's records cannot restore.
    """
    if deployed.is_generation_raised and (names := sorted(find_irreplaceable_states(settings, deployed, ignored))):
        raise ChangeError(
            f"worker.generation={settings.worker.generation} would discard the state of {', '.join(names)}, "
            "which Kafka's records cannot restore",
            hint="run `fluvial apply` with this setting and with declarations that include them; or with --drop-removed",
        )


def list_components(name: str, deployed: Deployed) -> list[Mapping[str, Any]]:
    """Return the plain values of a view's state in each checkpoint."""
    topics = {state.topic for state in deployed.stored(name)}
    manifests = (manifest for topic in topics for manifest in deployed.checkpoints_of(topic).values())
    return [manifest.values["components"][name] for manifest in manifests if name in manifest.values["components"]]


def count_stored_rows(name: str, deployed: Deployed) -> int:
    """Return how many rows the checkpoints of a table's step have."""
    return sum(component.get("rows", 0) for component in list_components(name, deployed))


def list_frozen_losses(name: str, deployed: Deployed) -> list[str]:
    """Return what the removal of a view loses because events have expired."""
    if any(component.get(FROZEN_NODES) for component in list_components(name, deployed)):
        return ["what only it keeps of expired events: if you declare it again, its totals lack them"]
    return []


def list_undeclared_tables(catalog: Catalog, deployed: Deployed) -> list[str]:
    """Return the names of the steps whose tables were deployed, and are no longer declared."""
    recorded = [name for name, rebuild in deployed.deployment.rebuilds.items() if rebuild.status != "removed"]
    # Each `fluvial apply` records the retentions of all tables, also of those that no worker has stored yet.
    applied = {TABLE_PREFIX + name for name in deployed.deployment.retentions} - deployed.deployment.rebuilds.keys()
    names = {name for name in (*deployed.states_by_owner, *recorded, *applied) if name.startswith(TABLE_PREFIX)}
    return sorted(name for name in names if name.removeprefix(TABLE_PREFIX) not in catalog.tables)


def find_abandoned_topics(catalog: Catalog, deployed: Deployed, changed: Collection[str]) -> set[str]:
    """Return the topics that nothing will read once the ``changed`` tables and views are removed or rebuilt.

    No worker would replace the checkpoints of these topics. A topic with the state of another undeclared table is not included.
    """
    names = [
        name for name in changed if name.startswith(TABLE_PREFIX) or SELECT_OF + name in deployed.description(name)
    ]
    topics = {state.topic for name in names for state in deployed.stored(name)}
    topics -= {view.own_shuffle_topic for view in catalog.views}  # the step `CleanUp` waits for their rebuilds
    read_topics = set(catalog.plans())
    shuffle_topic = catalog.shuffle_topic
    if not any(_uses_shared_shuffle(view, deployed, changed) for view in catalog.views):
        read_topics.discard(shuffle_topic)
    remaining_tables = [name for name in list_undeclared_tables(catalog, deployed) if name not in changed]
    return topics - read_topics - {state.topic for name in remaining_tables for state in deployed.stored(name)}


def _uses_shared_shuffle(view: PlannedView, deployed: Deployed, changed: Collection[str]) -> bool:
    """Return whether a view uses the shared shuffle topic. It may have its own instead, or belong to another worker group."""
    has_state = any(state.topic == view.shuffle_topic for state in deployed.stored(view.name))
    return SHUFFLE in view.topics and (has_state or view.name in changed or view.name in deployed.shuffle_starts)


def _has_own_rows(name: str, topic: str, deployed: Deployed) -> bool:
    """Return whether a state in a topic has rows of a table: it is the table itself, or a view with a fork or a private copy."""
    if name.startswith(TABLE_PREFIX):
        return True
    division = deployed.deployment.division
    shuffle_topics = tuple(map(division.name_shuffle_topic, (f"fluvial.{name}.shuffle", SHARED_SHUFFLE_TOPIC)))
    if SELECT_OF + name not in deployed.description(name) or topic.endswith(shuffle_topics):
        return False
    arrays = (manifest.arrays.get(name, {}) for manifest in deployed.checkpoints_of(topic).values())
    return any(not own.keys().isdisjoint(_OWN_ROWS) for own in arrays)
