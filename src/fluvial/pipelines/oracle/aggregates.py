"""The oracle's aggregates: each is recomputed from the list of a window's events.

Of the built-in classes it reads only the name and the arguments. The methods of other classes run as plain Python.
"""

import math
import struct
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import reduce
from operator import add
from typing import Any

from fluvial.pipelines.aggregates import Aggregate, OrderedAggregate, Top
from fluvial.pipelines.aggregates.base import FieldHash, FieldPresence
from fluvial.pipelines.aggregates.named import NamedAggregates, state_column
from fluvial.pipelines.oracle.methods import built_in_name, run_methods
from fluvial.pipelines.oracle.series import Event, HeldEvent, Series
from fluvial.pipelines.oracle.sketches import (
    distinct,
    estimate_distinct,
    quantile,
    quantile_of_buckets,
    xxh64,
)

# An event's time, and its inputs.
Item = tuple[int, tuple[Any, ...]]


def aggregate(
    aggregates: NamedAggregates, events: Sequence[HeldEvent], window: tuple[int, int], series: Series, offset: int
) -> dict[str, Any]:
    """Return the columns of a window (start, end) as of an offset. ``series`` has the readings of its key."""
    events = sorted((event for event in events if event[0] <= offset), key=lambda event: event[0])
    filters = aggregates.filter_of_function()
    columns: dict[str, Any] = {}
    for name, declared in aggregates.items():
        if isinstance(declared, OrderedAggregate):
            columns[name] = series.result(name, declared, window, offset)
        elif isinstance(declared, Top):
            ranked = _top(declared, events, filters)
            items, values = declared.column_names(name)
            columns[items], columns[values] = [item for item, _ in ranked], [value for _, value in ranked]
        else:
            columns[name] = _result(declared, _items(declared, events, filters))
    return columns


def add_readings(aggregates: NamedAggregates, series: Series, event: HeldEvent) -> None:
    """Add an aggregated event to the readings of its key."""
    for name, declared in aggregates.items():
        if isinstance(declared, OrderedAggregate):
            for time, (value,) in _items(declared, [event], aggregates.filter_of_function()):
                series.add(name, time, event[0], value)


def _passes(declared: Aggregate, event: Event, filters: Mapping[Any, str]) -> bool:
    return declared.where is None or bool(event[filters[declared.where]])


def _items(declared: Aggregate, events: Sequence[HeldEvent], filters: Mapping[Any, str]) -> list[Item]:
    fields = [(state_column(declared.field), bytes)] if declared.merges_states else declared.input_fields()
    return [
        (time, tuple(float(event[f]) if kind is float else event[f] for f, kind in fields if kind is not FieldPresence))
        for _, time, event in events
        if _passes(declared, event, filters) and all(event[field] is not None for field, _ in fields)
    ]


def _result(declared: Any, items: list[Item]) -> Any:
    name = built_in_name(declared)
    if name == "Count":
        return len(items)
    if declared.merges_states:
        return _merged_result(declared, [state for _, (state,) in items])
    if name == "Distinct":
        return distinct(_hashed_bytes(value) for _, (value,) in items)
    if name not in _RESULTS:
        kinds = [kind for _, kind in declared.input_fields() if kind is not FieldPresence]
        return run_methods(
            declared, [(1, (time, *map(_as_input, values, kinds, strict=False))) for time, values in items]
        )
    return _RESULTS[name](declared, items) if items else None


def _as_input(value: Any, kind: type) -> Any:
    return (xxh64(_hashed_bytes(value)) ^ 1 << 63) - (1 << 63) if kind is FieldHash else value


def _hashed_bytes(value: Any) -> bytes:
    if isinstance(value, str | bytes):
        return value.encode() if isinstance(value, str) else value
    return struct.pack("<d", value + 0.0) if isinstance(value, float) else struct.pack("<q", value)


def _values(items: list[Item]) -> list[Any]:
    return [values[0] for _, values in items]


def _sum(values: Sequence[float]) -> float:
    return reduce(add, values, 0.0)  # `sum` compensates rounding errors since Python 3.12


def _stddev(values: list[float]) -> float:
    differences = [value - values[0] for value in values]
    return _deviation(_sum(differences), _sum([d * d for d in differences]), len(values))


def _deviation(s1: float, s2: float, n: int) -> float:
    variance = (s2 - s1 * s1 / n) / n
    return math.sqrt(0.0 if variance < 0 else variance)


def _first(_: Any, items: list[Item]) -> Any:
    return min(items, key=lambda item: item[0])[1][0]


def _last(_: Any, items: list[Item]) -> Any:
    return max(reversed(items), key=lambda item: item[0])[1][0]


# Of equal elements, `min` and `max` return the first.
_RESULTS: Mapping[str, Callable[[Any, list[Item]], Any]] = {
    "Sum": lambda _, items: _sum(_values(items)),
    "Mean": lambda _, items: _sum(_values(items)) / len(items),
    "Min": lambda _, items: min(_values(items)),
    "Max": lambda _, items: max(_values(items)),
    "StdDev": lambda _, items: _stddev(_values(items)),
    "First": _first,
    "Last": _last,
    "_FirstNumber": _first,
    "_LastNumber": _last,
    "MaxBy": lambda _, items: min(items, key=lambda item: (-item[1][1], item[0]))[1][0],
    "MinBy": lambda _, items: min(items, key=lambda item: (item[1][1], item[0]))[1][0],
    "Quantile": lambda declared, items: quantile(_values(items), declared.q),
}


def _top(top: Top, events: Sequence[HeldEvent], filters: Mapping[Any, str]) -> list[tuple[str, float]]:
    by_item: dict[Any, list[Item]] = {}
    for event in events:
        if event[2][top.field] is not None and _passes(top, event[2], filters):
            by_item.setdefault(event[2][top.field], []).extend(_items(top.by, [event], filters))
    results = [(item, _result(top.by, items)) for item, items in by_item.items() if items]
    ranked = [(item, float(value)) for item, value in results if value is not None and not math.isnan(value)]
    return sorted(ranked, key=lambda pair: (-pair[1], _hashed_bytes(pair[0])))[: top.k]


# --- rollups (R63)


def _merged_result(declared: Any, states: list[bytes]) -> Any:
    name = built_in_name(declared)
    if name == "Distinct":
        registers: dict[int, int] = {}
        for group, ranks in _entries(states):
            for byte, rank in enumerate(ranks):
                registers[8 * group + byte] = max(rank, registers.get(8 * group + byte, 0))
        return estimate_distinct({register: rank for register, rank in registers.items() if rank})
    if name not in ("Quantile", "Mean", "StdDev"):
        layout = "<q" + "".join("d" if kind is float else "q" for kind in declared.state.values())
        others = [dict(zip(("count", *declared.state), struct.unpack(layout, state), strict=True)) for state in states]
        return run_methods(declared, [(other["count"], (other,)) for other in others])
    if not states:
        return None
    if name == "Quantile":
        return quantile_of_buckets(_merged_buckets(states), declared.q)
    moments = [struct.unpack("<q6d", state) for state in states]
    n, total, s1, s2, first_origin = 0, 0.0, 0.0, 0.0, moments[0][4]
    for count, part, _, _, origin, shifted_sum, shifted_squares in moments:
        shift = origin - first_origin
        n, total = n + count, total + part
        s1 += shifted_sum + count * shift
        s2 += shifted_squares + shift * (2.0 * shifted_sum + count * shift)
    return total / n if name == "Mean" else _deviation(s1, s2, n)


def _entries(states: list[bytes]) -> Iterator[tuple[int, bytes]]:
    for state in states:
        yield from struct.iter_unpack("<q8s", state[8:])


def _merged_buckets(states: list[bytes]) -> Counter[tuple[int, int]]:
    counts: Counter[tuple[int, int]] = Counter()
    for key, value in _entries(states):
        group, part = divmod(key, 16)
        for byte, count in enumerate(value) if part == 0 else [(part - 1, int.from_bytes(value, "little"))]:
            number = 8 * group + byte - 2**40
            counts[(number > 0) - (number < 0), abs(number) - 2**30 if number else 0] += count
    return +counts
