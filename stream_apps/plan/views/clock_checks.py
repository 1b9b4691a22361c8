"""Refuses the uses of the clock, such as ``now()``, that a materialized view cannot keep up to date.

A view may only compare the clock with a value of a row. The planner turns such a comparison into a `ClockFilter` node.
`check_clock_places` checks the syntax before the translation, and `check_clock_is_planned` checks afterwards that no call is left
in the SQL of a node.
"""

from collections.abc import Sequence
from itertools import pairwise
from typing import NoReturn

import duckdb

from fluvial.stream_apps.declare.sql.definitions import LocatedError, View
from fluvial.stream_apps.declare.sql.tokens import tokenize
from fluvial.stream_apps.plan.views.clock import CLOCK_FUNCTIONS, CLOCK_HINT, is_clock
from fluvial.stream_apps.plan.views.clock_filters import find_continuous_calls, is_comparison
from fluvial.stream_apps.plan.views.nodes import Node, Recompute, Scan, ViewScan, list_sql
from fluvial.stream_apps.plan.views.references import locate
from fluvial.stream_apps.plan.views.syntax import Tree, find, parse_query, walk

_CONDITIONS = ("where_clause", "having", "qualify", "condition")
_EXPRESSIONS = (*_CONDITIONS, "select_list", "group_expressions", "orders", "distinct_on_targets")


class ClockError(LocatedError):
    """A view uses the clock in a way that only a saved query can."""


def check_clock_places(view: View) -> None:
    """Raise a `ClockError` for a call of the clock outside of conditions and comparisons.

    The planner would take such a call for a constant.
    """
    parts = list(walk(parse_query(view.select)))
    if not any(map(is_clock, parts)):
        return
    conditions = [part.get(clause) for part in parts for clause in _CONDITIONS]
    expressions = [part.get(clause) for part in parts for clause in _EXPRESSIONS]
    comparisons = find(expressions, is_comparison)
    windows = [part for part in parts if part.get("class") == "WINDOW"]
    window_comparisons = find(windows, is_comparison)
    uncompared_in_windows = _identify_calls(windows) - _identify_calls(window_comparisons)
    allowed = _identify_calls([conditions, comparisons]) - uncompared_in_windows
    for call in filter(is_clock, parts):
        if id(call) not in allowed:
            _refuse(view, call, "can only be in a condition")


def _identify_calls(tree: object) -> set[int]:
    return set(map(id, find(tree, is_clock)))


def check_clock_is_planned(view: View, upstream: Sequence[View], nodes: Sequence[Node]) -> None:
    """Raise a `ClockError` if a node's SQL still calls the clock, or if no table's epochs would advance it.

    ``upstream`` has the views that the view reads, in which the call may be written.
    """
    calls = [(one, call) for one in (view, *upstream) for call in walk(parse_query(one.select)) if is_clock(call)]
    if calls and not any(isinstance(node, Scan | ViewScan) for node in nodes):
        _refuse(*calls[0], "needs a table, whose epochs advance it")
    for node in nodes if calls else ():
        if any(_has_call(view, text) for text in list_sql(node)):
            is_whole = isinstance(node, Recompute) and node.fallback
            unsupported = [(one, call) for one in (view, *upstream) for call in _list_unsupported_calls(one)]
            culprit, call = (unsupported or calls)[0]
            _refuse(
                culprit,
                call,
                "cannot be in a query that is computed as a whole" if is_whole else "cannot be compared in this way",
            )


def _list_unsupported_calls(view: View) -> list[Tree]:
    queries = [part for part in walk(parse_query(view.select)) if "select_list" in part]
    try:
        return find_continuous_calls(queries)
    except duckdb.Error:  # an age is compared with a subquery or a Python function
        return []


def _has_call(view: View, sql: str) -> bool:
    if not any(function in sql.lower() for function in CLOCK_FUNCTIONS):
        return False
    pairs = pairwise(tokenize(sql, view.location))
    return any(token.name.lower() in CLOCK_FUNCTIONS and following.text == "(" for token, following in pairs)


def _refuse(view: View, call: Tree, problem: str) -> NoReturn:
    raise ClockError.at(locate(view, call), f"view {view.name}: the clock {problem}", CLOCK_HINT)
