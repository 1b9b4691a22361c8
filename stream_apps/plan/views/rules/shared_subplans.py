"""Runs equal parts of a plan once, such as a ``WITH`` clause or a view that is read twice.

days → join ← days        becomes     days ─┬─ select → join
                                            └─ rename ───┘

The translation gives each reader its own copy, with other generated column names. Two nodes have the same shape if they and their
inputs are equal apart from these names.
"""

from collections import Counter
from collections.abc import Mapping
from dataclasses import replace

from fluvial.stream_apps.plan.views.builder import Builder
from fluvial.stream_apps.plan.views.digests import digest_plan
from fluvial.stream_apps.plan.views.nodes import Map, Node, Recompute
from fluvial.stream_apps.plan.views.traversal import list_nodes


def share_subplans(builder: Builder, tree: Node) -> Node:
    """Return a plan in which repeated stateful nodes occur once. ``tree`` is a plan without shared nodes or pruning."""
    sources = [node.traits.place for node in list_nodes(tree) if not node.inputs]
    if len(set(sources)) == len(sources):  # only a plan that reads something twice can repeat itself
        return tree
    # Nodes have the same shape if they compute the same columns in the same order, whatever their names.
    shape_of: dict[Node, str] = {}
    for node in list_nodes(tree):
        inputs = [(shape_of[source], source.columns) for source in node.inputs]
        shape_of[node] = digest_plan([inputs, node], builder.types)
    readers = _count_readers(tree, shape_of)
    shared: dict[str, Node] = {}

    def share(node: Node) -> Node:
        shape = shape_of[node]
        if readers[shape] < 2:
            return replace(node, inputs=tuple(map(share, node.inputs)))
        if shape not in shared:
            shared[shape] = replace(node, inputs=tuple(map(share, node.inputs)))
        # Even the first reader gets a node of its own, so that it stores no column which only another needs.
        renamed = {own: name for own, name in zip(node.columns, shared[shape].columns, strict=True) if own != name}
        return Map(inputs=(shared[shape],), columns=node.columns, traits=node.traits, computed=renamed)

    return share(tree)


def _count_readers(tree: Node, shape_of: Mapping[Node, str]) -> Counter[str]:
    """Count the readers that remain for each shape worth sharing."""
    readers = Counter[str]()
    pending = [tree]
    while pending:
        node = pending.pop()
        # A total over its own sessions stores panes instead of events, which saves more.
        if isinstance(node, Recompute) and node.kind != "session":
            readers[shape_of[node]] += 1
        if readers[shape_of[node]] < 2:
            pending += node.inputs
    return readers
