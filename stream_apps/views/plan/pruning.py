"""Removes the columns that nothing reads, so that workers neither store nor send them.

Scan(meter, time, power, note) → count(*) GROUP BY meter        becomes        Scan(meter) → …
"""

from collections.abc import Set
from dataclasses import replace

from fluvial.stream_apps.views.plan.nodes import Exchange, Map, Node, Recompute, Scan, Total, columns_in


def prune_columns(node: Node, needed: Set[str]) -> Node:
    """Return a tree that passes on only the needed columns of a node."""
    columns = tuple(column for column in node.columns if column in needed)
    reads = set(columns)
    match node:
        case Scan():
            node = replace(node, fields={column: node.fields[column] for column in columns})
        case Map():
            # An unnest decides the number of rows even if nothing reads its items.
            computed = {column: text for column, text in node.computed.items() if column in needed or node.multiplies}
            reads |= columns_in(node.where, node.source, *computed.values())
            node = replace(node, computed=computed)
        case Exchange():
            reads |= set(node.key)
        case Recompute():
            unused = set() if isinstance(node, Total) else set(node.columns) - needed
            select = {column: text for column, text in node.select.items() if column not in unused}
            reads = columns_in(node.clauses, *select.values(), repr(node.accesses))
            node = replace(node, select=select)
    return replace(node, columns=columns, inputs=tuple(prune_columns(one, reads) for one in node.inputs))
