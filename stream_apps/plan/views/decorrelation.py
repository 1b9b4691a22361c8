"""Computes a correlated subquery once for all keys, so that a join can take the place of running it for each outer row.

(SELECT * FROM readings r WHERE r.device = d.device ORDER BY t DESC LIMIT 1)        a top 1 by device
(SELECT avg(power) FROM readings r WHERE r.device = d.device)                       a total by device
(SELECT power FROM readings r WHERE r.device = d.device AND power > d.rated)        the rows themselves
(SELECT power FROM readings r WHERE … AND r.t <= d.t ORDER BY t DESC LIMIT 1)       the same, for an ASOF join

A "key" is a value of the subquery's own, inner rows that its ``WHERE`` equates with a value of the surrounding, outer query.
`decorrelate` applies the subquery's grouping and limit to each key, and `subquery_joins` then builds the join. The names in its
syntax trees are already resolved.
"""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace

import duckdb

from fluvial.stream_apps.plan.views.aggregates import plan_aggregation
from fluvial.stream_apps.plan.views.builder import Builder, calls_function, columns_of
from fluvial.stream_apps.plan.views.clock import reads_clock
from fluvial.stream_apps.plan.views.filters import plan_filter
from fluvial.stream_apps.plan.views.joins import split_equality
from fluvial.stream_apps.plan.views.nodes import Node, is_number, is_time
from fluvial.stream_apps.plan.views.obstacles import NotDivisibleError
from fluvial.stream_apps.plan.views.syntax import (
    Tree,
    column_of,
    conjuncts_of,
    fetch_value,
    find,
    function_of,
    integer_of,
    is_aggregate,
    is_subquery,
    is_unnesting,
    is_window,
    parse_expression,
    print_expression,
    reference,
    rewrite,
    signature,
    substitute,
)
from fluvial.stream_apps.plan.views.windows import limit_ranking, plan_windows

_COUNTS = ("count", "count_star")


class _CorrelatedError(Exception):
    """The rows that a subquery chooses or aggregates depend on more than the key of the outer row."""


@dataclass(frozen=True, slots=True)
class Decorrelated:
    """The rows of a subquery for all outer rows.

    Attributes:
        rows: the node with the subquery's rows for all keys.
        keys: the columns of ``rows`` that must equal values of the outer row.
        equalities: the conditions that equate ``keys`` with these values.
        conditions: the other conditions that an inner row and the outer row must meet.
        items: the columns of the subquery, as expressions of the inner and the outer row.
        is_total: whether it is an aggregate without groups, which also has a row for a key that ``rows`` lacks.
        is_nearest: whether it only has the row that is nearest by its single condition, which is an inequality.
    """

    rows: Node
    keys: tuple[str, ...]
    equalities: tuple[Tree, ...]
    conditions: tuple[Tree, ...]
    items: tuple[Tree, ...]
    is_total: bool = False
    is_nearest: bool = False

    @property
    def has_single_rows(self) -> bool:
        """Whether no outer row has several matches."""
        return self.is_nearest or self.rows.traits.is_unique_by(self.keys)


@dataclass(frozen=True, slots=True)
class Inequality:
    """A condition that compares a ``value`` of the inner rows with a ``bound`` from the outer row.

    ``admits_greater`` says that values above the bound pass, and ``is_strict`` that the bound itself does not.
    """

    value: Tree
    bound: Tree
    admits_greater: bool
    is_strict: bool


def decorrelate(builder: Builder, rows: Node, query: Tree, conditions: Sequence[Tree]) -> Decorrelated | None:
    """Return the rows of a subquery for all keys; None if it must be run for each outer row.

    ``rows`` is the node that ``query`` reads, and ``conditions`` are the parts of its ``WHERE`` that ``rows`` does not apply.
    """
    is_distinct = any(modifier["type"] == "DISTINCT_MODIFIER" for modifier in query["modifiers"])
    has_further_steps = find(query, lambda part: is_window(part) or is_subquery(part) or is_unnesting(part))
    if is_distinct or has_further_steps or query["qualify"] or find(list(conditions), is_aggregate):
        return None
    if calls_function(query) or reads_clock(query) or any(map(reads_clock, conditions)):
        return None
    with suppress(_CorrelatedError, NotDivisibleError, duckdb.Error):
        subquery = _split_conditions(builder, rows, query, conditions)
        orders = _list_orders(query, subquery.items)
        if query["group_sets"] or query["having"] or find(query, is_aggregate) or _groups_by_all(query):
            subquery, orders = _aggregate(builder, subquery, query, orders)
        return _limit(builder, subquery, query, orders)
    return None


def find_inequality(builder: Builder, rows: Node, condition: Tree) -> Inequality | None:
    """Return the parts of a condition such as ``inner.t <= outer.t``; None for any other form."""
    kind = condition["type"].removesuffix("OREQUALTO")
    if kind not in ("COMPARE_GREATERTHAN", "COMPARE_LESSTHAN"):
        return None
    for own, other in (("left", "right"), ("right", "left")):
        value = condition[own]
        bound = condition[other]
        if not columns_of(value) or not _reads_only(rows, value) or not columns_of(bound).isdisjoint(rows.columns):
            continue
        types = builder.list_types([rows, _stand_in_for_outer(rows, bound)], [value, bound])
        # Another conversion could change the order.
        if types[0] == types[1] or all(map(is_number, types)) or all(map(is_time, types)):
            admits_greater = (kind == "COMPARE_GREATERTHAN") == (own == "left")
            return Inequality(value, bound, admits_greater, is_strict=kind == condition["type"])
    return None


def _groups_by_all(query: Tree) -> bool:
    return bool(query["aggregate_handling"] == "FORCE_AGGREGATES")


def _reads_only(rows: Node, expression: Tree) -> bool:
    return columns_of(expression) <= set(rows.columns)


def _stand_in_for_outer(rows: Node, expression: Tree) -> Node:
    """Return a node with the outer columns that an expression reads, for the binder."""
    return Node(columns=tuple(sorted(columns_of(expression) - set(rows.columns))), traits=rows.traits)


def _split_conditions(builder: Builder, rows: Node, query: Tree, conditions: Sequence[Tree]) -> Decorrelated:
    """Return the subquery up to its ``WHERE``, with a column for each key."""
    keys = []
    equalities = []
    others = []
    for condition in conditions:
        if pair := split_equality(builder, _stand_in_for_outer(rows, condition), rows, condition):
            rows, [key] = builder.compute(rows, pair[1:])
            keys.append(key)
            equalities.append(condition | {"left": pair[0], "right": reference(key)})
        else:
            others.append(condition)
    if not keys:
        raise _CorrelatedError
    items = tuple(item | {"alias": ""} for item in query["select_list"])
    return Decorrelated(rows, tuple(dict.fromkeys(keys)), tuple(equalities), tuple(others), items)


def _resolve_number(expression: Tree, items: Sequence[Tree]) -> Tree:
    return items[number - 1] if (number := integer_of(expression)) else expression


def _list_orders(query: Tree, items: Sequence[Tree]) -> list[Tree]:
    orders = [order for modifier in query["modifiers"] for order in modifier.get("orders", ())]
    if find(orders, lambda part: part["class"] == "STAR"):
        raise _CorrelatedError
    return [order | {"expression": _resolve_number(order["expression"], items)} for order in orders]


def _aggregate(
    builder: Builder, subquery: Decorrelated, query: Tree, orders: list[Tree]
) -> tuple[Decorrelated, list[Tree]]:
    """Return the groups of each key, and their order."""
    rows = subquery.rows
    if _groups_by_all(query):
        groups = [item for item in subquery.items if columns_of(item) and not find(item, is_aggregate)]
    else:
        groups = [_resolve_number(group, subquery.items) for group in query["group_expressions"]]
    clauses = [list(subquery.items), conjuncts_of(query["having"]), orders]
    calls = find(clauses, is_aggregate)
    reads_outer_row = not all(_reads_only(rows, part) for part in (*groups, *calls))
    filters_by_outer_row = any(columns_of(condition).intersection(rows.columns) for condition in subquery.conditions)
    if reads_outer_row or filters_by_outer_row or len(query["group_sets"]) > 1:
        raise _CorrelatedError
    if not groups and (query["having"] or not calls or not all(_has_plain_default(builder, one) for one in calls)):
        raise _CorrelatedError
    rows, columns = plan_aggregation(builder, rows, [*map(reference, subquery.keys), *groups], calls)
    items, having, orders = substitute(clauses, columns)
    if not groups:
        counts = {columns[signature(call)] for call in calls if function_of(call) in _COUNTS}
        items = replace_references(items, {count: parse_expression(f"coalesce({count}, 0)") for count in counts})
    rows = plan_filter(builder, rows, [condition for condition in having if _reads_only(rows, condition)])
    conditions = (*subquery.conditions, *(condition for condition in having if not _reads_only(rows, condition)))
    return replace(subquery, rows=rows, conditions=conditions, items=tuple(items), is_total=not groups), orders


def _has_plain_default(builder: Builder, call: Tree) -> bool:
    """Return whether an aggregate is a count, or null without rows."""
    if function_of(call) in _COUNTS:
        return True
    nulls = ", ".join(["1", *(f"NULL::{builder.types[column]} AS {column}" for column in sorted(columns_of(call)))])
    return bool(fetch_value(f"(SELECT {print_expression(call)} IS NULL FROM (SELECT {nulls}) WHERE false)"))


def _limit(builder: Builder, subquery: Decorrelated, query: Tree, orders: list[Tree]) -> Decorrelated:
    """Return the first rows of each key, if the query has a ``LIMIT``."""
    modifiers = [modifier for modifier in query["modifiers"] if modifier["type"] != "ORDER_MODIFIER"]
    if not modifiers:
        return subquery
    limit = integer_of(modifiers[0]["limit"]) if modifiers[0].get("limit_type") == "ROW_COUNT" else None
    offset = integer_of(modifiers[0]["offset"]) if modifiers[0].get("offset") else 0
    if len(modifiers) > 1 or not limit or offset is None:
        raise _CorrelatedError
    if subquery.has_single_rows and not offset:
        return subquery
    rows = subquery.rows
    if subquery.is_total or not all(_reads_only(rows, order["expression"]) for order in orders):
        raise _CorrelatedError
    if limit == 1 and not offset and _wants_nearest_row(builder, subquery, orders):
        return replace(subquery, is_nearest=True)
    for condition in subquery.conditions:
        if columns_of(condition).intersection(rows.columns) and not _cuts_off_end(builder, rows, condition, orders):
            raise _CorrelatedError
    return replace(subquery, rows=_keep_first_rows(builder, subquery, orders, limit, offset))


def _find_ordering_inequality(
    builder: Builder, rows: Node, condition: Tree, orders: Sequence[Tree]
) -> Inequality | None:
    """Return the parts of a condition that compares the first value of an order."""
    inequality = find_inequality(builder, rows, condition)
    is_ordering = inequality and orders and signature(inequality.value) == signature(orders[0]["expression"])
    return inequality if is_ordering else None


def _is_descending(order: Tree) -> bool:
    return bool(order["type"] == "DESCENDING")


def _cuts_off_end(builder: Builder, rows: Node, condition: Tree, orders: Sequence[Tree]) -> bool:
    """Return whether the rows that meet a condition come first in an order, so that it can be applied after the limit."""
    inequality = _find_ordering_inequality(builder, rows, condition, orders)
    if inequality is None or orders[0]["null_order"] == "NULLS FIRST":
        return False
    return inequality.admits_greater == _is_descending(orders[0])


def _wants_nearest_row(builder: Builder, subquery: Decorrelated, orders: Sequence[Tree]) -> bool:
    """Return whether the first row is the one whose time is nearest to that of the outer row."""
    if len(subquery.conditions) != 1 or len(orders) != 1:
        return False
    inequality = _find_ordering_inequality(builder, subquery.rows, subquery.conditions[0], orders)
    if inequality is None or inequality.admits_greater == _is_descending(orders[0]):
        return False
    columns = [column_of(inequality.value), column_of(inequality.bound)]
    return all(column and is_time(builder.types[column]) for column in columns)


def _keep_first_rows(builder: Builder, subquery: Decorrelated, orders: Sequence[Tree], limit: int, offset: int) -> Node:
    partitions = [reference(key) for key in subquery.keys]
    call = parse_expression("row_number() OVER ()") | {"partitions": partitions, "orders": list(orders)}
    ranking, _ = plan_windows(builder, subquery.rows, [call])
    rank = ranking.columns[-1]
    top = limit_ranking(ranking, [parse_expression(f"{rank} <= {offset + limit}")])
    if offset:
        top = builder.filter(top, [parse_expression(f"{rank} > {offset}")])
    return replace(top, traits=replace(top.traits, key=subquery.keys, is_unique=limit == 1))


def replace_references(expressions: Sequence[Tree], values: Mapping[str, Tree]) -> list[Tree]:
    """Return expressions with values in the place of some columns."""
    replaced: list[Tree] = rewrite(list(expressions), lambda part: values.get(column_of(part) or ""))
    return replaced
