"""Checks the constants of a view that DuckDB's binder accepts, but that would fail or lose rows once the view runs.

`check_constants` checks time zones, units of time and the sizes of windows. `check_constant_sizes` finds constants that need too
much memory, such as ``range(1e10)``. It evaluates them in a metered query, which reports the size of each large value before
building it. Both run when a view is bound.
"""

from contextlib import suppress
from typing import Any

import duckdb

from fluvial.stream_apps.declare.sql.definitions import View
from fluvial.stream_apps.plan.views.builder import measure_interval
from fluvial.stream_apps.plan.views.from_clause import macro_arguments
from fluvial.stream_apps.plan.views.memory_meter import (
    MAX_VALUE_BYTES,
    LimitExceededError,
    StatementLimits,
    enforce_limits,
)
from fluvial.stream_apps.plan.views.metering import find_constant_calls, meter_query
from fluvial.stream_apps.plan.views.references import locate
from fluvial.stream_apps.plan.views.syntax import (
    Tree,
    arguments_of,
    fetch_value,
    function_of,
    parse_query,
    print_expression,
    walk,
)

# What the first argument of each function must be. The second is a time.
_TIME_FUNCTIONS = {
    "timezone": "a time zone such as 'Europe/Berlin'",
    "date_trunc": "a unit such as 'hour'",
    "date_part": "a unit such as 'hour'",
    "time_bucket": "a positive interval such as INTERVAL 5 MINUTE",
}


def check_constants(view: View) -> None:
    """Raise a `PipelineError` for the first invalid zone, unit or window size. The binder must have accepted the view."""
    for part in walk(parse_query(view.select)):
        if part.get("type") == "TABLE_FUNCTION":
            _check_window_sizes(view, part)
        elif function_of(part) in _TIME_FUNCTIONS and len(arguments_of(part)) > 1:
            _check_time_function(view, part)


def check_constant_sizes(view: View, cursor: Any) -> None:
    """Raise a `PipelineError` for a constant that is too large to build. Call this first: binding the view would build it."""
    metered = meter_query(view.select)
    if metered == view.select:
        return
    query = parse_query(view.select)
    table_functions = {id(part["function"]) for part in walk(query) if part.get("type") == "TABLE_FUNCTION"}
    probes = [
        (call, meter_query(f"SELECT hash({print_expression(call)})"))
        for call in find_constant_calls(query)
        if id(call) not in table_functions
    ]
    # Binding finds the constants that reach a call under an alias.
    for culprit, statement in (*probes, (query, f"DESCRIBE {metered}")):
        try:
            # Other errors are explained when the view itself is bound.
            with enforce_limits(StatementLimits(is_per_vector=True)), suppress(duckdb.Error):
                cursor.execute(statement).fetchall()
        except LimitExceededError:
            locate(view, culprit).refuse(
                f"view {view.name}: a constant needs more than {MAX_VALUE_BYTES >> 20} MB",
                "make it smaller, or keep its values in a table and join that",
            )


def _check_time_function(view: View, call: Tree) -> None:
    function = function_of(call)
    argument = arguments_of(call)[0]
    try:
        fetch_value(f"{function}({print_expression(argument)}, TIMESTAMPTZ '2026-01-01')::VARCHAR")
    except duckdb.BinderException, duckdb.CatalogException:  # it reads a column or a table
        return
    except duckdb.Error as error:
        problem = str(error).partition(": ")[2].splitlines()[0].rstrip(".!")
        locate(view, argument).refuse(f"view {view.name}: {problem}", f"give {_TIME_FUNCTIONS[function]}")


def _check_window_sizes(view: View, part: Tree) -> None:
    sizes = {
        name: size
        for name, argument in macro_arguments(part["function"]).items()
        if name in ("size", "step", "gap") and (size := _measure_constant(argument)) is not None
    }
    location = locate(view, part)
    for name, size in sizes.items():
        if size <= 0:
            location.refuse(f"view {view.name}: the {name} is not positive", "give one such as INTERVAL 5 MINUTE")
    # Flink and RisingWave take these in the other order, which would silently leave most events out here.
    if "size" in sizes and sizes["size"] < sizes.get("step", 0):
        location.refuse(
            f"view {view.name}: the step of hop() is longer than its size",
            "give the size first; for gaps between windows, use time_bucket and WHERE",
        )


def _measure_constant(expression: Tree) -> int | None:
    try:
        return measure_interval(expression)
    except duckdb.Error:  # it reads a column
        return None
