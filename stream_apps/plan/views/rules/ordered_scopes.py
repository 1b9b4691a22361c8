"""Stores the rows of a node in the order of an integer key, instead of that of its hash.

    orders JOIN payments USING (order_id)        the scope of order 17 is 17

Such ids mostly grow, and changes concern the newest. Lookups then skip the older files, and nothing needs to merge these.

A scope is a 64-bit number, and normally a hash. With a "leading column", it begins with the value of that column.
"""

from collections.abc import Mapping
from dataclasses import replace

from fluvial.stream_apps.plan.views.nodes import Accumulate, DeltaJoin, Leaders, Node, Reduce, is_time

_ID_TYPES = ("INTEGER", "BIGINT")


def order_scopes(types: Mapping[str, str], node: Node) -> Node:
    """Return a node that looks up its rows by key with a leading column, if one fits. ``types`` has the SQL types."""
    if not isinstance(node, Accumulate | DeltaJoin | Leaders | Reduce):
        return node
    scope = node.accesses[0].scope
    for number, column in enumerate(scope):
        is_integer = all(types[access.scope[number]] in _ID_TYPES for access in node.accesses)
        # The other columns get only 32 bits, so this one must tell most scopes apart.
        is_record_key = node.inputs[0].traits.partitioning == (column,)
        is_only_id = all(is_time(types[other]) for other in scope if other != column)
        if is_integer and (is_record_key or is_only_id):
            return replace(node, accesses=tuple(replace(one, leading=one.scope[number]) for one in node.accesses))
    return node
