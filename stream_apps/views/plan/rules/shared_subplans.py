"""Runs equal parts of a plan once, such as a ``WITH`` clause or a view that is read twice.

days → join ← days        becomes     days ─┬─ select → join
                                            └─ rename ───┘
"""

from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass, replace

from fluvial.stream_apps.views.plan.builder import Builder
from fluvial.stream_apps.views.plan.digests import digest_plan
from fluvial.stream_apps.views.plan.nodes import Map, Node, Recompute
from fluvial.stream_apps.views.plan.traversal import list_nodes


@dataclass(frozen=True, slots=True)
class _Shape:
    """Equal for nodes that compute the same columns in the same order, whatever their names."""

    inputs: tuple[int, ...]
    digest: str


def share_subplans(builder: Builder, tree: Node) -> Node:
    """Return a plan in which repeated stateful nodes of an unpruned tree occur once."""
    numbers: dict[_Shape, int] = {}
    shape_of: dict[Node, int] = {}
    for node in list_nodes(tree):
        digest = digest_plan([[source.columns for source in node.inputs], node], builder.types)
        shape = _Shape(tuple(shape_of[source] for source in node.inputs), digest)
        shape_of[node] = numbers.setdefault(shape, len(numbers))
    readers = _count_readers(tree, shape_of)
    shared: dict[int, Node] = {}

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


def _count_readers(tree: Node, shape_of: Mapping[Node, int]) -> Counter[int]:
    """Count the readers that remain for each shape worth sharing."""
    readers = Counter[int]()
    pending = [tree]
    while pending:
        node = pending.pop()
        # A total over its own sessions stores panes instead of events, which saves more.
        if isinstance(node, Recompute) and node.kind != "session":
            readers[shape_of[node]] += 1
        if readers[shape_of[node]] < 2:
            pending += node.inputs
    return readers
