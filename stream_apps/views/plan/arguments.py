"""Computes the arguments of aggregates beforehand, so that a failing one costs its own row and not the group."""

from collections.abc import Sequence

from fluvial.stream_apps.views.plan.builder import Builder, calls_function, columns_of
from fluvial.stream_apps.views.plan.nodes import Node
from fluvial.stream_apps.views.plan.syntax import Tree, find, rewrite_children, signature, substitute


def compute_arguments(
    builder: Builder, node: Node, groups: Sequence[Tree], calls: Sequence[Tree]
) -> tuple[Node, list[str], list[Tree]]:
    """Return a node with further columns, the column of each group, and the calls with columns as their arguments."""
    arguments = [part for call in calls for part in find(list(call.values()), _can_vary)]
    node, columns = builder.compute(node, [*groups, *arguments])
    computed = dict(zip(map(signature, arguments), columns[len(groups) :], strict=True))
    plain_calls = [rewrite_children(call, lambda part: substitute(part, computed)) for call in calls]
    return node, columns[: len(groups)], plain_calls


def _can_vary(expression: Tree) -> bool:
    return bool(columns_of(expression)) or calls_function(expression)
