"""Gives each mean a count of its own, which it would otherwise share with other aggregates.

An aggregate that is added after events have expired lacks these, but the others have them.
It must not divide its sum by their count.

avg(power)        becomes        avg(power) FILTER (WHERE 'own count of avg' IS NOT NULL OR power IS NULL)

A plan with early totals does the same for each aggregate that combines several of them, like ``sum(paid - fee)``, or that needs
further groups, like ``count(DISTINCT visitor)``. Its filter also names these own groups. Expired events may have null there.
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

# Marks such a filter, which is true for all rows.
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
    """Return an aggregate with the same value. If that depends on a count and on other partial results, it shares none."""
    family = _FAMILIES.get(function_of(call))
    if family is None or call["distinct"] or len(arguments_of(call)) != 1:
        return call
    conditions = [print_expression(call["filter"])] if call["filter"] else []
    own_filter = print_own_filter(family, [print_expression(arguments_of(call)[0]), *conditions])
    return {**call, "filter": parse_expression(" AND ".join([*conditions, own_filter]))}


def print_own_filter(function: str, values: Iterable[str], own_groups: Iterable[str] = ()) -> str:
    """Return a condition that is always true, and has another text for each aggregate."""
    terms = [f"{OWN_COUNT}{function}' IS NOT NULL", *(f"({value}) IS NULL" for value in values)]
    terms += map(print_own_group, own_groups)
    return f"({' OR '.join(terms)})"


def print_own_group(group: str) -> str:
    """Return the part of such a condition that names a group, as DuckDB prints it."""
    return f"(('own group' IS NULL) AND ({group} IS NULL))"
