"""Facts about topics and consumer groups: partitions, ids, committed offsets and lag.

A topic's id tells it from a later one of the same name. Faust is not imported here, so that short commands start quickly.

`AdminClient.list_consumer_group_offsets` reads through a null pointer when the group's coordinator answers that it has
moved or is loading (librdkafka issue 5040, also in 2.16): a broker that moves or starts would crash every process that
calls it. `CommittedOffsets` therefore uses a consumer that joins no group, and retries.

`correct_committed_offsets` corrects two behaviours of aiokafka, for one consumer:

- Since version 2, an OffsetFetch response reports that the coordinator has moved, or is still loading, at its top level,
  without any partitions. aiokafka reads the partitions only, and so treats the group's offsets as never committed.
- Kafka deletes a group's offsets a week after its last member has left (``offsets.retention.minutes``). Then a group that
  missed records could not be distinguished from a new one. Each commit therefore requests its own retention.

tests/contract/test_faust_internals.py verifies the private attributes that are used here.
"""

import time
from collections.abc import Awaitable, Callable, Iterable, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Any

from aiokafka.errors import GroupCoordinatorNotAvailableError, NotCoordinatorForGroupError, for_code
from aiokafka.protocol.commit import OffsetCommitRequest, OffsetFetchRequest
from confluent_kafka import Consumer, KafkaError, KafkaException, TopicCollection, TopicPartition
from confluent_kafka.admin import AdminClient, OffsetSpec

from fluvial.errors import ProvisioningError, TransportError
from fluvial.settings import KafkaSettings
from fluvial.transport.connection import librdkafka_config
from fluvial.transport.offsets import offsets_at

ANSWER_SECONDS = 30.0

METADATA_TIMEOUT_SECONDS = 30.0

_ADMIN_OPTIONS = {
    # Most requests go to the broker that the last metadata named as controller. If that is down, they all fail until the next
    # refresh, which is after five minutes by default. Cached leaders expire after three intervals.
    "topic.metadata.refresh.interval.ms": 5_000,
    # Asking for a topic must not create it with the broker's defaults.
    "allow.auto.create.topics": False,
}


def admin_client(kafka: KafkaSettings, options: Mapping[str, Any] | None = None) -> AdminClient:
    """Return an admin client with additional librdkafka options. Keep a reference until its responses have arrived."""
    return AdminClient({**librdkafka_config(kafka), **_ADMIN_OPTIONS, **(options or {})})


def topic_ids(admin: AdminClient, topics: list[str]) -> dict[str, str]:
    """Return the ids of topics; brokers before Kafka 2.8 have none. Blocking.

    Raises:
        TransportError: Kafka does not describe them.
    """
    if not topics:
        return {}
    found = admin.describe_topics(TopicCollection(topics), request_timeout=ANSWER_SECONDS)
    try:
        ids = {topic: future.result().topic_id for topic, future in found.items()}
    except KafkaException as e:
        raise TransportError(
            f"cannot describe Kafka's topics: {e.args[0].str()}", hint="check Kafka: `fluvial status`"
        ) from None
    return {topic: str(i) for topic, i in ids.items() if i is not None}


@dataclass(frozen=True, slots=True)
class TopicShape:
    """A topic's id, which is empty before Kafka 2.8, and its number of partitions."""

    id: str
    partitions: int


def topic_shapes(admin: AdminClient, topics: Iterable[str], timeout_seconds: float) -> dict[str, TopicShape]:
    """Return the shapes of those topics that exist. Blocking.

    Raises:
        TransportError: Kafka does not answer, or denies access.
    """
    shapes = {}
    for topic, answer in admin.describe_topics(TopicCollection(list(topics)), request_timeout=timeout_seconds).items():
        try:
            description = answer.result()
            shapes[topic] = TopicShape(str(description.topic_id or ""), len(description.partitions))
        except KafkaException as e:
            if e.args[0].code() != KafkaError.UNKNOWN_TOPIC_OR_PART:
                is_denied = e.args[0].code() == KafkaError.TOPIC_AUTHORIZATION_FAILED
                raise TransportError(
                    f"cannot describe topic {topic}: {e.args[0].str()}",
                    hint=RIGHTS_HINT if is_denied else "check Kafka: `fluvial status`",
                ) from None
    return shapes


def group_members(admin: AdminClient, group: str) -> dict[str, str]:
    """Return the host of each member of a consumer group, by member id. Blocking.

    Raises:
        TransportError: Kafka does not answer.
    """
    try:
        members = admin.describe_consumer_groups([group], request_timeout=ANSWER_SECONDS)[group].result().members
    except KafkaException as e:
        if e.args[0].code() == KafkaError.GROUP_ID_NOT_FOUND:
            return {}
        raise TransportError(
            f"cannot read the members of group {group}: {e.args[0].str()}", hint="check Kafka with `fluvial status`"
        ) from None
    return {member.member_id: member.host.lstrip("/") for member in members}


RIGHTS_HINT = "`fluvial init --rights show` lists the permissions of each service"


def missing_topic(admin: AdminClient, name: str) -> ProvisioningError:
    """Return the error for a topic that is not in the list: it does not exist, or the user may not see it. Blocking."""
    try:
        # Unlike a request for the topic's metadata, this never creates it.
        admin.describe_topics(TopicCollection([name]), request_timeout=ANSWER_SECONDS)[name].result()
    except KafkaException as e:
        if e.args[0].code() == KafkaError.TOPIC_AUTHORIZATION_FAILED:
            return ProvisioningError(
                f"Kafka's user lacks the permission Describe for topic {name}",
                hint=RIGHTS_HINT,
            )
    return ProvisioningError(f"topic {name} does not exist", hint="run `fluvial init` to create the topics")


def verify_topics(config: Mapping[str, Any], expected: Mapping[str, int | None]) -> dict[str, str]:
    """Compare topics with their required partition counts (None: any), and return their ids. Blocking.

    Raises:
        ProvisioningError: a topic does not exist, or has another count.
        TransportError: Kafka is unavailable.
    """
    admin = AdminClient(dict(config))
    try:
        topics = admin.list_topics(timeout=30).topics
    except KafkaException as e:
        raise TransportError(
            f"no answer from Kafka at {config['bootstrap.servers']}: {e.args[0].str()}",
            hint="`fluvial status` shows whether the brokers run",
        ) from None
    for name, partitions in sorted(expected.items()):
        if name not in topics:
            raise missing_topic(admin, name)
        found = len(topics[name].partitions)
        if partitions is not None and found != partitions:
            raise ProvisioningError(
                f"topic {name} has {found} partitions, not {partitions}",
                hint="set kafka.partitions or topic_partitions to the existing number; "
                "if partitions were added, then run `fluvial plan` and `fluvial apply`",
            )
    return topic_ids(admin, list(expected))


def partition_counts(kafka: KafkaSettings, topics: set[str]) -> dict[str, int]:
    """Return the number of partitions of each topic.

    Raises:
        ProvisioningError: Kafka cannot be reached, or a topic does not exist.
    """
    try:
        admin = admin_client(kafka)
        known = admin.list_topics(timeout=METADATA_TIMEOUT_SECONDS).topics
    except KafkaException as e:
        message = f"cannot reach Kafka at {kafka.brokers}: {e}"
        raise ProvisioningError(message, hint="check it with `fluvial status`") from None
    missing = sorted(t for t in topics if t not in known)
    if missing:
        raise missing_topic(admin, missing[0])
    return {t: len(known[t].partitions) for t in topics}


TIMEOUT_SECONDS = 30.0
RETRY_SECONDS = 0.2
_TRANSIENT = (
    KafkaError.COORDINATOR_LOAD_IN_PROGRESS,
    KafkaError.COORDINATOR_NOT_AVAILABLE,
    KafkaError.NOT_COORDINATOR,
    KafkaError.LEADER_NOT_AVAILABLE,
    KafkaError._TRANSPORT,
    KafkaError._TIMED_OUT,
)

# A hundred years.
RETENTION_MS = 100 * 365 * 86_400_000


@dataclass(frozen=True, slots=True)
class GroupPosition:
    """A group's progress in a partition: ``committed`` is the next offset to process (−1: none yet)."""

    topic: str
    partition: int
    committed: int
    begin: int
    end: int

    @property
    def lag(self) -> int:
        """The number of uncommitted records; all records of the log if nothing is committed yet."""
        return max(self.end - max(self.committed, self.begin), 0)


class GroupProgress:
    """Reads the progress of consumer groups from Kafka. Blocking: call it in a thread."""

    def __init__(self, kafka: KafkaSettings) -> None:
        self._admin = admin_client(kafka)
        self._kafka = kafka
        self._brokers = kafka.brokers
        self._committed: dict[str, CommittedOffsets] = {}

    def positions(self, group: str, topics: Iterable[str]) -> list[GroupPosition]:
        """Return the group's position in every partition of the topics. Missing topics are omitted.

        Raises:
            TransportError: Kafka does not answer.
        """
        deadline = time.monotonic() + TIMEOUT_SECONDS
        while True:
            try:
                return self._positions(group, topics)
            except KafkaException as e:
                # A coordinator that has just started responds that it is loading.
                error = e.args[0]
                if error.code() not in _TRANSIENT or time.monotonic() > deadline:
                    raise TransportError(
                        f"Kafka at {self._brokers} does not answer: {error.str()}",
                        hint="check it with `fluvial status`",
                    ) from None
                time.sleep(RETRY_SECONDS)

    def _positions(self, group: str, topics: Iterable[str]) -> list[GroupPosition]:
        known = self._admin.list_topics(timeout=TIMEOUT_SECONDS).topics
        places = [(t, p) for t in sorted(topics) if t in known for p in sorted(known[t].partitions)]
        if not places:
            return []
        first = offsets_at(self._admin, places, OffsetSpec.earliest(), TIMEOUT_SECONDS)
        last = offsets_at(self._admin, places, OffsetSpec.latest(), TIMEOUT_SECONDS)
        if group not in self._committed:
            self._committed[group] = CommittedOffsets(self._kafka, group)
        committed = self._committed[group].read(places, TIMEOUT_SECONDS)
        return [GroupPosition(*at, committed.get(at, -1), first[at], last[at]) for at in places]

    def lag(self, group: str, topics: Iterable[str]) -> int:
        """Return the number of records in the topics that the group has not committed."""
        return sum(p.lag for p in self.positions(group, topics))


class CommittedOffsets:
    """The committed offsets of one group. Blocking. It never joins the group."""

    def __init__(self, kafka: KafkaSettings, group: str) -> None:
        self._consumer = Consumer(
            librdkafka_config(kafka) | {"group.id": group, "enable.auto.commit": False, "log_level": 2}
        )

    def read(self, places: Iterable[tuple[str, int]], timeout_seconds: float) -> dict[tuple[str, int], int]:
        """Return the committed offset of each (topic, partition) that has one.

        Raises:
            KafkaException: no response in time, or the group or a topic is not readable.
        """
        partitions = [TopicPartition(*at) for at in places]
        answer = self._consumer.committed(partitions, timeout_seconds) if partitions else []
        for x in answer:
            if x.error is not None and x.error.code() != KafkaError.UNKNOWN_TOPIC_OR_PART:  # deleted meanwhile
                raise KafkaException(x.error)
        return {(x.topic, x.partition): x.offset for x in answer if x.offset >= 0}

    def close(self) -> None:
        """Close the connections."""
        self._consumer.close()


def correct_committed_offsets(coordinator: Any) -> None:
    """Correct the group coordinator of a consumer that has started and not subscribed yet."""
    coordinator._send_req = partial(_corrected, coordinator, coordinator._send_req)


async def _corrected(coordinator: Any, send: Callable[[Any], Awaitable[Any]], request: Any) -> Any:
    """Send a request to the coordinator.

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
