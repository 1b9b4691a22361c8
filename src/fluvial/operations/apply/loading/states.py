"""Reads the checkpoints of all partitions, and says whether they suffice to continue a view without computing it again.

The checkpoints are those of the workers or of a snapshot. `fluvial apply` reads them to plan a rebuild, to make seeds, and to
resize.
"""

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Any, Self

from fluvial.base.transport.admin import partitions_of
from fluvial.base.transport.deployment import DeploymentRecord
from fluvial.base.transport.offsets import PartitionId
from fluvial.deployment.changes.deployed import Deployed
from fluvial.deployment.snapshots.model import Snapshot
from fluvial.settings import Settings
from fluvial.stream_apps.checkpoints.keys import StateId, seed_name
from fluvial.stream_apps.checkpoints.opening import open_checkpoints
from fluvial.stream_apps.log.bounds import Log
from fluvial.stream_apps.plan.views.planned import PlannedView
from fluvial.stream_apps.plan.views.step import TABLE_PREFIX
from fluvial.stream_apps.views.storage.segments import cache_segment
from fluvial.stream_apps.worker.left_out import IS_LEFT_OUT, PAUSED
from fluvial.stream_apps.worker.rebuilds import select_sql_components

UNFINISHED = "an earlier rebuild is not finished"
States = Mapping[PartitionId, Mapping[str, Any]]


def read_states(settings: Settings, partition_counts: Mapping[str, int], seed: int = 0) -> States:
    """Return the tables and views in the newest checkpoints of some topics, or in their seeds with a number. Blocking."""
    store = open_checkpoints(settings)
    store.segments.keep = partial(cache_segment, settings.worker)
    places = [
        StateId(seed_name(topic, seed) if seed else topic, partition, settings.worker.generation)
        for topic, partition in partitions_of(partition_counts)
    ]
    return {
        (place.source_topic, place.partition): {**state, "components": select_sql_components(state)}
        for place, state in store.load(places).items()
    }


@dataclass(frozen=True, slots=True)
class StoredStates:
    """The checkpoints of a deployment, each of its own moment. In messages, an obstacle follows the word "because".

    Attributes:
        deployment: the record with which they were written.
        states: the checkpoint of each partition. A partition without one is empty. The methods need none of their arrays.
        logs: the id and the offsets of each of their topics.
    """

    deployment: DeploymentRecord
    states: States
    logs: Mapping[str, Log]

    @classmethod
    def of_snapshot(cls, snapshot: Snapshot) -> Self:
        """Return the checkpoints of a snapshot."""
        states = {(one.topic, one.partition): one.state for one in snapshot.checkpoints if one.source == "checkpoint"}
        return cls(snapshot.deployment, states, snapshot.logs)

    @classmethod
    def of_manifests(cls, deployed: Deployed) -> Self:
        """Return the present checkpoints, without their arrays."""
        states = {(place.topic, place.partition): one.values for place, one in deployed.manifests.items()}
        return cls(deployed.deployment, states, deployed.logs)

    def list_components(self, name: str) -> list[Mapping[str, Any]]:
        """Return the states of a table or view, unless a rebuild has replaced them."""
        components = filter(None, (state["components"].get(name) for state in self.states.values()))
        return [one for one in components if one["generation"] == self.deployment.generation(name)]

    def has_stopped(self, name: str) -> bool:
        """Return whether a view is paused or left out anywhere."""
        return any(PAUSED in one or one.get(IS_LEFT_OUT) for one in self.list_components(name))

    def find_obstacles(self, view: PlannedView) -> Iterator[str]:
        """Yield why a view and its tables cannot be loaded."""
        if not view.has_shared_shuffle:
            yield "it has a plan of release 0.3"
        rebuilds = filter(None, map(self.deployment.rebuilds.get, name_steps([view])))
        if any(rebuild.status != "done" for rebuild in rebuilds):
            yield UNFINISHED
        yield from self.find_missing_states(view.name, view.topics.values())
        for table, topic in view.table_topics.items():
            yield from self.find_missing_states(TABLE_PREFIX + table, [topic])

    def find_missing_states(self, name: str, topics: Iterable[str]) -> Iterator[str]:
        """Yield where a table or view has no checkpoint that fits its topic, and cannot read the topic from offset 0 instead."""
        rebuild = self.deployment.rebuilds.get(name)
        seeded_topics = {one.topic for one in rebuild.inputs if one.seed} if rebuild else set()
        for topic in topics:
            log = self.logs.get(topic, Log())
            if not log.end_offsets:
                yield f"{name} has no checkpoint in {topic}"
            for number, first_offset in enumerate(log.first_offsets):
                state = self.states.get((topic, number))
                if state is None and not first_offset and topic not in seeded_topics:
                    continue
                component = state["components"].get(name, {}) if state else {}
                if state is None or component.get("generation") != self.deployment.generation(name):
                    yield f"{name} has no checkpoint in {topic}[{number}]"
                elif not _has_shape(state, log):
                    yield f"the state of {name} does not fit {topic} any more"


def _has_shape(state: Mapping[str, Any], log: Log) -> bool:
    has_same_id = state.get("topic_id") in (None, log.topic_id)
    return has_same_id and state.get("partitions") in (None, len(log.end_offsets))


def name_steps(views: Iterable[PlannedView]) -> set[str]:
    """Return the names of the steps of some views and of their tables."""
    return {name for view in views for name in (view.name, *(TABLE_PREFIX + table for table in view.tables))}
