"""Reads from Kafka what is deployed: the record of rebuilds, the newest checkpoints, and the offsets of the topics.

Commands and starting workers compare the result, `Deployed`, with the declarations. This module also deletes checkpoints and
seeds that are no longer needed. A `StateId`, here called a "place", names a checkpoint's topic, partition and generation.
"""

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import Any, NamedTuple

from fluvial.base.transport.admin import partition_counts
from fluvial.base.transport.deployment import DeploymentRecord, read_deployment
from fluvial.base.transport.messages import write_records
from fluvial.deployment.changes import ChangeError
from fluvial.settings import Settings
from fluvial.stream_apps.checkpoints.format import Manifest
from fluvial.stream_apps.checkpoints.keys import StateId, checkpoint_topic
from fluvial.stream_apps.checkpoints.reading import read_all_checkpoints
from fluvial.stream_apps.log.bounds import Log, read_logs
from fluvial.stream_apps.views.deployment.shuffle_starts import ShuffleStart, name_shared_shuffle, read_shuffle_starts
from fluvial.stream_apps.worker.left_out import IS_LEFT_OUT
from fluvial.stream_apps.worker.rebuilds import REPLACED_VIEW_PREFIX, drop_moved_components, list_needed_seeds


class StoredOperator(NamedTuple):
    """The state of one table or view in the checkpoint of a partition.

    Attributes:
        raised_by: how far rebuilds have raised the state's generation above ``worker.generation``.
        fingerprint: the digest of the plan that has computed the state.
        next_offset: the first offset that the state does not cover.
        is_left_out: whether the worker does not run it, and only copies the state into each new checkpoint.
    """

    topic: str
    partition: int
    raised_by: int
    fingerprint: str
    next_offset: int
    is_left_out: bool = False


@dataclass(frozen=True)
class Deployed:
    """What Kafka has of a deployment.

    Attributes:
        deployment: the record of rebuilds.
        logs: the existing topics that workers read, by name.
        manifests: the newest checkpoint of each partition, in the highest generation that workers have used.
        shuffle_starts: where each view begins in the shared shuffle topic. It is empty unless that topic is among the requested
            ones.
    """

    deployment: DeploymentRecord = field(default_factory=DeploymentRecord)
    logs: Mapping[str, Log] = field(default_factory=dict)
    manifests: Mapping[StateId, Manifest] = field(default_factory=dict)
    shuffle_starts: Mapping[str, ShuffleStart] = field(default_factory=dict)

    @property
    def is_generation_raised(self) -> bool:
        """Whether ``worker.generation`` is higher than the one that workers or rebuilds have used."""
        used = [self.deployment.recorded_generation, *(place.generation for place in self.manifests)]
        return self.deployment.worker_generation > max(used)

    def log(self, topic: str) -> Log:
        """Return the id and offsets of a topic. A missing topic has no partitions."""
        return self.logs.get(topic, Log())

    def checkpoints_of(self, topic: str) -> dict[int, Manifest]:
        """Return the checkpoints of a topic by partition."""
        return {place.partition: manifest for place, manifest in self.manifests.items() if place.topic == topic}

    def stored(self, operator: str) -> Iterator[StoredOperator]:
        """Yield an operator's state in all checkpoints, also one that a rebuild has replaced."""
        for place, manifest in self.manifests.items():
            if (component := manifest.values["components"].get(operator)) is not None:
                yield _describe_component(place, component)

    @cached_property
    def states_by_owner(self) -> dict[str, list[StoredOperator]]:
        """The states that workers would continue, by view or table, whether declared or not."""
        states: dict[str, list[StoredOperator]] = {}
        for place, manifest in self.manifests.items():
            for component in manifest.values["components"].values():
                state = _describe_component(place, component)
                is_replaced = component["owner"].startswith(REPLACED_VIEW_PREFIX)
                if not is_replaced and state.raised_by == self.deployment.raised_by(component["owner"]):
                    states.setdefault(component["owner"], []).append(state)
        return states

    def current(self, name: str) -> list[StoredOperator]:
        """Return the states of a view or table that workers would continue."""
        return [state for state in self.stored(name) if state.raised_by == self.deployment.raised_by(name)]

    def description(self, name: str) -> Mapping[str, str]:
        """Return the declaration of a view or table as the workers describe it; empty if no checkpoint does."""
        manifests = sorted(self.manifests.values(), key=lambda manifest: -manifest.values.get("revision", 0))
        descriptions = (manifest.values.get("declared", {}).get(name) for manifest in manifests)
        return next(filter(None, descriptions), {})


def _describe_component(place: StateId, component: Mapping[str, Any]) -> StoredOperator:
    return StoredOperator(
        place.topic,
        place.partition,
        component.get("generation", place.generation) - place.generation,
        component["fingerprint"],
        component["next_offset"],
        component.get(IS_LEFT_OUT, False),
    )


def read_deployed(settings: Settings, topics: Collection[str]) -> Deployed:
    """Return what Kafka has of the deployment that reads these topics. Blocking.

    Raises:
        ChangeError: workers use a higher generation than the settings.
        TransportError, CheckpointError: Kafka does not answer.
    """
    deployment = read_deployment(settings)
    complete = {
        stored.place: newest[0].manifest
        for stored in read_all_checkpoints(settings)
        if not stored.place.is_seed and (newest := stored.complete())
    }
    checkpointed = max((place.generation for place in complete), default=0)
    if (highest := max(checkpointed, deployment.recorded_generation)) > settings.worker.generation:
        raise ChangeError(
            f"workers have used generation {highest}, but worker.generation is {settings.worker.generation}",
            hint=f"set worker.generation={highest}",
        )
    manifests = {
        place: replace(manifest, values=drop_moved_components(manifest.values, deployment))
        for place, manifest in complete.items()
        if place.generation == checkpointed
    }
    has_shuffle = name_shared_shuffle(settings, deployment) in topics
    shuffle_starts = read_shuffle_starts(settings, deployment) if has_shuffle else {}
    # Read last, so that no checkpoint or start is beyond the end of its log.
    return Deployed(deployment, read_logs(settings, topics), manifests, shuffle_starts)


def delete_unused_seeds(settings: Settings, deployment: DeploymentRecord) -> None:
    """Delete the seeds that no rebuild needs any more, because they would keep erased rows and old files. Blocking.

    Raises:
        TransportError, CheckpointError: Kafka does not answer.
    """
    if deployment.is_sealed:  # an interrupted resize may still switch to its seeds
        return
    seeds = [stored.place for stored in read_all_checkpoints(settings) if stored.keys and stored.place.is_seed]
    unused = {seed.topic for seed in seeds if seed.topic not in list_needed_seeds(deployment, seed.source_topic)}
    delete_checkpoints(settings, sorted(unused))


def delete_checkpoints(settings: Settings, topics: Sequence[str]) -> None:
    """Delete all checkpoints of some topics, which no worker may be reading. Blocking.

    The command's lease is checked after the record keys of the checkpoints are read, and later checkpoints get other keys. So
    however late the tombstones arrive, they delete nothing that a later command or worker has stored.

    Raises:
        TransportError, CheckpointError: Kafka does not answer.
    """
    if not topics:
        return
    name = settings.kafka.topic(checkpoint_topic(settings.worker.group))
    count = partition_counts(settings.kafka, {name})[name]
    tombstones: dict[int, dict[str, bytes | None]] = {}
    for stored in read_all_checkpoints(settings):
        if stored.place.topic in topics:
            tombstones.setdefault(stored.place.partition % count, {}).update(
                {key.decode(): None for key in stored.keys}
            )
    for partition, values in tombstones.items():
        write_records(settings.kafka, name, values, partition)
