"""Starts, stops and restarts the process of a service. The modules of all services use it.

`stop_on_signal` and `run_apps` turn signals into an orderly shutdown of Faust apps. `run_service` executes the command again when
a certificate or password is rotated, or when its caller reports another change. The module also collects the metrics of workers
and sinks, caches readiness checks, and raises the limit of open files.
"""

import asyncio
import gc
import hashlib
import logging
import os
import random
import re
import resource
import signal
import sys
import threading
import time
from collections.abc import Awaitable, Callable, Coroutine, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from fluvial.base.diagnostics.housekeeping import Housekeeping
from fluvial.base.process_share import is_supervised
from fluvial.settings import Settings

if TYPE_CHECKING:
    from fluvial.base.diagnostics.metrics import CollectMetrics
    from fluvial.base.transport.app import BatchApp
    from fluvial.sinks.app import Sink
    from fluvial.stream_apps.worker.app import Worker

SIGNALS = (signal.SIGINT, signal.SIGTERM)
# The mean time between checks for changed certificates and passwords.
ROTATION_SECONDS = 30.0
# How long the tasks and threads of a service that has ended may take to finish.
EXIT_SECONDS = 90.0
# Commands start with a high threshold of the garbage collector. Running services need a low one, because a reference cycle can
# keep a whole batch.
GC_THRESHOLD = 700
# The router of each table has Kafka clients of its own, so the usual limit of 1,024 would restrict the number of tables.
SERVICE_OPEN_FILES = 1 << 16
# The files that a server has open besides its clients' connections: libraries, logs, Kafka and Cassandra.
SPARE_FILES = 256
# The settings with files that clients and servers only read when they are created: certificates, keys and Kafka's password.
_READ_AT_START = re.compile(r"ssl_\w+_(location|file)|sasl_password_file|tls_(cert|key|client_ca)|mqtt_(ca|cert|key)")


log = logging.getLogger(__name__)

# The events of the open blocks of `stop_on_signal`, oldest first.
_stop_events: list[asyncio.Event] = []


def owns_process() -> bool:
    """Return whether a service may handle signals and tune the process.

    A service that is embedded in another program runs in a thread of its own, and may not.
    """
    return threading.current_thread() is threading.main_thread()


def _set_newest_stop_event() -> None:
    if _stop_events:
        _stop_events[-1].set()


@contextmanager
def stop_on_signal() -> Iterator[asyncio.Event]:
    """Yield an event that SIGINT and SIGTERM set while the block runs.

    If several blocks are open, a signal only sets the event of the newest. It needs a running event loop.
    """
    stop = asyncio.Event()
    if not owns_process():
        yield stop
        return
    loop = asyncio.get_running_loop()
    _stop_events.append(stop)
    for number in SIGNALS:
        loop.add_signal_handler(number, _set_newest_stop_event)
    try:
        yield stop
    finally:
        _stop_events.remove(stop)
        # An init system may signal all processes of a service. Their supervisor then sends a second signal, so the handlers stay.
        expects_repetition = stop.is_set() and is_supervised()
        for number in () if _stop_events or expects_repetition else SIGNALS:
            loop.remove_signal_handler(number)


@contextmanager
def handling_signal(number: signal.Signals, handler: Callable[[], None]) -> Iterator[None]:
    """Call a function in the event loop for each such signal, while the block runs."""
    if not owns_process():
        yield
        return
    loop = asyncio.get_running_loop()
    loop.add_signal_handler(number, handler)
    try:
        yield
    finally:
        loop.remove_signal_handler(number)


async def run_apps(apps: "Sequence[BatchApp]", *until: Awaitable[object]) -> None:
    """Run apps in this loop until a signal, until one of ``until`` is done, or until an app fails.

    Apps are stopped in the given order, each drained before the next: sources before sinks. After SIGINT and SIGTERM they
    leave their groups, so that other members continue with their partitions at once. After SIGUSR1, static members stay for
    the session time, in which a restarted process gets its partitions back without a rebalance.

    Raises:
        Exception: the exception that ended an app or an awaitable.
    """
    if owns_process():
        gc.freeze()  # each full collection would stop all threads to check the imported modules again
        gc.set_threshold(GC_THRESHOLD)
    running = [asyncio.create_task(a.run()) for a in apps]
    ends: list[asyncio.Future[Any]] = [asyncio.ensure_future(u) for u in until]
    try:
        with stop_on_signal() as stop:

            def stop_for_restart() -> None:
                for app in apps:
                    app.leaves_group = False
                stop.set()

            with handling_signal(signal.SIGUSR1, stop_for_restart):
                log.info("starting %s", ", ".join(str(app.conf.id) for app in apps))
                ends.append(asyncio.create_task(stop.wait()))
                done, _ = await asyncio.wait([*running, *ends], return_when=asyncio.FIRST_COMPLETED)
        # A task that waits for an app fails too when the app crashes, and may fail first. Report the app's error, which is the
        # cause.
        for app in apps:
            if app.failure is not None:
                raise app.failure
        for task in done:
            task.result()
    finally:
        for end in ends:
            end.cancel()
        for app, task in zip(apps, running, strict=True):
            if not task.done():
                await app.stop()
        results = await asyncio.gather(*running, return_exceptions=True)
    for r in results:
        if isinstance(r, Exception):
            raise r


def service_metrics(*parts: "Worker | Sink") -> "list[CollectMetrics]":
    """Return the functions that provide the metrics of workers and sinks."""
    return [
        collect
        for part in parts
        for collect in (
            part.metrics.collect,
            part.group_metrics.partition_status,
            part.tasks.collect,
            part.pauses.collect,
        )
    ]


def run_service(settings: Settings, service: Coroutine[Any, Any, None], *changes: Callable[[], Awaitable[str]]) -> None:
    """Run a service until it ends, and again whenever a certificate or password changes that it only reads at the start.

    It then stops as after SIGTERM, and this process executes the same command again, so that no supervisor is needed. The same
    happens when one of the ``changes`` returns a reason.
    """

    async def watched() -> None:
        watches = [asyncio.create_task(restart.after(change)) for change in (watch_rotation(settings), *changes)]
        try:
            await service
        finally:
            exit_timer.start()
            for watch in watches:
                watch.cancel()
            await asyncio.wait(watches)  # they close their connections

    _allow_open_files(SERVICE_OPEN_FILES)
    restart = _Restart()
    exit_timer = threading.Timer(EXIT_SECONDS, lambda: _execute_again() if restart.is_due else _exit_at_once())
    try:
        asyncio.run(watched())
    finally:
        exit_timer.cancel()
    if restart.is_due:
        _execute_again()


def _execute_again() -> None:
    sys.stdout.flush()
    # Connections of C libraries would remain open. But their threads still run, and may abort if a descriptor is closed now.
    for descriptor in range(3, SERVICE_OPEN_FILES):
        with suppress(OSError):
            os.set_inheritable(descriptor, False)
    os.execv(sys.executable, [sys.executable, *sys.orig_argv[1:]])  # noqa: S606 — the command that started this process


def _exit_at_once() -> None:
    """End a process that does no work any more but would not exit, so that its supervisor can restart it."""
    log.critical("the service has ended, but some of its tasks are still running after %.0f s: exiting", EXIT_SECONDS)
    os._exit(1)


def watch_rotation(settings: Settings) -> Callable[[], Coroutine[Any, Any, str]]:
    """Return a function that waits until a certificate or password that is only read at the start differs from now."""
    sections = [section for _, section in settings if not isinstance(section, str)]
    files = [Path(v) for s in sections for name, v in s if v is not None and _READ_AT_START.fullmatch(name)]
    return partial(_rotation, files, digest_files(files))


class _Restart:
    """Stops a service for a restart. A signal that arrives while it stops lets it finish, and cancels the restart."""

    def __init__(self) -> None:
        self._cancelled: asyncio.Event | None = None

    @property
    def is_due(self) -> bool:
        return self._cancelled is not None and not self._cancelled.is_set()

    async def after(self, change: Callable[[], Awaitable[str]]) -> None:
        """Wait for a change, and stop the service. Cancel this call when it has stopped."""
        try:
            reason = await change()
        except Exception as error:  # noqa: BLE001 — a service that waits for this change would wait forever
            reason = f"changes can no longer be noticed ({error})"
        while not _stop_events:  # noqa: ASYNC110 — the service is still starting
            await asyncio.sleep(0.5)
        if self._cancelled is not None or _stop_events[-1].is_set():
            return
        log.warning("%s: restarting", reason)
        _stop_events[-1].set()
        with stop_on_signal() as self._cancelled:
            await self._cancelled.wait()


async def _rotation(files: Sequence[Path], first: bytes) -> str:
    """Wait until the files differ from their ``first`` digest and have stopped changing. Return the reason for a restart."""
    latest = first
    housekeeping = Housekeeping(log, "a changed certificate or password cannot be noticed at present")
    while True:
        # At random times, because all services of a deployment may share the files.
        await asyncio.sleep(ROTATION_SECONDS * (0.5 + random.random()))  # noqa: S311 — jitter
        with housekeeping.attempt():
            before, latest = latest, await asyncio.to_thread(digest_files, files)
            # A certificate and its key are not replaced at the same moment.
            if latest == before != first:
                return "a certificate or password has changed"


def digest_files(files: Sequence[Path]) -> bytes:
    """Return a digest of the files' contents. Directories and missing files count as empty."""
    return hashlib.sha256(
        b"".join(hashlib.sha256(f.read_bytes() if f.is_file() else b"").digest() for f in files)
    ).digest()


def cached[T](function: Callable[[], Awaitable[T]], seconds: float) -> Callable[[], Awaitable[T]]:
    """Return ``function`` with its result cached for some seconds. Concurrent calls share one execution."""
    latest: tuple[float, asyncio.Future[T]] | None = None

    async def answer() -> T:
        nonlocal latest
        if latest is None or (latest[1].done() and time.monotonic() >= latest[0]):
            future = asyncio.ensure_future(function())
            latest = (float("inf"), future)
            future.add_done_callback(done)
        return await asyncio.shield(latest[1])

    def done(future: "asyncio.Future[T]") -> None:
        nonlocal latest
        failed = future.cancelled() or future.exception() is not None
        latest = None if failed else (time.monotonic() + seconds, future)

    return answer


def raise_open_file_limit(needed: int) -> None:
    """Raise this process's limit to ``needed`` or the allowed maximum; log a warning if that is less."""
    if (limit := _allow_open_files(needed)) < needed:
        log.warning(
            "only %d files may be open here, but max_connections needs %d: lower it, or raise `ulimit -n`",
            limit,
            needed,
        )


def _allow_open_files(needed: int) -> int:
    """Raise the soft limit towards a number. Return how much of it is allowed."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    limit = needed if hard == resource.RLIM_INFINITY else min(needed, hard)
    if soft != resource.RLIM_INFINITY and soft < limit:
        resource.setrlimit(resource.RLIMIT_NOFILE, (limit, hard))
    return limit
