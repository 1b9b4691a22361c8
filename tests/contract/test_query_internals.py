"""Internals of cassandra-driver that queries rely on: an upgrade that changes one fails here."""

import inspect
import struct

import cassandra
from cassandra.cluster import ResponseFuture, Session
from cassandra.cqltypes import LongType, UTF8Type
from cassandra.protocol import ProtocolHandler, ResultMessage

from fluvial.base.query.cells import RawPage, RawProtocol, RawResultMessage

ROWS, NO_METADATA, MORE_PAGES = 2, 4, 2
METADATA = [("ks", "t", "a", LongType), ("ks", "t", "b", UTF8Type)]
BODY = struct.pack(">iqi", 8, 7, 2) + b"hi"


def rows_frame(flags: int, paging: bytes = b"") -> bytes:
    return struct.pack(">iii", ROWS, flags, 2) + paging + struct.pack(">i", 1) + BODY


def decode(frame: bytes, handler: type = RawProtocol) -> ResultMessage:
    return handler.decode_message(5, {}, 1, 0, ResultMessage.opcode, frame, None, METADATA)


def test_page_is_not_decoded() -> None:
    message = decode(rows_frame(NO_METADATA))
    assert message.parsed_rows == [RawPage((("a", LongType), ("b", UTF8Type)), 1, BODY, 5)]
    assert (message.column_names, message.column_types) == (["a", "b"], [LongType, UTF8Type])
    assert [tuple(row) for row in decode(rows_frame(NO_METADATA), ProtocolHandler).parsed_rows] == [(7, "hi")]


def test_paging_state_is_read() -> None:
    frame = rows_frame(NO_METADATA | MORE_PAGES, struct.pack(">i", 3) + b"abc")
    assert decode(frame).paging_state == decode(frame, ProtocolHandler).paging_state == b"abc"


def test_metadata_of_the_response_overrides_the_prepared_one() -> None:
    def text(t: str) -> bytes:
        return struct.pack(">H", len(t)) + t.encode()

    metadata = text("ks") + text("t") + text("x") + struct.pack(">H", 2) + text("y") + struct.pack(">H", 13)
    frame = struct.pack(">iii", ROWS, 1, 2) + metadata + struct.pack(">i", 1) + BODY
    assert [name for name, _ in decode(frame).parsed_rows[0].columns] == ["x", "y"]


def test_other_messages_are_the_drivers_own() -> None:
    others = {k: v for k, v in RawProtocol.message_types_by_opcode.items() if k != ResultMessage.opcode}
    assert others == {k: v for k, v in ProtocolHandler.message_types_by_opcode.items() if k != ResultMessage.opcode}
    assert RawProtocol.message_types_by_opcode[ResultMessage.opcode] is RawResultMessage


def test_request_is_created_and_sent_like_execute_async() -> None:
    names = list(inspect.signature(Session._create_response_future).parameters)
    assert names[:6] == ["self", "query", "parameters", "trace", "custom_payload", "timeout"]
    for name in ("send_request", "start_fetching_next_page", "result", "has_more_pages", "_protocol_handler"):
        assert hasattr(ResponseFuture, name)
    assert hasattr(Session, "get_execution_profile")


def test_driver_has_the_checked_version() -> None:
    assert cassandra.__version__ == "3.30.1"
