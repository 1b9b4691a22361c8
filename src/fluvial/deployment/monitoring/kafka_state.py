"""Reads the offsets of topics and the progress of consumer groups, for ``fluvial status``, the API and the metrics."""

from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import Any

from fluvial.base.transport.admin import KafkaAdmin, KafkaRequestError
from fluvial.base.transport.commit_notes import CommitNotes, read_notes
from fluvial.base.transport.group_members import MISSING_GROUP
from fluvial.base.transport.groups import CommittedOffsets
from fluvial.base.transport.offsets import PartitionId
from fluvial.base.transport.ranges import SMALL_FETCHES, ReadOptions, RecordReader
from fluvial.errors import TransportError
from fluvial.settings import KafkaSettings

# Time limit for reading the ages of unprocessed records.
AGES_SECONDS = 1.5


@dataclass(frozen=True, slots=True)
class GroupState:
    """A consumer group. ``state`` is Kafka's name of its state, or ``missing``."""

    state: str
    members: int
    committed: Mapping[PartitionId, int]
    notes: Mapping[PartitionId, CommitNotes] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class KafkaState:
    """Some topics and consumer groups at one moment.

    Attributes:
        brokers: the addresses of the brokers that are up.
        begins, ends: the first offset and the end of each partition.
        replicas: for each partition, how many replicas it has, and how many of them are in sync.
        ages: the age in seconds of the oldest uncommitted record, by group, topic and partition.
    """

    brokers: tuple[str, ...]
    begins: Mapping[PartitionId, int]
    ends: Mapping[PartitionId, int]
    replicas: Mapping[PartitionId, tuple[int, int]]
    groups: Mapping[str, GroupState] = field(default_factory=dict)
    ages: Mapping[tuple[str, str, int], float] = field(default_factory=dict)

    def topic(self, name: str) -> list[PartitionId]:
        """Return the partitions of a topic, in order."""
        return sorted(place for place in self.ends if place[0] == name)

    def count_offsets(self, topic: str) -> int:
        """Return the number of offsets in a topic. Compacted records and the markers of transactions count too."""
        return sum(self.ends[place] - self.begins[place] for place in self.topic(topic))

    def count_under_replicated(self, topic: str) -> int:
        """Return the number of a topic's partitions that have a replica which is not in sync."""
        return sum(in_sync < total for (name, _), (total, in_sync) in self.replicas.items() if name == topic)

    def count_after(self, place: PartitionId, offset: int) -> int:
        """Return the number of offsets that a partition still has from one on."""
        return max(self.ends[place] - max(offset, self.begins[place]), 0)

    def lag(self, group: str, place: PartitionId) -> int:
        """Return the number of records that the group has not committed."""
        return self.count_after(place, self.groups[group].committed.get(place, 0))


def read_topics(admin: KafkaAdmin, metadata: Any, names: Iterable[str]) -> KafkaState:
    """Return the state of the named topics that exist, without any group. Raises `TransportError` if Kafka does not answer."""
    replicas = {
        (name, number): (len(partition.replicas), len(partition.isrs))
        for name in names
        if name in metadata.topics
        for number, partition in metadata.topics[name].partitions.items()
    }
    brokers = tuple(f"{broker.host}:{broker.port}" for _, broker in sorted(metadata.brokers.items()))
    return KafkaState(brokers, admin.first_offsets(list(replicas)), admin.end_offsets(list(replicas)), replicas)


class KafkaObserver:
    """Queries Kafka repeatedly with the same connections. Must be closed."""

    def __init__(self, kafka: KafkaSettings, timeout_seconds: float) -> None:
        self._timeout_seconds = timeout_seconds
        self._kafka = kafka
        self._admin = KafkaAdmin.connect(kafka, timeout_seconds)
        self._committed: dict[str, CommittedOffsets] = {}
        self._reader = RecordReader(kafka, ReadOptions("fluvial-look", SMALL_FETCHES, AGES_SECONDS))

    def observe(self, topics: Iterable[str], groups: Mapping[str, Sequence[str]]) -> KafkaState:
        """Return the state of the topics, and of each group in its own topics.

        Raises:
            TransportError: Kafka does not answer.
        """
        state = read_topics(self._admin, self._admin.metadata(), topics)
        places = {name: [place for place in state.ends if place[0] in own] for name, own in groups.items()}
        state = replace(state, groups={name: self._read_group(name, places[name]) for name in groups})
        return replace(state, ages=self._read_ages(state, groups))

    def close(self) -> None:
        """Close the connections."""
        for committed in self._committed.values():
            committed.close()
        self._committed = {}
        self._reader.close()

    def _read_group(self, name: str, places: list[PartitionId]) -> GroupState:
        if name not in self._committed:
            self._committed[name] = CommittedOffsets(self._kafka, name)
        commits = self._committed[name].read_commits(places, self._timeout_seconds)
        committed = {place: offset for place, (offset, _) in commits.items()}
        notes = {place: read_notes(metadata) for place, (_, metadata) in sorted(commits.items())}
        try:
            group = self._admin.describe_group(name)
        except TransportError as error:
            if isinstance(error, KafkaRequestError) and error.is_timeout:
                raise  # its services would be shown as stopped
            group = MISSING_GROUP
        return GroupState(group.state, len(group.members), committed, notes)

    def _read_ages(self, state: KafkaState, groups: Mapping[str, Sequence[str]]) -> dict[tuple[str, str, int], float]:
        """Return the age in seconds of each group's oldest uncommitted records, as far as Kafka sends them in time."""
        ages: dict[tuple[str, str, int], float] = {}
        deadline = self._kafka.clients.clock() + AGES_SECONDS
        for group, topics in groups.items():
            lags = {place: state.lag(group, place) for place in state.ends if place[0] in topics}
            offsets = {place: state.ends[place] - lag for place, lag in lags.items() if lag}
            with suppress(TransportError):
                for (topic, partition), record in self._reader.read_first(offsets):
                    ages[group, topic, partition] = max(0.0, self._kafka.clients.wall_clock() - record.timestamp / 1000)
            if self._kafka.clients.clock() > deadline:
                break
        return ages
