"""The progress of consumer groups: committed offsets, lag, and waiting until a group has consumed the current records.

Commands use it to show the progress of services, and to wait for them. Besides offsets, services commit metadata: the revision
that they follow, and notes, such as the bad range at which a partition is paused.

`AdminClient.list_consumer_group_offsets` reads through a null pointer when the group's coordinator answers that it has
moved or is loading (librdkafka issue 5040, also in 2.16): a broker that moves or starts would crash every process that
calls it. `CommittedOffsets` therefore uses a consumer that joins no group.
"""

import asyncio
import math
import re
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace

from confluent_kafka import KafkaError, KafkaException, TopicPartition

from fluvial.base.diagnostics.progress import ProgressUpdate, ReportProgress, no_report
from fluvial.base.transport.admin import ANSWER_SECONDS, KafkaAdmin, KafkaRequestError, kafka_errors, partitions_of
from fluvial.base.transport.client_pool import CLIENT_POOL
from fluvial.base.transport.commit_notes import CommitNotes, read_notes
from fluvial.base.transport.connection import librdkafka_config
from fluvial.base.transport.drivers import open_consumer
from fluvial.base.transport.offsets import PartitionId
from fluvial.base.transport.pause_watch import PauseWatch
from fluvial.base.transport.polling import growing_pauses
from fluvial.settings import KafkaSettings

POLL_SECONDS = 0.5
RETRY_SECONDS = 0.2
# The default of offset.metadata.max.bytes. Some services allow less: Azure Event Hubs, 1,024.
MAX_METADATA_BYTES = 4_096
_REVISION = re.compile(r"r(\d+);")
_TRANSIENT = (
    KafkaError.COORDINATOR_LOAD_IN_PROGRESS,
    KafkaError.COORDINATOR_NOT_AVAILABLE,
    KafkaError.NOT_COORDINATOR,
    KafkaError.LEADER_NOT_AVAILABLE,
    KafkaError._TRANSPORT,
    KafkaError._TIMED_OUT,
)


@dataclass(frozen=True, slots=True)
class GroupPosition:
    """A group's progress in a partition: ``committed`` is the next offset to process (−1: none yet)."""

    topic: str
    partition: int
    committed: int
    begin: int
    end: int
    #: What was committed with the offset.
    metadata: str = ""
    #: The revision of the deployment record that the committing service has followed.
    revision: int = 0

    @property
    def next_offset(self) -> int:
        """Where the group continues. If that is before ``begin``, it has a gap, and has not caught up."""
        return self.begin if self.committed < 0 else self.committed

    @property
    def lag(self) -> int:
        """The number of uncommitted records, also deleted ones; all records of the log if nothing is committed yet."""
        return max(self.end - self.next_offset, 0)

    @property
    def notes(self) -> CommitNotes:
        """What the committing service has said about the partition, and about itself."""
        return read_notes(self.metadata)


@dataclass(frozen=True, slots=True)
class Patience:
    """When to stop waiting: after a time in total, or after a time without progress."""

    total_seconds: float = math.inf
    stalled_seconds: float = math.inf


def add_revision(metadata: str, revision: int) -> str:
    """Return the metadata of a commit, with the revision of the deployment before it."""
    # confluent-kafka takes metadata for a C string, and would read beyond its end.
    return f"r{revision};" + (metadata or "\0") if revision else metadata


def _read_metadata(commit: TopicPartition) -> str:
    """Return the metadata if it is text. Other clients add no zero byte, so confluent-kafka may append arbitrary bytes."""
    try:
        return commit.metadata or ""
    except UnicodeDecodeError:
        return ""


def split_revision(metadata: str) -> tuple[str, int]:
    """Separate the revision that `add_revision` has put into commit metadata from the rest of it."""
    match = _REVISION.match(metadata)
    return (metadata[match.end() :], int(match[1])) if match else (metadata, 0)


class GroupProgress:
    """Reads the progress of consumer groups. Methods raise `TransportError` if Kafka does not answer."""

    def __init__(
        self, kafka: KafkaSettings, timeout_seconds: float = ANSWER_SECONDS, admin: KafkaAdmin | None = None
    ) -> None:
        self._timeout_seconds = timeout_seconds
        self._admin = admin or KafkaAdmin.connect(kafka, timeout_seconds)
        self._kafka = kafka
        self._committed: dict[str, CommittedOffsets] = {}

    def positions(self, group: str, topics: Iterable[str]) -> list[GroupPosition]:
        """Return the group's position in every partition of the topics. Missing topics are omitted. Blocking."""
        names = sorted(topics)
        deadline = self._kafka.clients.clock() + self._timeout_seconds
        while True:
            try:
                return self._read_positions(group, names)
            except KafkaRequestError as e:
                # A coordinator that has just started responds that it is loading.
                if e.code not in _TRANSIENT or self._kafka.clients.clock() > deadline:
                    raise
                self._kafka.clients.sleep(RETRY_SECONDS)

    def read_sink_positions(self, group: str, topics: Iterable[str]) -> list[GroupPosition]:
        """Return the `positions` of a group of sinks in result topics. Blocking.

        A sink needs all records of its topics. So before its first commit, the deleted records count as its lag too.
        """
        positions = self.positions(group, topics)
        return [replace(at, committed=0) if at.committed < 0 < at.begin else at for at in positions]

    def read_stable_positions(self, group: str, topics: Iterable[str]) -> list[GroupPosition]:
        """Like `positions`, but each partition ends at its last stable offset: before any open transaction. Blocking."""
        positions = self.positions(group, topics)
        ends = self._admin.last_stable_offsets((at.topic, at.partition) for at in positions)
        return [replace(at, end=min(at.end, ends[at.topic, at.partition])) for at in positions]

    def list_open_transactions(self, positions: Sequence[GroupPosition]) -> set[str]:
        """Return the topics in which an open transaction hides records before the ends of some positions. Blocking."""
        ends = self._admin.last_stable_offsets((at.topic, at.partition) for at in positions) if positions else {}
        return {at.topic for at in positions if ends[at.topic, at.partition] < at.end}

    def lag(self, group: str, topics: Iterable[str]) -> int:
        """Return the number of records in the topics that the group has not committed. Blocking."""
        return sum(position.lag for position in self.positions(group, topics))

    def list_members_without(self, group: str, revision: int) -> set[str]:
        """Return the members that have not committed a revision in all their partitions; all during a rebalance. Blocking."""
        description = self._admin.describe_group(group)
        if description.state != "stable":
            return set(description.members)
        assigned_places = {place for places in description.assignments.values() for place in places}
        try:
            commits = self._read_commits(group, sorted(assigned_places))
        except KafkaRequestError as error:
            if error.code not in _TRANSIENT:
                raise
            return set(description.members)
        outdated_places = {place for place, (_, metadata) in commits.items() if split_revision(metadata)[1] != revision}
        # A deleted topic can get no commit.
        if uncommitted_topics := {topic for (topic, _), (offset, _) in commits.items() if offset < 0}:
            deleted_topics = uncommitted_topics - self._admin.find_partition_counts(uncommitted_topics).keys()
            outdated_places = {place for place in outdated_places if place[0] not in deleted_topics}
        return {member for member, places in description.assignments.items() if places & outdated_places}

    async def wait_for_sink(
        self, group: str, topics: Collection[str], patience: Patience, report: ReportProgress = no_report
    ) -> list[GroupPosition]:
        """Wait until a group of sinks has committed the records that the topics have now, so that they are in Cassandra.

        Return the partitions in which it is still behind when the patience ends, with the ends that it should have reached.

        Raises:
            BadRangeError: only paused partitions are left.
        """
        pause_watch = PauseWatch(self._kafka)
        positions = await asyncio.to_thread(self.read_sink_positions, group, topics)
        ends = {(at.topic, at.partition): at.end for at in positions}
        total = least_lag = sum(at.lag for at in positions)
        started_at = advanced_at = self._kafka.clients.clock()
        pauses = growing_pauses(POLL_SECONDS)
        while behind := [at for at in positions if at.lag]:
            lag = sum(at.lag for at in behind)
            if lag < least_lag:
                least_lag = lag
                advanced_at = self._kafka.clients.clock()
            stalled_seconds = self._kafka.clients.clock() - advanced_at
            if (
                self._kafka.clients.clock() - started_at >= patience.total_seconds
                or stalled_seconds >= patience.stalled_seconds
            ):
                break
            if all(at.notes.bad_range for at in behind):
                await asyncio.to_thread(pause_watch.require_no_pause, behind)
            report(ProgressUpdate("sink", f"{lag:,} records to go", total - least_lag, total))
            await asyncio.sleep(next(pauses))
            positions = await asyncio.to_thread(self.read_sink_positions, group, topics)
            positions = [replace(at, end=ends.get((at.topic, at.partition), 0)) for at in positions]
        return behind

    def _read_commits(self, group: str, places: Sequence[PartitionId]) -> dict[PartitionId, tuple[int, str]]:
        if group not in self._committed:
            self._committed[group] = CommittedOffsets(self._kafka, group)
        return dict.fromkeys(places, (-1, "")) | self._committed[group].read_commits(places, self._timeout_seconds)

    def _read_positions(self, group: str, topics: list[str]) -> list[GroupPosition]:
        counts = self._admin.find_partition_counts(topics)
        places = partitions_of({topic: counts.get(topic, 0) for topic in topics})
        firsts = self._admin.first_offsets(places)
        ends = self._admin.end_offsets(places)
        commits = self._read_commits(group, places)
        return [
            GroupPosition(*place, offset, firsts[place], ends[place], *split_revision(metadata))
            for place, (offset, metadata) in commits.items()
        ]


class CommittedOffsets:
    """The committed offsets of one group. Blocking. It never joins the group."""

    def __init__(self, kafka: KafkaSettings, group: str) -> None:
        self._group = group
        # A commit waits for its coordinator as long as a session would last.
        options = {"group.id": group, "enable.auto.commit": False, "session.timeout.ms": 6_000, "log_level": 2}
        self._connect = lambda: open_consumer(kafka, librdkafka_config(kafka) | options)
        lease = CLIENT_POOL.lease((CommittedOffsets, kafka, group), self._connect)
        self._consumer = lease.client
        self._release = lease.release_with(self)

    def read(self, places: Iterable[PartitionId], timeout_seconds: float) -> dict[PartitionId, int]:
        """Return the committed offset of each (topic, partition) that has one. Raises `KafkaRequestError`."""
        return {(commit.topic, commit.partition): commit.offset for commit in self._fetch(places, timeout_seconds)}

    def read_commits(self, places: Iterable[PartitionId], timeout_seconds: float) -> dict[PartitionId, tuple[int, str]]:
        """Return the committed offsets with their metadata.

        Raises:
            KafkaRequestError: no response in time, or the group or a topic is not readable.
        """
        commits = self._fetch(places, timeout_seconds)
        return {(commit.topic, commit.partition): (commit.offset, _read_metadata(commit)) for commit in commits}

    def write(self, topic: str, offsets: Sequence[int], revision: int) -> None:
        """Commit an offset for each partition of a topic. The group must have no members. Raises like `read_commits`."""
        commits = [TopicPartition(topic, number, int(offset), f"r{revision};") for number, offset in enumerate(offsets)]
        with self._asking_coordinator("commit"):
            for answer in self._consumer.commit(offsets=commits, asynchronous=False):
                if answer.error is not None:
                    raise KafkaException(answer.error)

    def _fetch(self, places: Iterable[PartitionId], timeout_seconds: float) -> list[TopicPartition]:
        partitions = [TopicPartition(*place) for place in places]
        with self._asking_coordinator("read"):
            answers = self._consumer.committed(partitions, timeout_seconds) if partitions else []
            for answer in answers:
                # An unknown topic was deleted meanwhile.
                if answer.error is not None and answer.error.code() != KafkaError.UNKNOWN_TOPIC_OR_PART:
                    raise KafkaException(answer.error)
        return [answer for answer in answers if answer.offset >= 0]

    @contextmanager
    def _asking_coordinator(self, verb: str) -> Iterator[None]:
        """Replace a client that has asked the wrong broker, because it may keep doing so."""
        try:
            with kafka_errors(f"{verb} the offsets of group {self._group}"):
                yield
        except KafkaRequestError as error:
            if error.code == KafkaError.NOT_COORDINATOR:
                self._release.detach()
                self._consumer = self._connect()
            raise

    def close(self) -> None:
        """Give up the connections."""
        self._consumer = None
        self._release()
