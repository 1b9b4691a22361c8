"""Internals of mysql-mimic that the MySQL server relies on: an upgrade that changes one fails here."""

import inspect
import struct
from contextlib import suppress
from unittest.mock import AsyncMock, MagicMock, Mock, create_autospec

import pytest
import sqlglot
from mysql_mimic.connection import Connection
from mysql_mimic.errors import ErrorCode
from mysql_mimic.session import Session
from mysql_mimic.stream import ConnectionClosed, MysqlStream
from mysql_mimic.types import Capabilities, Commands

from fluvial.serving.api.mysql.server import ClientConnection
from fluvial.serving.api.mysql.stream import PacketStream

UTF8MB4 = 45
CAPABILITIES = Capabilities.CLIENT_PROTOCOL_41 | Capabilities.CLIENT_SECURE_CONNECTION | Capabilities.CLIENT_PLUGIN_AUTH
LOGIN = struct.pack("<IIB23x", CAPABILITIES, 1 << 20, UTF8MB4) + b"ada\0" + b"\0" + b"caching_sha2_password\0"


def connection_with(*packets: bytes) -> ClientConnection:
    """Return a connection to an API without keys, whose client sends some packets and leaves."""
    stream = create_autospec(PacketStream, instance=True)
    stream.read.side_effect = [*packets, ConnectionClosed]
    session = Session()
    session.log_in = Mock()
    connection = ClientConnection(Mock(), stream, session, None, MagicMock())
    connection.connection_id = 1
    return connection


async def test_handshake_logs_in_through_the_overridden_method() -> None:
    connection = connection_with(LOGIN)
    await connection.connection_phase()
    connection._access_log.request.assert_called_once_with("LOGIN")
    assert connection.session.username == "ada"


@pytest.mark.parametrize(
    ("command", "method"),
    [
        (Commands.COM_QUERY, "handle_query"),
        (Commands.COM_FIELD_LIST, "handle_field_list"),
        (Commands.COM_STMT_PREPARE, "handle_stmt_prepare"),
    ],
)
async def test_commands_are_dispatched_to_the_overridden_methods(command: Commands, method: str, monkeypatch) -> None:
    assert method in vars(ClientConnection)
    monkeypatch.setattr(ClientConnection, method, handler := AsyncMock())
    with suppress(ConnectionClosed):
        await connection_with(bytes([command]) + b"text").command_phase()
    handler.assert_awaited_once_with(b"text")


def test_error_packet_equals_that_of_the_library() -> None:
    connection = connection_with()
    connection.capabilities = CAPABILITIES
    expected = Connection.error(connection, msg="no", code=ErrorCode.PARSE_ERROR)
    assert connection.error(msg="no", code=ErrorCode.PARSE_ERROR) == expected


@pytest.mark.parametrize("method", ["read", "write", "write_many", "drain", "reset_seq", "start_tls"])
def test_stream_is_awaited_like_that_of_the_library(method: str) -> None:
    """That one is compiled and has no signatures. The mock of `connection_with` checks the arguments of calls."""
    ours = getattr(PacketStream, method)
    theirs = getattr(MysqlStream, method)
    assert inspect.iscoroutinefunction(ours) == inspect.iscoroutinefunction(theirs)


def test_session_applies_single_items_of_a_set_statement() -> None:
    session = Session()
    names, variable = sqlglot.parse_one("SET NAMES latin1, time_zone = '+02:00'", dialect="mysql").expressions
    session._set_names(names)
    session._set_variable(variable)
    assert session.variables["character_set_client"] == "latin1"
    assert session.variables["time_zone"] == "+02:00"
