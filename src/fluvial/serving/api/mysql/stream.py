"""Reads and writes the packets of one MySQL connection, in place of mysql-mimic's own stream class.

That class reads ahead, and so can lose the beginning of a TLS handshake. It also accepts packets of any size.
"""

import asyncio
import select
import socket
import ssl
from collections.abc import Iterable

from mysql_mimic.stream import ConnectionClosed

MAX_REQUEST_BYTES = 1 << 20
_MAX_PAYLOAD = 0xFFFFFF
# The other side has closed the connection, even if some of its data is unread. Linux has a separate flag for that.
_HUNG_UP = getattr(select, "POLLRDHUP", select.POLLHUP)


class PacketStream:
    """Reads and writes packets. A client that does not read sent data within ``timeout_seconds`` is disconnected."""

    def __init__(self, connection: socket.socket, timeout_seconds: float) -> None:
        self._socket = connection
        self._timeout_seconds = timeout_seconds
        self._tls: tuple[asyncio.StreamReader, asyncio.StreamWriter] | None = None
        self.sent_bytes = 0
        self._sequence = 0
        self._unsent = bytearray()

    @property
    def is_encrypted(self) -> bool:
        """Whether TLS has started."""
        return self._tls is not None

    def check_connected(self) -> None:
        """Check that the client is still there, without reading or waiting.

        Raises:
            ConnectionClosed: it has left.
        """
        events = select.poll()
        events.register(self._socket, _HUNG_UP)
        if events.poll(0) or (self._tls is not None and self._tls[1].is_closing()):
            raise ConnectionClosed

    async def read(self) -> bytes:
        """Return the next payload.

        Raises:
            ConnectionClosed: the client has left, or does not follow the protocol.
        """
        header = await self._receive(4)
        length = int.from_bytes(header[:3], "little")
        if header[3] != self._sequence or length > MAX_REQUEST_BYTES:
            raise ConnectionClosed
        self._sequence = (self._sequence + 1) % 256
        return await self._receive(length)

    async def write(self, data: bytes, drain: bool = True) -> None:
        """Add a payload, and by default send all."""
        self.write_many([data])
        if drain:
            await self.drain()

    def write_many(self, payloads: Iterable[bytes]) -> None:
        """Add payloads to those that `drain` sends."""
        for payload in payloads:
            for at in range(0, len(payload) + 1, _MAX_PAYLOAD):
                part = payload[at : at + _MAX_PAYLOAD]
                self._unsent += (len(part) | self._sequence << 24).to_bytes(4, "little") + part
                self._sequence = (self._sequence + 1) % 256

    async def drain(self) -> None:
        """Send the added payloads.

        Raises:
            ConnectionClosed: the client has left, or is too slow.
        """
        data, self._unsent = self._unsent, bytearray()
        self.sent_bytes += len(data)
        try:
            async with asyncio.timeout(self._timeout_seconds):
                if self._tls is None:
                    await asyncio.get_running_loop().sock_sendall(self._socket, data)
                else:
                    self._tls[1].write(data)
                    await self._tls[1].drain()
        except OSError:
            self.close()
            raise ConnectionClosed from None

    def reset_seq(self) -> None:
        """Expect a new command."""
        self._sequence = 0

    async def start_tls(self, context: ssl.SSLContext) -> None:
        """Continue with TLS."""
        loop, reader = asyncio.get_running_loop(), asyncio.StreamReader()
        protocol = asyncio.StreamReaderProtocol(reader)
        transport, _ = await loop.connect_accepted_socket(lambda: protocol, self._socket.dup(), ssl=context)
        self._tls = reader, asyncio.StreamWriter(transport, protocol, reader, loop)

    def close(self) -> None:
        """Disconnect."""
        if self._tls is not None:
            self._tls[1].transport.abort()
        self._socket.close()

    async def _receive(self, length: int) -> bytes:
        data = b""
        try:
            if self._tls is not None:
                return await self._tls[0].readexactly(length)
            while len(data) < length:
                if not (part := await asyncio.get_running_loop().sock_recv(self._socket, length - len(data))):
                    raise EOFError
                data += part
        except OSError, EOFError, ValueError:
            raise ConnectionClosed from None
        return data
