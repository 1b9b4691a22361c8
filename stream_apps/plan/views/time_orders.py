"""Finds how far apart the time columns of a row can be, from conditions and from generated series.

For example, ``a <= b + INTERVAL 1 MINUTE`` gives the `TimeOrder` ``(a, b, 60_000_000)``. Joins use this to read only the rows
within an interval, and the analysis of expiry to derive a bound on one time from a bound on another. ``types`` has the SQL type
of each column.
"""

import re
from collections.abc import Iterable, Iterator, Mapping

from fluvial.stream_apps.plan.views.builder import measure_interval
from fluvial.stream_apps.plan.views.nodes import Map, is_time
from fluvial.stream_apps.plan.views.syntax import (
    Tree,
    arguments_of,
    column_of,
    conjuncts_of,
    function_of,
    parse_expression,
    print_expression,
)

# The first column is at most the second one plus so many microseconds.
TimeOrder = tuple[str, str, int]

_LATERAL_CALL = re.compile(
    r'__input0 INNER JOIN LATERAL \(SELECT \* FROM ((?:unnest|"range"|generate_series)\(.*?\))(?: AS \w+(?:\([\w"]+\))?)?\) '
    r"AS items\((\w+)\) ON true"
)


def find_time_orders(types: Mapping[str, str], conditions: Iterable[Tree]) -> Iterator[TimeOrder]:
    """Yield a `TimeOrder` for each comparison of two time columns, to which constant intervals may be added."""
    for smaller, greater in _list_comparisons(conditions):
        if (earlier := _split_shift(types, smaller)) and (later := _split_shift(types, greater)):
            yield earlier[0], later[0], later[1] - earlier[1]


def list_filtered_orders(node: Map, types: Mapping[str, str]) -> list[TimeOrder]:
    """Return the orders that hold in the rows which pass a map. This also knows ``later - earlier < interval``."""
    conditions = conjuncts_of(parse_expression(node.where)) if node.where else []
    orders = list(find_time_orders(types, conditions))
    for smaller, greater in _list_comparisons(conditions):
        times = [_split_shift(types, one) for one in arguments_of(smaller)] if function_of(smaller) == "-" else []
        if len(times) == 2 and times[0] and times[1] and (gap := measure_interval(greater)) is not None:
            orders.append((times[0][0], times[1][0], gap + times[1][1] - times[0][1]))
    return orders


def find_time_series(node: Map) -> tuple[str, str, str] | None:
    """Return the column in which a map counts up from one time to another, and the expressions of these times."""
    if lateral := _LATERAL_CALL.fullmatch(node.source):
        text, column = lateral.groups()
    else:  # several lists are padded with nulls
        lists = [(text, column) for column, text in node.computed.items() if "unnest(" in text]
        if node.source != "__input0" or len(lists) != 1:
            return None
        [(text, column)] = lists
    call = parse_expression(text)
    call = arguments_of(call)[0] if function_of(call) == "unnest" else call
    arguments = arguments_of(call) if function_of(call) in ("range", "generate_series") else []
    if len(arguments) != 3 or (measure_interval(arguments[2]) or 0) <= 0:
        return None
    return column, print_expression(arguments[0]), print_expression(arguments[1])


def _list_comparisons(conditions: Iterable[Tree]) -> Iterator[tuple[Tree, Tree]]:
    """Yield the smaller and the greater operand of each."""
    for condition in conditions:
        if condition["type"] == "COMPARE_BETWEEN":
            yield from ((condition["lower"], condition["input"]), (condition["input"], condition["upper"]))
        elif condition["type"].startswith("COMPARE_LESSTHAN"):
            yield condition["left"], condition["right"]
        elif condition["type"].startswith("COMPARE_GREATERTHAN"):
            yield condition["right"], condition["left"]


def _split_shift(types: Mapping[str, str], expression: Tree) -> tuple[str, int] | None:
    """Return the column and the microseconds of ``time ± constant interval``."""
    if column := column_of(expression):
        return (column, 0) if is_time(types.get(column, "")) else None
    sign = {"+": 1, "-": -1}.get(function_of(expression))
    if sign is None or len(arguments := arguments_of(expression)) != 2:
        return None
    time = _split_shift(types, arguments[0])
    shift = measure_interval(arguments[1])
    return None if time is None or shift is None else (time[0], time[1] + sign * shift)
