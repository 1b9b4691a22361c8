"""A TCP proxy that can cut, delay and reset the connections between a client and a server."""

import asyncio
import contextlib
import socket
import struct
import threading
from collections.abc import Coroutine
from concurrent.futures import Future
from typing import Any, Self

CHUNK = 64 << 10


class Proxy:
    """Forwards connections from a local port to a server. Its methods may be called from any thread.

    ``port`` is the port it listens on; 0 selects a free one. Use it as a context manager.
    """

    def __init__(self, server: tuple[str, int], port: int = 0, host: str = "127.0.0.1") -> None:
        self._server = server
        self._host = host
        self.port = port
        self.delay_seconds = 0.0
        self.connections = 0
        self._forwarding: asyncio.Event
        self._refusing = False
        self._writers: set[asyncio.StreamWriter] = set()
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, name="proxy", daemon=True)

    def __enter__(self) -> Self:
        self._thread.start()
        self._call(self._open()).result(10)
        return self

    def __exit__(self, *error: object) -> None:
        self._call(self._close()).result(10)
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join(10)
        self._loop.close()

    def cut(self) -> None:
        """Stop forwarding data. Connections stay open, and new ones are accepted."""
        self._loop.call_soon_threadsafe(lambda: self._forwarding.clear())

    def delay(self, seconds: float) -> None:
        """Delay all data from the server; 0 ends the delay."""
        self.delay_seconds = seconds

    def reset(self) -> None:
        """Reset all connections (RST). New ones are accepted."""
        self._call(self._reset()).result(10)

    def half_close(self) -> None:
        """Send an end of stream (FIN) to the client and the server of every connection."""
        self._call(self._half_close()).result(10)

    def refuse(self) -> None:
        """Reset all connections and every new one."""
        self._refusing = True
        self.reset()

    def restore(self) -> None:
        """End cuts, delays and refusals. Data that a cut held back are forwarded now."""
        self._refusing = False
        self.delay_seconds = 0.0
        self._loop.call_soon_threadsafe(lambda: self._forwarding.set())

    async def _open(self) -> None:
        self._forwarding = asyncio.Event()
        self._forwarding.set()
        self._listener = await asyncio.start_server(self._serve, self._host, self.port)
        self.port = self._listener.sockets[0].getsockname()[1]

    async def _close(self) -> None:
        # asyncio leaks a socket that it has accepted, unless that gets its transport before the listener closes.
        self._loop.remove_reader(self._listener.sockets[0].fileno())
        await asyncio.sleep(0)
        self._listener.close()
        # A connection that was just accepted starts its tasks while the others end.
        while serving := asyncio.all_tasks() - {asyncio.current_task()}:
            for task in serving:
                task.cancel()
            await asyncio.gather(*serving, return_exceptions=True)
        await self._reset()
        await asyncio.sleep(0)

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._writers.add(writer)
        if self._refusing:
            _abort(writer)
            return
        self.connections += 1
        try:
            to_reader, to_writer = await asyncio.open_connection(*self._server)
        except OSError:
            _abort(writer)
            return
        self._writers.add(to_writer)
        pumps = [
            asyncio.create_task(self._pump(reader, to_writer, delayed=False)),
            asyncio.create_task(self._pump(to_reader, writer, delayed=True)),
        ]
        try:
            await asyncio.gather(*pumps)
        except asyncio.CancelledError:  # the proxy is closing and does not wait until the data are read
            _abort(writer)
            _abort(to_writer)
        finally:
            for pump in pumps:
                pump.cancel()
            for w in (writer, to_writer):
                self._writers.discard(w)
                w.close()

    async def _pump(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, *, delayed: bool) -> None:
        """Copy one direction. Delayed data keep their order, and their delays overlap, as on a connection with high latency."""
        queue: asyncio.Queue[tuple[float, bytes]] = asyncio.Queue()
        drain = asyncio.create_task(self._drain(queue, writer))
        try:
            while True:
                data = await reader.read(CHUNK)
                queue.put_nowait((self._loop.time() + (self.delay_seconds if delayed else 0.0), data))
                if not data:
                    break
            await drain
        except OSError:
            _abort(writer)
        finally:
            drain.cancel()

    async def _drain(self, queue: "asyncio.Queue[tuple[float, bytes]]", writer: asyncio.StreamWriter) -> None:
        while True:
            due, data = await queue.get()
            await asyncio.sleep(max(0.0, due - self._loop.time()))
            await self._forwarding.wait()
            with contextlib.suppress(OSError, RuntimeError):
                if not data:
                    writer.write_eof()
                    return
                writer.write(data)
                await writer.drain()

    async def _reset(self) -> None:
        for writer in list(self._writers):
            _abort(writer)
        self._writers.clear()

    async def _half_close(self) -> None:
        for writer in list(self._writers):
            with contextlib.suppress(OSError, RuntimeError):
                writer.write_eof()

    def _call(self, coroutine: Coroutine[Any, Any, None]) -> "Future[None]":
        return asyncio.run_coroutine_threadsafe(coroutine, self._loop)


def _abort(writer: asyncio.StreamWriter) -> None:
    """Close the connection with a reset (RST) instead of a FIN."""
    sock = writer.get_extra_info("socket")
    with contextlib.suppress(OSError):
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    writer.transport.abort()
