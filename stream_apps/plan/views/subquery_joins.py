"""Joins the outer rows with the rows of a subquery that `decorrelation` has computed for all keys.

FROM devices d, LATERAL (…) latest                  devices INNER JOIN latest
SELECT (SELECT count(*) …) FROM devices             devices LEFT JOIN counts, then coalesce(count, 0)
FROM readings WHERE t = (SELECT max(t) …)           readings INNER JOIN maxima, with t in the key

`Decorrelated` has the subquery's rows, the conditions that match them with an outer row, and its "items", which are the
expressions of its select list. A subquery that is a total has a result even for a key without rows. One that is "nearest" takes
only the row closest in time, and becomes an ``ASOF`` join.
"""

from collections.abc import Collection, Sequence

from fluvial.stream_apps.plan.views.builder import Builder
from fluvial.stream_apps.plan.views.decorrelation import Decorrelated, replace_references
from fluvial.stream_apps.plan.views.filters import plan_filter
from fluvial.stream_apps.plan.views.joins import plan_join
from fluvial.stream_apps.plan.views.nodes import Map, Node
from fluvial.stream_apps.plan.views.syntax import (
    Tree,
    arguments_of,
    column_of,
    function_of,
    parse_expression,
    print_expression,
)

# These are null if one of their operands is.
_STRICT_OPERATORS = ("+", "-", "*", "/", "//", "abs")
_STRICT_COMPARISONS = (
    "COMPARE_EQUAL",
    "COMPARE_NOTEQUAL",
    "COMPARE_GREATERTHAN",
    "COMPARE_GREATERTHANOREQUALTO",
    "COMPARE_LESSTHAN",
    "COMPARE_LESSTHANOREQUALTO",
)


def join_subquery(
    builder: Builder, outer: Node, subquery: Decorrelated, results: Sequence[str], kind: str, on: Sequence[Tree]
) -> Node:
    """Return an ``INNER`` or ``LEFT`` join with a subquery, whose items become the last columns, ``results``.

    The conditions ``on`` can read these columns.
    """
    items = dict(zip(results, subquery.items, strict=True))
    on = [condition for condition in replace_references(on, items) if print_expression(condition) != "true"]
    rows = subquery.rows
    conditions = [*subquery.equalities, *subquery.conditions]
    # What must be true for the items to have values.
    checks: list[str] = []
    if (
        kind == "LEFT"
        and not subquery.is_total
        and not all(is_null_without(rows.columns, one) for one in items.values())
    ):
        rows, checks = builder.compute(rows, [parse_expression("true")])
    drops_missing_keys = kind == "INNER" and any(is_null_without(rows.columns, condition) for condition in on)
    if subquery.is_nearest or (subquery.is_total and not drops_missing_keys):
        # In the join, `on` would make another row the nearest, or turn a total into that of no rows.
        joined = plan_join(builder, outer, rows, f"ASOF {kind}" if subquery.is_nearest else "LEFT", conditions)
        if kind == "INNER":
            joined = plan_filter(builder, joined, on)
        else:
            checks += map(print_expression, on)
    else:
        joined = plan_join(builder, outer, rows, kind, [*conditions, *on])
    computed = {column: _print_checked(item, checks) for column, item in items.items()}
    return Map(inputs=(joined,), columns=(*joined.columns, *computed), traits=joined.traits, computed=computed)


def is_null_without(columns: Collection[str], expression: Tree) -> bool:
    """Return whether an expression is known to be null in each row in which all ``columns`` are null."""
    if column := column_of(expression):
        return column in columns
    if expression["type"] in _STRICT_COMPARISONS:
        operands = [expression["left"], expression["right"]]
    elif expression["class"] == "BETWEEN":
        operands = [expression["input"]]
    elif expression["class"] == "CAST":
        operands = [expression["child"]]
    else:
        operands = arguments_of(expression) if function_of(expression) in _STRICT_OPERATORS else []
    return any(is_null_without(columns, operand) for operand in operands)


def _print_checked(item: Tree, checks: Sequence[str]) -> str:
    value = print_expression(item)
    return f"CASE WHEN {' AND '.join(checks)} THEN {value} END" if checks else value
