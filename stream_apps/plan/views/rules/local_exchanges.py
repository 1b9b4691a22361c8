"""Lets the rows of a further repartition skip Kafka while there is only one task.

    SELECT city, count(*) FROM orders JOIN customers USING (customer) GROUP BY city

The joined rows are in the shuffle topic already, and their next exchange would write them into the same partition again.
"""

from dataclasses import replace

from fluvial.stream_apps.plan.views.builder import Builder
from fluvial.stream_apps.plan.views.nodes import SHUFFLE, Exchange, Node


def is_further_exchange(node: Node) -> bool:
    """Return whether a node repartitions rows that are in the shuffle topic."""
    return isinstance(node, Exchange) and node.inputs[0].traits.place == SHUFFLE


def allow_local_exchange(_builder: Builder, node: Node) -> Node:
    """Let a single task pass the rows of a further exchange to itself in memory.

    This must follow all rules that add exchanges.
    """
    return replace(node, can_be_local=True) if isinstance(node, Exchange) and is_further_exchange(node) else node
