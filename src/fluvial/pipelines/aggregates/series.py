"""Aggregates of a key's readings in event-time order, which continue from the reading before the window."""

import math
from collections.abc import Mapping
from dataclasses import dataclass
from datetime import timedelta
from typing import Any, ClassVar

from fluvial.pipelines.aggregates.base import OrderedAggregate

HOUR_MS = 3_600_000
# Skipped readings are those of another meter when they have agreed for this long. A coarse meter's step is plausible sooner.
EXCHANGE_MS = HOUR_MS

# What `Increase` needs to recognise an exchange. Unused fields are 0, because repairs compare states.
EXCHANGE_STATE: Mapping[str, type] = {
    # For how long the baseline's value has been repeated.
    "unchanged_ms": int,
    # The run of skipped readings since the baseline, of which each continues the one before it.
    "has_skipped": int,
    "first_skipped": float,
    "first_skipped_time": int,
    "last_skipped": float,
    "last_skipped_time": int,
    # While an exchange can be taken back, `before_exchange` is positive: the old meter's last reading.
    "before_exchange": float,
    "before_exchange_time": int,
    "after_exchange": float,
}


@dataclass(frozen=True)
class Increase(OrderedAggregate):
    """The consumption of a cumulative meter. Each step belongs to the window of its later reading.

    Attributes:
        reset_below: a reading below this fraction of the previous one is a reset, and its step is the reading itself.
            A smaller fall is a negative step. 0: the meter is never reset.
        wraps_at: the meter continues at 0 when it reaches this value, so what looks like a reset is a wrap.
        max_rate: the greatest plausible change per hour. A reading with a faster step is skipped. A reset is taken back
            if the next different reading fits only the reading before it. Skipped readings that agree with each other
            for an hour are those of a new meter: their steps count, but the jump to them does not.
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
        **EXCHANGE_STATE,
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

    def has_long_memory(self) -> bool:
        return self.max_rate is not None or type(self) is not Increase  # a subclass may remember more

    def open(self, state: Any, start: int) -> None:
        state.total = 0.0
        if state.before_reset == 0:  # repairs compare states, which must not differ in what has no effect
            state.before_reset_time = 0
            state.reset_step = 0.0

    def add(self: Any, state: Any, time: int, value: float) -> None:
        if state.has_baseline:
            elapsed_ms = time - state.baseline_time
            step = value - state.baseline
            is_reset = _is_reset(self, state.baseline, value)
            is_wrap = is_reset and self.wraps_at < math.inf and not _is_too_fast(self, step + self.wraps_at, elapsed_ms)
            if is_reset:
                step = step + self.wraps_at if is_wrap else value
            is_too_fast = _is_too_fast(self, step, elapsed_ms)
            if is_too_fast and _returns_to(self, state.before_reset, state.before_reset_time, time, value):
                step = value - state.before_reset - state.reset_step
                is_reset = False
            elif (is_reset or is_too_fast) and _returns_to(
                self, state.before_exchange, state.before_exchange_time, time, value
            ):
                step = value - state.before_exchange - (state.baseline - state.after_exchange)
                is_reset = False
            elif state.has_skipped and not is_wrap and _is_exchanged(self, state, time, value):
                step = value - state.first_skipped
                is_reset = False
                state.before_exchange = state.baseline
                state.before_exchange_time = state.baseline_time
                state.after_exchange = state.first_skipped
            elif is_too_fast:
                _note_skipped(self, state, time, value)
                return
            if is_reset:
                state.before_reset = state.baseline
                state.before_reset_time = state.baseline_time
                state.reset_step = step
            elif value != state.baseline:
                state.before_reset = 0.0
            if self.max_rate < math.inf:
                state.unchanged_ms = state.unchanged_ms + elapsed_ms if value == state.baseline else 0
                _forget_skipped(state)
                if is_reset or not _is_too_fast(self, value - state.before_exchange, time - state.before_exchange_time):
                    _forget_exchange(state)
            state.total += step
        state.has_baseline = 1
        state.baseline = value
        state.baseline_time = time

    def result(self, state: Any) -> Any:
        return state.total


def _is_too_fast(increase: Any, step: float, elapsed_ms: int) -> Any:
    return increase.max_rate < math.inf and abs(step) * HOUR_MS > increase.max_rate * elapsed_ms


def _is_reset(increase: Any, previous: float, value: float) -> Any:
    return increase.reset_below > 0 and previous > 0 and value < increase.reset_below * previous


def _returns_to(increase: Any, former: float, former_time: int, time: int, value: float) -> Any:
    """Return whether a reading continues from before a reset or exchange, like that of a meter that reported zero once."""
    return (
        former > 0
        and value >= increase.reset_below * former
        and not _is_too_fast(increase, value - former, time - former_time)
    )


def _continues_skipped(increase: Any, state: Any, time: int, value: float) -> Any:
    return not (
        _is_reset(increase, state.last_skipped, value)
        or _is_too_fast(increase, value - state.last_skipped, time - state.last_skipped_time)
    )


def _is_exchanged(increase: Any, state: Any, time: int, value: float) -> Any:
    """Return whether a reading confirms that the skipped ones are of another meter."""
    if time - state.first_skipped_time < EXCHANGE_MS or not _continues_skipped(increase, state, time, value):
        return False
    # A meter whose reading was stuck catches up with all that was used meanwhile.
    stuck_ms = state.unchanged_ms if value > state.baseline > 0 else 0
    return _is_reset(increase, state.baseline, value) or _is_too_fast(
        increase, value - state.baseline, time - state.baseline_time + stuck_ms
    )


def _note_skipped(increase: Any, state: Any, time: int, value: float) -> None:
    if not (state.has_skipped and _continues_skipped(increase, state, time, value)):
        state.first_skipped = value
        state.first_skipped_time = time
    state.has_skipped = 1
    state.last_skipped = value
    state.last_skipped_time = time


def _forget_skipped(state: Any) -> None:
    state.has_skipped = 0
    state.first_skipped = state.last_skipped = 0.0
    state.first_skipped_time = state.last_skipped_time = 0


def _forget_exchange(state: Any) -> None:
    state.before_exchange = state.after_exchange = 0.0
    state.before_exchange_time = 0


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

    def has_long_memory(self) -> bool:
        return type(self) is not TimeWeightedMean  # a subclass may remember more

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
