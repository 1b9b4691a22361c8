"""Refuses the uses of the clock that no `ClockFilter` can follow."""

from collections.abc import Sequence
from itertools import pairwise
from typing import NoReturn

from fluvial.stream_apps.views.declare.definitions import View
from fluvial.stream_apps.views.declare.tokens import tokenize
from fluvial.stream_apps.views.plan.clock import CLOCK_FUNCTIONS, CLOCK_HINT, is_clock
from fluvial.stream_apps.views.plan.nodes import Node, Recompute, Scan, ViewScan, list_sql
from fluvial.stream_apps.views.plan.references import locate
from fluvial.stream_apps.views.plan.syntax import Tree, find, parse_query, walk

_CONDITIONS = ("where_clause", "having", "qualify", "condition")


def check_clock_places(view: View) -> None:
    """Raise a `PipelineError` for a call outside of conditions. The planner would take it for a constant."""
    parts = list(walk(parse_query(view.select)))
    conditions = [part[clause] for part in parts for clause in _CONDITIONS if part.get(clause)]
    in_windows = {id(part) for window in parts if window.get("class") == "WINDOW" for part in walk(window)}
    for call in filter(is_clock, parts):
        if id(call) in in_windows or not any(call is allowed for allowed in find(conditions, is_clock)):
            _refuse(view, call, "can only be in a condition")


def check_clock_is_planned(view: View, upstream: Sequence[View], nodes: Sequence[Node]) -> None:
    """Raise a `PipelineError` if a statement would read the clock of its worker."""
    calls = [(one, call) for one in (view, *upstream) for call in walk(parse_query(one.select)) if is_clock(call)]
    if calls and not any(isinstance(node, Scan | ViewScan) for node in nodes):
        _refuse(*calls[0], "needs a table, whose epochs advance it")
    for node in nodes if calls else ():
        if any(_has_call(view, text) for text in list_sql(node)):
            is_whole = isinstance(node, Recompute) and node.fallback
            culprit, call = calls[0]
            _refuse(
                culprit,
                call,
                "cannot be in a query that is computed as a whole" if is_whole else "cannot be compared in this way",
            )


def _has_call(view: View, sql: str) -> bool:
    if not any(function in sql.lower() for function in CLOCK_FUNCTIONS):
        return False
    pairs = pairwise(tokenize(sql, view.location))
    return any(token.name.lower() in CLOCK_FUNCTIONS and following.text == "(" for token, following in pairs)


def _refuse(view: View, call: Tree, problem: str) -> NoReturn:
    locate(view, call).refuse(f"view {view.name}: the clock {problem}", CLOCK_HINT)
