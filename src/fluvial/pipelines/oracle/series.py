"""The oracle's aggregates over a key's readings in event-time order (R61 and R62)."""

import math
from bisect import bisect_left
from collections.abc import Mapping
from dataclasses import dataclass, replace
from itertools import pairwise
from typing import Any, NamedTuple

from fluvial.pipelines.aggregates import OrderedAggregate
from fluvial.pipelines.oracle.methods import State, built_in_name, call, result_of

_HOUR_MS = 3_600_000

Event = Mapping[str, Any]
# (offset, event time, event) of an aggregated event.
HeldEvent = tuple[int, int, Event]


class Reading(NamedTuple):
    """One value of a key."""

    time: int
    offset: int
    value: float


@dataclass(frozen=True, slots=True)
class _Prefix:
    """What the first readings of a key leave for the later ones, and their greatest offset."""

    readings: int = 0
    offset: int = -1
    baseline: Any = None


class Series:
    """All readings of one key, by the name of their aggregate."""

    def __init__(self) -> None:
        self._readings: dict[str, list[Reading]] = {}
        # Only saves time: otherwise each row would begin with the key's first reading.
        self._prefixes: dict[str, _Prefix] = {}

    def add(self, name: str, time: int, offset: int, value: float) -> None:
        """Add a reading, unless it is there: an event of several hopping windows is one reading."""
        readings = self._readings.setdefault(name, [])
        at = bisect_left(readings, (time, offset))
        if at < len(readings) and readings[at].offset == offset:
            return
        readings.insert(at, Reading(time, offset, value))
        if at < self._prefixes.get(name, _Prefix()).readings:
            del self._prefixes[name]

    def begins_before(self, name: str, time: int) -> bool:
        """Return whether an aggregate has a reading before an instant."""
        return name in self._readings and self._readings[name][0].time < time

    def result(self, name: str, declared: OrderedAggregate, window: tuple[int, int], offset: int) -> Any:
        """Return the value of a window (start, end) from the readings up to an offset."""
        readings, (start, end) = self._readings.get(name, []), window
        first, last = bisect_left(readings, (start,)), bisect_left(readings, (end,))
        carry, finish = _RULES.get(built_in_name(declared), (_carry_state, _finish_state))
        prefix = self._prefixes.get(name, _Prefix())
        if prefix.readings > first or prefix.offset > offset:
            prefix = _Prefix()
        baseline, earlier = prefix.baseline, readings[prefix.readings : first]
        for reading in earlier:
            baseline = carry(declared, baseline, reading) if reading.offset <= offset else baseline
        newest = max([prefix.offset, *(reading.offset for reading in earlier)])
        if newest <= offset:
            self._prefixes[name] = _Prefix(first, newest, baseline)
        return finish(declared, baseline, [r for r in readings[first:last] if r.offset <= offset], start, end)


@dataclass(frozen=True, slots=True)
class _Meter:
    """What a meter's readings leave for the next one.

    Attributes:
        previous: the last accepted reading.
        before_reset, reset_step: if the last change was a reset, the reading before it and its step.
        unchanged_ms: for how long the value of ``previous`` was repeated.
        skipped: the first and the last of the skipped readings since, as far back as they continue each other.
        exchange: while it can be taken back, the last reading of the old meter and the first of the new one.
    """

    previous: Reading
    before_reset: Reading | None = None
    reset_step: float = 0.0
    unchanged_ms: int = 0
    skipped: tuple[Reading, Reading] | None = None
    exchange: tuple[Reading, Reading] | None = None


def _step(increase: Any, meter: _Meter | None, reading: Reading) -> tuple[_Meter, float]:
    if meter is None:
        return _Meter(reading), 0.0

    def is_plausible(step: float, since: int) -> bool:
        return increase.max_rate is None or not abs(step) * _HOUR_MS > increase.max_rate * (reading.time - since)

    def is_near(other: Reading) -> bool:
        return is_plausible(reading.value - other.value, other.time)

    def is_reset_of(other: Reading) -> bool:
        return bool(increase.reset_below and other.value > 0 and reading.value < increase.reset_below * other.value)

    def returns_to(other: Reading) -> bool:
        return other.value > 0 and reading.value >= increase.reset_below * other.value and is_near(other)

    def accept(exchange: tuple[Reading, Reading] | None) -> _Meter:
        exchange = None if exchange is None or is_near(exchange[0]) else exchange
        if change:
            return _Meter(reading, exchange=exchange)
        unchanged_ms = meter.unchanged_ms + reading.time - previous.time
        return replace(meter, previous=reading, unchanged_ms=unchanged_ms, skipped=None, exchange=exchange)

    previous = meter.previous
    change = reading.value - previous.value
    is_reset = is_reset_of(previous)
    is_wrap = is_reset and increase.wraps_at and is_plausible(change + increase.wraps_at, previous.time)
    step = change + increase.wraps_at if is_wrap else reading.value if is_reset else change
    fits = is_plausible(step, previous.time)
    if not fits and meter.before_reset and returns_to(meter.before_reset):
        return accept(None), reading.value - meter.before_reset.value - meter.reset_step
    if (is_reset or not fits) and meter.exchange and returns_to(meter.exchange[0]):
        old, new = meter.exchange
        return accept(None), reading.value - old.value - (previous.value - new.value)
    first = reading
    if meter.skipped and is_near(meter.skipped[1]) and not is_reset_of(meter.skipped[1]):
        first = meter.skipped[0]
    changed_at = previous.time - (meter.unchanged_ms if change > 0 and previous.value > 0 else 0)
    if reading.time - first.time >= _HOUR_MS and not is_wrap and (is_reset or not is_plausible(change, changed_at)):
        return accept((previous, first)), reading.value - first.value
    if not fits:
        return replace(meter, skipped=(first, reading)), 0.0
    return _Meter(reading, previous, step) if is_reset else accept(meter.exchange), step


def _increase(increase: Any, meter: _Meter | None, readings: list[Reading], start: int, end: int) -> float | None:
    total = 0.0
    for reading in readings:
        meter, step = _step(increase, meter, reading)
        total += step
    return total if readings else None


def _weighted_mean(mean: Any, previous: Reading | None, readings: list[Reading], start: int, end: int) -> float | None:
    area, covered = 0.0, 0.0
    for reading, following in pairwise([*([previous] if previous else []), *readings, Reading(end, 0, 0.0)]):
        duration = min(following.time, reading.time + (mean.hold or math.inf)) - max(reading.time, start)
        if duration > 0:
            area += reading.value * duration
            covered += duration
    return area / covered if covered else None


def _carry_state(declared: OrderedAggregate, values: Any, reading: Reading) -> Any:
    state = State(declared, values)
    state.count += 1
    call(declared, "add", state, reading.time, reading.value)
    return state.values()


def _finish_state(declared: OrderedAggregate, values: Any, readings: list[Reading], start: int, end: int) -> Any:
    state = State(declared, values)
    state.count = 0
    call(declared, "open", state, start)
    for reading in readings:
        state.count += 1
        call(declared, "add", state, reading.time, reading.value)
    call(declared, "close", state, end)
    return result_of(declared, state)


# How a reading before the window changes the baseline, and the result of a window from its baseline and readings.
_RULES: Mapping[str, tuple[Any, Any]] = {
    "Increase": (lambda increase, meter, reading: _step(increase, meter, reading)[0], _increase),
    "TimeWeightedMean": (lambda mean, previous, reading: reading, _weighted_mean),
}
