"""Internals of cassandra-driver that the sink relies on: an upgrade that changes one fails here."""

import asyncio
import io
import struct
from collections import deque
from threading import Lock
from unittest.mock import Mock

import cassandra
import numpy as np
import pytest
from cassandra.cluster import Cluster, ResponseFuture, Session
from cassandra.connection import Connection, _Frame
from cassandra.io import libevreactor
from cassandra.io.libevreactor import LibevConnection
from cassandra.policies import HostDistance, TokenAwarePolicy
from cassandra.pool import HostConnection
from cassandra.protocol import BatchMessage, ErrorMessage, ProtocolHandler, ResultMessage
from cassandra.query import BatchStatement, BatchType
from cassandra.segment import Segment, SegmentCodec

from fluvial.base.cassandra import _Connection
from fluvial.sinks.bursts import BatchRequest, BurstSender
from fluvial.sinks.encoded_batches import EncodedBatch, EncodedBatchMessage, EncodedBatchProtocol, EncodedBatchRows
from fluvial.sinks.flow_control import FailureAction, action_for
from fluvial.sinks.rows import RowBatches, row_batches
from support.sink_rows import SMALL, expiring_rows, read_batches

QUORUM = cassandra.ConsistencyLevel.LOCAL_QUORUM


def made() -> RowBatches:
    rows = [("a", 60_000 * i, 1.5 * i, 0, i) for i in range(50)]
    columns, stamps = expiring_rows(rows, 1)
    return row_batches(SMALL, columns, np.arange(50), stamps, now_ms=0, rows_per_batch=100)


def packed(batches: RowBatches) -> EncodedBatch:
    return EncodedBatch("tests", batches.routing[0], EncodedBatchRows(batches.counts[0], batches.body))


def driver_batch(batches: RowBatches) -> BatchStatement:
    """Return the same rows as a batch of the driver."""
    statement = BatchStatement(BatchType.UNLOGGED)
    statement.keyspace = "tests"
    for cells in next(read_batches(batches)):
        statement._add_statement_and_params(True, SMALL.query_id, cells)
    return statement


def message(statement: BatchStatement) -> BatchMessage:
    """Create a message like ``Session._create_response_future``."""
    return BatchMessage(
        statement.batch_type, statement._statements_and_parameters, QUORUM, None, None, statement.keyspace
    )


@pytest.mark.parametrize("version", [4, 5])
def test_packed_batch_is_encoded_like_the_drivers_own(version: int) -> None:
    batches = made()
    ours, theirs = packed(batches), driver_batch(batches)
    if version < 5:
        ours.keyspace = theirs.keyspace = None
    encoded = EncodedBatchProtocol.encode_message(message(ours), 7, version, None, False)
    assert encoded == ProtocolHandler.encode_message(message(theirs), 7, version, None, False)


def test_other_messages_are_encoded_as_before() -> None:
    theirs = message(driver_batch(made()))
    assert EncodedBatchProtocol.encode_message(theirs, 7, 5, None, False) == ProtocolHandler.encode_message(
        theirs, 7, 5, None, False
    )


def test_driver_writes_kind_and_count_before_the_rows_and_the_rest_after_them() -> None:
    frame = io.BytesIO()
    BatchMessage(BatchType.UNLOGGED, (), QUORUM).send_body(frame, 5)
    assert frame.getvalue()[:3] == bytes([BatchType.UNLOGGED.value, 0, 0])


def test_packed_batch_needs_the_packing_protocol() -> None:
    with pytest.raises(TypeError, match="client_protocol_handler"):
        ProtocolHandler.encode_message(message(packed(made())), 7, 5, None, False)


def test_packed_batch_is_unlogged_idempotent_and_routed() -> None:
    batches = made()
    statement = packed(batches)
    assert isinstance(statement, BatchStatement)
    assert statement.batch_type is BatchType.UNLOGGED
    assert statement.is_idempotent
    assert statement.routing_key == batches.routing[0]
    assert len(statement) == 50


def test_tracing_and_payload_are_kept() -> None:
    original = message(packed(made()))
    original.tracing, original.custom_payload = True, {"a": b"b"}
    copy = EncodedBatchMessage.of(original)
    assert (copy.tracing, copy.custom_payload, copy.opcode) == (True, {"a": b"b"}, original.opcode)


def test_session_passes_its_protocol_handler_to_every_request() -> None:
    assert hasattr(Session, "client_protocol_handler")
    assert hasattr(ResponseFuture, "_protocol_handler")
    assert ProtocolHandler.encode_message.__func__.__code__.co_varnames[:6] == (
        "cls",
        "msg",
        "stream_id",
        "protocol_version",
        "compressor",
        "allow_beta_protocol_version",
    )


def test_driver_uses_its_libev_event_loop() -> None:
    assert Cluster.connection_class is LibevConnection


def test_request_is_passed_to_the_socket_in_one_piece(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(libevreactor, "_global_loop", Mock())
    connection = _Connection.__new__(_Connection)
    connection.deque, connection._deque_lock = deque(), Lock()
    connection.push(bytes(200_000))
    assert [len(piece) for piece in connection.deque] == [200_000]


class Node:
    """A real pool and connection of the driver, without a socket."""

    def __init__(self, version: int, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr(libevreactor, "_global_loop", Mock())
        self.connection = connection = _Connection.__new__(_Connection)
        Connection.__init__(connection, protocol_version=version)
        connection.deque, connection._deque_lock, connection._socket = deque(), Lock(), Mock()
        if version >= 5:
            connection._enable_checksumming()
        self.session = session = Mock(keyspace=None)
        session.cluster.protocol_version = version
        session.cluster.connection_factory.return_value = connection
        session.get_execution_profile.return_value.consistency_level = QUORUM
        session._pools = {"host": HostConnection(Mock(), HostDistance.LOCAL, session)}
        self.outcomes: list[BaseException | None] = []
        self.executed: list[BatchRequest] = []

    def send(self, *bodies: bytes, timeout_seconds: float = 60) -> None:
        requests = [BatchRequest("tests", b"", 50, memoryview(body), self.outcomes.append) for body in bodies]
        BurstSender(self.session, timeout_seconds, self.executed.append).send(requests)

    def respond(self, stream: int, opcode: int, body: bytes) -> None:
        self.connection.process_msg(_Frame(self.connection.protocol_version, 0, stream, opcode, 9, 9 + len(body)), body)


async def test_burst_has_the_frames_of_the_driver(monkeypatch: pytest.MonkeyPatch) -> None:
    node, batches = Node(4, monkeypatch), made()
    theirs = driver_batch(batches)
    theirs.keyspace = None
    node.send(bytes(batches.body), bytes(batches.body))
    expected = [ProtocolHandler.encode_message(message(theirs), stream, 4, None, False) for stream in (0, 1)]
    assert list(node.connection.deque) == [b"".join(expected)]


async def test_frames_of_a_burst_share_segments_unless_they_are_too_large(monkeypatch: pytest.MonkeyPatch) -> None:
    node, limit, framing = Node(5, monkeypatch), Segment.MAX_PAYLOAD_LENGTH, 18
    node.send(*(bytes(size - framing) for size in (100, limit - 100, 20, limit + 1, 50, 50)))
    sent, codec, segments = io.BytesIO(b"".join(node.connection.deque)), SegmentCodec(), []
    while sent.tell() < len(sent.getvalue()):
        segments.append(codec.decode(sent, codec.decode_header(sent)))
    sizes = [(len(segment.payload), segment.is_self_contained) for segment in segments]
    assert sizes == [(limit, True), (20, True), (limit, False), (1, False), (100, True)]


async def test_each_request_of_a_burst_has_one_outcome_and_frees_its_stream(monkeypatch: pytest.MonkeyPatch) -> None:
    node = Node(5, monkeypatch)
    node.send(b"written", b"invalid", b"forgotten", b"slow", timeout_seconds=0.01)
    node.respond(0, ResultMessage.opcode, struct.pack(">i", 1))
    node.respond(1, ErrorMessage.opcode, struct.pack(">iH2s", 0x2200, 2, b"no"))
    node.respond(2, ErrorMessage.opcode, struct.pack(">iHH2s", 0x2500, 0, 2, b"id"))
    await asyncio.sleep(0.02)
    node.respond(3, ResultMessage.opcode, struct.pack(">i", 1))

    assert list(map(type, node.outcomes)) == [type(None), cassandra.InvalidRequest, cassandra.OperationTimedOut]
    assert [bytes(request.body) for request in node.executed] == [b"forgotten"]
    assert node.connection.in_flight == 0


async def test_driver_replaces_a_connection_on_which_too_many_requests_have_timed_out(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    node = Node(5, monkeypatch)
    node.connection.orphaned_threshold = 2
    node.session.cluster.connection_factory.return_value = replacement = Node(5, monkeypatch).connection

    async def time_out(body: bytes) -> None:
        node.send(body, timeout_seconds=0)
        await asyncio.sleep(0.001)  # timers run in order

    await time_out(b"first")
    await time_out(b"second")
    node.session.submit.assert_not_called()
    await time_out(b"third")
    replace_connection, connection = node.session.submit.call_args.args
    replace_connection(connection)
    node.send(b"fourth")

    assert node.connection.is_closed
    assert replacement.in_flight == 1


def test_driver_frees_a_stream_only_after_its_callback(monkeypatch: pytest.MonkeyPatch) -> None:
    node = Node(5, monkeypatch)
    connection, stream = node.session._pools["host"].borrow_connection(timeout=0)
    was_free = []
    connection._requests[stream] = lambda response: was_free.append(stream in connection.request_ids), Mock(), None
    node.respond(stream, ResultMessage.opcode, b"")
    assert was_free == [False]
    assert stream in connection.request_ids


async def test_lost_connection_fails_its_requests_and_leaves_later_ones_to_the_driver(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    node = Node(5, monkeypatch)
    node.send(b"sent")
    node.connection.defunct(OSError("reset"))
    node.send(b"later")
    assert [action_for(error) for error in node.outcomes] == [FailureAction.RETRY]
    assert [bytes(request.body) for request in node.executed] == [b"later"]


async def test_batch_goes_to_the_first_node_of_the_drivers_plan(monkeypatch: pytest.MonkeyPatch) -> None:
    node, replica = Node(5, monkeypatch), Mock(is_up=True)
    node.session._pools = {"other": None, replica: node.session._pools["host"]}
    policy = TokenAwarePolicy(Mock(distance=lambda host: HostDistance.LOCAL))
    policy._cluster_metadata = Mock(get_replicas=Mock(return_value=[replica]))
    node.session.get_execution_profile.return_value.load_balancing_policy = policy
    node.send(b"rows")
    policy._cluster_metadata.get_replicas.assert_called_once_with("tests", b"")
    assert (node.connection.in_flight, node.executed) == (1, [])


def test_driver_has_the_checked_version() -> None:
    assert cassandra.__version__ == "3.30.1"


def test_responses_may_be_cut_at_any_byte() -> None:
    bodies = [b"first", b"second"]
    segments = io.BytesIO()
    for stream, body in enumerate(bodies):
        SegmentCodec().encode(segments, struct.pack(">BBhBi", 0x85, 0, stream, ResultMessage.opcode, len(body)) + body)
    received = segments.getvalue()

    for cut in range(1, len(received)):
        connection = _Connection.__new__(_Connection)
        Connection.__init__(connection, protocol_version=5)
        connection._enable_checksumming()
        connection.process_msg = Mock()
        connection.defunct = Mock()
        for piece in (received[:cut], received[cut:]):
            connection._iobuf.write(piece)
            connection.process_io_buffer()
        assert [call.args[1] for call in connection.process_msg.call_args_list] == bodies, cut
