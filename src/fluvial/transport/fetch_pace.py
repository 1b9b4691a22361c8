"""How long a broker collects live records before it answers a fetch.

A batch costs milliseconds at every step, however few records it has. Ten fetches per second for each partition would take most of
a core. So while records keep arriving and the process is busy, fetches wait longer. Single records never do, nor does a backlog:
a broker answers at once when it has enough bytes.
"""

import time
from collections.abc import Callable

# Fetches wait longer while the process uses more than this share of a core.
BUSY_SHARE = 0.25
MEASURED_SECONDS = 1.0
# Records have stopped arriving if there were none for so many waits.
PAUSE_WAITS = 3


class FetchPace:
    """Chooses ``wait_ms`` between two limits. ``cpu_clock`` has the CPU seconds of the process."""

    def __init__(
        self,
        shortest_ms: int,
        longest_ms: int,
        clock: Callable[[], float] = time.monotonic,
        cpu_clock: Callable[[], float] = time.process_time,
    ) -> None:
        self.wait_ms = self._shortest_ms = shortest_ms
        self._longest_ms = longest_ms
        self._clock = clock
        self._cpu_clock = cpu_clock
        self._fetched_at = self._measured_from = clock()
        self._cpu_seconds = cpu_clock()

    def note_fetch(self, batches: int) -> None:
        """Adapt the wait after a round of fetches that has returned so many batches."""
        now = self._clock()
        if now - self._fetched_at > PAUSE_WAITS * self.wait_ms / 1000:
            self.wait_ms, self._measured_from, self._cpu_seconds = self._shortest_ms, now, self._cpu_clock()
        elif batches and now - self._measured_from >= MEASURED_SECONDS:
            cpu_seconds = self._cpu_clock()
            share = (cpu_seconds - self._cpu_seconds) / (now - self._measured_from)
            # The fixed costs are inversely proportional to the wait, so this converges to the shortest one that is enough.
            self.wait_ms = min(max(round(self.wait_ms * share / BUSY_SHARE), self._shortest_ms), self._longest_ms)
            self._measured_from, self._cpu_seconds = now, cpu_seconds
        if batches:
            self._fetched_at = now
