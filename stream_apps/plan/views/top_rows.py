"""Finds the top N that a view ends with, and numbers its rows for the table.

If a count were a clustering column, each of its changes would leave a tombstone in the one partition, and Cassandra refuses to
read across 100,000 of them. So such a table is clustered by the "place" of each row, which is its row number in the top N, and
keeps the same N primary keys for ever.
"""

from dataclasses import replace

from fluvial.base.results.layout import ViewLayout
from fluvial.stream_apps.declare.tables import MAX_PARTITION_ROWS
from fluvial.stream_apps.plan.views.builder import Builder
from fluvial.stream_apps.plan.views.names import Relation
from fluvial.stream_apps.plan.views.nodes import IDENTITY, Exchange, Map, Node, Recompute
from fluvial.stream_apps.plan.views.syntax import parse_expression
from fluvial.stream_apps.plan.views.windows import plan_places


def find_top(node: Node) -> Recompute | None:
    """Return the top N from which the rows of a node come, through maps, exchanges and window functions.

    Return None if there is none, or if N is too large for one Cassandra partition.
    """
    while not (isinstance(node, Recompute) and node.kind == "top"):
        is_window = isinstance(node, Recompute) and node.kind in ("window", "ranking")
        if not (is_window or isinstance(node, Exchange) or (isinstance(node, Map) and not node.multiplies)):
            return None
        [node] = node.inputs
    return node if max(node.accesses[0].head, node.rank_limit) <= MAX_PARTITION_ROWS else None


def is_rank_of(top: Recompute, column: str) -> bool:
    """Return whether a column is the rank by which a top N identifies its rows."""
    return top.select.get(column) == top.select[IDENTITY]


def add_places(builder: Builder, result: Relation, layout: ViewLayout | None) -> tuple[Relation, tuple[str, ...]]:
    """Return a result whose node also numbers the rows, and the column with that place, if the layout needs one."""
    if layout is None or not layout.placed_columns:
        return result, ()
    columns = {one.name: one.column for one in result.fields}
    groups = ", ".join(columns[name] for name in layout.identifying_columns if name in columns)
    order = ", ".join(f"{columns[name]} {direction}" for name, direction in layout.order[-layout.placed_columns :])
    window = f"PARTITION BY {groups} ORDER BY {order}" if groups else f"ORDER BY {order}"
    node = plan_places(builder, result.node, parse_expression(f"row_number() OVER ({window})"))
    return replace(result, node=node), node.columns[-1:]
