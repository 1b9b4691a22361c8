"""Keeps half of the processors free of scans while lookups arrive. Otherwise all scans run at once.

A "scan" here is a query that reads many rows. It keeps about one processor busy: in this process, in the sandbox process that
runs its SQL, or in Cassandra. When all are busy, a lookup waits for a processor in each process that it passes. A lower priority
for scans would be simpler, but beside a busy worker they would starve while they hold the GIL.
"""

import math
import os
import threading
import time
from collections import deque
from collections.abc import Callable

# For this long after a lookup, more are expected.
LOOKUP_SECONDS = 0.5
# A scan that keeps its turn for longer is probably waiting for a server, so the next one goes ahead.
MAX_TURN_SECONDS = 0.1


class ScanTurns:
    """Lets a number of threads scan at a time. Each passes its turn on before it reads a page. Thread-safe."""

    def __init__(self, concurrency: int) -> None:
        self._concurrency = concurrency
        self._last_lookup = -math.inf
        self._changed = threading.Condition()
        self._scanning: set[int] = set()
        self._waiting: deque[int] = deque()
        self._turn_starts: dict[int, float] = {}

    def note_lookup(self) -> None:
        """Let scans take turns for a while."""
        self._last_lookup = time.monotonic()

    def run[T](self, scan: Callable[[], T]) -> T:
        """Run a scan in this thread."""
        thread = threading.get_ident()
        self._scanning.add(thread)
        try:
            self.give_way()
            return scan()
        finally:
            self._scanning.remove(thread)
            with self._changed:
                self._end_turn(thread)

    def give_way(self) -> None:
        """Wait until the scans that are waiting have had a turn. In a thread without a scan, this does nothing."""
        thread = threading.get_ident()
        if thread not in self._scanning or time.monotonic() > self._last_lookup + LOOKUP_SECONDS:
            return
        with self._changed:
            self._end_turn(thread)
            self._waiting.append(thread)
            self._changed.wait_for(lambda: self._waiting[0] == thread)
            while (seconds := self._find_wait_seconds()) > 0:
                self._changed.wait(seconds)
            self._turn_starts[self._waiting.popleft()] = time.monotonic()
            self._changed.notify_all()

    def _end_turn(self, thread: int) -> None:
        if self._turn_starts.pop(thread, None) is not None:
            self._changed.notify_all()

    def _find_wait_seconds(self) -> float:
        starts = sorted(self._turn_starts.values())
        if len(starts) < self._concurrency:
            return 0
        return starts[-self._concurrency] + MAX_TURN_SECONDS - time.monotonic()


# The whole process shares the processors.
SCAN_TURNS = ScanTurns(max(1, (os.cpu_count() or 1) // 2))
