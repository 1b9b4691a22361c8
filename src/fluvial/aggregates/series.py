"""Aggregates of a key's readings in event-time order, which continue from the reading before the window."""

import math
from collections.abc import Mapping
from dataclasses import dataclass
from datetime import timedelta
from typing import Any, ClassVar

from fluvial.aggregates.base import OrderedAggregate

HOUR_MS = 3_600_000


@dataclass(frozen=True)
class Increase(OrderedAggregate):
    """The consumption of a cumulative meter. Each step belongs to the window of its later reading.

    Attributes:
        reset_below: a reading below this fraction of the previous one is a reset, and its step is the reading itself.
            A smaller fall is a negative step. 0: the meter is never reset.
        wraps_at: the meter continues at 0 when it reaches this value, so what looks like a reset is a wrap.
        max_rate: the greatest plausible change per hour. A reading with a faster step is skipped. A reset is taken back
            if the next different reading fits only the reading before it.
    """

    reset_below: float = 0.9
    wraps_at: float | None = None
    max_rate: float | None = None

    # While the last change was a reset, `before_reset` is positive: the reading before it.
    state: ClassVar[Mapping[str, type]] = {
        "total": float,
        "has_baseline": int,
        "baseline": float,
        "baseline_time": int,
        "before_reset": float,
        "before_reset_time": int,
        "reset_step": float,
    }

    def __post_init__(self) -> None:
        super().__post_init__()
        if not isinstance(self.reset_below, int | float) or not 0 <= self.reset_below <= 1:
            self.refuse(f"reset_below is {self.reset_below!r}, but must be a fraction from 0 to 1")
        for name in ("wraps_at", "max_rate"):
            limit = getattr(self, name)
            if limit is not None and not (isinstance(limit, int | float) and limit > 0):
                self.refuse(f"{name} is {limit!r}, but must be a positive number or None")
        if self.wraps_at is not None and self.reset_below == 0:
            self.refuse("with reset_below=0, no fall is a wrap", hint="remove reset_below or wraps_at")

    def open(self, state: Any, start: int) -> None:
        state.total = 0.0
        if state.before_reset == 0:  # repairs compare states, which must not differ in what has no effect
            state.before_reset_time = 0
            state.reset_step = 0.0

    def add(self: Any, state: Any, time: int, value: float) -> None:
        if state.has_baseline:
            elapsed_ms, step = time - state.baseline_time, value - state.baseline
            is_reset = self.reset_below > 0 and state.baseline > 0 and value < self.reset_below * state.baseline
            if is_reset:
                is_wrap = self.wraps_at < math.inf and not _is_too_fast(self, step + self.wraps_at, elapsed_ms)
                step = step + self.wraps_at if is_wrap else value
            if _is_too_fast(self, step, elapsed_ms):
                if not _has_recovered(self, state, time, value):
                    return
                step, is_reset = value - state.before_reset - state.reset_step, False
            if is_reset:
                state.before_reset = state.baseline
                state.before_reset_time = state.baseline_time
                state.reset_step = step
            elif value != state.baseline:
                state.before_reset = 0.0
            state.total += step
        state.has_baseline = 1
        state.baseline = value
        state.baseline_time = time

    def result(self, state: Any) -> Any:
        return state.total


def _is_too_fast(increase: Any, step: float, elapsed_ms: int) -> Any:
    return increase.max_rate < math.inf and abs(step) * HOUR_MS > increase.max_rate * elapsed_ms


def _has_recovered(increase: Any, state: Any, time: int, value: float) -> Any:
    """Return whether a reading continues from before the last reset, like that of a meter that reported zero once."""
    return (
        state.before_reset > 0
        and value >= increase.reset_below * state.before_reset
        and not _is_too_fast(increase, value - state.before_reset, time - state.before_reset_time)
    )


@dataclass(frozen=True)
class TimeWeightedMean(OrderedAggregate):
    """The mean of a value that holds until the next reading, over the time of the window that readings cover.

    Attributes:
        hold: how long a reading holds at most, a ``timedelta`` or milliseconds; None: without limit.
    """

    hold: timedelta | int | None = None

    state: ClassVar[Mapping[str, type]] = {
        "area": float,
        "covered_ms": float,
        "window_start": int,
        "has_reading": int,
        "reading": float,
        "reading_time": int,
    }
    is_null_if_empty = False

    def __post_init__(self) -> None:
        super().__post_init__()
        if not isinstance(self.hold, timedelta | int | None) or self.parameters()["hold"] < 1:
            self.refuse(f"hold is {self.hold!r}, but must be a duration of at least 1 ms, or None")
        if isinstance(self.hold, timedelta):
            object.__setattr__(self, "hold", self.hold // timedelta(milliseconds=1))

    def open(self, state: Any, start: int) -> None:
        state.area = 0.0
        state.covered_ms = 0.0
        state.window_start = start

    def add(self, state: Any, time: int, value: float) -> None:
        _hold_until(self, state, time)
        state.has_reading = 1
        state.reading = value
        state.reading_time = time

    def close(self, state: Any, end: int) -> None:
        _hold_until(self, state, end)

    def result(self, state: Any) -> Any:
        if state.covered_ms == 0:
            return None
        return state.area / state.covered_ms


def _hold_until(mean: Any, state: Any, time: int) -> None:
    duration_ms = min(time, state.reading_time + mean.hold) - max(state.reading_time, state.window_start)
    if state.has_reading and duration_ms > 0:
        state.area += state.reading * duration_ms
        state.covered_ms += duration_ms
