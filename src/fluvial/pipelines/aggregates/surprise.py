"""How unusual a count is for its key."""

import math
from collections.abc import Mapping
from dataclasses import dataclass
from datetime import timedelta
from typing import Any, ClassVar

from fluvial.pipelines.aggregates.base import OrderedAggregate

# Large counts vary by this share of their level, for example with the time of day, besides their Poisson noise.
USUAL_VARIATION = 0.25


@dataclass(frozen=True)
class Surprise(OrderedAggregate):
    """By how many standard deviations a count exceeds the key's own baseline b: (count − b) / √(1 + b + (b / 4)²).

    It reads one count per ``period``, such as a column of hourly rows. The baseline is the exponentially weighted mean of all
    periods since the key's first count, in which those without a row are 0. A window with several counts has the greatest
    surprise.

    Attributes:
        period: the time between two counts.
        half_life: the age at which a period has half its weight in the baseline.
    """

    period: timedelta = timedelta(hours=1)
    half_life: timedelta = timedelta(hours=12)

    # `total` and `weight` are the weighted sums of the counts and of the periods through `last_time`.
    state: ClassVar[Mapping[str, type]] = {"greatest": float, "total": float, "weight": float, "last_time": int}

    def __post_init__(self) -> None:
        super().__post_init__()
        for name in ("period", "half_life"):
            duration = getattr(self, name)
            if not isinstance(duration, timedelta) or duration <= timedelta(0):
                self.refuse(f"{name} is {duration!r}, but must be a positive timedelta")

    def open(self, state: Any, start: int) -> None:
        state.greatest = -math.inf

    def add(self: Any, state: Any, time: int, value: float) -> None:
        decay_per_ms = -math.log(2.0) / self.half_life
        decay, baseline = math.exp(decay_per_ms * self.period), 0.0
        if state.weight > 0:
            # The periods since the last count had none.
            faded = math.exp(decay_per_ms * max(time - state.last_time - self.period, 0.0))
            state.total *= faded
            state.weight = state.weight * faded + (1 - faded) / (1 - decay)
            baseline = max(state.total / state.weight, 0.0)
        variation = USUAL_VARIATION * baseline
        state.greatest = max(state.greatest, (value - baseline) / math.sqrt(1 + baseline + variation * variation))
        state.total = state.total * decay + value
        state.weight = state.weight * decay + 1
        state.last_time = time

    def result(self, state: Any) -> Any:
        return state.greatest
