"""Counts, sums, extremes and moments. All of these of one field share a state of one cache line."""

import math
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, ClassVar

from fluvial.pipelines.aggregates.base import Aggregate, FieldPresence


@dataclass(frozen=True)
class Count(Aggregate):
    """The number of events, or of those in which ``field`` is not null."""

    field: str | None = None  # type: ignore[assignment]

    inputs: ClassVar[Mapping[str, type]] = {"field": FieldPresence}
    result_type = int
    is_null_if_empty = False
    is_nullable = False

    def add(self, state: Any, time: int) -> None:
        """Do nothing: every state has a count."""

    def result(self, state: Any) -> Any:
        return state.count


class _Statistics(Aggregate):
    # The shifted sums are of the differences to the first value, the origin, which keeps the variance exact.
    state: ClassVar[Mapping[str, type]] = dict.fromkeys(
        ("sum", "min", "max", "origin", "shifted_sum", "shifted_squares"), float
    )

    def add(self, state: Any, time: int, value: float) -> None:
        if state.count == 1:
            state.min = state.max = state.origin = value
        if value < state.min:
            state.min = value
        if value > state.max:
            state.max = value
        state.sum += value
        shifted = value - state.origin
        state.shifted_sum += shifted
        state.shifted_squares += shifted * shifted


class Sum(_Statistics):
    """The sum of a field."""

    def result(self, state: Any) -> Any:
        return state.sum


class Min(_Statistics):
    """The least value of a field."""

    def result(self, state: Any) -> Any:
        return state.min


class Max(_Statistics):
    """The greatest value of a field."""

    def result(self, state: Any) -> Any:
        return state.max


class _Moments(_Statistics):
    """Statistics whose rollup does not follow from the results of smaller windows."""

    def merge(self, state: Any, other: Any) -> None:
        if state.count == other.count:
            state.origin = other.origin
        state.sum += other.sum
        shift = other.origin - state.origin
        state.shifted_sum += other.shifted_sum + other.count * shift
        state.shifted_squares += other.shifted_squares + shift * (2.0 * other.shifted_sum + other.count * shift)


class Mean(_Moments):
    """The arithmetic mean of a field."""

    def result(self, state: Any) -> Any:
        return state.sum / state.count


class StdDev(_Moments):
    """The standard deviation of a field, of the population."""

    def result(self, state: Any) -> Any:
        variance = (state.shifted_squares - state.shifted_sum * state.shifted_sum / state.count) / state.count
        return math.sqrt(0.0 if variance < 0.0 else variance)
