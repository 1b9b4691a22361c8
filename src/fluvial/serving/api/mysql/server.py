"""The API's server for the MySQL protocol: it accepts connections, logs clients in, and sends results.

The library mysql-mimic exchanges the handshake and dispatches commands. A `ClientSession` executes the statements of each
connection. tests/contract/test_mysql_mimic_internals.py verifies the library's internals that this package uses.
"""

import asyncio
import itertools
import logging
import socket
import ssl
from collections.abc import AsyncIterator
from contextlib import ExitStack, asynccontextmanager, suppress
from typing import Any
from urllib.parse import urlsplit

import pyarrow as pa
from mysql_mimic import packets
from mysql_mimic.connection import Connection
from mysql_mimic.control import Control
from mysql_mimic.errors import SQLSTATES, ErrorCode, MysqlError
from mysql_mimic.stream import ConnectionClosed
from mysql_mimic.types import Capabilities, ServerStatus

from fluvial.base.web.loopback import is_loopback
from fluvial.errors import SettingsError
from fluvial.serving.api.context import Api
from fluvial.serving.api.mysql.access_log import ConnectionLog, method_of
from fluvial.serving.api.mysql.columns import column_packet, row_packets
from fluvial.serving.api.mysql.login import ApiKeyLogin, OneLogin
from fluvial.serving.api.mysql.session import ClientSession
from fluvial.serving.api.mysql.stream import PacketStream
from fluvial.serving.api.result_budget import SMALL_BYTES, split_result
from fluvial.serving.api.statements import StatementRunner
from fluvial.settings import ApiSettings

log = logging.getLogger(__name__)

RETRY_SECONDS = 0.1
# A larger result is encoded in a thread.
_SMALL_CELLS = 5_000


class ClientConnection(Connection):  # type: ignore[misc]
    """One client, from its handshake to its end."""

    def __init__(
        self,
        api: Api,
        stream: PacketStream,
        session: ClientSession,
        tls: ssl.SSLContext | None,
        access_log: ConnectionLog,
    ) -> None:
        login = ApiKeyLogin(session.log_in, lambda: stream.is_encrypted)
        super().__init__(stream, session, Control(), OneLogin(login), ssl=tls)
        self._api = api
        self._access_log = access_log
        # Drivers then escape quotes in parameters by doubling them, which is DuckDB's way too.
        self.status_flags = ServerStatus.SERVER_STATUS_NO_BACKSLASH_ESCAPES | ServerStatus.SERVER_STATUS_AUTOCOMMIT
        self.server_capabilities |= Capabilities.CLIENT_TRANSACTIONS

    async def serve(self, login_seconds: float) -> None:
        """Answer commands until the client leaves."""
        try:
            async with asyncio.timeout(login_seconds):
                await self.connection_phase()
        except Exception as error:  # noqa: BLE001 (the library's parser raises anything on other protocols)
            log.debug("api: no MySQL login: %s", type(error).__name__)
            return
        await self.session.init(self)
        with suppress(ConnectionClosed):
            await self.command_phase()

    async def authenticate(self, *arguments: Any, **named: Any) -> None:
        """Log in, or end the connection. After a refusal, mysql-mimic itself would still answer commands."""
        self.session.username = None
        with self._access_log.request("LOGIN") as request:
            if self.ssl is not None and not self.stream.is_encrypted:
                await self.stream.write(self.error(msg="this server requires TLS", code=ErrorCode.ACCESS_DENIED_ERROR))
            else:
                await super().authenticate(*arguments, **named)
            request.status = int(ErrorCode.ACCESS_DENIED_ERROR) if self.session.username is None else "ok"
        if self.session.username is None:
            self.stream.close()
            raise ConnectionClosed
        # Some clients announce the character set of their locale, and then send the bytes of their terminal.
        self.session.variables.set("character_set_client", "utf8mb4")

    async def handle_query(self, data: bytes) -> None:
        """Answer a statement. Its errors are for the client, not for the log."""
        try:
            with self._access_log.request("QUERY") as request, ExitStack() as until_sent:
                try:
                    statement = self._decode(data)
                    request.method = method_of(statement)
                    await self._send_result(await self.session.execute(statement, until_sent))
                    request.status = "ok"
                except MysqlError as error:
                    request.status = int(error.code)
                    await self.stream.write(self.error(msg=error.msg, code=error.code))
        except ConnectionClosed:
            self.stream.close()  # mysql-mimic would log the exception; this ends its loop at the next read

    def _decode(self, data: bytes) -> str:
        try:
            return str(packets.parse_com_query(self.capabilities, self.client_charset, data).sql)
        except UnicodeDecodeError:
            raise MysqlError("the statement is not UTF-8", ErrorCode.PARSE_ERROR) from None

    async def _send_result(self, rows: pa.Table | None) -> None:
        if rows is None:
            await self.stream.write(self.ok())
            return
        count = packets.make_column_count(self.capabilities, rows.num_columns)
        self.stream.write_many(
            [count, *map(column_packet, rows.schema), *([] if self.deprecate_eof() else [self.eof()])]
        )
        is_small = rows.nbytes <= SMALL_BYTES and rows.num_rows * rows.num_columns <= _SMALL_CELLS
        for batch in split_result(rows):
            if is_small:
                self.stream.write_many(row_packets(batch))
            else:
                self.stream.write_many(await self._api.capacity.scans.run(self.session.key_name, row_packets, batch))
                await self.stream.drain()
        await self.stream.write(self.ok_or_eof(warnings=len(self.session.warnings)))

    def error(self, msg: object = "", code: int = ErrorCode.UNKNOWN_ERROR) -> bytes:
        """Return the packet of an error, also with a code that mysql-mimic does not know."""
        state: bytes = SQLSTATES.get(code, b"HY000")
        return b"\xff" + code.to_bytes(2, "little") + b"#" + state + str(msg).encode()

    async def handle_field_list(self, data: bytes) -> None:
        """List no columns: only the completion of command-line clients asks this way."""
        await self.stream.write(self.ok_or_eof())

    async def handle_stmt_prepare(self, data: bytes) -> None:
        """Refuse to prepare a statement, because mysql-mimic inserts its parameters without escaping them."""
        message = "statements cannot be prepared on the server; let the driver insert parameters"
        await self.stream.write(self.error(msg=message, code=ErrorCode.NOT_SUPPORTED_YET))


@asynccontextmanager
async def mysql_server(api: Api, statements: StatementRunner, settings: ApiSettings) -> AsyncIterator[int]:
    """Serve at ``api.mysql_url`` during a block, and provide the port.

    Raises:
        SettingsError: the address is invalid, in use, or can be reached from elsewhere without keys and TLS.
    """
    tls = _tls_context(settings)
    sessions: dict[int, ClientSession] = {}
    clients: set[asyncio.Task[None]] = set()

    async def serve_client(client: socket.socket, host: str, connection_id: int) -> None:
        stream = PacketStream(client, settings.read_timeout_seconds)
        session = sessions[connection_id] = ClientSession(api, statements, sessions)
        try:
            access_log = ConnectionLog(stream, host, connection_id, settings.access_log)
            connection = ClientConnection(api, stream, session, tls, access_log)
            connection.connection_id = connection_id
            await connection.serve(settings.read_timeout_seconds)
        finally:
            stream.close()
            del sessions[connection_id]

    async def accept(listener: socket.socket) -> None:
        for connection_id in itertools.count(1):
            try:
                client, address = await asyncio.get_running_loop().sock_accept(listener)
            except OSError as error:
                log.warning("api: cannot accept a MySQL connection: %s", error)
                await asyncio.sleep(RETRY_SECONDS)
                continue
            if len(clients) >= settings.max_connections:
                client.close()
                continue
            with suppress(OSError):
                client.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                client.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
            clients.add(task := asyncio.create_task(serve_client(client, address[0], connection_id % 2**32)))
            task.add_done_callback(clients.discard)

    with _listen(settings) as listener:
        accepting = asyncio.create_task(accept(listener))
        try:
            yield listener.getsockname()[1]
        finally:
            tasks = [accepting, *clients]
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)


def _tls_context(settings: ApiSettings) -> ssl.SSLContext | None:
    if settings.tls_cert is None:
        return None
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    try:
        context.load_cert_chain(settings.tls_cert, settings.tls_key)
    except OSError as error:
        raise SettingsError(f"api.tls_cert {settings.tls_cert}: {error}", hint="check it and api.tls_key") from None
    return context


def _listen(settings: ApiSettings) -> socket.socket:
    url = urlsplit(settings.mysql_url or "")
    try:
        host, port = url.hostname, url.port
    except ValueError:
        host = port = None
    if host is None or port is None:
        raise SettingsError(f"api.mysql_url {settings.mysql_url} is not mysql://host:port", hint="correct it")
    if not is_loopback(host) and (settings.auth != "keys" or settings.tls_cert is None):
        raise SettingsError(
            f"api.mysql_url: {host} can be reached from elsewhere, which needs API keys and TLS",
            hint="set api.auth=keys, api.tls_cert and api.tls_key, or use a loopback address",
        )
    try:
        listener = socket.create_server((host, port), family=socket.AF_INET6 if ":" in host else socket.AF_INET)
    except OSError as error:
        raise SettingsError(
            f"cannot serve at {settings.mysql_url}: {error}", hint="choose another api.mysql_url"
        ) from None
    listener.setblocking(False)
    return listener
