"""The aggregates of a pipeline by column name, and those that the short form ``aggregates=("count", "mean")`` stands for."""

import math
from collections.abc import Callable, ItemsView, Iterator, Mapping, ValuesView
from dataclasses import replace
from functools import cache
from typing import Any, ClassVar

from fluvial.pipelines.aggregates.base import Aggregate, OrderedAggregate
from fluvial.pipelines.aggregates.distinct import Distinct
from fluvial.pipelines.aggregates.quantiles import Quantile
from fluvial.pipelines.aggregates.selection import First, Last
from fluvial.pipelines.aggregates.statistics import Count, Max, Mean, Min, StdDev, Sum
from fluvial.pipelines.aggregates.top import Top


class NamedAggregates(Mapping[str, Aggregate]):
    """An immutable mapping of column names to aggregates, in the order of the columns."""

    def __init__(self, aggregates: Mapping[str, Aggregate]) -> None:
        self._aggregates = dict(aggregates)

    def __getitem__(self, name: str) -> Aggregate:
        return self._aggregates[name]

    def __iter__(self) -> Iterator[str]:
        return iter(self._aggregates)

    def __len__(self) -> int:
        return len(self._aggregates)

    def items(self) -> ItemsView[str, Aggregate]:
        """Like the inherited method, but without a call of `__getitem__` for each."""
        return self._aggregates.items()

    def values(self) -> ValuesView[Aggregate]:
        """See `items`."""
        return self._aggregates.values()

    def __hash__(self) -> int:
        return hash(frozenset(self._aggregates))

    def __repr__(self) -> str:
        return repr(self._aggregates)

    def parts(self) -> list[Aggregate]:
        """Return all aggregates, including those that others contain."""
        return [part for aggregate in self.values() for part in aggregate.parts()]

    def filters(self) -> dict[str, Callable[[Any], Any]]:
        """Return each ``where`` function by the name of the boolean field that events get for its results."""
        return {
            f"{name}__where{number or ''}": part.where
            for name, aggregate in self.items()
            for number, part in enumerate(aggregate.parts())
            if part.where is not None
        }

    def filter_of_function(self) -> dict[Callable[[Any], Any], str]:
        """Return a field of `filters` for each function."""
        return {function: name for name, function in self.filters().items()}

    def fields(self) -> list[str]:
        """Return the fields of events that they read, including those of `filters`."""
        names = [name for part in self.parts() for name, _ in part.input_fields()]
        return list(dict.fromkeys([*names, *map(state_column, self.merged_columns()), *self.filters()]))

    def merged_columns(self) -> list[str]:
        """Return the columns of an upstream pipeline whose states they merge."""
        return list(dict.fromkeys(part.field for part in self.parts() if part.merges_states))

    def ordered(self) -> list[str]:
        """Return the names of those that depend on a key's events before the window."""
        return [name for name, aggregate in self.items() if isinstance(aggregate, OrderedAggregate)]

    def agrees_with_short_form(self) -> bool:
        """Return whether the columns to which readers limit ``p50``, ``p95`` and ``p99`` describe the same values."""
        quantiles = [self[name] for name in _QUANTILES if name in self]
        if not quantiles:
            return True
        field = quantiles[0].field
        expected = {name: (kind(field),) for name, kind in _OF_VALUE.items() if name != "stddev"}
        alternatives = {"count": (Count(), Count(field)), "first": (First(field),), "last": (Last(field),)}
        return all(
            isinstance(quantile, Quantile) and quantile == Quantile(field, quantile.q) for quantile in quantiles
        ) and all(
            self[name] in (*expected.get(name, ()), *alternatives.get(name, ()))
            for name in {*expected, *alternatives} & self.keys()
        )

    def over_rows_of(self, upstream: Mapping[str, Aggregate]) -> "NamedAggregates":
        """Return the aggregates as a rollup: each merges states if it can, and if it reads a column of its own class."""

        def bind(aggregate: Aggregate) -> Aggregate:
            if isinstance(aggregate, Top):
                return replace(aggregate, by=bind(aggregate.by))
            column = upstream.get(aggregate.field)
            merges = hasattr(aggregate, "merge") and column is not None and _class_of(column) == _class_of(aggregate)
            return replace(aggregate, merges_states=merges)

        return NamedAggregates({name: bind(aggregate) for name, aggregate in self.items()})


def _class_of(aggregate: Aggregate) -> Any:
    # A module that is both imported and loaded as a file has two objects for each class.
    return type(aggregate).__qualname__, tuple(aggregate.state.items())


def state_column(name: str) -> str:
    """Return the name under which copies of rows have the state of a column, for rollups."""
    return f"{name}__state"


class _ShortFormTop(Top):
    values_suffix = "_counts"
    most_items: ClassVar[float] = math.inf


class _NumericEnds(Aggregate):
    """In the short form, first and last are doubles for all numeric fields."""

    state: ClassVar[Mapping[str, type]] = {"first": float, "first_time": int, "last": float, "last_time": int}
    add = First.add


class _FirstNumber(_NumericEnds):
    result = First.result


class _LastNumber(_NumericEnds):
    result = Last.result


_OF_VALUE: Mapping[str, type[Aggregate]] = {
    "sum": Sum,
    "mean": Mean,
    "min": Min,
    "max": Max,
    "first": _FirstNumber,
    "last": _LastNumber,
    "stddev": StdDev,
}
_QUANTILES = {"p50": 0.5, "p95": 0.95, "p99": 0.99}


@cache
def expand_short_form(
    names: tuple[str, ...], *, value: str | None, distinct: str | None, top: str | None, top_k: int
) -> NamedAggregates:
    """Return the aggregates with the given fixed names, over the fields of a valid pipeline."""
    aggregates: dict[str, Aggregate] = {"count": Count()}
    if value is not None:
        aggregates |= {name: kind(value) for name, kind in _OF_VALUE.items()}
        aggregates |= {name: Quantile(value, q) for name, q in _QUANTILES.items()}
    if distinct is not None:
        aggregates["distinct"] = Distinct(distinct)
    if top is not None:
        aggregates["top"] = _ShortFormTop(top, top_k, by=Count() if value is None else Sum(value))
    return NamedAggregates({name: aggregates[name] for name in names})
