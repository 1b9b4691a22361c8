"""Encode and decode version 11 of Kafka's Fetch API with one `struct` call per partition.

Each request and response lists all partitions, including idle ones, and aiokafka makes several calls for each of their fields.
aiokafka still handles the versions of brokers before Kafka 2.3. Layout: https://kafka.apache.org/protocol#The_Messages_Fetch
"""

from collections.abc import Container, Mapping
from io import BytesIO
from struct import Struct
from typing import Any, Self

from aiokafka.protocol.fetch import FetchRequest, FetchRequest_v11, FetchResponse_v11
from aiokafka.protocol.types import Int32, String

_TEXT = String("utf-8")
# Replica, wait, least and most bytes, isolation level, session id and epoch, number of topics.
_REQUEST = Struct(">iiiibiii")
# Partition, leader epoch, offset, log start, most bytes.
_REQUESTED_PARTITION = Struct(">iiqqi")
# Throttle time, error, session id, number of topics.
_RESPONSE = Struct(">ihii")
# Partition, error, high watermark, last stable offset, log start, number of aborted transactions.
_PARTITION = Struct(">ihqqqi")
# Producer id, first offset.
_ABORTED = Struct(">qq")
# Preferred replica, size of the record batches.
_RECORDS = Struct(">ii")


class _Response(FetchResponse_v11):  # type: ignore[misc]
    @classmethod
    def decode(cls, data: BytesIO) -> Self:
        *fields, topic_count = _RESPONSE.unpack(data.read(_RESPONSE.size))
        topics = []
        for _ in range(topic_count):
            name = _TEXT.decode(data)
            topics.append((name, [_read_partition(data) for _ in range(Int32.decode(data))]))
        return cls(*fields, topics)


def _read_partition(data: BytesIO) -> tuple[Any, ...]:
    """Read one partition of a response. A negative count or size means null."""
    *fields, count = _PARTITION.unpack(data.read(_PARTITION.size))
    aborted = None if count < 0 else list(_ABORTED.iter_unpack(data.read(count * _ABORTED.size)))
    replica, size = _RECORDS.unpack(data.read(_RECORDS.size))
    records = None if size < 0 else data.read(size)
    if records is not None and len(records) < size:
        raise ValueError("a fetch response ends within its records")
    return *fields, aborted, replica, records


class _Request(FetchRequest_v11):  # type: ignore[misc]
    RESPONSE_TYPE = _Response

    def encode(self) -> bytes:
        limits = self.max_wait_time, self.min_bytes, self.max_bytes
        session = self.session_id, self.session_epoch
        parts = [_REQUEST.pack(self.replica_id, *limits, self.isolation_level, *session, len(self.topics))]
        for name, partitions in self.topics:
            parts += _TEXT.encode(name), Int32.encode(len(partitions))
            parts += [_REQUESTED_PARTITION.pack(*partition) for partition in partitions]
        no_forgotten_topics = Int32.encode(0)  # aiokafka opens no fetch sessions
        return b"".join([*parts, no_forgotten_topics, _TEXT.encode(self.rack_id)])


def raise_limits(request: FetchRequest, chosen: Container[tuple[str, int]], max_bytes: int) -> None:
    """Request more bytes of some partitions. aiokafka has one limit for all."""
    for topic, partitions in request.topics:
        for place, (partition, offset, _) in enumerate(partitions):
            if (topic, partition) in chosen:
                partitions[place] = partition, offset, max_bytes


class EncodedFetch:
    """Wraps one of aiokafka's fetch requests, so that it uses this module's codec if the broker supports version 11."""

    def __init__(self, request: FetchRequest) -> None:
        self._request = request
        self.topics = request.topics

    def prepare(self, versions: Mapping[int, tuple[int, int]]) -> Any:
        """Return the message for a broker, given the oldest and newest version of each of its APIs."""
        oldest, newest = versions.get(_Request.API_KEY, (0, 0))
        if oldest <= _Request.API_VERSION <= newest:
            return self._request.build(_Request)
        return self._request.prepare(versions)
