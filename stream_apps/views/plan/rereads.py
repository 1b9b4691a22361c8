"""Finds the steps that become slower for as long as events arrive, so that a declaration can warn about them."""

from collections.abc import Iterator

from fluvial.stream_apps.views.plan.costs import describe_node, estimate_costs
from fluvial.stream_apps.views.plan.nodes import DeltaJoin, Distinct, Join, Node, Recompute, Scan, is_time
from fluvial.stream_apps.views.plan.planned import PlannedView


def describe_rereads(view: PlannedView) -> Iterator[str]:
    """Yield what each step reads for an ordinary event, if that grows with the history. Inner joins read only their result."""
    growing, busy = classify_nodes(view)
    for number, node in enumerate(view.nodes, 1):
        if not isinstance(node, Recompute) or type(node) is DeltaJoin or node.fallback:
            continue
        for cost in estimate_costs(view, node):
            is_frequent = not cost.is_rare and not busy.isdisjoint(cost.changed_inputs or node.inputs)
            if cost.grows_with_history and is_frequent and not growing.isdisjoint(cost.read_inputs or node.inputs):
                yield f"in step {number} ({describe_node(view, node)}), {cost.work}"


def describe_unkeyed_steps(view: PlannedView) -> Iterator[str]:
    """Yield the cause and the way out for each step whose SQL seems to have a key, but which has none."""
    for node in view.nodes:
        if not isinstance(node, Recompute) or any(access.scope for access in node.accesses):
            continue
        if isinstance(node, Join) and node.has_unused_equality:
            yield "a join cannot use its equality as a key; compare single values of the same plain type"
        elif len(node.grouping_sets) > 1:
            yield "its grouping sets have no partial results; compute each set in a query of its own"


def classify_nodes(view: PlannedView) -> tuple[set[Node], set[Node]]:
    """Return the nodes whose rows accumulate over time, and those that a new event usually changes."""
    growing: set[Node] = set()
    busy: set[Node] = set()
    for part in view.parts:
        for node in part.nodes:
            has_events = isinstance(node, Scan) and not node.traits.is_changing
            if has_events or (not growing.isdisjoint(node.sources) and not _has_timeless_groups(part, node)):
                growing.add(node)
            if has_events or (not busy.isdisjoint(node.sources) and not isinstance(node, Distinct)):
                busy.add(node)
    return growing, busy


def _has_timeless_groups(view: PlannedView, node: Node) -> bool:
    if not isinstance(node, Recompute) or node.kind not in ("aggregate", "merge", "total", "top"):
        return False
    groups = node.accesses[0].scope if node.kind == "top" else node.traits.key
    return not any(is_time(view.types[column]) for column in groups)
