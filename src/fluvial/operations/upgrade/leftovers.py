"""Finds what a deployment has left of the pipelines of releases up to 0.6, without reading their rows. The functions block.

`fluvial apply` converts these leftovers into views and tables: the states of pipelines in checkpoints, their Cassandra tables,
and the topics of lookups.
"""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from fluvial.base.cassandra import cassandra_errors
from fluvial.base.transport.admin import KafkaAdmin
from fluvial.base.transport.deployment import DeploymentRecord, LegacyRebuild, read_deployment
from fluvial.deployment.upgrade.pipelines import (
    COPY_PREFIX,
    PipelineState,
    has_rows,
    list_pipeline_tables,
    read_pipeline_states,
)
from fluvial.settings import Settings
from fluvial.stream_apps.log.bounds import Log, read_logs
from fluvial.stream_apps.plan.applied import read_applied
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.upgrade.conversion_record import read_conversion

LOOKUP_PREFIX = "fluvial.lookup."
LATE_SUFFIX = ".late"
_PLANNED_SUFFIXES = (".repartition", ".join")


@dataclass(frozen=True, slots=True)
class Leftovers:
    """What is to be converted.

    Attributes:
        is_upgraded: whether the services are of this release already, because a view is declared after the upgrade.
        states: the states of pipelines in the checkpoints.
        tables: the driver's description of each Cassandra table of a pipeline, by name.
        filled_names: the names of the tables that have rows.
        successors: the declared views with the name of a pipeline.
        lookups: the logs of lookups by their topics, as far as no table has got their versions.
    """

    deployment: DeploymentRecord
    is_upgraded: bool
    states: Sequence[PipelineState]
    tables: Mapping[str, Any]
    filled_names: Collection[str]
    successors: Sequence[str]
    lookups: Mapping[str, Log]

    @property
    def owners(self) -> set[str]:
        """The pipelines and rekeyed topics that have a state or a rebuild."""
        rebuilds = self.deployment.rebuilds.items()
        rebuilt = {name for name, one in rebuilds if isinstance(one, LegacyRebuild) and one.status != "removed"}
        return rebuilt | {state.owner for state in self.states}

    @property
    def copy_topics(self) -> set[str]:
        """The topics in which pipelines have repartitioned, joined or rekeyed their input."""
        targets = (state.name.split(":")[1] for state in self.states if state.name.startswith(COPY_PREFIX))
        return {*targets, *(state.topic for state in self.states if state.topic.endswith(_PLANNED_SUFFIXES))}

    def is_rollup(self, name: str) -> bool:
        """Return whether a pipeline has read the rows of another. It has only got the final ones."""
        row_topics = tuple(state.name.split(":")[1] for state in self.states if state.copies_rows)
        return any(state.topic.endswith(row_topics) for state in self.states if state.name == name)

    def has_lost_log(self, name: str) -> bool:
        """Return whether a pipeline has kept rows from a topic that was deleted."""
        rebuild = self.deployment.rebuilds.get(name)
        return isinstance(rebuild, LegacyRebuild) and any(map(rebuild.attributes.get, ("keeps_below", "lost_log")))


def find_leftovers(settings: Settings, catalog: Catalog, session: Any) -> Leftovers | None:
    """Return what needs a conversion, or None. Raises a `FluvialError` if a server does not answer."""
    keyspace = settings.cassandra.keyspace
    tables = list_pipeline_tables(session, keyspace)
    # Only this release stores declarations, and not before the states of pipelines are gone.
    is_upgraded = read_applied(settings) is not None
    deployment = read_deployment(settings)
    states = [] if is_upgraded else read_pipeline_states(settings, deployment)
    lookups = _find_lookups(settings, catalog, is_upgraded=is_upgraded)
    successors = [view.name for view in catalog.views if view.name in (*tables, *(state.owner for state in states))]
    if not (states or successors or any(name_lookup(settings, topic) in catalog.tables for topic in lookups)):
        return None
    with cassandra_errors():
        filled_names = {name for name in tables if has_rows(session, keyspace, name)}
    return Leftovers(deployment, is_upgraded, states, tables, filled_names, successors, lookups)


def _find_lookups(settings: Settings, catalog: Catalog, *, is_upgraded: bool) -> dict[str, Log]:
    prefix = settings.kafka.topic(LOOKUP_PREFIX)
    tables = {prefix + name: table for name, table in catalog.tables.items() if table.primary_key}
    topics = [topic for topic in KafkaAdmin.connect(settings.kafka).metadata().topics if topic.startswith(prefix)]
    if not (topics := [topic for topic in topics if topic in tables or not is_upgraded]):
        return {}
    logs = read_logs(settings, [*topics, *(tables[topic].topic for topic in topics if topic in tables)])
    conversion = read_conversion(settings)

    def is_copied(topic: str) -> bool:
        if topic not in tables or (conversion is not None and tables[topic].name in conversion.tables):
            return False
        return any(logs.get(tables[topic].topic, Log()).end_offsets)

    return {topic: logs[topic] for topic in topics if any(logs[topic].end_offsets) and not is_copied(topic)}


def name_lookup(settings: Settings, topic: str) -> str:
    """Return the lookup whose versions a topic has."""
    return topic.removeprefix(settings.kafka.topic(LOOKUP_PREFIX))
