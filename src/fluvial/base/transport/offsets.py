"""Ask the leaders of partitions for offsets, also after a leader has changed.

`AdminClient.list_offsets` takes the leaders from librdkafka's cache, which it does not refresh after a failure. A client that has
outlived a leader would get errors until the entry expires. If that broker is down, it even gets `OFFSET_INVALID` without
any error. And a client that is still connecting may drop its request for the leaders, and only repeats it after three seconds.
"""

import contextlib
from collections.abc import Mapping
from concurrent.futures import wait

from confluent_kafka import OFFSET_INVALID, IsolationLevel, KafkaError, KafkaException, TopicCollection, TopicPartition
from confluent_kafka.admin import AdminClient, ListOffsetsResultInfo, OffsetSpec

from fluvial.settings import Clients

PartitionId = tuple[str, int]

RETRY_SECONDS = 0.2
# An answer that takes longer may be waiting for the leaders.
SLOW_ANSWER_SECONDS = 0.1
# A request to a broker that is down waits for its whole time limit. The limit doubles with each attempt, for slow brokers.
FIRST_ATTEMPT_SECONDS = 5.0
LEAST_REQUEST_SECONDS = 1.0
# After these errors, the partition may have another leader.
_LEADER_ERRORS = (
    KafkaError.FENCED_LEADER_EPOCH,
    KafkaError.UNKNOWN_LEADER_EPOCH,
    KafkaError.NOT_LEADER_FOR_PARTITION,
    KafkaError.LEADER_NOT_AVAILABLE,
    KafkaError.OFFSET_NOT_AVAILABLE,
    KafkaError._TRANSPORT,
    KafkaError._TIMED_OUT,
)
# These may come from a cache that is older than the topic or the partition.
_CACHED_ERRORS = (
    KafkaError._UNKNOWN_TOPIC,
    KafkaError._UNKNOWN_PARTITION,
    KafkaError._NOENT,
)


def list_offsets(
    admin: AdminClient,
    specs: Mapping[PartitionId, OffsetSpec],
    timeout_seconds: float,
    isolation: IsolationLevel,
    clients: Clients,
) -> dict[PartitionId, ListOffsetsResultInfo]:
    """Return an offset with its timestamp for each (topic, partition). Blocking.

    Raises:
        KafkaException: a leader does not answer in time, or refuses the request.
    """
    deadline, attempt_seconds = clients.clock() + timeout_seconds, FIRST_ATTEMPT_SECONDS

    def request_seconds() -> float:
        return max(min(deadline - clients.clock(), attempt_seconds), LEAST_REQUEST_SECONDS)

    retried_codes: tuple[int, ...] = _LEADER_ERRORS + _CACHED_ERRORS
    while True:
        try:
            return _ask_leaders(admin, specs, request_seconds(), isolation)
        except KafkaException as e:
            if e.args[0].code() not in retried_codes:
                raise
            retried_codes = _LEADER_ERRORS
            # Also when no time is left, so that the next call finds the new leaders.
            _refresh_leaders(admin, {topic for topic, _ in specs}, request_seconds())
            if clients.clock() + RETRY_SECONDS >= deadline:
                raise
            clients.sleep(RETRY_SECONDS)
            attempt_seconds *= 2


def _ask_leaders(
    admin: AdminClient, specs: Mapping[PartitionId, OffsetSpec], timeout_seconds: float, isolation: IsolationLevel
) -> dict[PartitionId, ListOffsetsResultInfo]:
    if not specs:
        return {}
    requests = {TopicPartition(*place): spec for place, spec in specs.items()}
    futures = admin.list_offsets(requests, isolation_level=isolation, request_timeout=timeout_seconds)
    if wait(futures.values(), SLOW_ANSWER_SECONDS).not_done:
        _refresh_leaders(admin, {topic for topic, _ in specs}, LEAST_REQUEST_SECONDS)
    answers = {(tp.topic, tp.partition): future.result() for tp, future in futures.items()}
    for (topic, partition), answer in answers.items():
        if answer.offset == OFFSET_INVALID:
            reason = f"the leader of {topic}[{partition}] does not answer"
            raise KafkaException(KafkaError(KafkaError.LEADER_NOT_AVAILABLE, reason))
    return answers


def _refresh_leaders(admin: AdminClient, topics: set[str], timeout_seconds: float) -> None:
    with contextlib.suppress(KafkaException):  # the next request for offsets reports it
        for future in admin.describe_topics(TopicCollection(sorted(topics)), request_timeout=timeout_seconds).values():
            future.result()
