"""Run the methods of an aggregate as plain Python, for classes of which the oracle has no implementation."""

from collections.abc import Iterable, Mapping
from types import SimpleNamespace
from typing import Any

import numpy as np

from fluvial.pipelines.aggregates import Aggregate
from fluvial.pipelines.aggregates.base import SketchAggregate

_EMPTY: Mapping[type, Any] = {str: ""}


class State:
    """The fields of a state. As in compiled code, they have their declared types, and a division by zero is no error."""

    def __init__(self, declared: Aggregate, values: Mapping[str, Any] | None = None) -> None:
        vars(self)["_types"] = {"count": int, **declared.state}
        first = {name: _EMPTY.get(self._types[name], value) for name, value in declared.first_state().items()}
        for name, value in (values or first).items():
            setattr(self, name, value)

    def __setattr__(self, name: str, value: Any) -> None:
        kind = self._types[name]
        vars(self)[name] = np.float64(value) if kind is float else np.int64(value) if kind is int else value

    def __getattr__(self, name: str) -> Any:
        raise AttributeError(f"the state has no field {name}")

    def values(self) -> dict[str, Any]:
        """Return a copy of the fields."""
        return {name: vars(self)[name] for name in self._types}


def built_in_name(declared: Aggregate) -> str:
    """Return the name of a built-in class; "" for that of a user."""
    return type(declared).__name__ if declared.is_built_in else ""


def call(declared: Aggregate, method: str, *arguments: Any) -> Any:
    """Call a method with the ``self`` that it has in compiled code."""
    numbers = [np.float64(argument) if isinstance(argument, float) else argument for argument in arguments]
    with np.errstate(all="ignore"):
        return getattr(type(declared), method)(SimpleNamespace(**declared.parameters()), *numbers)


def result_of(declared: Aggregate, state: State, *entries: Any) -> Any:
    """Return the column's value of a state."""
    value = None if state.count == 0 and declared.is_null_if_empty else call(declared, "result", state, *entries)
    is_undefined = declared.result_type is float and value is not None and not np.isfinite(value)
    if value is None or (is_undefined and not declared.is_built_in):
        return None if declared.is_nullable else declared.result_type()
    return declared.result_type(value) if declared.result_type in (float, int, bool) else value


def run_methods(declared: Aggregate, additions: Iterable[tuple[int, tuple[Any, ...]]]) -> Any:
    """Return the result after additions (count, arguments): those of ``add``, or the fields of a state to merge."""
    state, entries = State(declared), dict[int, Any]()
    is_sketch = isinstance(declared, SketchAggregate)
    for count, arguments in additions:
        state.count += count
        if declared.merges_states:
            call(declared, "merge", state, State(declared, arguments[0]))
        elif is_sketch:
            call(declared, "add", state, entries, arguments[0], call(declared, "locate", arguments[1]))
        else:
            call(declared, "add", state, *arguments)
    return result_of(declared, state, *([[entries[key] for key in sorted(entries)]] if is_sketch else []))
