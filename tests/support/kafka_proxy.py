"""A proxy for a single Kafka broker that can delay, repeat and drop single requests, and limit the rate of uploads."""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from dataclasses import dataclass

from fluvial.settings import KafkaSettings
from support.proxy import Proxy

# Kafka's API keys.
PRODUCE = 0
FIND_COORDINATOR = 10
ADD_PARTITIONS_TO_TXN = 24
END_TXN = 26

UPLOAD_PIECE_BYTES = 4_096


@dataclass(frozen=True)
class Request:
    """A request with its length prefix."""

    frame: bytes

    @property
    def api_key(self) -> int:
        return int.from_bytes(self.frame[4:6])


class KafkaProxy(Proxy):
    """Replaces the broker's address in responses by its own, so that clients with its `settings` never bypass it.

    Attributes:
        intercept: gets each request first. If it returns False, the request is dropped and its connection closed.
        rewrite: gets the API key and the frame of each response, and returns the frame for the client.
        upload_bytes_per_second: the limit for all connections together.
    """

    def __init__(self, kafka: KafkaSettings) -> None:
        host, _, port = kafka.brokers.rpartition(":")
        super().__init__((host, int(port)))
        self._kafka = kafka
        self._uplink = asyncio.Lock()
        self.intercept: Callable[[Request], Awaitable[bool]] | None = None
        self.rewrite: Callable[[int, bytes], bytes] = lambda api_key, frame: frame
        # By the local address of the connection to the broker, and by correlation id.
        self._api_keys: dict[tuple[object, bytes], int] = {}
        self.upload_bytes_per_second: int | None = None

    @property
    def settings(self) -> KafkaSettings:
        return self._kafka.model_copy(update={"brokers": f"{self._host}:{self.port}"})

    async def deliver(self, request: Request) -> None:
        """Let the broker carry out a request, without a response to its client."""
        reader, writer = await asyncio.open_connection(*self._server)
        with contextlib.closing(writer):
            writer.write(request.frame)
            await _read_frame(reader)

    async def _pump(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, *, delayed: bool) -> None:
        forward = self._forward_responses if delayed else self._forward_requests
        with contextlib.closing(writer), contextlib.suppress(OSError, asyncio.IncompleteReadError):
            await forward(reader, writer)

    async def _forward_requests(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        while not writer.is_closing():
            request = Request(await _read_frame(reader))
            if self.intercept is not None and not await self.intercept(request):
                return
            if rate := self.upload_bytes_per_second:
                for remaining_bytes in range(len(request.frame), 0, -UPLOAD_PIECE_BYTES):
                    async with self._uplink:
                        await asyncio.sleep(min(remaining_bytes, UPLOAD_PIECE_BYTES) / rate)
            await self._forwarding.wait()
            self._api_keys[writer.get_extra_info("sockname"), request.frame[8:12]] = request.api_key
            writer.write(request.frame)

    async def _forward_responses(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        host, port = self._server
        address = reader._transport.get_extra_info("sockname")
        while not writer.is_closing():
            frame = await _read_frame(reader)
            frame = self.rewrite(self._api_keys.pop((address, frame[4:8])), frame)
            await asyncio.sleep(self.delay_seconds)
            await self._forwarding.wait()
            writer.write(frame.replace(host.encode() + port.to_bytes(4), host.encode() + self.port.to_bytes(4)))


async def _read_frame(reader: asyncio.StreamReader) -> bytes:
    prefix = await reader.readexactly(4)
    return prefix + await reader.readexactly(int.from_bytes(prefix))
