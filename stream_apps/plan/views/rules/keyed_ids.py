"""Gives a row another id when an update moves it to another task, unless a later node gives it a new id anyway.

An exchange normally keeps the ids of its input. If an update changes the exchange's key, one task gets the removal of an id and
another task its addition, and their versions cannot be compared. Such an exchange is called "unsafe". It remains where an unused
window function was dropped, because later nodes may rely on its partitioning.
"""

from dataclasses import replace

from fluvial.stream_apps.plan.views.nodes import Exchange, Node
from fluvial.stream_apps.plan.views.placement import find_alert_exchange, list_unsafe_exchanges
from fluvial.stream_apps.plan.views.planned import PlannedView
from fluvial.stream_apps.plan.views.traversal import list_nodes


def add_keys_to_ids(view: PlannedView, root: Node) -> Node:
    """Return a plan whose unsafe exchanges make their key part of each row's id.

    The last exchange of an alert is left alone. If it is unsafe, `placement` sends all alerts to one task instead.
    """
    nodes = list_nodes(root)
    unsafe = set(list_unsafe_exchanges(nodes))
    if view.declared.alert:
        unsafe.discard(find_alert_exchange(nodes))
    if not unsafe:
        return root
    rewritten: dict[Node, Node] = {}
    for node in nodes:
        safe = replace(node, adds_key_to_ids=True) if isinstance(node, Exchange) and node in unsafe else node
        rewritten[node] = replace(safe, inputs=tuple(rewritten[source] for source in node.inputs))
    return rewritten[root]
