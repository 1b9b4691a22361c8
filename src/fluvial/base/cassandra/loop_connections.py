"""Connections of Cassandra's driver that an event loop serves, for small reads.

The driver serves its own connections in a thread. Waking that thread and being woken by it costs more than the read itself,
and a small response would wait there behind the pages of scans.

Lookups by key use these connections. A request is sent once, to the node that the driver would try first. Unless that answers
with rows within `ANSWER_SECONDS`, the caller repeats the request through the session, with its retries and its other nodes.
tests/contract/test_loop_connections.py verifies the private parts of the driver that are used here.
"""

import asyncio
import logging
import ssl
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Any
from weakref import WeakKeyDictionary

from cassandra.cluster import EXEC_PROFILE_DEFAULT, Cluster
from cassandra.connection import Connection, ConnectionException, ConnectionShutdown
from cassandra.protocol import RESULT_KIND_ROWS, ExecuteMessage, ResultMessage

from fluvial.base.cassandra.segments import WholeSegments

log = logging.getLogger(__name__)

ANSWER_SECONDS = 0.5
HANDSHAKE_SECONDS = 5.0
# A node gets a new connection at most once in this time.
RECONNECT_SECONDS = 5.0
_RECEIVED_BYTES = 64 << 10

_by_cluster: "WeakKeyDictionary[Any, LoopConnections]" = WeakKeyDictionary()


class _LoopConnection(WholeSegments, Connection):  # type: ignore[misc]
    """A connection for one event loop. It connects in a thread. Afterwards, only its loop uses it."""

    is_closed: bool

    def __init__(self, loop: asyncio.AbstractEventLoop, endpoint: Any, **options: Any) -> None:
        super().__init__(endpoint, **options)
        self.loop = loop
        self._connect_socket()
        self._socket.setblocking(False)
        self._descriptor = self._socket.fileno()

    def start(self) -> None:
        """Begin the handshake, at whose end ``connected_event`` is set."""
        self.loop.add_reader(self._descriptor, self._receive)
        self._send_options_message()

    def require_handshake(self) -> None:
        """Close the connection unless the handshake has ended."""
        if not self.connected_event.is_set():
            self.close()

    def push(self, data: bytes) -> None:
        """Send a request. They are small, so the buffer of the socket is only full if the node hangs."""
        try:
            if self._socket.send(data) < len(data):
                raise BlockingIOError
        except OSError as error:
            self.defunct(error)

    def _receive(self) -> None:
        try:
            data = self._socket.recv(_RECEIVED_BYTES)
        except BlockingIOError, ssl.SSLWantReadError, ssl.SSLWantWriteError:
            return
        except OSError:
            data = b""
        if data:
            self._iobuf.write(data)
            self.process_io_buffer()
        else:
            self.close()

    def close(self) -> None:
        """Fail the requests that have no response yet."""
        if self.is_closed:
            return
        self.is_closed = True
        self.loop.remove_reader(self._descriptor)
        self._socket.close()
        self.error_all_requests(ConnectionShutdown(f"the connection to {self.endpoint} was closed"))


class LoopConnections:
    """One connection to each node that is read from, for one event loop at a time."""

    def __init__(self) -> None:
        self._connections: dict[Any, _LoopConnection] = {}
        self._next_attempts: dict[Any, float] = {}
        self._attempts: set[asyncio.Task[None]] = set()
        self._is_closed = False

    async def try_read(self, session: Any, statement: Any, decode: Callable[..., Any]) -> Any:
        """Return the message with all rows of a bound SELECT; None if the session must execute it."""
        profile = session.get_execution_profile(EXEC_PROFILE_DEFAULT)
        host = next(iter(profile.load_balancing_policy.make_query_plan(None, statement)), None)
        loop = asyncio.get_running_loop()
        connection = host and self._find_ready(session.cluster, host.endpoint, loop)
        if not connection:
            return None
        prepared = statement.prepared_statement
        message = ExecuteMessage(
            prepared.query_id,
            statement.values,
            profile.consistency_level if statement.consistency_level is None else statement.consistency_level,
            skip_meta=True,
            result_metadata_id=prepared.result_metadata_id,
        )
        answer: asyncio.Future[Any] = loop.create_future()

        def take(response: Any) -> None:
            if not answer.done() and not loop.is_closed():
                answer.set_result(response)

        timer = loop.call_later(ANSWER_SECONDS, connection.close)
        try:
            with suppress(ConnectionException):
                request_id = connection.get_request_id()
                connection.send_msg(message, request_id, take, decoder=decode, result_metadata=prepared.result_metadata)
                response = await answer
                return response if isinstance(response, ResultMessage) and response.kind == RESULT_KIND_ROWS else None
        finally:
            timer.cancel()
        return None

    def _find_ready(self, cluster: Any, endpoint: Any, loop: asyncio.AbstractEventLoop) -> _LoopConnection | None:
        connection = self._connections.get(endpoint)
        if connection is not None and connection.loop is loop and not connection.is_closed:
            # With more requests in flight, the driver would fail their callbacks in another thread.
            has_room = len(connection._requests) < Connection.CALLBACK_ERR_THREAD_THRESHOLD - 1
            return connection if connection.connected_event.is_set() and has_room else None
        if time.monotonic() >= self._next_attempts.get(endpoint, 0):
            self._next_attempts[endpoint] = time.monotonic() + RECONNECT_SECONDS
            attempt = loop.create_task(self._connect(cluster, endpoint, loop))
            self._attempts.add(attempt)
            attempt.add_done_callback(self._attempts.discard)
        return None

    async def _connect(self, cluster: Any, endpoint: Any, loop: asyncio.AbstractEventLoop) -> None:
        def open_socket() -> _LoopConnection:
            options = cluster._make_connection_kwargs(endpoint, {"connect_timeout": HANDSHAKE_SECONDS})
            connection = _LoopConnection(loop, endpoint, **options)
            # It is registered in this thread, so that `close` finds it even if this task is cancelled.
            if replaced := self._connections.get(endpoint):
                _close_from_any_thread(replaced)
            self._connections[endpoint] = connection
            if self._is_closed:
                _close_from_any_thread(connection)
            return connection

        try:
            connection = await asyncio.to_thread(open_socket)
        except OSError as error:
            log.debug("no connection for small reads to %s: %s", endpoint, error)
            return
        if not connection.is_closed:
            connection.start()
            loop.call_later(HANDSHAKE_SECONDS, connection.require_handshake)

    def close(self) -> None:
        """Close all connections. Any thread may call it."""
        self._is_closed = True
        for connection in list(self._connections.values()):
            _close_from_any_thread(connection)


def _close_from_any_thread(connection: _LoopConnection) -> None:
    if connection.loop.is_running():
        with suppress(RuntimeError):  # it has just been closed
            connection.loop.call_soon_threadsafe(connection.close)
            return
    connection.close()


def find_loop_connections(session: Any) -> LoopConnections:
    """Return the `LoopConnections` of a session, which are closed with it."""
    return _by_cluster.setdefault(session.cluster, LoopConnections())


def close_loop_connections(session: Any) -> None:
    """Close the `LoopConnections` of a session, if it has any."""
    if isinstance(session.cluster, Cluster) and (connections := _by_cluster.pop(session.cluster, None)):
        connections.close()
