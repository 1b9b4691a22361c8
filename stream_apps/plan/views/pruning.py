"""Removes the columns that nothing reads, so that workers neither store nor send them.

Scan(meter, time, power, note) → count(*) GROUP BY meter        becomes        Scan(meter) → …

Pruning walks from the last node back to the scans. A node keeps the columns that its readers need, and needs from its inputs what
its own SQL reads. Some nodes also keep the times and keys by which their stored rows expire or are erased.
"""

from collections import defaultdict
from collections.abc import Set
from dataclasses import replace

from fluvial.stream_apps.plan.views.nodes import (
    Accumulate,
    ClockFilter,
    Exchange,
    KeptEvents,
    Map,
    Node,
    Recompute,
    Scan,
    Total,
    ViewScan,
    columns_in,
    find_functions,
    freezes_matches,
)
from fluvial.stream_apps.plan.views.traversal import list_nodes, with_inputs


def prune_columns(root: Node, outputs: Set[str]) -> Node:
    """Return the last node of a plan that computes only what the columns ``outputs`` of ``root`` need."""
    nodes = list_nodes(root)
    needed = defaultdict(set, {root: set(outputs)})
    pruned: dict[Node, Node] = {}
    for node in reversed(nodes):
        pruned[node], reads = _prune_node(node, needed[node])
        for source in node.inputs:
            needed[source] |= reads
    for node in nodes:
        pruned[node] = with_inputs(pruned[node], tuple(pruned[source] for source in node.inputs))
    return pruned[root]


def _prune_node(node: Node, needed: Set[str]) -> tuple[Node, set[str]]:
    """Return a node with only the needed columns, and the columns that it reads."""
    if isinstance(node, Recompute) and freezes_matches(
        node
    ):  # it finds the stored output of expired events by their times
        needed = {*needed, *node.event_times}
    columns = tuple(column for column in node.columns if column in needed)
    reads = set(columns)
    match node:
        case Scan() | ViewScan():
            node = replace(node, fields={column: node.fields[column] for column in columns})
        case Map():
            # An unnest decides the number of rows even if nothing reads its items.
            computed = {column: text for column, text in node.computed.items() if column in needed or node.multiplies}
            reads |= columns_in(node.where, node.source, *computed.values())
            node = replace(node, computed=computed)
            if find_functions(node):  # the stored answers expire by the time in the key of their rows
                reads |= set(node.inputs[0].traits.key)
        case Exchange():
            reads |= set(node.key)
        case ClockFilter() if node.flag and node.flag not in needed:
            node = Map(inputs=node.inputs, columns=columns, traits=node.traits)
        case ClockFilter():
            reads |= columns_in(node.clauses)
        case KeptEvents():
            reads |= columns_in(node.record_key or "")
            if node.traits.is_changing:  # the id of such a row tells its logical partition only together with these
                reads |= set(node.traits.key)
        case Accumulate():
            reads = columns_in(*node.groups, repr(node.partials))
        case Recompute():
            unused = set() if isinstance(node, Total) else set(node.columns) - needed
            select = {column: text for column, text in node.select.items() if column not in unused}
            reads = columns_in(node.clauses, *select.values(), repr(node.accesses), *node.event_times)
            node = replace(node, select=select)
    return (node if columns == node.columns else replace(node, columns=columns)), reads
