"""Writes the hint for a view that is refused because its values would change continuously with the clock.

The hint has statements that the user can copy. `ClockSplit` divides the query into stored queries, which do not depend on the
passing time and become materialized views, and a reading query. The reading query becomes a saved query (``CREATE VIEW``), which
applies the clock whenever it is read.
"""

from collections.abc import Collection
from dataclasses import replace

import duckdb

from fluvial.base.formats.durations import format_duration
from fluvial.base.formats.quoting import quote_text
from fluvial.stream_apps.declare.sql.definitions import View
from fluvial.stream_apps.plan.views.clock import CLOCK_WORDS, reads_clock
from fluvial.stream_apps.plan.views.clock_filters import find_continuous_calls
from fluvial.stream_apps.plan.views.clock_split import MAX_STEM_LENGTH, ClockSplit
from fluvial.stream_apps.plan.views.function_calls import parse_view
from fluvial.stream_apps.plan.views.pretty_sql import print_pretty
from fluvial.stream_apps.plan.views.queries import Described, QueryPlanner
from fluvial.stream_apps.plan.views.syntax import (
    Tree,
    column_of,
    find,
    is_aggregate,
    is_window,
    parse_query,
    print_query,
    walk,
)

_ADVICE = (
    "compare a time with it, as in seen < now() - INTERVAL 1 HOUR; "
    "or store the times, and use the clock in a saved query, which runs when you read it:"
)


def advise_saved_query(view: View, planner: QueryPlanner) -> str | None:
    """Return a hint with statements that give the result of a view; None if it cannot be divided.

    ``planner`` must know all tables and views that the view reads.
    """
    try:
        split = ClockSplit(view.name, parse_query(view.select))
        columns = _bind(view, split, planner)
        if _can_split_written_text(view):
            split = ClockSplit(view.name, parse_query(view.text))
    except duckdb.Error:
        return None
    # An alert needs a stored query with exactly the view's rows, or it would fire for the wrong rows.
    if not columns or (view.alert and view.name not in split.stored):
        return None
    statements = []
    for name, query in split.stored.items():
        options: dict[str, str | None] = {"on_expiry": view.on_expiry}
        if name == view.name:
            options |= _list_options(view, {column.lower() for column, _ in columns[name]})
        settings = ["alert = true"] if view.alert else []
        settings += [f"{option} = {quote_text(value)}" for option, value in options.items() if value is not None]
        with_options = f" WITH ({', '.join(settings)})" if settings else ""
        statements.append(f"CREATE MATERIALIZED VIEW {name}{with_options} AS\n{print_pretty(query)};")
    statements.append(f"CREATE VIEW {view.name[:MAX_STEM_LENGTH]}_now AS\n{print_pretty(split.reading)};")
    return "\n\n".join([_ADVICE, *statements])


def _bind(view: View, split: ClockSplit, planner: QueryPlanner) -> dict[str, Described]:
    """Return the columns of each stored query; nothing unless the parts can replace the view."""

    def name_functions(query: Tree) -> Tree:
        return parse_view(replace(view, select=print_query(query)))

    if find_continuous_calls([part for part in walk(split.stored) if "select_list" in part]):
        return {}
    expected_types = [sql_type for _, sql_type in planner.describe(parse_view(view))]
    columns = {}
    for name, query in split.stored.items():
        columns[name] = planner.describe(name_functions(query))
        planner = planner.with_query(name, name_functions(query))
    types = [sql_type for _, sql_type in planner.describe(name_functions(split.reading))]
    return columns if types == expected_types else {}


def _can_split_written_text(view: View) -> bool:
    """Return whether the user's own text can be split, instead of the expanded query.

    It cannot if a macro hides a use of the clock or an aggregate, or if the clock looks like a column, as ``current_date`` does.
    """
    bodies = [parse_query(select) for macro in view.macros for select in macro.selects]
    names = {(column_of(part) or "").lower() for part in walk([bodies, parse_query(view.text)])}
    reads_other_rows = find(bodies, lambda part: is_aggregate(part) or is_window(part))
    return not reads_clock(bodies) and not reads_other_rows and names.isdisjoint(CLOCK_WORDS)


def _list_options(view: View, columns: Collection[str]) -> dict[str, str | None]:
    """Return the ``WITH`` options of a view, without references to columns other than the stored ``columns``."""

    def if_stored(column: str | None) -> str | None:
        return column if column and column.lower() in columns else None

    order = [f"{column} {direction.upper()}" for column, direction in view.order if if_stored(column)]
    options = {
        "key": None if view.key is None else ", ".join(filter(if_stored, view.key)),
        "time": if_stored(view.time),
        "order": ", ".join(order) or None,
        "bucket": view.bucket,
        "retention": format_duration(view.retention_ms) if view.retention_ms else None,
    }
    if alert := view.alert:
        options |= {"severity": alert.severity, "value": if_stored(alert.value), "bound": if_stored(alert.bound)}
    return options
