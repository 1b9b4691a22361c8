"""Ask the current coordinator of a consumer group for its state and members, over connections of aiokafka.

`AdminClient.describe_consumer_groups` cannot be used (librdkafka 2.16). It keeps asking the first coordinator that it has found,
also if that has moved or is down. A request that expires meanwhile can crash the process, or hang it at its end.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field

from aiokafka.coordinator.protocol import ConsumerProtocolMemberAssignment
from aiokafka.protocol.admin import DescribeGroupsRequest

from fluvial.base.formats.versions import MARK
from fluvial.base.transport.broker_requests import ask_coordinator, require_success
from fluvial.base.transport.offsets import PartitionId
from fluvial.settings import KafkaSettings

_TRAILER_PREFIX = b"fluvial-mark:"
# Ends the metadata with which a member joins, and names the newest marks that it reads. Leaders of all releases ignore it.
MARK_FORMAT_TRAILER = b"%s%d" % (_TRAILER_PREFIX, MARK.newest)
# Precedes that trailer if the member, as a sink, writes the index of buckets.
INDEXES_BUCKETS = b"fluvial-indexes-buckets;"
# As librdkafka calls them in the list of all groups.
_STATE_NAMES = {"PreparingRebalance": "preparing_rebalancing", "CompletingRebalance": "completing_rebalancing"}


@dataclass(frozen=True, slots=True)
class GroupDescription:
    """Kafka's name of a consumer group's state, or ``missing``; and the host and partitions of each member, by member id."""

    state: str
    members: Mapping[str, str]
    assignments: Mapping[str, set[PartitionId]] = field(default_factory=dict)
    #: The newest format of marks that each member reads. None during a rebalance.
    mark_formats: Mapping[str, int | None] = field(default_factory=dict)
    #: The members that announce `INDEXES_BUCKETS`. None does during a rebalance.
    indexing_members: frozenset[str] = frozenset()


MISSING_GROUP = GroupDescription("missing", {})


def request_description(kafka: KafkaSettings, group: str, timeout_seconds: float) -> GroupDescription:
    """Ask once for the description of a consumer group, through any broker. Blocking.

    Raises:
        KafkaException: a broker refuses, or does not answer a request in time.
    """
    response = ask_coordinator(kafka, group, DescribeGroupsRequest([group]), timeout_seconds)
    [description] = response.to_object()["groups"]
    require_success(description["error_code"])
    if (state := description["state"]) == "Dead":
        return MISSING_GROUP
    members = description["members"]
    return GroupDescription(
        _STATE_NAMES.get(state, state.lower()),
        {member["member_id"]: member["client_host"].lstrip("/") for member in members},
        {member["member_id"]: _decode_assignment(member["member_assignment"]) for member in members},
        {member["member_id"]: _read_mark_format(member["member_metadata"]) for member in members},
        frozenset(member["member_id"] for member in members if INDEXES_BUCKETS in (member["member_metadata"] or b"")),
    )


def _read_mark_format(metadata: bytes | None) -> int | None:
    if not metadata:
        return None
    _, _, number = metadata.rpartition(_TRAILER_PREFIX)
    return int(number) if number.isdigit() else 1


def _decode_assignment(encoded: bytes | None) -> set[PartitionId]:
    """Return the partitions of a member. Its assignment is empty during a rebalance."""
    topics = ConsumerProtocolMemberAssignment.decode(encoded).assignment if encoded else ()
    return {(topic, partition) for topic, partitions in topics for partition in partitions}
