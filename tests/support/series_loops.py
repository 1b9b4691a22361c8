"""What `hold`, `increase` and `resample` mean, as loops over the readings of one key. They share no code with the SQL.

Readings are pairs of a time in UTC and a value, in the order of their times.
"""

from dataclasses import dataclass
from datetime import UTC, timedelta
from itertools import pairwise
from zoneinfo import ZoneInfo

MAX_GAP = timedelta(days=31)
HOUR = timedelta(hours=1)


@dataclass(frozen=True)
class Grid:
    """Windows of some hours, or else local days."""

    hours: int = 0
    zone: str = "UTC"

    def __str__(self):
        return f"INTERVAL {self.hours} HOUR" if self.hours else f"INTERVAL 1 DAY, zone := '{self.zone}'"

    def locate(self, time):
        if self.hours:
            start = time.replace(hour=time.hour - time.hour % self.hours, minute=0, second=0, microsecond=0)
            return start, start + self.hours * HOUR
        day = time.astimezone(ZoneInfo(self.zone)).replace(hour=0, minute=0, second=0, microsecond=0, fold=0)
        return day.astimezone(UTC), (day + timedelta(days=1)).astimezone(UTC)

    def cut(self, since, until):
        """Yield the start of each window that a span touches, and its seconds there."""
        while since < until:
            start, end = self.locate(since)
            yield start, (min(end, until) - since).total_seconds()
            since = end


def _pair(readings, max_gap):
    for (time, value), following in pairwise([*readings, None]):
        yield time, value, following if following and following[0] - time <= max_gap else None


def hold(readings, grid, now, max_gap=MAX_GAP):
    """Yield the start of a window, a value and its seconds."""
    for time, value, following in _pair(readings, max_gap):
        until = following[0] if following else min(time + max_gap, grid.locate(now)[0])
        yield from ((start, value, seconds) for start, seconds in grid.cut(time, until))


def resample(readings, grid, now, method, max_gap=MAX_GAP):
    """Yield the start of a window, and the value then."""
    for time, value, following in _pair(readings, max_gap):
        last = time if method == "linear" else now
        until = following[0] if following else min(time + max_gap, last + timedelta(microseconds=1))
        for start in (start for start, _ in grid.cut(time, until) if start >= time):
            slope = (following[1] - value) / (until - time).total_seconds() if following and method == "linear" else 0
            yield start, value + slope * (start - time).total_seconds()


def _is_false(previous, value, following):
    is_apart = value < previous / 2 or value - max(previous, following) > abs(following - previous)
    return is_apart and following >= 0.9 * previous


def increase(readings, grid, max_gap=None, max_rate=None):
    """Yield the start of a window, the part of a step in it, and its seconds."""
    gap = max_gap or MAX_GAP
    last = None
    recent = []
    for number, (time, value, following) in enumerate(_pair(readings, gap)):
        if number and following and _is_false(readings[number - 1][1], value, following[1]):
            continue
        (since, before), last = last or (time, None), (time, value)
        most = max_rate * (time - since) / HOUR if max_rate else float("inf")
        if before is None or value < before / 2 or before - value > most:
            rise = value if before is not None and value < before / 2 else None
            recent = []
        else:
            rise = max(0, value - max(one for at, one in recent if at >= number - 32))
        recent.append((number, value))
        if rise is not None and rise <= most and not (max_gap and time - since > max_gap):
            since = max(since, time - gap)
            for start, seconds in grid.cut(since, time):
                yield start, rise * seconds / (time - since).total_seconds(), seconds
