"""Finds the old rows that a running view can no longer list, because its nodes have dropped them with expired events.

To "list" rows means to produce them again from the nodes' stores, as `fluvial apply` does for a new view that reads this one. The
dropped rows no longer change, and remain in the view's Cassandra table. `Bounds` are times in epoch microseconds, by column.
"""

from collections.abc import Mapping

from fluvial.base.transport.deployment import FrozenRows
from fluvial.stream_apps.plan.views.expiry.bounds import (
    Bounds,
    find_exact_source_bounds,
    find_least_value,
    find_next_value,
    map_bounds,
)
from fluvial.stream_apps.plan.views.expiry.completeness import name_old_rows
from fluvial.stream_apps.plan.views.expiry.cutoffs import NodeCutoffs
from fluvial.stream_apps.plan.views.expiry.frontiers import Frontiers
from fluvial.stream_apps.plan.views.expiry.frozen_matches import limit_to_unfrozen
from fluvial.stream_apps.plan.views.expiry.links import list_links, list_output_times
from fluvial.stream_apps.plan.views.nodes import ClockFilter, Map, Node, Reach, Recompute, Scan, Union, ViewScan
from fluvial.stream_apps.plan.views.planned import PlannedView


def find_dropped_rows(view: PlannedView, horizons: Mapping[str, int], clock_ms: int) -> tuple[FrozenRows, ...] | None:
    """Return the old rows that a view cannot list after it has applied some horizons, as a column and a time.

    The tuple is empty if the view can list all rows. Return None if no time tells the dropped rows from those that can still
    change.
    """
    frontiers = Frontiers(view, horizons, clock_ms)
    last = view.nodes[-1]
    listed = _find_listed(view, last, frontiers) if horizons else None
    if listed is None:
        return ()
    frontier = _find_changing(view, last, frontiers)
    settled = {column: time for column, time in listed.items() if column in frontier and time <= frontier[column]}
    dropped_rows = name_old_rows(view, settled)
    return None if dropped_rows is None else (dropped_rows,)


def _find_changing(view: PlannedView, node: Node, frontiers: Frontiers) -> Bounds:
    """Return the frontier of a node, without the margin by which a join spreads equal times.

    Rows in that margin are computed again, but stay equal.
    """
    if isinstance(node, Map):
        return map_bounds(node, _find_changing(view, node.inputs[0], frontiers), view.types, find_least_value)
    frontier = dict(frontiers.bounds[node])
    if isinstance(node, Union):
        branches = [_find_changing(view, source, frontiers) for source in node.inputs]
        return {column: min(bounds[column] for bounds in branches) for column in frontier}
    if isinstance(node, Recompute) and node in frontiers.cutoffs and not frontiers.cutoffs[node].frozen:
        for access in node.accesses:
            if access.position in frontier and access.before == Reach():
                frontier[access.position] += access.spread
    return frontier


def _find_listed(view: PlannedView, node: Node, frontiers: Frontiers) -> Bounds | None:
    """Return None if a node can list all its rows. Otherwise it lists all that meet one of the bounds."""
    if isinstance(node, Recompute):
        return _find_stored(view, node, frontiers)
    if isinstance(node, Scan):
        return {} if node.can_expire else None
    if isinstance(node, ViewScan):
        return {}
    inputs = [bounds for source in node.inputs if (bounds := _find_listed(view, source, frontiers)) is not None]
    if not inputs:
        return None
    if isinstance(node, Map):
        return map_bounds(node, inputs[0], view.types, find_next_value)
    common = [column for column in node.columns if all(column in bounds for bounds in inputs)]
    return {column: max(bounds[column] for bounds in inputs) for column in common} if isinstance(node, Union) else {}


def _find_stored(view: PlannedView, node: Recompute, frontiers: Frontiers) -> Bounds | None:
    cutoffs = frontiers.cutoffs.get(node, NodeCutoffs(()))
    if cutoffs.frozen:
        return limit_to_unfrozen(None, cutoffs)
    listed_stores = (cutoffs.output,) if node.stores_output else cutoffs.inputs
    times = [cutoff.time for cutoff in listed_stores if cutoff is not None]
    if not times:
        return None
    frontier = _find_changing(view, node, frontiers)
    if isinstance(node, ClockFilter):
        return {column: time for column, time in frontier.items() if column == node.accesses[0].position}
    outputs = (output for link in list_links(node, view.types) for output in list_output_times(node, link))
    exact_columns = [column for column, _, later in outputs if later == Reach()]
    listed = {column: max(times) for column in exact_columns if frontier.get(column) == max(times)}
    # A window function within a bucket passes on single times, and a query rarely selects that bucket too.
    for bucket in list(listed) if node.kind in ("window", "ranking") else ():
        listed = {**find_exact_source_bounds(node.inputs[0], bucket, max(times), view.types), **listed}
    return listed
