"""Lists, rewrites and searches the nodes of a plan, which is given by its last node. Several nodes can share an input."""

from collections.abc import Callable
from dataclasses import replace

from fluvial.stream_apps.plan.views.builder import is_gathered
from fluvial.stream_apps.plan.views.nodes import SHUFFLE, Exchange, Node, Scan, ViewScan


def list_nodes(root: Node) -> tuple[Node, ...]:
    """Return each node once, after its inputs."""
    nodes: dict[Node, None] = {}

    def visit(node: Node) -> None:
        for source in node.inputs:
            if source not in nodes:
                visit(source)
        nodes[node] = None

    visit(root)
    return tuple(nodes)


def rewrite_nodes(root: Node, rule: Callable[[Node], Node]) -> Node:
    """Apply a rule to each node, after its inputs."""
    rewritten: dict[Node, Node] = {}
    for node in list_nodes(root):
        rewritten[node] = rule(with_inputs(node, tuple(rewritten[one] for one in node.inputs)))
    return rewritten[root]


def with_inputs(node: Node, inputs: tuple[Node, ...]) -> Node:
    """Return a node with some inputs. It is only copied if these are new, because most rules change few nodes."""
    return node if inputs == node.inputs else replace(node, inputs=inputs)


def as_tree(root: Node) -> Node:
    """Return a plan in which each reader has its own copy of an input."""
    return replace(root, inputs=tuple(map(as_tree, root.inputs)))


def count_tree_nodes(root: Node) -> int:
    """Return how many nodes `as_tree` would have."""
    counts: dict[Node, int] = {}
    for node in list_nodes(root):
        counts[node] = 1 + sum(counts[source] for source in node.inputs)
    return counts[root]


def reads_expiring_rows(root: Node) -> bool:
    """Return whether a node depends on a changing table with a retention, also through other views."""
    return any(
        node.expires_by is not None if isinstance(node, Scan) else reads_expiring_rows(node.sources[0])
        for node in list_nodes(root)
        if isinstance(node, Scan | ViewScan)
    )


def reads_events(root: Node) -> bool:
    """Return whether a node depends on a table of events in any way, also through totals and other views."""
    return any(
        not node.traits.is_changing if isinstance(node, Scan) else reads_events(node.sources[0])
        for node in list_nodes(root)
        if isinstance(node, Scan | ViewScan)
    )


def before_exchange(node: Node) -> Node:
    """Return the input of a node that is an exchange, and any other node itself."""
    return node.inputs[0] if isinstance(node, Exchange) else node


def exchange_like(model: Node, rows: Node) -> Node:
    """Return ``rows``, repartitioned in the same way as ``model`` if that is an exchange.

    Rules use this to put an exchange back, after they have replaced the node that `before_exchange` returned.
    """
    if not isinstance(model, Exchange):
        return rows
    is_unique = rows.traits.is_unique and is_gathered(rows, rows.traits.key)
    traits = replace(rows.traits, place=SHUFFLE, partitioning=model.key, is_unique=is_unique)
    return replace(model, inputs=(rows,), columns=rows.columns, traits=traits)
