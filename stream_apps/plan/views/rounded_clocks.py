"""Finds the comparisons with the clock whose bounds move in steps, such as ``t >= date_trunc('month', now())``.

A "bound" is the expression of the clock with which a `ClockFilter` node compares a value of each row. If it moves in steps, all
times within one step compare alike. The planner can then total the events of each step first, and compare only the totals.
"""

from math import gcd

from fluvial.base.formats.durations import DAY_US, HOUR_US, MINUTE_US
from fluvial.stream_apps.plan.views.builder import columns_of
from fluvial.stream_apps.plan.views.nodes import ClockFilter, is_time
from fluvial.stream_apps.plan.views.syntax import (
    Tree,
    arguments_of,
    describe,
    fetch_value,
    function_of,
    parse_expression,
    print_expression,
)

# Time zones differ by multiples of it.
_QUARTER_HOUR_US = 15 * MINUTE_US
_UNIT_US = {
    "minute": MINUTE_US,
    "hour": HOUR_US,
    **dict.fromkeys(("day", "week", "month", "quarter", "year", "isoyear"), DAY_US),
}
_CALENDAR_PARTS = (*_UNIT_US, "yearweek", "dow", "isodow", "dayofweek", "doy", "dayofyear", "dayofmonth", "weekofyear")


def measure_step(node: ClockFilter) -> int | None:
    """Return the step of a node's bounds in microseconds, from a minute to a day; None if they have no such step."""
    step_us = gcd(*(_find_divisor(bound, node.clock) for bound in _parse_bounds(node)))
    return step_us if step_us >= MINUTE_US else None


def compares_calendar_parts(node: ClockFilter) -> bool:
    """Return whether all bounds are numbers like ``month(now())``."""
    units = (_read_unit(one) if function_of(one) == "date_part" else function_of(one) for one in _parse_bounds(node))
    return all(unit in _CALENDAR_PARTS for unit in units)


def moves_in_steps(node: ClockFilter) -> bool:
    """Return whether a node could compare totals of events instead of single ones."""
    return compares_calendar_parts(node) or measure_step(node) is not None


def _parse_bounds(node: ClockFilter) -> list[Tree]:
    return [parse_expression(text.removeprefix("try")) for text in node.bounds.values()]


def _read_unit(call: Tree) -> str:
    return str(arguments_of(call)[0].get("literal", {}).get("text", "")).lower().removesuffix("s")


def _find_divisor(expression: Tree, clock: str) -> int:
    """Return a number of microseconds that divides a day, and each value of a time or an interval."""
    text = print_expression(expression)
    if not columns_of(expression):
        length_us = fetch_value(f"try(epoch_us(({text})::VARCHAR::INTERVAL))")
        return 1 if length_us is None else gcd(DAY_US, length_us)
    [(_, sql_type)] = describe(f"FROM (SELECT NULL::TIMESTAMPTZ AS {clock}) SELECT {text}")
    if sql_type == "DATE":
        return DAY_US
    if not is_time(sql_type):
        return 1
    if expression["class"] == "CAST":
        return _find_divisor(expression["child"], clock)
    match function_of(expression), arguments_of(expression):
        case "date_trunc" | "datetrunc", _:
            return _UNIT_US.get(_read_unit(expression), 1)
        case "time_bucket", [width, _]:
            return _find_divisor(width, clock)
        case "timezone", [_, time]:
            return gcd(_QUARTER_HOUR_US, _find_divisor(time, clock))
        case "+" | "-" | "date_add", [left, right]:
            return gcd(_find_divisor(left, clock), _find_divisor(right, clock))
    return 1
