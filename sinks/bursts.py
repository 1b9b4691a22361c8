"""Sends many CQL batches at once for the sink's writer, on the Cassandra driver's connections but without its futures.

For each request, the driver creates a future and a timer, wakes its I/O thread twice, computes two checksums and makes a system
call. That takes as long as Cassandra needs for ten rows. Anything unusual is left to the driver: a node without a usable
connection, a statement that the node has forgotten, and all retries. tests/contract/test_driver_internals.py verifies the
internals of the driver that this module relies on.

A "burst" is the batches of one call. "Frame", "segment" and "stream" have their meanings in Cassandra's native protocol: a
message, a group of messages with a checksum, and the id that matches a response to its request.
"""

import asyncio
import io
import struct
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Any, NamedTuple

from cassandra import OperationTimedOut
from cassandra.cluster import EXEC_PROFILE_DEFAULT
from cassandra.connection import ConnectionException
from cassandra.pool import NoConnectionsAvailable
from cassandra.protocol import BatchMessage, ErrorMessage, PreparedQueryNotFound, ProtocolHandler, ResultMessage
from cassandra.query import BatchType
from cassandra.segment import Segment

from fluvial.sinks.encoded_batches import KIND_AND_COUNT

# Version, flags, stream, opcode and length of a frame; kind and number of statements of a batch.
_START = struct.Struct(">BBhBiBH")


class BatchRequest(NamedTuple):
    """An unlogged batch of encoded rows. ``answered`` is called once, in any thread, with None or the error."""

    keyspace: str
    routing_key: bytes
    statements: int
    body: memoryview
    answered: Callable[[BaseException | None], None]


class _SentRequest(NamedTuple):
    """A request, and the stream on which its response will arrive."""

    request: BatchRequest
    pool: Any
    connection: Any
    stream: int


class BurstSender:
    """Sends batches through a session of `fluvial.base.cassandra.connect`; ``execute`` sends one of them the ordinary way."""

    def __init__(self, session: Any, timeout_seconds: float, execute: Callable[[BatchRequest], None]) -> None:
        self._session = session
        self._timeout_seconds = timeout_seconds
        self._execute = execute
        self._profile = session.get_execution_profile(EXEC_PROFILE_DEFAULT)
        self._version: int = session.cluster.protocol_version
        empty_batch = BatchMessage(BatchType.UNLOGGED, [], self._profile.consistency_level)
        self._ending: bytes = ProtocolHandler.encode_message(empty_batch, 0, self._version, None, False)[_START.size :]

    def send(self, requests: Sequence[BatchRequest]) -> None:
        """Send batches. Call it in an event loop."""
        # Whoever removes a request reports its outcome: the driver's thread, or the timer.
        unanswered: dict[int, _SentRequest] = {}
        frames: dict[Any, list[bytes]] = {}
        for number, request in enumerate(requests):
            if (borrowed := self._borrow_stream(request)) is None:
                self._execute(request)
                continue
            pool, connection, stream = borrowed
            unanswered[number] = _SentRequest(request, pool, connection, stream)
            receive = partial(self._receive, pool, connection, unanswered, number)
            connection._requests[stream] = receive, _decode_response, None
            frames.setdefault(connection, []).append(self._encode(request, stream))
        for connection, its_frames in frames.items():
            connection.push(_encode_frames(connection, its_frames))
        asyncio.get_running_loop().call_later(self._timeout_seconds, _time_out, unanswered)

    def _borrow_stream(self, request: BatchRequest) -> tuple[Any, Any, int] | None:
        """Return the pool and connection of the batch's coordinator, and a free stream; None if it has none."""
        pools = self._session._pools
        hosts = list(pools)
        if len(hosts) > 1:
            hosts = self._profile.load_balancing_policy.make_query_plan(request.keyspace, request)
        if (pool := pools.get(next(iter(hosts), None))) is None:
            return None
        try:
            connection, stream = pool.borrow_connection(timeout=0)
        except ConnectionException, NoConnectionsAvailable:
            return None
        if connection.is_defunct or connection.is_closed or not connection._socket_writable:
            with connection.lock:
                connection.request_ids.append(stream)
            pool.return_connection(connection)
            return None
        return pool, connection, stream

    def _encode(self, request: BatchRequest, stream: int) -> bytes:
        length = KIND_AND_COUNT + len(request.body) + len(self._ending)
        start = _START.pack(
            self._version, 0, stream, BatchMessage.opcode, length, BatchType.UNLOGGED.value, request.statements
        )
        return b"".join((start, request.body, self._ending))

    def _receive(
        self, pool: Any, connection: Any, unanswered: dict[int, _SentRequest], number: int, response: Any
    ) -> None:
        """Handle a response, or the loss of the connection."""
        pool.return_connection(connection)
        if (sent := unanswered.pop(number, None)) is None:
            return
        request = sent.request
        if isinstance(response, PreparedQueryNotFound):
            self._execute(request)
        elif isinstance(response, ErrorMessage):
            request.answered(response.to_exception())
        else:
            request.answered(response if isinstance(response, BaseException) else None)


def _decode_response(version: int, user_types: Any, stream: int, flags: int, opcode: int, *rest: Any) -> Any:
    """Return None for a plain success. Flags announce warnings, which the driver logs."""
    if opcode == ResultMessage.opcode and not flags:
        return None
    return ProtocolHandler.decode_message(version, user_types, stream, flags, opcode, *rest)


def _time_out(unanswered: dict[int, _SentRequest]) -> None:
    """Fail the requests of a burst that are still unanswered, and give up their streams."""
    for number, (request, pool, connection, stream) in unanswered.copy().items():
        # Without the lock, a response could free the stream for another request between these two steps.
        with connection.lock:
            if unanswered.pop(number, None) is None:
                continue
            is_orphaned = _orphan_stream(connection, stream)
        if is_orphaned and not pool.is_shutdown:
            pool.return_connection(connection, stream_was_orphaned=True)
        request.answered(OperationTimedOut("no response within cassandra.request_timeout_seconds"))


def _orphan_stream(connection: Any, stream: int) -> bool:
    """Stop waiting for a response; return False if the driver is already handling it. The caller has the connection's lock.

    The driver frees an orphaned stream when its response arrives, and replaces a connection that has too many of them.
    """
    if connection._requests.pop(stream, None) is None:
        return False
    orphans = connection.orphaned_request_ids
    orphans.add(stream)
    connection.orphaned_threshold_reached |= len(orphans) >= connection.orphaned_threshold
    return True


def _encode_frames(connection: Any, frames: Sequence[bytes]) -> bytes:
    """Return frames as they are sent: from version 5 of the protocol on, in segments with checksums."""
    if not connection._is_checksumming_enabled:
        return b"".join(frames)
    buffer = io.BytesIO()
    for payload in _join_frames(frames):
        connection._segment_codec.encode(buffer, payload)
    return buffer.getvalue()


def _join_frames(frames: Sequence[bytes]) -> Iterator[bytes]:
    """Join as many frames as fit into a segment. A larger frame stays alone, because only that may span several segments."""
    first, size = 0, 0
    for number, frame in enumerate(frames):
        if size and size + len(frame) > Segment.MAX_PAYLOAD_LENGTH:
            yield b"".join(frames[first:number])
            first, size = number, 0
        size += len(frame)
    yield b"".join(frames[first:])
