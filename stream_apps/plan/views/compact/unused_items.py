"""Removes the columns of a ``LATERAL`` subquery that nothing reads, so that pruning reaches its table.

    SELECT p.t FROM devices d, LATERAL (SELECT * FROM readings … LIMIT 1) p       reads only t and the key

Pruning does not look inside the SQL of a subquery. Without this rule, a new column of the table would change the first stateful
node of the view, which could then not continue its frozen state. An "item" is an expression in the subquery's select list.
"""

from collections.abc import Set
from dataclasses import replace
from functools import partial

from fluvial.stream_apps.plan.views.nodes import Node, Recompute, columns_in
from fluvial.stream_apps.plan.views.pruning import prune_columns
from fluvial.stream_apps.plan.views.syntax import (
    Tree,
    find,
    integer_of,
    is_aggregate,
    is_unnesting,
    parse_expression,
    parse_query,
    print_query,
    signature,
)
from fluvial.stream_apps.plan.views.traversal import list_nodes, rewrite_nodes


def drop_unused_items(root: Node, outputs: Set[str]) -> Node:
    """Return a plan whose lateral subqueries select only what ``outputs`` need. It is otherwise not pruned."""
    used_columns = {column for node in list_nodes(prune_columns(root, outputs)) for column in node.columns}
    return rewrite_nodes(root, partial(_drop_items, used_columns))


def _drop_items(used_columns: Set[str], node: Node) -> Node:
    """Remove the unused items from the SQL of a node that runs a lateral subquery. Other nodes stay as they are."""
    if not isinstance(node, Recompute) or node.kind != "subquery" or node.clauses == "FROM __input0":
        return node
    statement = parse_query(f"SELECT 1 {node.clauses}")
    join = statement["from_table"]
    lateral = join["right"]
    query = lateral["subquery"]["node"]
    if not _selects_plain_rows(query):
        return node
    read_columns = {*used_columns, *columns_in(signature(join["condition"]))}
    items = dict(zip(lateral["column_name_alias"], query["select_list"], strict=True))
    kept = {column: item for column, item in items.items() if column in read_columns}
    query = query | {
        "select_list": list(kept.values()) or [parse_expression("1")],
        "modifiers": [_resolve_numbers(modifier, query["select_list"]) for modifier in query["modifiers"]],
    }
    lateral = lateral | {"subquery": lateral["subquery"] | {"node": query}, "column_name_alias": list(kept)}
    clauses = print_query(statement | {"from_table": join | {"right": lateral}}).removeprefix("SELECT 1 ")
    return replace(node, clauses=clauses, select={**node.select, **dict.fromkeys(items.keys() - kept.keys(), "NULL")})


def _selects_plain_rows(query: Tree) -> bool:
    """Return whether items can be removed from a query without changing its rows or their order."""
    is_grouped = query["group_sets"] or query["aggregate_handling"] == "FORCE_AGGREGATES"
    is_distinct = any(modifier["type"] == "DISTINCT_MODIFIER" for modifier in query["modifiers"])
    changes_rows = find(query["select_list"], lambda part: is_aggregate(part) or is_unnesting(part))
    orders_by_all = find(query["modifiers"], lambda part: part["class"] == "STAR")
    return not (is_grouped or is_distinct or changes_rows or orders_by_all)


def _resolve_numbers(modifier: Tree, items: list[Tree]) -> Tree:
    """Return an ``ORDER BY`` with columns in the place of their numbers; any other modifier as it is."""
    if modifier["type"] != "ORDER_MODIFIER":
        return modifier
    orders = []
    for order in modifier["orders"]:
        number = integer_of(order["expression"])
        orders.append(order | {"expression": items[number - 1] | {"alias": ""}} if number else order)
    return modifier | {"orders": orders}
