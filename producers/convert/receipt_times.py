"""The time of receipt, for events whose device has no clock."""

from threading import Lock

import numpy as np

from fluvial.base.formats.columnar.records import Longs

# If the last time is further ahead, the clock has been set back.
_MAX_LEAD_US = 1_000_000


class ReceiptTimes:
    """Gives each event of a table another microsecond. So they keep their order, and an identity with the time keeps all.

    Thread-safe.
    """

    def __init__(self) -> None:
        self._lock = Lock()
        self._next_us = 0

    def take(self, received_ms: int, count: int = 1) -> int:
        """Return the first of some consecutive epoch microseconds."""
        received_us = 1_000 * received_ms
        with self._lock:
            first_us = self._next_us if 0 < self._next_us - received_us < _MAX_LEAD_US else received_us
            self._next_us = first_us + count
        return first_us

    def fill(self, times: Longs, received_ms: int) -> Longs:
        """Return a column of microseconds without nulls."""
        rows = (~times.valid).nonzero()[0]
        values = times.values.copy()
        values[rows] = self.take(received_ms, len(rows)) + np.arange(len(rows))
        return Longs(values, np.ones(len(values), np.bool_))
