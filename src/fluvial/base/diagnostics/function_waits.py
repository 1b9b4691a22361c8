"""Estimates how long the Python functions of users sleep or wait, for example for a server.

Waiting takes no CPU time, but holds back the other views of a worker too. The estimate is the duration of the calls, minus their
CPU time, an allowance for waiting for the GIL, and the time in which the thread has waited for a core.
"""

import threading
import time
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from pathlib import Path

# No clock measures the wait for the GIL. A function that computes is assumed to take turns with this many other threads.
COMPETING_THREADS = 3
# Shorter waits decide nothing, and are not worth reading a file.
MIN_WAIT_SECONDS = 0.05
_SCHEDULER_STATISTICS = Path("/proc/thread-self/schedstat")
_thread = threading.local()


def read_run_queue_seconds() -> float:
    """Return how long the calling thread has waited for a core. Only Linux tells that; elsewhere it is 0."""
    try:
        return int(_SCHEDULER_STATISTICS.read_bytes().split()[1]) / 1e9
    except OSError:
        return 0.0


class FunctionWaits:
    """The time that one thread waits in user functions. ``seconds`` covers the calls that have returned."""

    def __init__(self) -> None:
        self.seconds = 0.0
        self._off_core_seconds = 0.0
        self._earlier_queue_seconds: float | None = None

    @contextmanager
    def measuring(self) -> Iterator[None]:
        """Measure a call."""
        if self._earlier_queue_seconds is None:
            self._earlier_queue_seconds = read_run_queue_seconds()
        started_at = time.monotonic()
        earlier_cpu_seconds = time.thread_time()
        try:
            yield
        finally:
            computing_seconds = (1 + COMPETING_THREADS) * (time.thread_time() - earlier_cpu_seconds)
            self._off_core_seconds += max(time.monotonic() - started_at - computing_seconds, 0.0)
            if self._off_core_seconds > MIN_WAIT_SECONDS:
                queue_seconds = read_run_queue_seconds() - self._earlier_queue_seconds
                self.seconds = max(self._off_core_seconds - queue_seconds, self.seconds)


def count_waits_in(waits: FunctionWaits | None) -> None:
    """Add the waits of the calling thread to ``waits`` from now on. None stops the measuring."""
    _thread.waits = waits


def calling_function() -> AbstractContextManager[None]:
    """Return a context manager that counts the waits of its block. Put it around the call of a user's function."""
    waits: FunctionWaits | None = getattr(_thread, "waits", None)
    return nullcontext() if waits is None else waits.measuring()
