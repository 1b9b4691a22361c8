"""Aggregates that select one event of a window and return its field, a number or a text."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, ClassVar

from fluvial.pipelines.aggregates.base import Aggregate, FieldValue


class _Ends(Aggregate):
    inputs: ClassVar[Mapping[str, type]] = {"field": FieldValue}
    state: ClassVar[Mapping[str, type]] = {"first": FieldValue, "first_time": int, "last": FieldValue, "last_time": int}
    result_type = FieldValue

    def add(self, state: Any, time: int, value: Any) -> None:
        if state.count == 1 or time < state.first_time:
            state.first = value
            state.first_time = time
        if state.count == 1 or time >= state.last_time:
            state.last = value
            state.last_time = time


class First(_Ends):
    """The field of the event with the least event time, then offset."""

    def result(self, state: Any) -> Any:
        return state.first


class Last(_Ends):
    """The field of the event with the greatest event time, then offset."""

    def result(self, state: Any) -> Any:
        return state.last


@dataclass(frozen=True)
class _Extreme(Aggregate):
    by: str

    inputs: ClassVar[Mapping[str, type]] = {"field": FieldValue, "by": float}
    state: ClassVar[Mapping[str, type]] = {"value": FieldValue, "rank": float, "time": int}
    result_type = FieldValue

    def result(self, state: Any) -> Any:
        return state.value


def _keep_greatest(state: Any, time: int, value: Any, rank: float) -> None:
    if state.count == 1 or rank > state.rank or (rank == state.rank and time < state.time):
        state.value = value
        state.rank = rank
        state.time = time


class MaxBy(_Extreme):
    """The field of the event with the greatest ``by``; of equal ones the first by event time, then offset."""

    def add(self, state: Any, time: int, value: Any, by: float) -> None:
        _keep_greatest(state, time, value, by)


class MinBy(_Extreme):
    """The field of the event with the least ``by``; of equal ones the first by event time, then offset."""

    def add(self, state: Any, time: int, value: Any, by: float) -> None:
        _keep_greatest(state, time, value, -by)
