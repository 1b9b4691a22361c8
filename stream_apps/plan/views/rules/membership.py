"""Makes ``IN``, ``EXISTS``, semi joins and anti joins independent of how often a key occurs.

devices ANTI JOIN readings USING (device)     reads the distinct devices of the readings
x NOT IN (SELECT y …), with nulls             looks x up, and then asks whether there is any y, and any null y
"""

from collections.abc import Set
from dataclasses import replace

from fluvial.stream_apps.plan.views.builder import Builder
from fluvial.stream_apps.plan.views.joins import plan_subquery
from fluvial.stream_apps.plan.views.nodes import Distinct, Join, Map, Node, Partial, Recompute, columns_in
from fluvial.stream_apps.plan.views.rules.summaries import build_totals
from fluvial.stream_apps.plan.views.subqueries import has_only_where
from fluvial.stream_apps.plan.views.syntax import Tree, column_of, is_subquery, parse_expression
from fluvial.stream_apps.plan.views.traversal import before_exchange, exchange_like


def match_distinct_keys(builder: Builder, node: Node) -> Node:
    """Give a test for matching rows only their distinct keys, if it reads nothing else of them."""
    if not isinstance(node, Recompute):
        return node
    is_filtering_join = isinstance(node, Join) and node.join_type in ("SEMI", "ANTI")
    if not is_filtering_join and _find_test(node) is None:
        return node
    outer, inner = node.inputs
    key = set(node.accesses[1].scope)
    rows = before_exchange(inner)
    if rows.traits.is_unique_by(key) or not all(_follows_from(builder, rows, column, key) for column in inner.columns):
        return node
    return replace(node, inputs=(outer, exchange_like(inner, _plan_distinct(builder, rows, inner.columns))))


def _follows_from(builder: Builder, rows: Node, column: str, key: Set[str]) -> bool:
    """Return whether a column is part of a key, also before a conversion, or a constant."""
    computed = rows.computed if isinstance(rows, Map) else {}
    is_converted = any(computed.get(part, "").startswith(f"CAST({column} AS") for part in key)
    is_constant = not columns_in(computed.get(column, column))
    return builder.can_group_by(builder.types[column]) and (column in key or is_converted or is_constant)


def split_nullable_in(builder: Builder, node: Node) -> Node:
    """Replace an uncorrelated ``IN`` whose result tells null from false."""
    if not isinstance(node, Recompute) or (test := _find_test(node)) is None or node.accesses[0].scope:
        return node
    query = test["subquery"]["node"]
    if test["comparison_type"] != "COMPARE_EQUAL" or query["where_clause"] or len(query["select_list"]) != 1:
        return node
    outer, inner = node.inputs
    item = column_of(query["select_list"][0]) or ""
    if item not in inner.columns or not builder.can_group_by(builder.types[item]) or builder.types[item].endswith("]"):
        return node
    outer, [value] = builder.compute(outer, [test["child"]])
    items = exchange_like(inner, _plan_distinct(builder, before_exchange(inner), (item,)))
    equality = f"{value} = {item}"
    exists = parse_expression(f"EXISTS (SELECT 1 FROM __input1 WHERE {equality})")
    looked_up = plan_subquery(builder, outer, items, exists, [parse_expression(equality)])
    assert isinstance(looked_up, Recompute)
    looked_up = replace(looked_up, event_times=node.event_times)
    flagged_items, [is_null] = builder.compute(items, [parse_expression(f"{item} IS NULL")])
    is_unknown = f"EXISTS (SELECT 1 FROM __input1 WHERE {is_null} OR {value} IS NULL)"
    result = f"CASE WHEN {looked_up.columns[-1]} THEN true WHEN NOT {is_unknown} THEN false END"
    inputs = (looked_up, _plan_distinct(builder, flagged_items, (is_null,)))
    return replace(node, inputs=inputs, select={**node.select, node.columns[-1]: result})


def _find_test(node: Recompute) -> Tree | None:
    """Return the ``IN`` or ``EXISTS`` that a node computes, if repeated rows make no difference to it."""
    if node.kind != "subquery" or node.clauses != "FROM __input0" or not node.columns:
        return None
    test = parse_expression(node.select[node.columns[-1]])
    if not is_subquery(test) or test["subquery_type"] not in ("ANY", "EXISTS"):
        return None
    query = test["subquery"]["node"]
    is_plain = all(column_of(item) or item["class"] == "CONSTANT" for item in query["select_list"])
    return test if is_plain and has_only_where(query) else None


def _plan_distinct(builder: Builder, rows: Node, columns: tuple[str, ...]) -> Node:
    counts = build_totals(builder, rows, columns, {builder.new_column("BIGINT", "occurrences"): Partial("count")})
    return replace(Distinct(**vars(counts)), columns=columns)
