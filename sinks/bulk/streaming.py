"""The sending side of a stream session of Cassandra 4.1 and 5.0, for one file on one connection.

A bulk load (`loader`) runs such a session with each replica, to which it sends an SSTable:

    sink                           node
    handshake                 ─▶
                              ◀─   its version
    INIT, PREPARE             ─▶
                              ◀─   PREPARED
    FILE, in blocks of LZ4    ─▶
                              ◀─   RECEIVED
                              ◀─   COMPLETE: the SSTable is synced to disk, and reads see it

A node discards the file of a session that ends earlier.
"""

import asyncio
import ipaddress
import struct
import uuid
import zlib
from collections.abc import Iterator
from enum import Enum

import lz4.block

from fluvial.sinks.bulk.ring import RingNode
from fluvial.sinks.bulk.schema import NotLoadedError
from fluvial.sinks.bulk.sstable import FORMAT, VERSION, SSTable

_MAGIC = 0xCA552DFA
_IS_STREAMING = 1 << 3
# The messaging versions of 4.x and 5.0. The messages here are the same in both.
_LEAST_VERSION = 12
_GREATEST_VERSION = 13
_CRC_START = zlib.crc32(bytes.fromhex("fa2d55ca"))
_BLOCK_BYTES = 64 << 10
_FALSE = b"\0"


class _Message(Enum):
    PREPARE = b"\x01"
    FILE = b"\x02"
    RECEIVED = b"\x03"
    COMPLETE = b"\x05"
    KEEP_ALIVE = b"\x07"
    PREPARED = b"\x08"
    INIT = b"\x0a"


async def stream_sstable(node: RingNode, table_id: uuid.UUID, sstable: SSTable, timeout_seconds: float) -> None:
    """Send a file to a node, and return when it is stored.

    Raises:
        NotLoadedError: the node cannot be reached, rejects the file, or makes no progress for ``timeout_seconds``.
    """
    try:
        reader, writer = await asyncio.wait_for(asyncio.open_connection(node.address, node.port), timeout_seconds)
        try:
            await _Session(reader, writer, timeout_seconds).transfer(table_id, sstable)
        finally:
            writer.transport.abort()
    except TimeoutError:
        raise NotLoadedError(f"{node} does not answer within {timeout_seconds:g} s") from None
    except EOFError:
        raise NotLoadedError(f"{node} has ended the stream; its log has the reason") from None
    except OSError as error:
        raise NotLoadedError(f"cannot stream to {node}: {error}") from None


class _Session:
    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, timeout_seconds: float) -> None:
        self._reader = reader
        self._writer = writer
        self._timeout_seconds = timeout_seconds
        # With the port 0, it differs from a node on this machine, and the node keeps one set of metrics for all sessions.
        endpoint = ipaddress.ip_address(writer.get_extra_info("sockname")[0]).packed + bytes(2)
        self._sender = bytes([len(endpoint)]) + endpoint
        self._plan_id = uuid.uuid1(node=uuid.uuid4().node)

    async def transfer(self, table_id: uuid.UUID, sstable: SSTable) -> None:
        await self._shake_hands()
        size = sstable.count_bytes()
        await self._send(self._encode_init() + _encode_prepare(table_id, size))
        await self._expect(_Message.PREPARED, _encode_int(0))
        await self._send(self._encode_file_header(table_id, sstable, size))
        parts = _compress(sstable)
        while blocks := await asyncio.to_thread(next, parts, b""):
            await self._send(blocks)
        await self._expect(_Message.RECEIVED, table_id.bytes + _encode_int(0))
        await self._expect(_Message.COMPLETE, b"")

    async def _shake_hands(self) -> None:
        request = struct.pack(">I4B", _MAGIC, _GREATEST_VERSION, _LEAST_VERSION, _LEAST_VERSION, _IS_STREAMING)
        request += self._sender
        await self._send(request + zlib.crc32(request, _CRC_START).to_bytes(4))
        response = await self._receive(12)
        _, version, checksum = struct.unpack(">iiI", response)
        if checksum != zlib.crc32(response[:8], _CRC_START) or not _LEAST_VERSION <= version <= _GREATEST_VERSION:
            raise ConnectionError("it has another protocol")

    def _encode_init(self) -> bytes:
        fields = (
            _Message.INIT.value,
            self._sender,
            _encode_int(0),  # the number of the session in its plan
            self._plan_id.bytes,
            _encode_text("Bulk Load"),
            _FALSE,  # belongs to a repair
            _encode_int(0),  # is no preview
        )
        return b"".join(fields)

    def _encode_file_header(self, table_id: uuid.UUID, sstable: SSTable, size: int) -> bytes:
        fields = (
            _Message.FILE.value,
            table_id.bytes,
            self._sender,
            self._plan_id.bytes,
            _FALSE,  # the node has started the session
            _encode_int(0),  # the number of the session
            _encode_int(0),  # the number of the file
            _encode_long(0),  # was never repaired
            _FALSE,  # belongs to a repair
            _encode_text(VERSION),
            _encode_text(FORMAT),
            _encode_long(len(sstable.tokens)),
            _encode_int(1) + _encode_long(0) + _encode_long(size),  # one section, which is the whole file
            _encode_int(-1),  # the file itself has no compressed chunks
            _encode_int(0),  # its level of compaction
            sstable.header,
            table_id.bytes,
            _FALSE,  # the index and the other components follow
        )
        return b"".join(fields)

    async def _expect(self, message: _Message, body: bytes) -> None:
        while (kind := await self._receive(1)) == _Message.KEEP_ALIVE.value:
            pass
        if kind != message.value or await self._receive(len(body)) != body:
            raise EOFError

    async def _send(self, data: bytes) -> None:
        self._writer.write(data)
        async with asyncio.timeout(self._timeout_seconds):
            await self._writer.drain()

    async def _receive(self, size: int) -> bytes:
        async with asyncio.timeout(self._timeout_seconds):
            return await self._reader.readexactly(size)


def _encode_prepare(table_id: uuid.UUID, size: int) -> bytes:
    requested_ranges = _encode_int(0)
    one_file = table_id.bytes + _encode_int(1) + _encode_long(size)
    return _Message.PREPARE.value + requested_ranges + _encode_int(1) + one_file


def _compress(sstable: SSTable) -> Iterator[bytes]:
    """Yield some blocks of the file at a time, each after its compressed and its original size."""
    for data in sstable.read():
        fields = []
        for start in range(0, len(data), _BLOCK_BYTES):
            block = data[start : start + _BLOCK_BYTES]
            compressed = lz4.block.compress(block, mode="fast", acceleration=16, store_size=False)
            fields += [_encode_int(len(compressed)), _encode_int(len(block)), compressed]
        yield b"".join(fields)


def _encode_int(number: int) -> bytes:
    return struct.pack(">i", number)


def _encode_long(number: int) -> bytes:
    return struct.pack(">q", number)


def _encode_text(ascii_text: str) -> bytes:
    return len(ascii_text).to_bytes(2) + ascii_text.encode()
