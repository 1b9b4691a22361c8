"""Writes the SQL that converts a value to its carrier type: the type in which it leaves DuckDB and is kept in Arrow.

Most types are their own carrier, and the others travel as text. Workers wrap the results of their statements in these casts.
"""

from typing import Any

from fluvial.base.results.layout import carrier_type
from fluvial.stream_apps.plan.views.syntax import parse_type

# Arrow counts the time of an interval in nanoseconds, which overflow from here on.
_MAX_HOURS = 2_562_047


def print_carried(expression: str, sql_type: str) -> str:
    """Return SQL that casts an expression to its carrier type. An interval of too many hours becomes one of days."""
    carrier = carrier_type(sql_type)
    value = f"CAST({expression} AS {carrier})"
    if "INTERVAL" not in carrier or expression.isidentifier():
        return value
    return f"CAST({_limit_hours(value, parse_type(carrier))} AS {carrier})"


def _limit_hours(value: str, kind: Any) -> str:
    """Return SQL that moves excess hours into days in each interval of a value, also inside lists, maps and structs."""
    if kind.id == "interval":
        days = f"(hour({value}) // 24)"
        in_days = f"{value} - to_hours(24 * {days}) + to_days({days}::INTEGER)"
        return f"CASE WHEN abs(hour({value})) >= {_MAX_HOURS} THEN {in_days} ELSE {value} END"
    if "INTERVAL" not in str(kind):
        return value
    if kind.id in ("list", "array"):
        return _limit_items(value, kind.children[0][1])
    if kind.id == "map":
        (_, key_type), (_, value_type) = kind.children
        keys = _limit_items(f"map_keys({value})", key_type)
        return f"map({keys}, {_limit_items(f'map_values({value})', value_type)})"
    members = (
        _limit_hours(f"struct_extract_at({value}, {number})", member_type)
        for number, (_, member_type) in enumerate(kind.children, 1)
    )
    return f"CASE WHEN {value} IS NOT NULL THEN row({', '.join(members)}) END"


def _limit_items(items: str, item_type: Any) -> str:
    return f"list_transform({items}, lambda __item: {_limit_hours('__item', item_type)})"
