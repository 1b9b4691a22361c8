"""Chooses the wait of each fetch (Kafka's ``fetch.max.wait.ms``): how long a broker collects records before it answers.

A batch costs milliseconds at every step, however few records it has. Ten fetches per second for each partition would take most of
a core. So while records keep arriving, the wait is proportional to the CPU usage of the process, and reaches its limit at
`BUSY_SHARE`. Single records and marks have the shortest wait: a longer one would not make their batches fewer.

In a backlog, fetches hardly wait at all. A consumer has one fetch at a time at each broker, and leaves out the partitions whose
buffers are full. A long wait would delay these partitions when they have room again. But the longer their buffers have been full,
the less that matters.

Empty fetches would be most of the work of an idle process. It waits longer, and asks the broker to answer at the first record.
"""

import math
import time
from collections.abc import Callable, Collection, Hashable

# The share of a core at which the wait is longest. A process that shares busy cores with the servers gets little more, and short
# waits would add to their load.
BUSY_SHARE = 0.25
MEASURED_SECONDS = 1.0
# A partition has continuous input if its next batch follows within this many waits, plus the time for a request.
CONTINUOUS_WAITS, REQUEST_SECONDS = 1.5, 0.1
# If no partition has had continuous input for this many waits, the wait returns to the shortest.
PAUSE_WAITS = 3
# The wait after a batch that has left records unread, and for how long it applies.
BACKLOG_WAIT_MS, BACKLOG_SECONDS = 20, 0.5
# While fetched batches wait for the app, the wait is this many times the age of the newest one, up to a limit.
BACKPRESSURE_FACTOR = 3
MAX_BACKPRESSURE_WAIT_MS = 250
# The wait after some time without records. It delays other requests to that broker, such as those of a rebalance.
IDLE_WAIT_MS, IDLE_AFTER_SECONDS = 500, 1.0
# Even an empty fetch costs time for each of its partitions. So the wait grows with their number, up to `IDLE_WAIT_MS`.
WAIT_MS_PER_PARTITION = 1


class FetchPace:
    """Chooses ``wait_ms`` between two limits. ``cpu_clock`` has the CPU seconds of the process."""

    def __init__(
        self,
        shortest_ms: int,
        longest_ms: int,
        clock: Callable[[], float] = time.monotonic,
        cpu_clock: Callable[[], float] = time.process_time,
        idle_after_seconds: float = IDLE_AFTER_SECONDS,
    ) -> None:
        self._idle_after_seconds = idle_after_seconds
        self._live_ms = self._shortest_ms = shortest_ms
        self._longest_ms = longest_ms
        self._clock = clock
        self._cpu_clock = cpu_clock
        self._continuous_at = self._measured_from = clock()
        self._last_batch_at = clock()
        self._fetched_at: dict[Hashable, float] = {}
        self._cpu_seconds = cpu_clock()
        self._backlog_until = -math.inf
        self.assigned_partitions = 0

    @property
    def wait_ms(self) -> int:
        """The wait of a fetch of all partitions."""
        if self._clock() < self._backlog_until:
            return min(BACKLOG_WAIT_MS, self._live_ms)
        return max(self._live_ms, min(WAIT_MS_PER_PARTITION * self.assigned_partitions, IDLE_WAIT_MS))

    def choose_wait_ms(self, buffered_since: Collection[float]) -> int:
        """Return the wait of the next fetch, given when the batches arrived that the app has not taken yet."""
        wait_ms = self.wait_ms
        if not buffered_since or wait_ms > BACKLOG_WAIT_MS:
            return wait_ms
        age_ms = 1000 * (self._clock() - max(buffered_since))
        return min(max(wait_ms, round(BACKPRESSURE_FACTOR * age_ms)), MAX_BACKPRESSURE_WAIT_MS)

    @property
    def is_idle(self) -> bool:
        """Whether no partition has had records for a while."""
        return self._clock() - self._last_batch_at >= self._idle_after_seconds

    def note_fetch(self, partitions: Collection[Hashable], unread_offsets: int = 0) -> None:
        """Adapt the wait after a round of fetches that has returned batches of some partitions, and left offsets after them."""
        now = self._clock()
        recently = now - CONTINUOUS_WAITS * self._live_ms / 1000 - REQUEST_SECONDS
        is_continuous = any(self._fetched_at.get(partition, -math.inf) >= recently for partition in partitions)
        self._fetched_at |= dict.fromkeys(partitions, now)
        if partitions:
            self._last_batch_at = now
        if unread_offsets:
            self._backlog_until = now + BACKLOG_SECONDS
        if now - self._continuous_at > PAUSE_WAITS * self._live_ms / 1000:
            self._live_ms, self._measured_from, self._cpu_seconds = self._shortest_ms, now, self._cpu_clock()
        elif is_continuous and now - self._measured_from >= MEASURED_SECONDS:
            cpu_seconds = self._cpu_clock()
            share = (cpu_seconds - self._cpu_seconds) / (now - self._measured_from)
            # Only half of the way: a longer wait lowers the share, so whole steps would oscillate.
            wait_ms = round((self._live_ms + share / BUSY_SHARE * self._longest_ms) / 2)
            self._live_ms = min(max(wait_ms, self._shortest_ms), self._longest_ms)
            self._measured_from, self._cpu_seconds = now, cpu_seconds
        if is_continuous:
            self._continuous_at = now
