"""Tells whether a process has CPU time to spare for work that only lowers latency."""

from collections.abc import Callable

# There is time to spare while the process uses less than this share of a core.
SPARE_SHARE = 0.45
# A burst counts for no longer than this after its end.
MEMORY_SECONDS = 1.0


class CpuBudget:
    """A leaky bucket: the CPU seconds of the process (``cpu_clock``) fill it, and it drains by `SPARE_SHARE` per second."""

    def __init__(self, clock: Callable[[], float], cpu_clock: Callable[[], float]) -> None:
        self._clock = clock
        self._cpu_clock = cpu_clock
        self._balance = self._read_balance()
        self._debt = 0.0

    def has_spare_time(self) -> bool:
        """Return whether the process has made up for all the time that it has recently used beyond its share."""
        balance = self._read_balance()
        self._debt = min(max(self._debt + self._balance - balance, 0.0), SPARE_SHARE * MEMORY_SECONDS)
        self._balance = balance
        return self._debt == 0

    def _read_balance(self) -> float:
        return SPARE_SHARE * self._clock() - self._cpu_clock()
