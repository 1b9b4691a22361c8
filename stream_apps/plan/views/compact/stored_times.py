"""Stores the columns of its scope with the output of a window function, so that a row can expire with its time bucket.

SELECT t, sum(items) OVER (PARTITION BY shop, t::DATE ORDER BY t)       also stores the shop and the day

The scope has the columns of ``PARTITION BY``. Pruning removes them from the output if the view does not select them, and this
rule of the compact plan adds them again. ``types`` has the SQL type of each column.
"""

from collections.abc import Mapping
from dataclasses import replace

from fluvial.stream_apps.plan.views.nodes import Node, Recompute, is_time


def lacks_scope_time(types: Mapping[str, str], node: Node) -> bool:
    """Return whether a node of a pruned plan has a time in its scope, but not in its stored output."""
    if not isinstance(node, Recompute) or node.kind not in ("window", "ranking", "session"):
        return False
    return any(is_time(types[column]) and column not in node.select for column in node.accesses[0].scope)


def store_scope(types: Mapping[str, str], node: Node) -> Node:
    """Return a node that also stores the columns of its scope, if it `lacks_scope_time`; otherwise the node itself."""
    if not isinstance(node, Recompute) or not lacks_scope_time(types, node):
        return node
    return replace(node, select={**node.select, **{column: column for column in node.accesses[0].scope}})
