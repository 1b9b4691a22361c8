"""Finds the step of a view's time, by following that column through the plan to the expression that rounds it.

    time_bucket(INTERVAL 15 MINUTE, t), date_trunc('month', t), t::DATE, the bounds of tumble() and hop()

The step comes from the arguments. DuckDB evaluates the expression for one time, which gives the origin, whatever offsets and
casts the expression has.

The "step" here is the regular distance between the times of a column. The resulting `TimeGrid` has that step, the origin (one
time on the grid) and the time zone. It becomes a hint for the readers of the view.
"""

from collections.abc import Iterator
from dataclasses import dataclass, replace

import duckdb

from fluvial.base.formats.durations import DAY_MS
from fluvial.base.formats.quoting import quote_text
from fluvial.base.query.views.hints import TimeGrid
from fluvial.stream_apps.plan.views.nodes import Fold, Map, Node, Recompute, Scan, columns_in
from fluvial.stream_apps.plan.views.planned import PlannedView
from fluvial.stream_apps.plan.views.syntax import (
    Tree,
    arguments_of,
    column_of,
    describe,
    fetch_value,
    function_of,
    parse_expression,
    parse_query,
    print_expression,
    rewrite,
    walk,
)

_INSTANT = "TIMESTAMP WITH TIME ZONE"
_SAMPLE_TIME = "'2000-01-20 12:00:00'"


@dataclass(frozen=True, slots=True)
class _Rounding:
    """An expression whose values are ``interval`` apart, on the clock of ``zone``. ``sample`` is one of them, in SQL."""

    interval: str
    sample: str
    zone: str | None = None


def find_time_grid(view: PlannedView, time: str) -> TimeGrid | None:
    """Return the step of one of a view's columns; None if its values are not known to be regular."""
    outputs = view.output_by_name
    tracer = _Tracer(view.outline)
    try:
        step = tracer.find_step(outputs[time])
        end = tracer.find_step(outputs["window_end"]) if time == "window_start" and "window_end" in outputs else None
    except duckdb.Error:  # an argument is no constant, or the unit is not that of an interval
        return None
    if step and end and replace(end, origin_ms=step.origin_ms) == step and not step.months:
        return replace(step, window_ms=end.origin_ms - step.origin_ms)
    return step


class _Tracer:
    """Follows columns to their definitions."""

    def __init__(self, view: PlannedView) -> None:
        self._view = view
        self._scanned = {column for node in view.nodes if isinstance(node, Scan) for column in node.fields}

    def find_step(self, column: str) -> TimeGrid | None:
        """Return the grid of a column of the nodes; None if its values are not known to be regular."""
        rounding = self._follow_column(column, frozenset())
        if rounding is None:
            return None
        interval = f"({rounding.interval})::INTERVAL"
        months = fetch_value(f"12 * year({interval}) + month({interval})")
        length_us = fetch_value(f"epoch_us({interval} - to_months({months}))")
        if length_us % 1000 or bool(months) == bool(length_us):
            return None
        # Shorter buckets have a fixed length in every zone.
        follows_clock = self._view.types[column] == _INSTANT and length_us % (1000 * DAY_MS) == 0
        zone = rounding.zone if follows_clock else None
        origin = f"timezone({quote_text(zone)}, {rounding.sample})" if zone else rounding.sample
        return TimeGrid(length_us // 1000, months, fetch_value(f"epoch_ms({origin})"), zone)

    def _follow_column(self, column: str, visited: frozenset[str]) -> _Rounding | None:
        if column in visited:  # such as a minimum that is merged with its previous value
            return None
        if column in self._scanned and self._view.types[column] == "DATE":
            return _Rounding("'1 day'", f"{_SAMPLE_TIME}::DATE")
        definitions = [sql for node in self._view.nodes for sql in self._list_definitions(node, column)]
        # The branches of a union must agree.
        roundings = {self._follow(parse_expression(sql), visited | {column}) for sql in definitions}
        return roundings.pop() if len(roundings) == 1 else None

    def _list_definitions(self, node: Node, column: str) -> Iterator[str]:
        """Yield the SQL by which a node computes a column, if it does."""
        if isinstance(node, Fold) and node.bucket == column:
            yield f"time_bucket(to_microseconds({node.width_us}), {_SAMPLE_TIME}::{self._view.types[column]})"
        elif isinstance(node, Map) and node.computed.get(column, column) != column:
            yield _expand_window_bound(node.computed[column], node.source)
        elif isinstance(node, Recompute) and node.fallback and column in node.select:
            whole_query = parse_query(f"SELECT 1 {node.clauses}")
            yield print_expression(_expand_name(self._view.labels.get(column, ""), whole_query, frozenset()))
        elif isinstance(node, Recompute) and node.select.get(column, column) != column:
            yield node.select[column]

    def _follow(self, expression: Tree, visited: frozenset[str]) -> _Rounding | None:
        """Return the rounding that an expression applies. ``visited`` has the columns that are already being followed."""
        if column := column_of(expression):
            return self._follow_column(column, visited)
        function, arguments = function_of(expression), arguments_of(expression)
        if function == "time_bucket":
            has_zone = len(arguments) == 3 and self._find_type(arguments[2]) == "VARCHAR"
            zone = fetch_value(print_expression(arguments[2])) if has_zone else None
            return _Rounding(print_expression(arguments[0]), self._print_sample(expression), zone)
        if function == "_ts_within" and not column_of(arguments[1]):  # the start of a window of `time_series`
            return self._follow(arguments[1], visited)
        if function in ("date_trunc", "datetrunc"):
            return _Rounding(f"'1 ' || {print_expression(arguments[0])}", self._print_sample(expression))
        if expression["class"] == "CAST":
            return self._follow_cast(expression, visited)
        if function == "timezone" and len(arguments) == 2:
            local = self._follow(arguments[1], visited)
            sample = local and f"timezone({print_expression(arguments[0])}, {local.sample})"
            zone = fetch_value(print_expression(arguments[0]))
            return _Rounding(local.interval, sample, zone) if local and sample else None
        if function in ("+", "-") and len(arguments) == 2 and not columns_in(print_expression(arguments[1])):
            start = self._follow(arguments[0], visited)
            return start and replace(start, sample=f"({start.sample} {function} {print_expression(arguments[1])})")
        return None

    def _follow_cast(self, cast: Tree, visited: frozenset[str]) -> _Rounding | None:
        sql_type = self._find_type(cast)
        rounding = self._follow(cast["child"], visited)
        is_daily = rounding is None or fetch_value(f"({rounding.interval})::INTERVAL < INTERVAL 1 DAY")
        if sql_type == "DATE" and is_daily:
            return _Rounding("'1 day'", f"{_SAMPLE_TIME}::DATE")
        return rounding and _Rounding(rounding.interval, f"({rounding.sample})::{sql_type}")

    def _print_sample(self, call: Tree) -> str:
        """Return a call of a rounding function, with a constant in the place of its time."""
        unit, time, *others = call["arguments"]
        sample = parse_expression(f"{_SAMPLE_TIME}::{self._find_type(time['expression'])}")
        return print_expression(call | {"arguments": [unit, time | {"expression": sample}, *others]})

    def _find_type(self, expression: Tree) -> str:
        def replace_column(part: Tree) -> Tree | None:
            sql_type = self._view.types.get(column_of(part) or "")
            return parse_expression(f"NULL::{sql_type}") if sql_type else None

        return describe(f"SELECT {print_expression(rewrite(expression, replace_column))}")[0][1]


def _expand_window_bound(sql: str, source: str) -> str:
    """Return the expression that ``window_start`` or ``window_end`` of the rows of ``source`` stands for."""
    if sql not in ("window_start", "window_end"):
        return sql
    call = parse_query(f"FROM {source}")["from_table"].get("function", {})
    if function_of(call) != "hop":
        return "NULL"
    _, time, size, step = map(print_expression, arguments_of(call))
    start = f"time_bucket({step}, {time})"
    return start if sql == "window_start" else f"{start} + {size}"


def _expand_name(name: str, query: Tree, visited: frozenset[str]) -> Tree:
    """Return what a name stands for in a query that is run as a whole, such as a pivot; NULL unless it has one definition."""
    definitions = [part for part in walk(query) if "class" in part and part["alias"].lower() == name.lower()]
    if len(definitions) != 1 or name.lower() in visited:
        return parse_expression("NULL")

    def expand(part: Tree) -> Tree | None:
        if part["class"] != "COLUMN_REF" or columns_in(*part["column_names"]):
            return None
        return _expand_name(part["column_names"][-1], query, visited | {name.lower()})

    expanded: Tree = rewrite(definitions[0], expand)
    return expanded
