"""An *orphan* is an input row that a node still stores or counts, but that the node before has dropped with its expired events.

    total by (shop, day)        drops the days before the horizon
    compare with the clock      keeps them until the month ends

No removal will ever arrive for an orphan. So after an erasure, each node must remove those of the id; see `dataflow.erasures`.
"""

from collections.abc import Collection, Mapping, Sequence, Set
from dataclasses import dataclass

from fluvial.stream_apps.views.plan.costs import name_stored_rows
from fluvial.stream_apps.views.plan.expiry.frontiers import Frontiers
from fluvial.stream_apps.views.plan.expiry.links import list_preserved_sides
from fluvial.stream_apps.views.plan.nodes import (
    POSITION,
    ClockFilter,
    DeltaJoin,
    Join,
    Map,
    Node,
    Reach,
    Recompute,
    RunningWindow,
    Scan,
    Total,
    Union,
    ViewScan,
)
from fluvial.stream_apps.views.plan.planned import PlannedView

# For each node, those of its columns that have the values of the erased field.
IdColumns = Mapping[Node, Set[str]]


@dataclass(frozen=True, slots=True)
class RemoveInput:
    """The node gets a removal for each orphan among its stored input. ``id_columns`` is by input."""

    id_columns: Sequence[Set[str]]


@dataclass(frozen=True, slots=True)
class ResetGroups:
    """The node has added orphans into its results. It drops the groups of the id, and computes them from its present input."""

    id_columns: Set[str]


def trace_id_columns(view: PlannedView, field: str, tables: Collection[str]) -> IdColumns:
    """Follow a field of some tables through all parts of a view."""
    id_columns: dict[Node, Set[str]] = {}
    for node in (node for part in view.parts for node in part.nodes):
        if isinstance(node, Scan):
            copies = {column for column, name in node.fields.items() if name == field and node.table in tables}
        else:
            copies = _find_copies(node, [id_columns[source] for source in node.sources])
        id_columns[node] = copies.intersection(node.columns)
    return id_columns


def _find_copies(node: Node, inputs: Sequence[Set[str]]) -> set[str]:
    if isinstance(node, ViewScan):
        return {column for column, name in node.fields.items() if node.view.output_by_name[name] in inputs[0]}
    if isinstance(node, Map):
        return {column for column in node.columns if node.computed.get(column, column) in inputs[0]}
    if isinstance(node, Union):  # an equal value of another field is not the id
        return set(node.columns).intersection(*inputs)
    copies = set[str]().union(*inputs)
    if isinstance(node, Join):
        for side in list_preserved_sides(node):
            equal_keys = zip(node.accesses[side].scope, node.accesses[1 - side].scope, strict=True)
            copies.update(other for own, other in equal_keys if own in inputs[side])
    return copies


def plan_orphan_removal(node: Node, id_columns: IdColumns, frontiers: Frontiers) -> RemoveInput | ResetGroups | None:
    """Return how a node that is no first step gets rid of an id's orphans; None if it has none, or cannot."""
    by_input = [id_columns[source] for source in node.inputs]
    if not isinstance(node, Recompute) or not any(by_input):
        return None
    keys = [set(access.scope) & columns for access, columns in zip(node.accesses, by_input, strict=True)]
    has_dropped_input = node in frontiers.cutoffs
    needs_output = name_stored_rows(node) == "output" or (has_dropped_input and isinstance(node, RunningWindow))
    has_summaries = isinstance(node, Total) and bool(node.event_times)
    if (needs_output or has_summaries) and (stored_keys := keys[0].intersection(_list_stored_output(node))):
        return ResetGroups(stored_keys)
    # The oldest rows of other keys would be computed again without their dropped neighbours.
    would_harm_others = has_dropped_input and _reads_neighbours(node) and not all(keys)
    return None if needs_output or would_harm_others else RemoveInput(by_input)


def _list_stored_output(node: Recompute) -> Collection[str]:
    if isinstance(node, Total):
        return node.groups
    return node.select if isinstance(node, RunningWindow) else node.columns


def _reads_neighbours(node: Recompute) -> bool:
    """Return whether an output row is computed from the input rows around its own position."""
    if isinstance(node, ClockFilter | DeltaJoin) or node.select.get(POSITION) == "0":
        return False
    return any(access.position and (access.before | access.after) != Reach() for access in node.accesses)
