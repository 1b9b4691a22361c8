"""Says whether a partition can produce again all rows that a node has passed on, from what that partition stores.

Workers and `fluvial apply` need that in order to give the present rows of a running view to a new reader. Most stateful nodes
answer from their own stores. Maps and unions must ask their inputs, which is impossible across an exchange, because those rows
are stored in other partitions.
"""

from fluvial.stream_apps.plan.views.nodes import OPTIONAL_SIDES, Exchange, Map, Node, OuterJoin, Union, ViewScan
from fluvial.stream_apps.plan.views.planned import PlannedView


def can_read_output(view: PlannedView) -> bool:
    """Return whether each partition can list its rows of a view, including the scanned views that this needs."""
    return all(
        can_read_output(node.view) if isinstance(node, ViewScan) else not isinstance(node, Exchange)
        for node in trace_output(view.nodes[-1])
    )


def trace_output(node: Node) -> set[Node]:
    """Return a node, and the earlier nodes that must be asked in order to list its output."""
    inputs = node.inputs if isinstance(node, Map | Union) else ()
    if isinstance(node, OuterJoin):
        inputs = tuple(node.inputs[side] for side in list_unstored_sides(node))
    return {node}.union(*map(trace_output, inputs))


def list_unstored_sides(join: OuterJoin) -> list[int]:
    """Return the inputs of a full join that may have rows with a null key. It passes these on without storing them."""
    preserved = (0, 1) if len(OPTIONAL_SIDES[join.join_type]) == 2 else ()
    return [side for side in preserved if not join.inputs[side].traits.not_null.issuperset(join.accesses[side].scope)]
