"""*First stateful nodes* are the stateful nodes that read nothing but the events of their own partition, through maps.

Totals may also read a union of them, such as both sides of each transfer.

Erasures and rebuilds use the frozen state of such a node to compute a view again without its expired events. This module finds
these nodes in a plan, names their states by digests, and says what a resize or an erasure can do with such a state.
"""

from collections.abc import Collection, Mapping
from dataclasses import dataclass, replace
from functools import cached_property

from fluvial.stream_apps.plan.views.digests import digest_plan
from fluvial.stream_apps.plan.views.expiry.id_copies import trace_id_columns
from fluvial.stream_apps.plan.views.nodes import (
    Accumulate,
    ClockFilter,
    KeptEvents,
    Leaders,
    Map,
    Node,
    Recompute,
    Reduce,
    RunningWindow,
    Scan,
    TopN,
    Union,
)
from fluvial.stream_apps.plan.views.planned import PlannedView
from fluvial.stream_apps.plan.views.traversal import list_nodes


@dataclass(frozen=True)
class FirstStatefulNode:
    """A first stateful ``node`` in the plan ``part``, with the ``scan`` that it reads; for a union, the first scan."""

    part: PlannedView
    scan: Scan
    node: Recompute

    @cached_property
    def plan(self) -> PlannedView:
        """A view that ends with this node."""
        return replace(self.part, nodes=list_nodes(self.node))

    @cached_property
    def digest(self) -> str:
        """Equal for nodes that can continue each other's states, in any view and with any version of planner or DuckDB."""
        return self.compute_digest_with_old_names({})

    def compute_digest_with_old_names(self, old_names: Mapping[str, str]) -> str:
        """Return the `digest` that it had while some columns of its table had other names."""
        nodes = [_rename_fields(node, old_names) for node in self.plan.nodes[:-1]]
        nodes.append(replace(self.node, columns=(), merges_rarely=False, batches_backlogs=False, sorts_backlogs=False))
        return digest_plan(nodes, self.part.types)

    @property
    def key_column(self) -> str | None:
        """The column with the record key, if the node relies on having all rows of each key."""
        partitioning = self.node.inputs[0].traits.partitioning or ()
        if isinstance(self.node, KeptEvents):
            return next(iter(partitioning), None)
        return next((column for column in partitioning if column in self.node.accesses[0].scope), None)

    @property
    def can_move(self) -> bool:
        """Whether a resize can move its frozen rows, because they have their record key. A running total may not store that."""
        if self.key_column is not None and self.key_column not in self.scan.fields:
            return False
        return not isinstance(self.node, RunningWindow) or self.key_column in self.node.select

    def list_erasable_columns(self, field: str, expiring_tables: Collection[str]) -> list[str]:
        """Return the columns with a field of the table, if the frozen rows of one value can go without changing others.

        ``expiring_tables`` are the tables that the erasure's mark names. Without any, copies of the field in a union are not
        found.
        """
        has_single_events = isinstance(self.node, Leaders | KeptEvents)
        erasable = self.node.inputs[0].columns if has_single_events else self.node.accesses[0].scope
        copies = trace_id_columns(self.part, field, expiring_tables)[self.node.inputs[0]]
        return [column for column in erasable if column in copies or self.scan.fields.get(column) == field]


def list_first_stateful_nodes(part: PlannedView) -> list[FirstStatefulNode]:
    """Return the first stateful nodes among a view's own nodes."""
    return [
        FirstStatefulNode(part, scan, node)
        for node in part.nodes
        if isinstance(node, Recompute) and len(node.inputs) == 1 and not isinstance(node, ClockFilter)
        if isinstance(node, Accumulate) or isinstance(skip_maps(node.inputs[0]), Scan)
        if (scan := _find_scan(node.inputs[0])) is not None and scan.can_expire
        # It stores its input, where an erasure finds its expired rows. A frozen copy could not correct its first rows.
        if not (scan.expires_by and isinstance(node, TopN))
    ]


def _rename_fields(node: Node, names: Mapping[str, str]) -> Node:
    if not isinstance(node, Scan):
        return node
    return replace(node, fields={column: names.get(field, field) for column, field in node.fields.items()})


def _find_scan(node: Node) -> Scan | None:
    """Return the first scan, if a node has only maps and unions of scans. Without an exchange, these are of one table."""
    source = skip_maps(node)
    if isinstance(source, Union):
        scans = [_find_scan(branch) for branch in source.inputs]
        return scans[0] if all(scans) else None
    return source if isinstance(source, Scan) else None


def skip_maps(node: Node) -> Node:
    """Return the nearest node up to this one that is no map."""
    return skip_maps(node.inputs[0]) if isinstance(node, Map) else node


def has_own_events(node: Node) -> bool:
    """Return whether a node has the events of its partition, after nothing but maps."""
    source = skip_maps(node)
    return isinstance(source, Scan) and not source.traits.is_changing


def reads_input_again(node: Node) -> bool:
    """Return whether an erasure makes a node read all rows of an earlier one."""
    return isinstance(node, Leaders | Reduce) or (isinstance(node, Accumulate) and not node.can_subtract)
