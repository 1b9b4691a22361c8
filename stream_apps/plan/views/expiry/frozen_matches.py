"""Computes which stored rows a join, a total or a top N drops under ``on_expiry = 'freeze'``.

A join drops the rows of expired events from its stores without passing anything on. So their matches stay as they are:

    10:20   reading of a, which is in building 1        the join adds (10:20, 1)
    12:20   the reading expires                         the join forgets it
    13:00   a moves to building 2                       only the later readings of a move

Its output then only changes within the frontier of its events, so later nodes can drop their rows too. All tasks of a view apply
a horizon at the end of the same epoch if one sends rows to another, and that epoch follows from the log.

`frontiers` and `completeness` call this. A frontier is passed as `Bounds`, and ``exact`` has the cutoffs that a node would have
without freezing.
"""

from collections.abc import Mapping, Sequence

from fluvial.stream_apps.plan.views.expiry.bounds import Bounds
from fluvial.stream_apps.plan.views.expiry.cutoffs import Cutoff, NodeCutoffs
from fluvial.stream_apps.plan.views.expiry.event_times import list_freezable_sides
from fluvial.stream_apps.plan.views.expiry.links import list_links
from fluvial.stream_apps.plan.views.nodes import POSITION, UNLIMITED, DeltaJoin, Recompute


def freeze_join(
    node: Recompute, inputs: Sequence[Bounds], exact: NodeCutoffs | None, types: Mapping[str, str]
) -> NodeCutoffs | None:
    """Return the cutoffs of a join or subquery; None if it has no expired events, or its ``exact`` cutoffs suffice."""
    if exact is not None and all(exact.inputs) and (exact.output or isinstance(node, DeltaJoin)):
        return None
    # The input and the output must lose the same events, so only the columns count that both have.
    by_side = {
        side: [Cutoff(column, time) for column, time in inputs[side].items() if column in node.columns]
        for side in list_freezable_sides(node)
    }
    frozen = tuple(cutoff for cutoffs in by_side.values() for cutoff in cutoffs)
    if not frozen:
        return None
    left, right = (next(iter(by_side.get(side, ())), None) for side in (0, 1))
    if 1 not in by_side:
        right = _find_unmatched_rows(node, {cutoff.column: cutoff.time for cutoff in frozen}, inputs[1], types)
    return NodeCutoffs((left, right), frozen[0], frozen)


def _find_unmatched_rows(node: Recompute, left: Bounds, right: Bounds, types: Mapping[str, str]) -> Cutoff | None:
    """Return the rows of the second input that are too early for all remaining rows of the first, as in ``b.t > a.t``."""
    for link in list_links(node, types):
        left_time, right_time = link.columns
        before = link.sides[1].before
        if left_time in left and right_time in right and before.distance < UNLIMITED and not before.rows:
            time = min(left[left_time] - before.distance, right[right_time])
            return Cutoff(POSITION if link.is_position else right_time, time)
    return None


def freeze_total(node: Recompute, bounds: Bounds, exact: NodeCutoffs | None) -> NodeCutoffs | None:
    """Return the cutoffs of a total or top N that summarizes the rows which nothing can remove."""
    cutoff = next((Cutoff(column, bounds[column]) for column in node.event_times if column in bounds), None)
    return None if cutoff is None else NodeCutoffs((cutoff,), exact.output if exact else None)


def limit_to_unfrozen(complete: Bounds | None, cutoffs: NodeCutoffs) -> Bounds:
    """Return the bounds from which on the rows of a frozen join can be computed again.

    ``complete`` has the bounds from which on the join could be computed again without freezing; None stands for all rows.
    """
    frozen = {cutoff.column: cutoff.time for cutoff in cutoffs.frozen}
    if complete is not None:
        return {column: max(time, frozen[column]) for column, time in complete.items() if column in frozen}
    if all(cutoff in cutoffs.frozen for cutoff in cutoffs.inputs):
        return {}  # no single column tells whether either side is frozen
    finest = max(cutoffs.frozen, key=lambda cutoff: cutoff.time)
    return {finest.column: finest.time}
