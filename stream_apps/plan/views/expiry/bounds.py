"""Follows a bound on a time through the expressions that keep the order of times.

With ``t >= 10:20``, ``date_trunc('hour', t)`` is at least 10:00, and no earlier ``t`` reaches 11:00. DuckDB evaluates the
expression itself, so months and time zones need no rules. Local times step back in autumn, so a day around the bound is sampled.

A "bound" is a time in epoch microseconds, and `Bounds` has one for some columns of a node. Two functions move a bound through an
expression, and are passed as ``move``. `find_least_value` gives the 10:00 above: the earliest result that future rows can have.
`find_next_value` gives the 11:00: the first result to which no expired row has contributed. The analysis of expiry uses both to
carry a table's horizon from node to node.
"""

from collections.abc import Callable, Iterator, Mapping
from functools import lru_cache

from fluvial.base.formats.durations import MINUTE_US
from fluvial.stream_apps.plan.views.builder import columns_of
from fluvial.stream_apps.plan.views.nodes import Fold, Map, Node, ViewScan, columns_in, is_time
from fluvial.stream_apps.plan.views.syntax import (
    Tree,
    arguments_of,
    column_of,
    describe,
    fetch_value,
    function_of,
    parse_expression,
    print_expression,
)
from fluvial.stream_apps.plan.views.time_orders import find_time_series, list_filtered_orders

# By column. A null counts as later than any bound.
Bounds = Mapping[str, int]
# Takes an expression, its column, that column's type and its bound. Returns None if the expression fails there.
MoveBound = Callable[[str, str, str, int], int | None]

# The arguments that may be the time, if all others are constant.
_ORDERED_ARGUMENTS = {
    **dict.fromkeys(("date_trunc", "datetrunc", "time_bucket", "timezone"), (1,)),
    **dict.fromkeys(("-", "date_add", "last_day"), (0,)),
    "+": (0, 1),
}
_SAMPLED_MINUTES = 25 * 60
# Time zones differ by multiples of it.
_QUARTER_US = 15 * MINUTE_US
# A bucket begins up to a month before its name, if it is named after its end, and up to a day after it, by a time zone.
_QUARTERS_BEFORE_NAME = 33 * 24 * 4
_QUARTERS_AFTER_NAME = _SAMPLED_MINUTES // 15
# Distances that grow by half skip no bucket. So many reach from a microsecond to over a century.
_GROWING_DISTANCES = 90


@lru_cache(4096)
def find_least_value(expression: str, column: str, sql_type: str, bound: int) -> int | None:
    """Return the least value that a SQL expression has for the times in ``column`` from ``bound`` on."""
    time = f"greatest({bound}, {bound - bound % MINUTE_US} + sample * {MINUTE_US})"
    least: int | None = fetch_value(f"min(value) FROM {_sample(expression, column, sql_type, time, _SAMPLED_MINUTES)}")
    return least


@lru_cache(4096)
def find_next_value(expression: str, column: str, sql_type: str, bound: int) -> int | None:
    """Return the first value that is greater than those of all times before a bound."""
    earlier_time = f"least({bound}, {bound - bound % MINUTE_US} + (1 - sample) * {MINUTE_US}) - 1"
    later_time = f"{bound} + (1.5 ** sample)::BIGINT - 1"
    earlier = _sample(expression, column, sql_type, earlier_time, _SAMPLED_MINUTES)
    later = _sample(expression, column, sql_type, later_time, _GROWING_DISTANCES)
    following: int | None = fetch_value(f"min(value) FROM {later} WHERE value > (FROM {earlier} SELECT max(value))")
    return following


@lru_cache(4096)
def _find_bucket_start(expression: str, column: str, sql_type: str, bound: int) -> int | None:
    """Return a time before which all values are less than a bound. For the usual buckets, it is the latest such time."""
    first_time = bound - _QUARTERS_BEFORE_NAME * _QUARTER_US
    count = _QUARTERS_BEFORE_NAME + _QUARTERS_AFTER_NAME
    samples = _sample(expression, column, sql_type, f"{first_time} + sample * {_QUARTER_US}", count)
    earlier_count: int = fetch_value(f"count(*) FROM {samples} WHERE value < {bound}")
    reaching_time = first_time + earlier_count * _QUARTER_US
    for time in (reaching_time, reaching_time - _QUARTER_US, first_time):
        following = find_next_value(expression, column, sql_type, time)
        if following is not None and following <= bound:
            return time
    return None


def _sample(expression: str, column: str, sql_type: str, time: str, count: int) -> str:
    """Return a subquery with the ``value`` of an expression at ``count`` times, which ``time`` computes from ``sample``."""
    times = f"FROM range({count}) AS samples(sample) SELECT make_timestamp({time})::{sql_type} AS {column}"
    return f"(FROM ({times}) SELECT try(epoch_us({expression})) AS value)"


def move_bound(expression: str, bounds: Bounds, types: Mapping[str, str], move: MoveBound) -> int | None:
    """Return the bound of an expression; None unless it keeps the order of a bounded column."""
    if expression in bounds:
        return bounds[expression]
    if expression.startswith("_ts_within("):
        _, earliest, latest = map(print_expression, arguments_of(parse_expression(expression)))
        limits = {find_least_value: earliest, find_next_value: latest}
        return move_bound(limits[move], bounds, types, move) if move in limits else None
    for column, bound in bounds.items():
        if column in expression and _keeps_order(parse_expression(expression), column, types[column]):
            return move(expression, column, types[column], bound)
    return None


def _keeps_order(expression: Tree, column: str, sql_type: str) -> bool:
    if column_of(expression):
        return column_of(expression) == column
    if expression["class"] == "CAST":
        operand = expression["child"]
    else:
        arguments = arguments_of(expression) if function_of(expression) else []
        variable = [number for number, argument in enumerate(arguments) if columns_of(argument)]
        if len(variable) != 1 or variable[0] not in _ORDERED_ARGUMENTS.get(function_of(expression), ()):
            return False
        operand = arguments[variable[0]]
    if not _keeps_order(operand, column, sql_type):
        return False
    [(_, result_type)] = describe(f"FROM (SELECT NULL::{sql_type} AS {column}) SELECT {print_expression(expression)}")
    return is_time(result_type)


def find_source_bounds(rows: Node, buckets: Bounds, types: Mapping[str, str]) -> Bounds:
    """Return the bounds of the times from which a node has computed some bounded buckets.

    A window function changes whole days, so it changes no row whose time is before the first of these days.
    """
    sources: dict[str, int] = {}
    for bucket, bound in buckets.items():
        for column, time in _list_bucket_starts(rows, bucket, bound, types):
            sources[column] = max(time, sources.get(column, time))
    return sources


def find_exact_source_bounds(rows: Node, bucket: str, bound: int, types: Mapping[str, str]) -> Bounds:
    """Return the results of `find_source_bounds` that select the same rows as the bound of one bucket."""
    expression = _find_definition(rows, bucket)
    starts = _list_bucket_starts(rows, bucket, bound, types)
    return {one: time for one, time in starts if find_least_value(expression, one, types[one], time) == bound}


def _list_bucket_starts(rows: Node, bucket: str, bound: int, types: Mapping[str, str]) -> Iterator[tuple[str, int]]:
    expression = _find_definition(rows, bucket)
    for column in columns_in(expression).intersection(rows.columns):
        if is_time(types[column]):
            time = move_bound(expression, {column: bound}, types, _find_bucket_start)
            if time is not None:
                yield column, time


def _find_definition(node: Node, column: str) -> str:
    """Return the expression that has given a column its value in each row; an empty text if there is none."""
    if isinstance(node, Map) and column in node.computed:
        return "" if node.multiplies else node.computed[column]
    has_one_source = len(node.inputs) == 1 and column in node.inputs[0].columns
    return _find_definition(node.inputs[0], column) if has_one_source else ""


def map_bounds(node: Map, bounds: Bounds, types: Mapping[str, str], move: MoveBound) -> Bounds:
    """Return the bounds of a map's columns, from those of its input."""
    expressions = {column: node.computed.get(column, column) for column in node.columns if is_time(types[column])}
    if node.source.startswith("hop("):
        windows = _print_outer_window(node.source, move)
        expressions = {column: windows.get(text, text) for column, text in expressions.items()}
    bounds = _add_filtered_bounds(node, bounds, types, move)
    if node.multiplies and (series := find_time_series(node)) and series[0] in expressions:
        column, first, last = series
        expressions[column] = first if move is find_least_value else last
    moved = {column: move_bound(text, bounds, types, move) for column, text in expressions.items()}
    return {column: bound for column, bound in moved.items() if bound is not None}


def _add_filtered_bounds(node: Map, bounds: Bounds, types: Mapping[str, str], move: MoveBound) -> Bounds:
    """Add the times that a filter keeps near a bounded one, as in ``WHERE t - previous < INTERVAL 1 DAY``."""
    extended = dict(bounds)
    orders = list_filtered_orders(node, types)
    for earlier, later, slack in orders * len(orders):  # they may form a chain
        if move is find_least_value and earlier in extended:
            extended.setdefault(later, extended[earlier] - slack)
        elif move is find_next_value and later in extended:
            extended.setdefault(earlier, extended[later] + slack)
    return extended


def _print_outer_window(hop: str, move: MoveBound) -> dict[str, str]:
    """Return the first window of a time for `find_least_value`, and otherwise a time from the start of its last one on."""
    _, time, size, step = map(print_expression, arguments_of(parse_expression(hop)))
    start = f"time_bucket({step}, {time} - {size}) + {step}" if move is find_least_value else time
    return {"window_start": start, "window_end": f"{start} + {size}"}


def fold_bounds(node: Fold, bounds: Bounds, types: Mapping[str, str], move: MoveBound) -> Bounds:
    """Return the bound of the time bucket by which a `Fold` totals events, from the bound of the event time."""
    for time in bounds:
        bound = move_bound(f"time_bucket(to_microseconds({node.width_us}), {time})", bounds, types, move)
        if bound is not None:
            return {node.bucket: bound}
    return {}


def scan_bounds(node: ViewScan, bounds: Bounds) -> Bounds:
    """Return the bounds of a scan, from those of the last node of its view."""
    outputs = node.view.output_by_name
    return {column: bounds[outputs[name]] for column, name in node.fields.items() if outputs[name] in bounds}
