"""Tells whether a column is known to be the UTC day, month or year of a time, from the expressions that compute both.

The choice of a Cassandra layout uses this to decide whether a view needs time buckets, and whether one of its own columns can
serve as the bucket. ``types`` has the SQL type of each column of the nodes.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from fluvial.base.formats.durations import DAY_US
from fluvial.base.results.layout import Bucket
from fluvial.stream_apps.plan.views.builder import columns_of, measure_interval
from fluvial.stream_apps.plan.views.nodes import Map, Node, is_time
from fluvial.stream_apps.plan.views.syntax import (
    Tree,
    arguments_of,
    column_of,
    fetch_value,
    function_of,
    parse_expression,
    print_expression,
    signature,
)

# Each period lies within one of the next unit. The empty unit is any part of a day.
_UNITS = ("", "day", "month", "quarter", "year")
_PARTS_OF_DAYS = ("millisecond", "second", "minute", "hour")


@dataclass(frozen=True, slots=True)
class _Truncation:
    """The start of the ``unit`` around the value of an expression, which is given by its signature."""

    source: str
    unit: str = ""

    def widen(self, unit: str) -> "_Truncation":
        """Return this truncation, rounded down further to ``unit`` if that is coarser."""
        return _Truncation(self.source, max(self.unit, unit, key=_UNITS.index))


class Truncations:
    """The truncated times among the columns of some nodes."""

    def __init__(self, nodes: Sequence[Node], types: Mapping[str, str]) -> None:
        self._types = types
        maps = (node for node in nodes if isinstance(node, Map))
        self._computed = {column: text for node in maps for column, text in node.computed.items()}

    def is_bucket_of(self, column: str, time: str, bucket: Bucket) -> bool:
        """Return whether a column always has the start of the bucket around a time, which may be the column itself."""
        if not is_time(self._types[column]):
            return False
        start = self._trace(parse_expression(column))
        return start.unit == bucket and start == self._trace(parse_expression(time)).widen(bucket)

    def is_whole_day(self, time: str) -> bool:
        """Return whether the values of a time are known to be at least a day apart."""
        return bool(self._trace(parse_expression(time)).unit)

    def _trace(self, expression: Tree) -> _Truncation:
        if column := column_of(expression):
            text = self._computed.get(column)
            truncation = _Truncation(column) if text is None else self._trace(parse_expression(text))
            return truncation.widen("day" if self._types[column] == "DATE" else "")
        if expression["class"] == "CAST" and expression["type_expr"].get("type_name", "").upper() == "DATE":
            child = expression["child"]
            # The date in a text ignores its offset from UTC.
            if all(is_time(self._types[name]) for name in columns_of(child)):
                return self._trace(child).widen("day")
        elif (unit := _find_unit(expression)) is not None:
            return self._trace(arguments_of(expression)[1]).widen(unit)
        return _Truncation(signature(expression))


def _find_unit(call: Tree) -> str | None:
    """Return the unit to which a call of ``date_trunc`` or ``time_bucket`` rounds down."""
    function = function_of(call)
    if function not in ("date_trunc", "datetrunc", "time_bucket"):
        return None
    size, *others = arguments_of(call)
    if len(others) != 1 or columns_of(size):
        return None
    text = str(fetch_value(f"({print_expression(size)})::VARCHAR"))
    unit = text.lower().removeprefix("1 ").removesuffix("s")
    if unit and unit in _UNITS:
        return unit
    if function != "time_bucket":
        return "" if unit in _PARTS_OF_DAYS else None
    width_us = measure_interval(parse_expression(f"({print_expression(size)})::INTERVAL"))
    return "" if width_us and DAY_US % width_us == 0 else None
