"""Estimates a lower bound of the brokers' time, from which a worker chooses the time of the next epoch.

An epoch has the records that the brokers had received by its time. So that time must have passed when its barrier is written.
"""

import math
from collections.abc import Callable

# A worker's clock may be this far ahead of those of the brokers.
CLOCK_SKEW_SECONDS = 1.0
# The timestamp of a record is advanced by at most so much. The clock of its broker may be corrected meanwhile.
MAX_ELAPSED_SECONDS = 1.0


class BrokerClock:
    """Follows the timestamps of live records, so that an epoch can include those that wait in the worker or in a router.

    ``clock`` is monotonic, and ``wall_clock`` returns epoch seconds.
    """

    def __init__(self, clock: Callable[[], float], wall_clock: Callable[[], float]) -> None:
        self._clock = clock
        self._wall_clock = wall_clock
        self._timestamp_ms = 0
        self._fetched_at = -math.inf

    def note_record(self, timestamp_ms: int) -> None:
        """Take the broker time of a record that has just been fetched."""
        timestamp_ms = min(timestamp_ms, int(1000 * self._wall_clock()))
        if timestamp_ms >= self._advance_timestamp():
            self._timestamp_ms = timestamp_ms
            self._fetched_at = self._clock()

    def read_ms(self) -> int:
        """Return a time that the brokers' clocks have passed."""
        wall_seconds = self._wall_clock()
        by_records_ms = min(self._advance_timestamp(), int(1000 * wall_seconds))
        return max(by_records_ms, int(1000 * (wall_seconds - CLOCK_SKEW_SECONDS)))

    def _advance_timestamp(self) -> int:
        return self._timestamp_ms + int(1000 * min(self._clock() - self._fetched_at, MAX_ELAPSED_SECONDS))
