"""An *orphan* is an input row that a node still stores or counts, but that the node before has dropped with its expired events.

    total by (shop, day)        drops the days before the horizon
    compare with the clock      keeps them until the month ends

No removal will ever arrive for an orphan. So after an erasure, each node must remove those of the id; see `dataflow.erasures`.

This module chooses how a node does that. The id is the value being erased, and ``id_columns`` has the columns that are copies of
it. ``frontiers.cutoffs`` has the nodes that drop expired rows themselves.
"""

from collections.abc import Collection, Sequence, Set
from dataclasses import dataclass

from fluvial.stream_apps.plan.views.expiry.frontiers import Frontiers
from fluvial.stream_apps.plan.views.expiry.id_copies import IdColumns
from fluvial.stream_apps.plan.views.nodes import (
    POSITION,
    ClockFilter,
    DeltaJoin,
    Node,
    Reach,
    Recompute,
    RunningWindow,
    Total,
)


@dataclass(frozen=True, slots=True)
class RemoveInput:
    """The node gets a removal for each orphan among its stored input. ``id_columns`` is by input."""

    id_columns: Sequence[Set[str]]


@dataclass(frozen=True, slots=True)
class ResetGroups:
    """The node has added orphans into its results. It drops the groups of the id, and computes them from its present input."""

    id_columns: Set[str]


def plan_orphan_removal(node: Node, id_columns: IdColumns, frontiers: Frontiers) -> RemoveInput | ResetGroups | None:
    """Return how a node gets rid of the orphans of an erased id; None if it has none, or cannot remove them.

    The node must not be a first stateful node, whose frozen state is erased instead.
    """
    by_input = [id_columns[source] for source in node.inputs]
    if not isinstance(node, Recompute) or not any(by_input):
        return None
    keys = [set(access.scope) & columns for access, columns in zip(node.accesses, by_input, strict=True)]
    has_dropped_input = node in frontiers.cutoffs
    needs_output = node.stores_only_output or (has_dropped_input and isinstance(node, RunningWindow))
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
