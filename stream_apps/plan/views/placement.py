"""Tells which task has the rows of a node, and whether an id stays in that task. The planner, resizes and workers use it.

The offsets of a task order the versions of its rows, so two tasks must never change the same id. Nodes with a state ensure that:
the ids of a gathered node depend on its key, and those of a partial node on its task. But an exchange keeps the ids of its input.
If an update can change the key of the exchange, one task gets the removal and another the addition. Such an exchange is called
"unsafe" if no later node gives the rows new ids.
"""

from collections.abc import Sequence, Set
from dataclasses import replace
from typing import TYPE_CHECKING

from fluvial.stream_apps.plan.views.nodes import (
    ID,
    SHUFFLE,
    ClockFilter,
    Exchange,
    KeptEvents,
    Map,
    Node,
    Recompute,
    Union,
    columns_in,
    find_functions,
)

if TYPE_CHECKING:
    from fluvial.stream_apps.plan.views.planned import PlannedView


def find_key(node: Node, side: int = 0) -> tuple[str, ...] | None:
    """Return the columns of an input that decide the task of a gathered node's rows; None for any other node."""
    if not isinstance(node, Recompute) or isinstance(node, ClockFilter | KeptEvents):
        return None
    for source, access in zip(node.inputs, node.accesses, strict=True):
        if source.traits.partitioning is None or not set(source.traits.partitioning) <= set(access.scope):
            return None
    return node.inputs[side].traits.partitioning if node.inputs else ()


def is_key_in_scope_hash(node: Recompute) -> bool:
    """Return whether the stored scopes of a gathered node are the hashes that decide its tasks."""
    access = node.accesses[0]
    return node.traits.place == SHUFFLE and access.leading is None and access.scope == find_key(node)


def is_partial(node: Node) -> bool:
    """Return whether several tasks compute results for one scope of a node. A later node merges these."""
    return isinstance(node, Recompute) and not isinstance(node, ClockFilter | KeptEvents) and find_key(node) is None


def needs_partitioner(view: "PlannedView", place: str) -> bool:
    """Return whether the ids of a view's own nodes depend on the partitions that producers have chosen for a table."""
    return place != SHUFFLE and any(find_key(node) for node in view.nodes if node.traits.place == place)


def keeps_ids(node: Node) -> bool:
    """Return whether each row of a node derives its id from one input row in the same task, and so has its logical partition."""
    return isinstance(node, Map | Union | ClockFilter)


def trace_ids(*nodes: Node) -> set[Node]:
    """Return some nodes, and those whose ids they keep."""
    traced: set[Node] = set()
    pending = list(nodes)
    while pending:
        node = pending.pop()
        if node not in traced and keeps_ids(node):
            pending += node.inputs
        traced.add(node)
    return traced


def list_unsafe_exchanges(nodes: Sequence[Node]) -> list[Exchange]:
    """Return the exchanges after which two tasks could publish or send the same id."""
    exchanges = [node for node in nodes if isinstance(node, Exchange)]
    leaving = trace_ids(nodes[-1], *(exchange.inputs[0] for exchange in exchanges))
    return [
        exchange
        for exchange in exchanges
        if exchange in leaving and not exchange.adds_key_to_ids
        if not _follow_from_id(exchange.inputs[0], set(exchange.key))
    ]


def _follow_from_id(node: Node, columns: Set[str]) -> bool:
    """Return whether no update of a row changes some of its columns."""
    traits = node.traits
    fixed_columns = {ID, *(traits.partitioning or ()), *(traits.key if traits.is_unique else ())}
    if not traits.is_changing or columns <= fixed_columns:
        return True
    if not isinstance(node, Map) or node.multiplies or find_functions(node):
        return False
    return _follow_from_id(node.inputs[0], columns_in(*(node.computed.get(column, column) for column in columns)))


def find_alert_exchange(nodes: Sequence[Node]) -> Exchange:
    """Return the exchange that brings the rows of an alert together."""
    return next(node for node in reversed(nodes) if isinstance(node, Exchange))


def has_alerts_in_one_task(view: "PlannedView") -> bool:
    """Return whether task 0 has all alerts of a view, because a row can get another key.

    Different keys can have the same cells in Cassandra, like null and false. In division 0, the partition tells these apart.
    """
    if not view.division.is_routed or not view.declared.alert:
        return False
    return find_alert_exchange(view.nodes) in list_unsafe_exchanges(view.nodes)


def adapt_exchange(view: "PlannedView", exchange: Exchange) -> Exchange:
    """Return an exchange with the key and the columns that senders use in the division of its view."""
    if not view.division.is_routed or exchange not in trace_ids(view.nodes[-1]):
        return exchange
    # The receiver needs the key for the logical partitions of the rows.
    dropped_key = [column for column in dict.fromkeys(exchange.key) if column not in (ID, *exchange.columns)]
    key = () if has_alerts_in_one_task(view) else exchange.key
    return replace(exchange, key=key, columns=(*exchange.columns, *dropped_key))


def explain_unsafe_ids(view: "PlannedView") -> str | None:
    """Return why a view's own nodes cannot run in a routed division, if they cannot. Only released plans have this fault."""
    alert_exchange = find_alert_exchange(view.nodes) if view.declared.alert else None
    if all(exchange is alert_exchange for exchange in list_unsafe_exchanges(view.nodes)):
        return None
    return (
        f"the deployed plan of view {view.name} repartitions its rows for a window function that nothing reads; "
        "remove that function from its query"
    )
