"""Lists groups of all kinds, and reads the offsets of share groups. `KafkaAdmin` uses it for what librdkafka cannot do.

librdkafka's list leaves out some kinds of groups, such as share groups and those of Kafka Streams. So these requests go through
aiokafka's connections, and the messages that aiokafka lacks are defined here.
"""

from collections.abc import Collection, Iterable
from typing import Any

from aiokafka.protocol.admin import ListGroupsRequest
from aiokafka.protocol.api import Request, RequestStruct, Response
from aiokafka.protocol.types import CompactArray, Int16, Int32, Int64
from confluent_kafka import KafkaError

from fluvial.base.transport.broker_requests import (
    TEXT,
    Uuid,
    ask_broker,
    ask_coordinator,
    define_struct,
    require_success,
)
from fluvial.base.transport.offsets import PartitionId
from fluvial.settings import KafkaSettings

# The members of such a group share partitions (KIP-932). It has no committed offsets.
SHARE_PROTOCOL = "share"

_DESCRIBE_SHARE_GROUP_OFFSETS = 90
_ERROR_FIELDS = (("error_code", Int16), ("error_message", TEXT))
_PARTITION = define_struct(("partition", Int32), ("start_offset", Int64), ("leader_epoch", Int32), *_ERROR_FIELDS)
_TOPIC = define_struct(("topic", TEXT), ("topic_id", Uuid), ("partitions", CompactArray(_PARTITION)))
_GROUP = define_struct(("group", TEXT), ("topics", CompactArray(_TOPIC)), *_ERROR_FIELDS)
_REQUESTED_GROUP = define_struct(("group", TEXT), ("topics", CompactArray(TEXT)))


class _ShareOffsetsResponse(Response):  # type: ignore[misc]
    API_KEY = _DESCRIBE_SHARE_GROUP_OFFSETS
    API_VERSION = 0
    SCHEMA = define_struct(("throttle_time_ms", Int32), ("groups", CompactArray(_GROUP)))


class _ShareOffsetsMessage(RequestStruct):  # type: ignore[misc]
    API_KEY = _DESCRIBE_SHARE_GROUP_OFFSETS
    API_VERSION = 0
    RESPONSE_TYPE = _ShareOffsetsResponse
    SCHEMA = define_struct(("groups", CompactArray(_REQUESTED_GROUP)))


class _ShareOffsetsRequest(Request[_ShareOffsetsMessage]):  # type: ignore[misc]
    API_KEY = _DESCRIBE_SHARE_GROUP_OFFSETS

    def __init__(self, group: str) -> None:
        self._group = group

    def build(self, request_struct_class: Any) -> Any:
        all_topics = None
        return request_struct_class([(self._group, all_topics)])


def request_protocols(
    kafka: KafkaSettings, brokers: Iterable[tuple[str, int]], timeout_seconds: float
) -> dict[str, str]:
    """Return the protocol of each group that some brokers coordinate, by its name. Blocking.

    Raises:
        KafkaException: a broker refuses, or does not answer in time.
    """
    protocols: dict[str, str] = {}
    for address in brokers:
        response = ask_broker(kafka, address, ListGroupsRequest(), timeout_seconds)
        require_success(response.error_code)
        protocols.update(response.groups)
    return protocols


def request_share_offsets(
    kafka: KafkaSettings, group: str, places: Collection[PartitionId], timeout_seconds: float
) -> dict[PartitionId, int]:
    """Return the first offset that a share group has not acknowledged, in those partitions that it reads. Blocking.

    It is 0 where the group has not stored one yet.

    Raises:
        KafkaException: a broker refuses, or does not answer in time.
    """
    response = ask_coordinator(kafka, group, _ShareOffsetsRequest(group), timeout_seconds)
    [description] = response.to_object()["groups"]
    if description["error_code"] == KafkaError.GROUP_ID_NOT_FOUND:  # it was deleted meanwhile
        return {}
    require_success(description["error_code"])
    offsets = {}
    for topic in description["topics"]:
        for partition in topic["partitions"]:
            if (place := (topic["topic"], partition["partition"])) in places:
                require_success(partition["error_code"])
                offsets[place] = max(partition["start_offset"], 0)
    return offsets
