"""Gives each mean a count of its own, which it would otherwise share with other aggregates.

Aggregates of a group normally share equal partial results. If a mean is added after events have expired, its sum lacks these
events, while a shared count would include them. So the plan variant "separate" gives the mean an "own filter": a condition that
is always true, but whose text makes its partial results differ from all others.

avg(power)        becomes        avg(power) FILTER (WHERE 'own count of avg' IS NOT NULL OR power IS NULL)

"Early totals" are totals of events before a join. A plan with them does the same for each aggregate that combines several, like
``sum(paid - fee)``, or that needs further groups, like ``count(DISTINCT visitor)``. The filter also names these further groups,
the aggregate's own groups, in which the totals of expired events may have null.
"""

from collections.abc import Iterable

from fluvial.stream_apps.plan.views.mergeable import VARIANCES
from fluvial.stream_apps.plan.views.nodes import Total
from fluvial.stream_apps.plan.views.planned import PlannedView
from fluvial.stream_apps.plan.views.syntax import (
    Tree,
    arguments_of,
    function_of,
    parse_expression,
    parse_query,
    print_expression,
    walk,
)

# The text by which an own filter is recognised.
OWN_COUNT = "'own count of "
_FAMILIES = {"avg": "avg", "mean": "avg", "bool_and": "bool_and", **dict.fromkeys(VARIANCES, "variance")}


def shares_counts(view: PlannedView) -> bool:
    """Return whether an aggregate among a view's own nodes may combine its partial results with those of another."""
    if view.variant == "separate" or not any(isinstance(node, Total) for node in view.nodes):
        return False
    if any(view.combined_totals.intersection(node.columns) for node in view.nodes):
        return True
    scanned_names = {part.name for part in view.parts[:-1]}
    queries = [parse_query(one.select) for one in (view.declared, *view.upstream) if one.name not in scanned_names]
    return any(part.get("function_name", "").lower() in _FAMILIES for part in walk(queries))


def add_own_count(call: Tree) -> Tree:
    """Return an aggregate call with an own filter if it combines a count with other partial results; else unchanged."""
    family = _FAMILIES.get(function_of(call))
    if family is None or call["distinct"] or len(arguments_of(call)) != 1:
        return call
    conditions = [print_expression(call["filter"])] if call["filter"] else []
    own_filter = print_own_filter(family, [print_expression(arguments_of(call)[0]), *conditions])
    return {**call, "filter": parse_expression(" AND ".join([*conditions, own_filter]))}


def print_own_filter(function: str, values: Iterable[str], own_groups: Iterable[str] = ()) -> str:
    """Return the SQL of an own filter, which is always true, and differs for each function and list of ``values``."""
    terms = [f"{OWN_COUNT}{function}' IS NOT NULL", *(f"({value}) IS NULL" for value in values)]
    terms += map(print_own_group, own_groups)
    return f"({' OR '.join(terms)})"


def print_own_group(group: str) -> str:
    """Return the part of such a condition that names a group, as DuckDB prints it."""
    return f"(('own group' IS NULL) AND ({group} IS NULL))"
