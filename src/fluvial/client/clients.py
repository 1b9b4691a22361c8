"""`Client`, and `AsyncClient` for asyncio: the classes with which a device sends events to a gateway.

`Client.send` only stores events in an `Outbox`, an SQLite file. A `Sender` in a background thread delivers them from there.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from ssl import SSLContext
from types import TracebackType
from typing import Any
from urllib.parse import urlsplit

from ..errors import SettingsError
from ..paths import local_path
from .outbox import BufferedEvent, Durability, Outbox, WhenFull
from .sender import Sender

# How long `close` waits for the response to the current batch. Without a response, the batch is sent again later and
# recognised as a duplicate.
CLOSING_SECONDS = 2.0


class Client:
    """Sends events to a gateway, in order, and retries until they are delivered.

    ``gateway`` is a URL or several; if one fails, the next one is used. ``buffer`` is a file that only this client
    uses. It holds at most ``most`` events, and ``when_full`` defines what `send` does then: "wait", "refuse" (raise
    OutboxFullError) or "drop-oldest" (counted in ``dropped``).

    A batch is sent after ``batch_events`` events or ``batch_seconds``, and has about ``batch_bytes`` at most. Events
    without a ``sequence`` get a unique one if their table has such a column for numbers. ``sequence_field`` names another
    column, which must exist; None turns that off. With ``durability`` "power", events survive a power failure. "process"
    saves a flush of the disk in each `send`, and only survives `kill -9`. ``tls`` has the certificate authority and the
    client's certificate, for gateways that require one.

    The client learns from a rejection that a table has no ``sequence``, and sends that batch again without it. For a
    column of 32 bits, it sends the last 31 bits of its numbers. It checks again every ten minutes. Only the gateway's metrics
    count these events as rejected.
    """

    def __init__(
        self,
        gateway: str | Sequence[str],
        *,
        key: str,
        topic: str,
        buffer: str | Path = "fluvial-buffer.db",
        most: int = 1_000_000,
        when_full: WhenFull = "wait",
        batch_events: int = 500,
        batch_bytes: int = 1_000_000,
        batch_seconds: float = 1.0,
        timeout_seconds: float = 60.0,
        sequence_field: str | None = "sequence",
        durability: Durability = "power",
        tls: SSLContext | None = None,
    ) -> None:
        """Open the buffer and start to send its events.

        Raises:
            OutboxError: the buffer cannot be opened.
            SettingsError: a gateway is not a URL, or the buffer is one.
        """
        gateways = [gateway] if isinstance(gateway, str) else list(gateway)
        for url in gateways or [""]:
            if not _is_gateway(url):
                raise SettingsError(f"{url!r} is not the URL of a gateway", hint="e.g. http://127.0.0.1:8070")
        self.topic = topic
        self._outbox = Outbox(
            local_path(buffer, "buffer"),
            most=most,
            when_full=when_full,
            sequence_field=sequence_field,
            durability=durability,
        )
        self._sender = Sender(
            self._outbox, gateways, key, batch_events=batch_events, batch_bytes=batch_bytes, batch_seconds=batch_seconds,
            timeout_seconds=timeout_seconds, tls=tls,
        )  # fmt: skip
        self._thread = threading.Thread(target=self._sender.run, name="fluvial-client", daemon=True)
        self._thread.start()

    def __enter__(self) -> Client:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        try:
            if error is None:
                self.flush(10.0)
        finally:
            self.close()

    def send(self, *events: Mapping[str, Any], topic: str | None = None, position: int | None = None) -> None:
        """Store events on disk for delivery. Does not wait for the network.

        ``position`` is stored with the events, and `position` returns it after a restart. A program that reads its
        events from a file can store its position there, so that it sends no event twice.

        Raises:
            OutboxFullError: the buffer is full.
            OutboxError: the events cannot be written to disk.
            ValueError, TypeError: an event is not JSON.
        """
        self._outbox.append(topic or self.topic, events, position)

    def flush(self, seconds: float | None = None) -> bool:
        """Wait until all events are acknowledged. Return false on a timeout: the events stay in the buffer."""
        return self._outbox.wait_until_empty(seconds)

    def close(self) -> None:
        """Stop sending, within two seconds. Other events stay in the buffer until the next start."""
        self._sender.close()
        self._thread.join(CLOSING_SECONDS)
        self._outbox.close()

    @property
    def waiting(self) -> int:
        """The number of events that are not acknowledged yet."""
        return self._outbox.waiting

    @property
    def dropped(self) -> int:
        """The total number of events that were dropped because the buffer was full."""
        return self._outbox.dropped

    @property
    def refused(self) -> int:
        """The total number of events that a gateway rejected permanently."""
        return self._outbox.refused

    @property
    def position(self) -> int:
        """The last ``position`` passed to `send`, also before a restart; 0 if there was none."""
        return self._outbox.position

    @property
    def acknowledged(self) -> int:
        """The number of events acknowledged since this client was created."""
        return self._sender.acknowledged

    @property
    def last_problem(self) -> str | None:
        """Why no events can be sent at present, or None."""
        return self._sender.last_problem

    def rejected(self) -> list[tuple[BufferedEvent, str]]:
        """Return the events that a gateway rejected permanently (the newest 10,000), with the reasons."""
        return self._outbox.rejected()


def _is_gateway(url: str) -> bool:
    try:
        parts = urlsplit(url)
        return parts.scheme in ("http", "https") and bool(parts.hostname) and parts.port != 0
    except ValueError:  # the port is not a number
        return False


class AsyncClient:
    """`Client` for asyncio, with the same arguments, buffer and guarantees. ``client`` has the counters."""

    def __init__(
        self,
        gateway: str | Sequence[str],
        *,
        key: str,
        topic: str,
        buffer: str | Path = "fluvial-buffer.db",
        most: int = 1_000_000,
        when_full: WhenFull = "wait",
        batch_events: int = 500,
        batch_bytes: int = 1_000_000,
        batch_seconds: float = 1.0,
        timeout_seconds: float = 60.0,
        sequence_field: str | None = "sequence",
        durability: Durability = "power",
        tls: SSLContext | None = None,
    ) -> None:
        self._make = lambda: Client(
            gateway, key=key, topic=topic, buffer=buffer, most=most, when_full=when_full, batch_events=batch_events,
            batch_bytes=batch_bytes, batch_seconds=batch_seconds, timeout_seconds=timeout_seconds,
            sequence_field=sequence_field, durability=durability, tls=tls,
        )  # fmt: skip
        self._client: Client | None = None
        # One thread, so that events keep the order of the calls.
        self._senders = ThreadPoolExecutor(1, "fluvial-async-client")

    async def __aenter__(self) -> AsyncClient:
        self._client = await asyncio.to_thread(self._make)
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        try:
            if error is None:
                await self.flush(10.0)
        finally:  # also when it is cancelled: otherwise the buffer would stay locked
            await asyncio.to_thread(self.client.close)
            self._senders.shutdown(wait=False, cancel_futures=True)

    @property
    def client(self) -> Client:
        """The underlying client, for its counters."""
        if self._client is None:
            raise RuntimeError("use `async with AsyncClient(…)`")
        return self._client

    async def send(self, *events: Mapping[str, Any], topic: str | None = None, position: int | None = None) -> None:
        """Send events as `Client.send` does. A full buffer blocks the caller, but not the event loop."""
        call = partial(self.client.send, *events, topic=topic, position=position)
        await asyncio.get_running_loop().run_in_executor(self._senders, call)

    async def flush(self, seconds: float | None = None) -> bool:
        """Wait until the buffered events are delivered, as `Client.flush` does, without blocking the event loop."""
        return await asyncio.to_thread(self.client.flush, seconds)
