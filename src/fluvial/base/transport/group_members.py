"""Ask the current coordinator of a consumer group for its state and members, over connections of aiokafka.

`AdminClient.describe_consumer_groups` cannot be used (librdkafka 2.16). It keeps asking the first coordinator that it has found,
also if that has moved or is down. A request that expires meanwhile can crash the process, or hang it at its end.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field

from aiokafka.coordinator.protocol import ConsumerProtocolMemberAssignment
from aiokafka.protocol.admin import DescribeGroupsRequest

from fluvial.base.transport.broker_requests import ask_coordinator, require_success
from fluvial.base.transport.offsets import PartitionId
from fluvial.settings import KafkaSettings

# As librdkafka calls them in the list of all groups.
_STATE_NAMES = {"PreparingRebalance": "preparing_rebalancing", "CompletingRebalance": "completing_rebalancing"}


@dataclass(frozen=True, slots=True)
class GroupDescription:
    """Kafka's name of a consumer group's state, or ``missing``; and the host and partitions of each member, by member id."""

    state: str
    members: Mapping[str, str]
    assignments: Mapping[str, set[PartitionId]] = field(default_factory=dict)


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
    )


def _decode_assignment(encoded: bytes | None) -> set[PartitionId]:
    """Return the partitions of a member. Its assignment is empty during a rebalance."""
    topics = ConsumerProtocolMemberAssignment.decode(encoded).assignment if encoded else ()
    return {(topic, partition) for topic, partitions in topics for partition in partitions}
