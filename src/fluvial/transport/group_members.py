"""Ask the current coordinator of a consumer group for its state and members, over connections of aiokafka.

`AdminClient.describe_consumer_groups` cannot be used (librdkafka 2.16). It keeps asking the first coordinator that it has found,
also if that has moved or is down. A request that expires meanwhile can crash the process, or hang it at its end.
"""

import asyncio
from collections.abc import AsyncIterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, field
from typing import Any

from aiokafka import errors
from aiokafka.client import CoordinationType
from aiokafka.conn import collect_hosts, create_conn
from aiokafka.coordinator.protocol import ConsumerProtocolMemberAssignment
from aiokafka.protocol.admin import DescribeGroupsRequest
from aiokafka.protocol.coordination import FindCoordinatorRequest
from confluent_kafka import KafkaError, KafkaException

from fluvial.formats.versions import MARK
from fluvial.settings import KafkaSettings
from fluvial.transport.connection import aiokafka_config
from fluvial.transport.offsets import PartitionId

_TRAILER_PREFIX = b"fluvial-mark:"
# Ends the metadata with which a member joins, and names the newest marks that it reads. Leaders of all releases ignore it.
MARK_FORMAT_TRAILER = b"%s%d" % (_TRAILER_PREFIX, MARK.newest)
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


MISSING_GROUP = GroupDescription("missing", {})


def request_description(kafka: KafkaSettings, group: str, timeout_seconds: float) -> GroupDescription:
    """Make one attempt, through any broker. Blocking.

    Raises:
        KafkaException: a broker refuses, or does not answer a request in time.
    """
    with ThreadPoolExecutor(1) as pool:  # the calling thread may have an event loop
        return pool.submit(asyncio.run, _describe(kafka, group, timeout_seconds)).result()


async def _describe(kafka: KafkaSettings, group: str, timeout_seconds: float) -> GroupDescription:
    options = aiokafka_config(kafka) | {"request_timeout_ms": int(1000 * timeout_seconds)}
    del options["connections_max_idle_ms"]
    host, port, _ = collect_hosts(options.pop("bootstrap_servers"), randomize=True)[0]
    async with AsyncExitStack() as connections:
        connection = await connections.enter_async_context(_connected(host, port, options))
        coordinator = await connection.send(FindCoordinatorRequest(group, CoordinationType.GROUP))
        _require_success(coordinator.error_code)
        if (coordinator.host, coordinator.port) != (host, port):
            await connections.aclose()
            connection = await connections.enter_async_context(_connected(coordinator.host, coordinator.port, options))
        response = await connection.send(DescribeGroupsRequest([group]))
    [description] = response.to_object()["groups"]
    _require_success(description["error_code"])
    if (state := description["state"]) == "Dead":
        return MISSING_GROUP
    members = description["members"]
    return GroupDescription(
        _STATE_NAMES.get(state, state.lower()),
        {member["member_id"]: member["client_host"].lstrip("/") for member in members},
        {member["member_id"]: _decode_assignment(member["member_assignment"]) for member in members},
        {member["member_id"]: _read_mark_format(member["member_metadata"]) for member in members},
    )


@asynccontextmanager
async def _connected(host: str, port: int, options: Mapping[str, Any]) -> AsyncIterator[Any]:
    try:
        connection = await create_conn(host, port, **options)
        try:
            yield connection
        finally:
            await asyncio.wait([connection.close()], timeout=options["request_timeout_ms"] / 1000)
    except TimeoutError:
        raise KafkaException(KafkaError(KafkaError._TIMED_OUT, f"{host}:{port} does not answer")) from None
    except (OSError, errors.KafkaError) as error:
        raise KafkaException(KafkaError(KafkaError._TRANSPORT, f"{host}:{port}: {error}")) from None


def _require_success(error_code: int) -> None:
    if error_code:
        raise KafkaException(KafkaError(error_code))


def _read_mark_format(metadata: bytes | None) -> int | None:
    if not metadata:
        return None
    _, _, number = metadata.rpartition(_TRAILER_PREFIX)
    return int(number) if number.isdigit() else 1


def _decode_assignment(encoded: bytes | None) -> set[PartitionId]:
    """It is empty during a rebalance."""
    topics = ConsumerProtocolMemberAssignment.decode(encoded).assignment if encoded else ()
    return {(topic, partition) for topic, partitions in topics for partition in partitions}
