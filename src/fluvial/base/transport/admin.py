"""Kafka's admin requests, about topics, offsets and groups, and a correction of how aiokafka commits offsets.

Commands and services use `KafkaAdmin` for all such requests. Faust is not imported, so that short commands start quickly.

`correct_committed_offsets` corrects three behaviours of aiokafka, for one consumer:

- Since version 2, an OffsetFetch response reports that the coordinator has moved, or is still loading, at its top level,
  without any partitions. aiokafka reads the partitions only, and so treats the group's offsets as never committed.
- Kafka deletes a group's offsets a week after its last member has left (``offsets.retention.minutes``). Then a group that
  missed records could not be distinguished from a new one. Each commit therefore requests its own retention.
- aiokafka repeats a commit for a deleted topic without end. No later commit would follow, and the service could not stop.

tests/contract/test_faust_internals.py verifies the private attributes that are used here.
"""

import asyncio
from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Self

from aiokafka.errors import (
    GroupCoordinatorNotAvailableError,
    NotCoordinatorForGroupError,
    UnknownTopicOrPartitionError,
    for_code,
)
from aiokafka.protocol.commit import OffsetCommitRequest, OffsetFetchRequest
from confluent_kafka import IsolationLevel, KafkaError, KafkaException, TopicCollection, TopicPartition
from confluent_kafka.admin import (
    AdminClient,
    AlterConfigOpType,
    ClusterMetadata,
    ConfigEntry,
    ConfigResource,
    ListOffsetsResultInfo,
    OffsetSpec,
)

from fluvial.base.transport.client_pool import CLIENT_POOL
from fluvial.base.transport.connection import librdkafka_config
from fluvial.base.transport.fencing import require_lease
from fluvial.base.transport.group_kinds import request_protocols, request_share_offsets
from fluvial.base.transport.group_members import GroupDescription, request_description
from fluvial.base.transport.offsets import PartitionId, list_offsets
from fluvial.errors import CREATION_HINT, ProvisioningError, TransportError
from fluvial.settings import DEFAULT_CLIENTS, Clients, KafkaSettings

ANSWER_SECONDS = 30.0
# The list of all topics grows with the cluster, so fewer than these are requested one by one. `describe_topics` would take
# several at once, but it only asks the broker that the metadata names as controller, which may be down.
MANY_TOPICS = 5

RIGHTS_HINT = "`fluvial init --rights show` lists the permissions of each service"

_NO_COORDINATOR = (
    KafkaError.COORDINATOR_LOAD_IN_PROGRESS,
    KafkaError.COORDINATOR_NOT_AVAILABLE,
    KafkaError.NOT_COORDINATOR,
    KafkaError._TRANSPORT,
    KafkaError._TIMED_OUT,
)
# The answers for a topic that the list of all topics would leave out.
_NOT_LISTED = (KafkaError.UNKNOWN_TOPIC_OR_PART, KafkaError.TOPIC_AUTHORIZATION_FAILED, KafkaError.TOPIC_EXCEPTION)
_COORDINATOR_POLL_SECONDS = 0.1
_FIRST_COORDINATOR_SECONDS = 2.0
_MAX_STEPS_AFTER_FAILURE = 3
_OFFSETS_TOPIC = "__consumer_offsets"

_ADMIN_OPTIONS = {
    # Most requests go to the broker that the last metadata named as controller. If that is down, they all fail until the next
    # refresh, which is after five minutes by default. Cached leaders expire after three intervals.
    "topic.metadata.refresh.interval.ms": 5_000,
    # Asking for a topic must not create it with the broker's defaults.
    "allow.auto.create.topics": False,
}


def admin_client(kafka: KafkaSettings, options: Mapping[str, Any] | None = None) -> AdminClient:
    """Return an admin client with additional librdkafka options. Keep a reference until its responses have arrived."""
    create = kafka.clients.kafka_admin or AdminClient
    return create({**librdkafka_config(kafka), **_ADMIN_OPTIONS, **(options or {})})


class MissingTopicError(ProvisioningError):
    """A topic does not exist."""


class KafkaRequestError(TransportError):
    """Kafka has refused a request, or has not answered it. ``code`` is librdkafka's error code."""

    def __init__(self, action: str, error: KafkaError) -> None:
        self.code = error.code()
        self.is_denied = self.code in (KafkaError.TOPIC_AUTHORIZATION_FAILED, KafkaError.GROUP_AUTHORIZATION_FAILED)
        self.is_timeout = self.code == KafkaError._TIMED_OUT
        hint = RIGHTS_HINT if self.is_denied else "check Kafka with `fluvial status`"
        super().__init__(f"cannot {action}: {error.str()}", hint=hint)


@contextmanager
def kafka_errors(action: str, *ignored_codes: int) -> Iterator[None]:
    """Raise librdkafka's errors as `KafkaRequestError`: "cannot ``action``: reason"."""
    try:
        yield
    except KafkaException as e:
        if e.args[0].code() not in ignored_codes:
            raise KafkaRequestError(action, e.args[0]) from None


@dataclass(frozen=True, slots=True)
class TopicShape:
    """A topic's number of partitions, and the id that tells it from a later one of its name (empty before Kafka 2.8)."""

    id: str
    partitions: int


@dataclass(frozen=True, slots=True)
class GroupListing:
    """The states of consumer groups by name. If there are ``problems``, some groups may be missing."""

    states: Mapping[str, str]
    problems: Sequence[str]


def partitions_of(counts: Mapping[str, int]) -> list[PartitionId]:
    """Return every (topic, partition) pair, given the number of partitions of each topic."""
    return [(topic, partition) for topic, count in counts.items() for partition in range(count)]


@dataclass(frozen=True, slots=True, weakref_slot=True)
class KafkaAdmin:
    """Reads metadata and offsets, alters the settings of topics, and deletes records and groups.

    Requests block, and raise `KafkaRequestError`. Provisioning, which creates topics, uses ``client`` directly.
    """

    client: AdminClient
    brokers: str
    timeout_seconds: float = ANSWER_SECONDS
    #: The settings, for the requests that need connections of their own.
    kafka: KafkaSettings | None = field(default=None, repr=False)

    @classmethod
    def connect(cls, kafka: KafkaSettings, timeout_seconds: float = ANSWER_SECONDS) -> Self:
        """Return a client that connects in the background. It logs nothing, because its failures are raised."""
        with kafka_errors("use the [kafka] settings"):
            key: Any = cls, kafka  # type checkers do not see that pydantic makes frozen models hashable
            lease = CLIENT_POOL.lease(key, lambda: admin_client(kafka, {"log_level": 0}))
        admin = cls(lease.client, kafka.brokers, timeout_seconds, kafka)
        lease.release_with(admin)
        return admin

    @property
    def clients(self) -> Clients:
        """The client factories and clocks in the settings, which tests can replace."""
        return DEFAULT_CLIENTS if self.kafka is None else self.kafka.clients

    def metadata(self) -> ClusterMetadata:
        """Return the brokers, and the topics that the user may see."""
        with kafka_errors(f"reach Kafka at {self.brokers}"):
            return self.client.list_topics(timeout=self.timeout_seconds)

    def find_partition_counts(self, topics: Collection[str]) -> dict[str, int]:
        """Return the number of partitions of those topics that exist and that the user may see."""
        if len(topics) >= MANY_TOPICS:
            descriptions = self.metadata().topics
        else:
            descriptions = {}
            with kafka_errors(f"reach Kafka at {self.brokers}"):
                for topic in sorted(topics):
                    descriptions |= self.client.list_topics(topic, timeout=self.timeout_seconds).topics
        return {
            topic: len(description.partitions)
            for topic, description in descriptions.items()
            if topic in topics and (description.error is None or description.error.code() not in _NOT_LISTED)
        }

    def partition_counts(self, topics: Collection[str]) -> dict[str, int]:
        """Return the number of partitions of topics that must exist.

        Raises:
            ProvisioningError: one of them is missing, or the user may not see it.
        """
        counts = self.find_partition_counts(topics)
        if missing := set(topics) - counts.keys():
            raise self.explain_missing(min(missing))
        return {topic: counts[topic] for topic in topics}

    def explain_missing(self, topic: str) -> ProvisioningError:
        """Return the error for a topic that is not listed: it does not exist, or the user may not see it."""
        try:
            self.topic_shapes([topic])
        except KafkaRequestError as e:
            if e.is_denied:
                return ProvisioningError(f"Kafka's user lacks the permission Describe for topic {topic}", hint=e.hint)
        return MissingTopicError(f"topic {topic} does not exist", hint=CREATION_HINT)

    def topic_shapes(self, topics: Collection[str]) -> dict[str, TopicShape]:
        """Return the id and the number of partitions of those topics that exist."""
        shapes = {}
        for topic, answer in self._describe_topics(topics).items():
            with kafka_errors(f"describe topic {topic}", KafkaError.UNKNOWN_TOPIC_OR_PART):
                description = answer.result()
                shapes[topic] = TopicShape(str(description.topic_id or ""), len(description.partitions))
        return shapes

    def topic_ids(self, topics: Collection[str]) -> dict[str, str]:
        """Return the ids of topics, which must exist. Brokers before Kafka 2.8 have none."""
        with kafka_errors("describe Kafka's topics"):
            ids = {topic: answer.result().topic_id for topic, answer in self._describe_topics(topics).items()}
        return {topic: str(topic_id) for topic, topic_id in ids.items() if topic_id is not None}

    async def require_topic(self, topic: str) -> None:
        """Fail if a topic does not exist. This needs no thread, which would delay the stop of a service."""
        with kafka_errors(f"describe topic {topic}"):
            await asyncio.shield(asyncio.wrap_future(self._describe_topics([topic])[topic]))

    def topic_config(self, topic: str) -> dict[str, str]:
        """Return the settings of a topic, such as ``retention.ms``."""
        resource = ConfigResource(ConfigResource.Type.TOPIC, topic)
        with kafka_errors(f"read the configuration of topic {topic}"):
            entries = self.client.describe_configs([resource], request_timeout=self.timeout_seconds)[resource].result()
        return {name: entry.value for name, entry in entries.items()}

    def find_topic_configs(self, topics: Collection[str]) -> dict[str, dict[str, str]]:
        """Return the `topic_config` of those topics that exist, and whose settings the user may read. It takes one request."""
        resources = [ConfigResource(ConfigResource.Type.TOPIC, topic) for topic in sorted(topics)]
        answers = self.client.describe_configs(resources, request_timeout=self.timeout_seconds) if resources else {}
        configs = {}
        for resource, answer in answers.items():
            with kafka_errors(f"read the configuration of topic {resource.name}", *_NOT_LISTED):
                configs[resource.name] = {name: entry.value for name, entry in answer.result().items()}
        return configs

    def alter_topic_config(self, topic: str, config: Mapping[str, str]) -> None:
        """Change some settings of a topic at once. Its other settings stay."""
        entries = [
            ConfigEntry(name, value, incremental_operation=AlterConfigOpType.SET) for name, value in config.items()
        ]
        resource = ConfigResource(ConfigResource.Type.TOPIC, topic, incremental_configs=entries)
        with kafka_errors(f"alter the configuration of topic {topic}"):
            self.client.incremental_alter_configs([resource], request_timeout=self.timeout_seconds)[resource].result()

    def delete_records_before(self, offsets: Mapping[PartitionId, int]) -> None:
        """Delete the records of each partition that are before the given offset."""
        starts = [TopicPartition(*place, offset) for place, offset in offsets.items()]
        for start, deletion in self.client.delete_records(starts, request_timeout=self.timeout_seconds).items():
            with kafka_errors(f"delete records of topic {start.topic}"):
                deletion.result()

    def first_offsets(self, places: Iterable[PartitionId]) -> dict[PartitionId, int]:
        """Return the first offset that each partition still has."""
        answers = self._list_offsets(dict.fromkeys(places, OffsetSpec.earliest()))
        return {place: answer.offset for place, answer in answers.items()}

    def end_offsets(self, places: Iterable[PartitionId]) -> dict[PartitionId, int]:
        """Return the offset after the last record of each partition, even if its transaction is still open."""
        answers = self._list_offsets(dict.fromkeys(places, OffsetSpec.latest()))
        return {place: answer.offset for place, answer in answers.items()}

    def last_stable_offset(self, place: PartitionId) -> int:
        """Return the end of a partition for readers of committed records."""
        return self.last_stable_offsets([place])[place]

    def last_stable_offsets(self, places: Iterable[PartitionId]) -> dict[PartitionId, int]:
        """Return the `last_stable_offset` of each partition."""
        answers = self._list_offsets(dict.fromkeys(places, OffsetSpec.latest()), IsolationLevel.READ_COMMITTED)
        return {place: answer.offset for place, answer in answers.items()}

    def newest_timestamps(self, places: Iterable[PartitionId]) -> dict[PartitionId, int]:
        """Return the greatest timestamp of each partition in epoch ms; −1 if it is empty. This needs Kafka 3.0."""
        answers = self._list_offsets(dict.fromkeys(places, OffsetSpec.max_timestamp()))
        return {place: answer.timestamp for place, answer in answers.items()}

    def first_since(self, timestamps_ms: Mapping[PartitionId, int]) -> dict[PartitionId, tuple[int, int]]:
        """Return offset and timestamp of the first record at or after a time, for each partition that has one."""
        answers = self._list_offsets({place: OffsetSpec.for_timestamp(ms) for place, ms in timestamps_ms.items()})
        return {place: (answer.offset, answer.timestamp) for place, answer in answers.items() if answer.offset >= 0}

    def list_groups(self) -> GroupListing:
        """Return the consumer groups that the user may see. Each broker lists those that it coordinates."""
        leaderless_partitions = self._list_leaderless(_OFFSETS_TOPIC)
        with kafka_errors("list the consumer groups"):
            reply = self.client.list_consumer_groups(request_timeout=self.timeout_seconds).result()
        # A broker that is known to be down is not asked, so it causes no error.
        leaderless_partitions |= self._list_leaderless(_OFFSETS_TOPIC)
        problems = [error.str() for error in reply.errors or ()]
        problems += [f"{_OFFSETS_TOPIC}[{partition}] has no leader" for partition in sorted(leaderless_partitions)]
        return GroupListing({group.group_id: group.state.name.lower() for group in reply.valid or ()}, problems)

    def list_group_protocols(self) -> dict[str, str]:
        """Return the protocols of the groups of all kinds that the user may see, by name. It fails if any could be missing."""
        assert self.kafka is not None
        leaderless_partitions = self._list_leaderless(_OFFSETS_TOPIC)
        brokers = [(broker.host, broker.port) for broker in self.metadata().brokers.values()]
        with kafka_errors("list all groups"):
            request = self.clients.list_group_protocols or request_protocols
            protocols = request(self.kafka, brokers, self.timeout_seconds)
        # A broker that is known to be down is not asked.
        if leaderless_partitions := leaderless_partitions | self._list_leaderless(_OFFSETS_TOPIC):
            raise TransportError(
                f"cannot list all groups: {_OFFSETS_TOPIC}[{min(leaderless_partitions)}] has no leader",
                hint="check Kafka with `fluvial status`",
            )
        return protocols

    def read_share_offsets(self, group: str, places: Collection[PartitionId]) -> dict[PartitionId, int]:
        """Return the first unacknowledged offset of a share group (KIP-932), in each of ``places`` that the group reads."""
        assert self.kafka is not None
        with kafka_errors(f"read the offsets of share group {group}"):
            return request_share_offsets(self.kafka, group, places, self.timeout_seconds)

    def delete_groups(self, groups: Collection[str]) -> None:
        """Delete some consumer groups, as far as they exist. They must have no members."""
        require_lease()
        deletions = self.client.delete_consumer_groups(sorted(groups), request_timeout=self.timeout_seconds)
        for group, deletion in deletions.items():
            with kafka_errors(f"delete group {group}", KafkaError.GROUP_ID_NOT_FOUND):
                deletion.result()

    def _list_leaderless(self, topic: str) -> set[int]:
        description = self.metadata().topics.get(topic)
        partitions = description.partitions.values() if description else ()
        return {partition.id for partition in partitions if partition.leader < 0}

    def describe_group(self, group: str) -> GroupDescription:
        """Return the state and the members of a consumer group. Wait for its coordinator, which may be starting or moving."""
        assert self.kafka is not None
        deadline = self.clients.clock() + self.timeout_seconds
        attempt_seconds = _FIRST_COORDINATOR_SECONDS
        while True:
            try:
                with kafka_errors(f"read the members of group {group}"):
                    request = self.clients.describe_group or request_description
                    return request(self.kafka, group, min(attempt_seconds, self.timeout_seconds))
            except KafkaRequestError as error:
                if error.code not in _NO_COORDINATOR or self.clients.clock() > deadline:
                    raise
                if error.is_timeout:  # the broker may only be slow
                    attempt_seconds *= 2
            self.clients.sleep(_COORDINATOR_POLL_SECONDS)

    def _describe_topics(self, topics: Collection[str]) -> Mapping[str, Future[Any]]:
        if not topics:
            return {}
        return dict(self.client.describe_topics(TopicCollection(sorted(topics)), request_timeout=self.timeout_seconds))

    def _list_offsets(
        self, specs: Mapping[PartitionId, OffsetSpec], isolation: IsolationLevel = IsolationLevel.READ_UNCOMMITTED
    ) -> dict[PartitionId, ListOffsetsResultInfo]:
        with kafka_errors(f"read offsets from Kafka at {self.brokers}"):
            return list_offsets(self.client, specs, self.timeout_seconds, isolation, self.clients)


def verify_topics(kafka: KafkaSettings, expected: Mapping[str, int | None]) -> dict[str, str]:
    """Compare topics with their required partition counts (None: any), and return their ids. Blocking.

    Raises:
        ProvisioningError: a topic does not exist, or has another count.
        TransportError: Kafka is unavailable.
    """
    # A client of the pool may still be connected to a broker that has stopped answering.
    admin = KafkaAdmin(admin_client(kafka), kafka.brokers)
    counts = admin.partition_counts(expected)
    for name, partitions in sorted(expected.items()):
        if partitions is not None and counts[name] != partitions:
            raise ProvisioningError(
                f"topic {name} has {counts[name]} partitions, not {partitions}",
                hint="set kafka.partitions or topic_partitions to the existing number; "
                "if partitions were added, then run `fluvial plan` and `fluvial apply`",
            )
    return admin.topic_ids(expected)


def partition_counts(kafka: KafkaSettings, topics: set[str]) -> dict[str, int]:
    """Return the number of partitions of each topic. Raises `ProvisioningError` if a topic is missing or hidden."""
    return KafkaAdmin.connect(kafka).partition_counts(topics)


def count_partitions(kafka: KafkaSettings, topic: str) -> int:
    """Return the number of partitions of a topic; 0 if it is missing, or the user may not see it."""
    return KafkaAdmin.connect(kafka).find_partition_counts([topic]).get(topic, 0)


def existing_topics(kafka: KafkaSettings) -> frozenset[str]:
    """Return the topics that exist and that the user may see."""
    return frozenset(KafkaAdmin.connect(kafka).metadata().topics)


def probe_kafka(kafka: KafkaSettings, timeout_seconds: float, step_seconds: float) -> dict[str, str] | None:
    """Request metadata, with TLS and login. Return None if a broker answers, or else librdkafka's errors by name.

    The first request may take ``step_seconds``. While no error arrives, each further request gets twice the time.

    Raises:
        FluvialError: the settings are unusable, or there is no OAuth token.
    """
    errors: list[KafkaError] = []
    with kafka_errors("create a client"):
        client = admin_client(kafka, {"log_level": 0, "error_cb": errors.append})
    deadline = kafka.clients.clock() + timeout_seconds
    steps_since_failure = 0
    while True:
        # A host name may have several addresses, so the first error is not conclusive. But a second one may never come.
        steps_since_failure += any(error.code() == KafkaError._ALL_BROKERS_DOWN for error in errors)
        earlier_errors = len(errors)
        with suppress(KafkaException):
            client.list_topics(timeout=step_seconds)
            return None
        client.poll(0)
        has_failed_again = steps_since_failure > 0 and len(errors) > earlier_errors
        if has_failed_again or steps_since_failure >= _MAX_STEPS_AFTER_FAILURE or kafka.clients.clock() > deadline:
            return {error.name(): error.str() for error in errors}
        if not errors:
            # Each step sends a new request, so a slow broker would answer none of them in time.
            step_seconds = min(2 * step_seconds, max(deadline - kafka.clients.clock(), 0.0))


# A hundred years.
RETENTION_MS = 100 * 365 * 86_400_000


def correct_committed_offsets(coordinator: Any) -> None:
    """Correct the group coordinator of a consumer that has started and not subscribed yet."""
    coordinator._send_req = partial(_corrected, coordinator, coordinator._send_req)
    coordinator._do_commit_offsets = partial(_commit_existing, coordinator, coordinator._do_commit_offsets)


async def _commit_existing(
    coordinator: Any, commit: Callable[..., Awaitable[None]], assignment: Any, offsets: Mapping[Any, Any]
) -> None:
    """Commit offsets. If a topic is unknown, repeat the commit without the partitions that the metadata lacks too.

    If those partitions appear again, that causes a rebalance.
    """
    try:
        await commit(assignment, offsets)
    except UnknownTopicOrPartitionError:
        await coordinator._client.force_metadata_update()
        find_partitions = coordinator._client.cluster.partitions_for_topic
        existing = {tp: at for tp, at in offsets.items() if tp.partition in (find_partitions(tp.topic) or ())}
        await commit(assignment, existing)


async def _corrected(coordinator: Any, send: Callable[[Any], Awaitable[Any]], request: Any) -> Any:
    """Send a request to the coordinator. Give a commit our retention, and check the top-level error of an offset fetch.

    Raises:
        KafkaError: the response is an error. aiokafka retries where that is possible.
    """
    if isinstance(request, OffsetCommitRequest):
        request._retention_time = RETENTION_MS
    response = await send(request)
    if isinstance(request, OffsetFetchRequest) and (code := getattr(response, "error_code", 0)):
        error = for_code(code)
        if error in (GroupCoordinatorNotAvailableError, NotCoordinatorForGroupError):
            coordinator.coordinator_dead()
        raise error(f"the offsets of group {coordinator.group_id} cannot be read")
    return response
