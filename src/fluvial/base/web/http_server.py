"""uvicorn as a public HTTP server: limits for connections, large headers, slow requests and slow readers.

uvicorn alone waits indefinitely for a request to arrive and for its response to be read, collects headers without a
limit, and accepts every connection. tests/contract/test_uvicorn_internals.py verifies the internals that are used here.
"""

import asyncio
import asyncio.sslproto
import contextlib
import json
import ssl
from collections.abc import Callable, Iterator
from http import HTTPStatus
from math import ceil
from typing import Any
from urllib.parse import urlsplit

import uvicorn
from uvicorn.protocols.http.httptools_impl import HttpToolsProtocol

from fluvial.settings import ApiSettings, GatewaySettings

MAX_HEADER_BYTES = 64 << 10
# What asyncio reads from a TLS connection at a time: one record. Each connection has a buffer of that size, by default 256 KiB.
TLS_READ_BYTES = 16 << 10
# A full server still answers these requests. Otherwise a supervisor would restart it, and its clients would fill other servers.
PROBES = tuple(f"GET {path} ".encode() for path in ("/healthz", "/readyz", "/metrics"))
# How many connections beyond the limit are kept as spares, and how long each has to send one of the `PROBES`.
SPARE_CONNECTIONS, SPARE_SECONDS = 64, 2.0


class HttpServer(uvicorn.Server):
    """Serves ``app`` without uvicorn's signal handlers: its caller stops other parts first.

    ``ready`` is called when the server accepts connections.
    """

    def __init__(
        self, app: Any, url: str, settings: ApiSettings | GatewaySettings, ready: Callable[[], None] = lambda: None
    ) -> None:
        address = urlsplit(url)
        if settings.tls_cert is not None:
            asyncio.sslproto.SSLProtocol.max_size = TLS_READ_BYTES  # asyncio has no option for it
        super().__init__(
            uvicorn.Config(
                app,
                host=address.hostname or "",
                port=address.port or 0,
                http=limited_protocol(
                    max_connections=settings.max_connections, timeout_seconds=settings.read_timeout_seconds
                ),
                ws="none",
                lifespan="off",
                log_config=None,
                access_log=False,
                server_header=False,
                timeout_keep_alive=75,
                timeout_graceful_shutdown=ceil(settings.drain_seconds),
                **_tls_options(settings),
            )
        )
        self._ready = ready

    async def main_loop(self) -> None:
        """Serve until the stop. If that is a cancellation, uvicorn would leave its port and its connections open."""
        try:
            await super().main_loop()
        except asyncio.CancelledError:
            for listener in self.servers:
                listener.close()
            for connection in list(self.server_state.connections):
                connection.transport.abort()
            raise

    async def startup(self, sockets: Any = None) -> None:
        """Start serving, or exit."""
        await super().startup(sockets)
        self._ready()

    @contextlib.contextmanager
    def capture_signals(self) -> Iterator[None]:
        """Leave the signal handlers as they are."""
        yield


def _tls_options(settings: ApiSettings | GatewaySettings) -> dict[str, Any]:
    if settings.tls_cert is None:
        return {}
    options: dict[str, Any] = {"ssl_certfile": str(settings.tls_cert), "ssl_keyfile": str(settings.tls_key)}
    if isinstance(settings, GatewaySettings) and settings.tls_client_ca:
        options |= {"ssl_ca_certs": str(settings.tls_client_ca), "ssl_cert_reqs": ssl.CERT_REQUIRED}
    return options


def limited_protocol(*, max_connections: int, timeout_seconds: float) -> type[HttpToolsProtocol]:
    """Return a protocol class for uvicorn. It closes connections that exceed a limit.

    ``timeout_seconds`` is how long a request with headers and body may take to arrive, from its first byte or the start
    of the connection (otherwise 408), and how long a client may pause reading its response. More than
    ``max_connections`` at a time get 503, except for one of the `PROBES`. Headers of more than 64 KiB get 431.
    """
    admitted: set[HttpToolsProtocol] = set()
    spare: dict[LimitedProtocol, None] = {}  # oldest first

    class LimitedProtocol(HttpToolsProtocol):
        _request_timer: asyncio.TimerHandle | None = None
        _response_timer: asyncio.TimerHandle | None = None
        # Size of the headers that have arrived; None while the body arrives.
        _header_bytes: int | None = 0
        _is_spare = False

        def connection_made(self, transport: Any) -> None:
            super().connection_made(transport)
            if len(admitted) < max_connections:
                admitted.add(self)
                self._start_request_timer()
                return
            if len(spare) >= SPARE_CONNECTIONS:  # silent clients must not keep a probe out
                next(iter(spare))._reject_spare()
            spare[self] = None
            self._is_spare = True
            self._request_timer = self.loop.call_later(SPARE_SECONDS, self._reject_spare)

        def connection_lost(self, exc: Exception | None) -> None:
            admitted.discard(self)
            spare.pop(self, None)
            self._stop_request_timer()
            self._stop_response_timer()
            super().connection_lost(exc)

        def pause_writing(self) -> None:
            super().pause_writing()
            self._start_response_timer()

        def resume_writing(self) -> None:
            self._stop_response_timer()
            super().resume_writing()

        def data_received(self, data: bytes | memoryview) -> None:
            if self._is_spare and not self._header_bytes and not bytes(data).startswith(PROBES):
                self._reject_spare()
                return
            if self._header_bytes is not None:
                if self._request_timer is None:
                    self._start_request_timer()
                self._header_bytes += len(data)
            super().data_received(data)
            if (self._header_bytes or 0) > MAX_HEADER_BYTES and not self.transport.is_closing():
                self._reject(431, "head-too-large", f"the request headers have more than {MAX_HEADER_BYTES:,} bytes")

        def on_headers_complete(self) -> None:
            self._header_bytes = None
            super().on_headers_complete()
            if self._is_spare and self.cycle is not None:
                self.cycle.keep_alive = False

        def on_message_complete(self) -> None:
            self._header_bytes = 0
            self._stop_request_timer()
            super().on_message_complete()

        def _start_response_timer(self) -> None:
            unread = self.transport.get_write_buffer_size()
            self._response_timer = self.loop.call_later(timeout_seconds, self._check_reader, unread)

        def _stop_response_timer(self) -> None:
            if self._response_timer is not None:
                self._response_timer.cancel()
                self._response_timer = None

        def _check_reader(self, unread_before: int) -> None:
            if self.transport.get_write_buffer_size() < unread_before:
                self._start_response_timer()
            else:
                self.transport.abort()

        def _start_request_timer(self) -> None:
            self._request_timer = self.loop.call_later(timeout_seconds, self._reject_slow_request)

        def _stop_request_timer(self) -> None:
            if self._request_timer is not None:
                self._request_timer.cancel()
                self._request_timer = None

        def _reject_slow_request(self) -> None:
            self._request_timer = None
            if self.cycle is not None and self.cycle.response_started and not self.cycle.response_complete:
                return
            self._reject(408, "too-slow", f"the request did not arrive within {timeout_seconds:g} s")

        def _reject_spare(self) -> None:
            spare.pop(self, None)
            self._reject(503, "too-many-connections", f"{max_connections:,} connections are open")

        def _reject(self, status: int, kind: str, detail: str) -> None:
            self._stop_request_timer()
            if self.transport.is_closing():
                return
            if self.cycle is None or not self.cycle.response_complete or self._header_bytes:
                self.transport.write(_problem_response(HTTPStatus(status), kind, detail))
            if self.cycle is not None and not self.cycle.response_complete:
                self.cycle.disconnected = True
                self.cycle.message_event.set()
            self.transport.close()

    return LimitedProtocol


def _problem_response(status: HTTPStatus, kind: str, detail: str) -> bytes:
    title = status.phrase.capitalize()
    problem = {"type": f"urn:fluvial:problem:{kind}", "title": title, "status": status, "detail": detail}
    body = json.dumps(problem).encode()
    retry = "retry-after: 5\r\n" if status is HTTPStatus.SERVICE_UNAVAILABLE else ""
    headers = (
        f"HTTP/1.1 {status:d} {status.phrase}\r\ncontent-type: application/problem+json\r\n"
        f"content-length: {len(body)}\r\n{retry}connection: close\r\n\r\n"
    )
    return headers.encode() + body
