"""Lets window functions read and store fewer rows.

DISTINCT ON (k) … ORDER BY k, t DESC      is ordered by t, and reads only the first rows
lag(x) OVER … → filter                    stores only the output that passes the filter

`order_top_rows` and `filter_in_window` are these two rules. A third, `put_off_merges`, tunes how the node's stores merge their
runs. The scope of these nodes has the columns of ``PARTITION BY``.
"""

from dataclasses import replace

from fluvial.stream_apps.plan.views.builder import Builder, columns_of
from fluvial.stream_apps.plan.views.infallible import cannot_fail
from fluvial.stream_apps.plan.views.nodes import POSITION, WHOLE_SCOPE, Access, Map, Node, Recompute
from fluvial.stream_apps.plan.views.syntax import column_of, parse_expression, print_expression, rewrite
from fluvial.stream_apps.plan.views.windows import order_scope


def order_top_rows(builder: Builder, node: Node) -> Node:
    """Let a top N sort its rows by the first column of its ``ORDER BY`` that is not in its scope."""
    if type(node) is not Recompute or not node.rank_limit:
        return node
    [access] = node.accesses
    rank = parse_expression(node.top_rank)
    if {column_of(part) for part in rank["partitions"]} != set(access.scope):
        return node
    orders = [order for order in rank["orders"] if column_of(order["expression"]) not in access.scope]
    ordered = order_scope(builder, Access(access.scope, None, WHOLE_SCOPE, WHOLE_SCOPE, node.rank_limit), orders)
    if ordered is None or orders == rank["orders"]:
        return node
    return replace(node, accesses=(ordered,), select={**node.select, POSITION: "0"})


def filter_in_window(builder: Builder, node: Node) -> Node:
    """Move a filter into the statement of the window functions before it."""
    if not isinstance(node, Map) or not node.where or node.source != "__input0":
        return node
    [window] = node.inputs
    if type(window) is not Recompute or window.kind != "window" or window.clauses != "FROM __input0":
        return node
    condition = parse_expression(node.where)
    reads_results = not columns_of(condition) <= set(window.inputs[0].columns)
    if not reads_results or not cannot_fail(builder, window, parse_expression(f"NOT ({node.where})")):
        return node
    inlined = rewrite(
        condition, lambda part: parse_expression(window.select[name]) if (name := column_of(part)) else None
    )
    qualify = print_expression(inlined)
    filtered = replace(window, clauses=f"{window.clauses} QUALIFY {qualify}", qualify=qualify)
    return replace(node, inputs=(filtered,), where="")


def put_off_merges(node: Node) -> Node:
    """Let a window function over neighbouring events merge its runs rarely. Copying costs more than searching more runs."""
    if type(node) is not Recompute or node.kind != "window" or node.inputs[0].traits.is_changing:
        return node
    [access] = node.accesses
    return replace(node, merges_rarely=bool(access.before.rows or access.after.rows))
