"""A small HTTP server in every service: /metrics, /healthz (the event loop is running), /readyz (the service is working).

It runs in a daemon thread, so that it also responds while the event loop is blocked.
"""

import asyncio
import contextlib
import json
import threading
import time
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Callable, Iterable
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from prometheus_client import CollectorRegistry

from fluvial.base.diagnostics import metrics
from fluvial.base.diagnostics.metrics import MetricFamily, ServiceCollector
from fluvial.base.process_share import announce_port
from fluvial.errors import FluvialError
from fluvial.settings import WatchSettings

BEAT_SECONDS = 0.5
# The process counts as not alive if its event loop is blocked for this long. Long operations belong in threads.
SILENT_SECONDS = 30.0
REQUEST_SECONDS = 10.0

# Returns why a service is not ready, or None if it is ready. Called in a thread of the server.
ReadinessCheck = Callable[[], str | None]


class MonitoringError(FluvialError):
    """The server of /metrics cannot be started."""


class Heartbeat:
    """Measures when the event loop last ran, and its delay."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._last = clock()
        self.delay_seconds = 0.0

    async def beat(self) -> None:
        """Measure until cancelled."""
        while True:
            due = self._clock() + BEAT_SECONDS
            await asyncio.sleep(BEAT_SECONDS)
            self._last = self._clock()
            self.delay_seconds = max(0.0, self._last - due)

    @property
    def silent_seconds(self) -> float:
        """How long the loop has been blocked."""
        return max(0.0, self._clock() - self._last - BEAT_SECONDS)

    def not_alive_reason(self) -> str | None:
        """Return why /healthz fails, or None while the loop is running."""
        silent = self.silent_seconds
        return f"the event loop has been blocked for {silent:.0f} s" if silent > SILENT_SECONDS else None


class HealthServer(ABC):
    """Serves the metrics of a registry and the health checks until `close`."""

    def __init__(self, settings: WatchSettings, registry: CollectorRegistry) -> None:
        """Start the server; with ``settings.port`` 0 it takes any free port, see `port`.

        Raises:
            MonitoringError: the port is in use, or the host is not an address of this machine.
        """
        self.registry = registry
        try:
            self._http = _Server((settings.host, settings.port or 0), self)
        except OSError as e:
            raise MonitoringError(
                f"cannot serve /metrics at {settings.host} port {settings.port}: {e.strerror or e}",
                hint="each process needs its own port: --http-port, FLUVIAL_WATCH__PORT or watch.port",
            ) from None
        self.port: int = self._http.server_address[1]
        self._thread = threading.Thread(target=self._http.serve_forever, args=(0.1,), name="fluvial-watch", daemon=True)
        self._thread.start()

    def close(self) -> None:
        """Stop the server. The port is free afterwards."""
        self._http.shutdown()
        self._thread.join()
        self._http.server_close()

    def respond(self, path: str) -> tuple[int, str, bytes]:
        """Return status, media type and body of the response for a path."""
        if path == "/metrics":
            return 200, metrics.MEDIA_TYPE, metrics.render(self.registry)
        if path == "/healthz":
            return _status_response("alive", self._not_alive_reason())
        if path == "/readyz":
            return _status_response("ready", self._not_ready_reason())
        return 404, "text/plain; charset=utf-8", b"not found; see /metrics, /healthz and /readyz\n"

    @abstractmethod
    def _not_alive_reason(self) -> str | None: ...

    @abstractmethod
    def _not_ready_reason(self) -> str | None: ...


class MonitoringServer(HealthServer):
    """The server of a service in this process."""

    def __init__(self, settings: WatchSettings, service: str, ready: ReadinessCheck, heartbeat: Heartbeat) -> None:
        self._ready = ready
        self._heartbeat = heartbeat
        self._service = service
        registry = metrics.new_registry(service)
        registry.register(ServiceCollector(self._process_metrics))
        super().__init__(settings, registry)

    def _not_alive_reason(self) -> str | None:
        return self._heartbeat.not_alive_reason()

    def _not_ready_reason(self) -> str | None:
        return self._heartbeat.not_alive_reason() or self._ready()

    def _process_metrics(self) -> Iterable[MetricFamily]:
        labels = (self._service,)
        delay = max(self._heartbeat.delay_seconds, self._heartbeat.silent_seconds)
        yield MetricFamily(metrics.READY, {labels: float(self._not_ready_reason() is None)})
        yield MetricFamily(metrics.LOOP_DELAY, {labels: delay})


@contextlib.asynccontextmanager
async def monitored(
    settings: WatchSettings, service: str, ready: ReadinessCheck, *collectors: metrics.CollectMetrics
) -> AsyncIterator[MonitoringServer | None]:
    """Run the server during an ``async with`` block; there is none if ``settings.port`` is unset.

    ``collectors`` return the current metrics of the service. They are called at each scrape, in a thread of the server.

    Raises:
        MonitoringError: the port is in use.
    """
    if settings.port is None:
        yield None
        return
    heartbeat = Heartbeat()
    server = MonitoringServer(settings, service, ready, heartbeat)
    server.registry.register(ServiceCollector(*collectors))
    beating = asyncio.create_task(heartbeat.beat())
    announce_port(server.port)
    try:
        yield server
    finally:
        announce_port(0)
        beating.cancel()
        await asyncio.to_thread(server.close)


def _status_response(good: str, reason: str | None) -> tuple[int, str, bytes]:
    body = {"status": good} if reason is None else {"status": f"not {good}", "why": reason}
    return 200 if reason is None else 503, "application/json", json.dumps(body).encode() + b"\n"


class _Server(ThreadingHTTPServer):
    def __init__(self, address: tuple[str, int], watch: HealthServer) -> None:
        self.watch = watch
        super().__init__(address, _Handler)


class _Handler(BaseHTTPRequestHandler):
    server: _Server
    timeout = REQUEST_SECONDS

    def do_GET(self) -> None:
        status, kind, body = self.server.watch.respond(self.path.partition("?")[0])
        self.send_response(status)
        self.send_header("Content-Type", kind)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        if self.command != "HEAD":
            with contextlib.suppress(OSError):  # the client has disconnected
                self.wfile.write(body)

    do_HEAD = do_GET

    def log_message(self, *_: object) -> None:
        """Do not log requests: scrapes arrive every few seconds."""

    def version_string(self) -> str:
        return "fluvial"
