"""The *frontier* of a node: bounds that all of its future changes meet. Stored rows that none of these can reach may go.

    readings                    t ≥ 10:20, the horizon
    total by (device, hour)     hour ≥ 10:00, so the totals of earlier hours go
    join with devices           none: a changed device moves all its hours, so the join keeps them

A "bound" is a time in epoch microseconds that a column does not fall below. A `TimeLink` ties the time of a node's output to the
times of its inputs. Frontiers follow from the plan and the horizons alone, and not from the declared retention: a worker that
repeats the log after a crash must drop the same rows, even if the declaration has changed.
"""

from collections.abc import Mapping, Sequence
from dataclasses import replace

from fluvial.stream_apps.plan.views.expiry.bounds import (
    Bounds,
    find_least_value,
    find_source_bounds,
    fold_bounds,
    map_bounds,
    scan_bounds,
)
from fluvial.stream_apps.plan.views.expiry.cutoffs import Cutoff, NodeCutoffs
from fluvial.stream_apps.plan.views.expiry.first_stateful_nodes import reads_input_again, skip_maps
from fluvial.stream_apps.plan.views.expiry.frozen_matches import freeze_join, freeze_total
from fluvial.stream_apps.plan.views.expiry.links import TimeLink, find_clock_bound, list_links, list_output_times
from fluvial.stream_apps.plan.views.expiry.sessions import follow_sessions, is_expiring_session
from fluvial.stream_apps.plan.views.nodes import (
    POSITION,
    UNLIMITED,
    ClockFilter,
    DeltaJoin,
    Fold,
    KeptEvents,
    Map,
    Node,
    Reach,
    Recompute,
    RunningWindow,
    Scan,
    TopN,
    Total,
    ViewScan,
    freezes_matches,
)
from fluvial.stream_apps.plan.views.planned import PlannedView
from fluvial.stream_apps.plan.views.traversal import reads_expiring_rows


class Frontiers:
    """Computes the frontiers and cutoffs of all nodes of a view at the end of an epoch, whose time is ``clock_ms``.

    ``horizons`` has the horizon of each table that has one, in epoch ms.

    Attributes:
        bounds: the frontier of each node. It is empty if a row of any age can still change.
        cutoffs: for each node that may drop stored rows, which ones.
    """

    def __init__(self, view: PlannedView, horizons: Mapping[str, int], clock_ms: int) -> None:
        self._horizons = horizons
        self._clock_ms = clock_ms
        self.bounds: dict[Node, Bounds] = {}
        self.cutoffs: dict[Node, NodeCutoffs] = {}
        for part in view.parts:
            for node in part.nodes:
                self.bounds[node] = self._follow(part, node)
                if isinstance(node, Recompute) and node.event_times:
                    self._freeze(node, part.types)
                if reads_input_again(node) and isinstance(source := skip_maps(node.inputs[0]), DeltaJoin):
                    self.cutoffs.pop(source, None)

    def _freeze(self, node: Recompute, types: Mapping[str, str]) -> None:
        """Set the cutoffs of a node that freezes or summarizes the rows of expired events."""
        inputs = [self.bounds[source] for source in node.inputs]
        exact = self.cutoffs.get(node)
        if freezes_matches(node) and (cutoffs := freeze_join(node, inputs, exact, types)):
            self.cutoffs[node] = cutoffs
            self.bounds[node] = {cutoff.column: cutoff.time for cutoff in cutoffs.frozen}
        elif _can_summarize(node, exact) and (cutoffs := freeze_total(node, inputs[0], exact)):
            self.cutoffs[node] = cutoffs

    def _follow(self, part: PlannedView, node: Node) -> Bounds:
        """Return the frontier of a node from those of its inputs, and record its cutoffs."""
        inputs = [self.bounds[source] for source in node.inputs]
        if isinstance(node, Scan):
            return bound_event_time(part, node, self._horizons)
        if isinstance(node, ViewScan):
            return scan_bounds(node, self.bounds[node.view.nodes[-1]])
        if isinstance(node, KeptEvents):  # an erasure can remove any of them
            return {}
        if type(node) is Recompute and (cutoffs := self._follow_last_rows(node)):
            self.cutoffs[node] = cutoffs
            return {}
        if not inputs or not all(inputs):
            return {}
        if isinstance(node, Map):
            return map_bounds(node, inputs[0], part.types, find_least_value)
        if isinstance(node, ClockFilter):
            return self._follow_clock(node, inputs[0], part.types)
        if not isinstance(node, Recompute):
            common = [column for column in node.columns if all(column in bounds for bounds in inputs)]
            return {column: min(bounds[column] for bounds in inputs) for column in common}
        if isinstance(node, Fold):
            inputs = [fold_bounds(node, inputs[0], part.types, find_least_value)]
        frontier: dict[str, int] = {}
        if is_expiring_session(node) and (followed := follow_sessions(node, inputs[0])):
            frontier, self.cutoffs[node] = followed
        for link in list_links(node, part.types):
            frontier |= self._follow_link(node, link, inputs)
        if node.uses_fast_paths and node.kind in ("window", "ranking"):
            return {**find_source_bounds(node.inputs[0], frontier, part.types), **frontier}
        return frontier

    def _follow_last_rows(self, node: Recompute) -> NodeCutoffs | None:
        """Return the cutoffs of a window after one that looks ahead, whose last rows of each scope can change at any age."""
        source = node.inputs[0] if node.kind == "window" else None
        while isinstance(source, Map) and not source.multiplies:
            source = source.inputs[0]
        if not isinstance(source, Recompute) or source.kind != "window" or source not in self.cutoffs:
            return None
        access, changing = node.accesses[0], self.cutoffs[source].output
        if changing is None or not changing.kept_rows or access.position in self.bounds[source]:
            return None
        rows_only = replace(
            source.accesses[0], before=Reach(rows=access.before.rows), after=Reach(rows=access.after.rows)
        )
        if access != rows_only:
            return None
        output = replace(changing, kept_rows=tuple(filter(None, (*changing.kept_rows, access.after.rows))))
        return NodeCutoffs(
            (replace(output, kept_rows=tuple(filter(None, (*output.kept_rows, access.before.rows)))),), output
        )

    def _follow_clock(self, node: ClockFilter, bounds: Bounds, types: Mapping[str, str]) -> Bounds:
        """Return the frontier of a comparison with the clock, whose rows change with their input and as time passes."""
        column = node.accesses[0].position or ""
        if column not in bounds or (clock_bound := find_clock_bound(node, types, self._clock_ms)) is None:
            return {}
        time = min(bounds[column], clock_bound)
        self.cutoffs[node] = NodeCutoffs((Cutoff(POSITION, time),))
        if not node.flag:  # plans without flags keep their cutoffs
            return {column: time}
        # The next flag may compare another bucket of the same time.
        return {**find_source_bounds(node.inputs[0], {column: time}, types), column: time}

    def _follow_link(self, node: Recompute, link: TimeLink, inputs: Sequence[Bounds]) -> Bounds:
        """Return the part of a node's frontier that one link gives. The first usable link also decides the cutoffs."""
        times = []
        for side, column, bounds in zip(link.sides, link.columns, inputs, strict=True):
            has_distance = side.before.distance or side.after.distance
            if column not in bounds or side.after.distance == UNLIMITED:
                return {}
            if side.after.rows and (has_distance or len(inputs) > 1):
                return {}
            times.append(bounds[column] - side.after.distance)
        time = min(times)
        self.cutoffs.setdefault(node, _choose_cutoffs(node, link, time))
        if link.sides[0].after.rows and not node.lookahead_us:
            # The last row of a scope changes with the next one, however old it is. Only the time of that one is new.
            return dict.fromkeys(_list_next_times(node), time) if link.is_position else {}
        time -= node.lookahead_us
        outputs = list_output_times(node, link)
        return {column: time - earlier.distance for column, earlier, _ in outputs if earlier.distance < UNLIMITED}


def _list_next_times(node: Recompute) -> list[str]:
    """Return the columns with the time of the last row that a window reads ahead."""
    position, rows = node.accesses[0].position, node.accesses[0].after.rows
    calls = (f"lead({position}, {rows}) OVER", *([f"lead({position}) OVER"] if rows == 1 else []))
    return [column for column, text in node.select.items() if text.startswith(calls)]


def bound_event_time(view: PlannedView, scan: Scan, horizons: Mapping[str, int]) -> Bounds:
    """Return the horizon of a scan's table as a bound, if it has one and reads the event time."""
    times = [column for column, name in scan.fields.items() if name == view.tables[scan.table].time]
    return dict.fromkeys(times, 1000 * horizons[scan.table]) if scan.table in horizons else {}


def _can_summarize(node: Recompute, exact: NodeCutoffs | None) -> bool:
    """Return whether a node can replace its expired input: a total by partial results, and a top N by the first of these rows."""
    if exact is not None and reads_expiring_rows(node):  # an edit can continue the rows of a bucket, but not a summary
        return False
    return type(node) is Total or (isinstance(node, TopN) and not node.has_dense_ranks)


def _choose_cutoffs(node: Recompute, link: TimeLink, time: int) -> NodeCutoffs:
    """Return the cutoffs of a node whose output only changes from a time on, and in the rows that read ahead to there."""
    if isinstance(node, RunningWindow) and link.sides == node.accesses:
        return NodeCutoffs((Cutoff(POSITION, time),), Cutoff(POSITION, time, (1,)))
    inputs = []
    for side, column in zip(link.sides, link.columns, strict=True):
        kept_rows = tuple(filter(None, (side.after.rows, side.before.rows)))
        cutoff = Cutoff(POSITION if link.is_position else column, time - side.before.distance, kept_rows)
        inputs.append(cutoff if side.before.distance < UNLIMITED else None)
    if link.is_position:
        following_rows = link.sides[0].after.rows
        return NodeCutoffs(tuple(inputs), Cutoff(POSITION, time, (following_rows,) if following_rows else ()))
    stored = (column for column, _, _ in list_output_times(node, link) if column in (*node.select, *node.columns))
    return NodeCutoffs(tuple(inputs), next((Cutoff(column, time) for column in stored), None))
