"""Which rows of a view follow from the events that its tables still have, and from its frozen states.

A row is "complete" if computing the view again would give it its right values, although events have expired. A "bound" is a time
in epoch microseconds for one column, and a row "meets" it if its value is no earlier. `Completeness` carries the horizons of the
tables through the plan as such bounds. Rebuilds use the result to decide which old rows must be kept instead of computed. A
`TimeLink` ties the time of a node's output to the times of its inputs.
"""

from collections.abc import Mapping, Sequence

from fluvial.base.transport.deployment import FrozenRows
from fluvial.stream_apps.plan.views.expiry.bounds import Bounds, find_next_value, fold_bounds, map_bounds, scan_bounds
from fluvial.stream_apps.plan.views.expiry.first_stateful_nodes import list_first_stateful_nodes
from fluvial.stream_apps.plan.views.expiry.frontiers import Frontiers, bound_event_time
from fluvial.stream_apps.plan.views.expiry.frozen_matches import limit_to_unfrozen
from fluvial.stream_apps.plan.views.expiry.links import (
    TimeLink,
    find_clock_bound,
    list_links,
    list_output_times,
    list_preserved_sides,
    rejects_old_rows,
)
from fluvial.stream_apps.plan.views.nodes import (
    UNLIMITED,
    ClockFilter,
    Fold,
    KeptEvents,
    Map,
    Node,
    Recompute,
    Scan,
    ViewScan,
)
from fluvial.stream_apps.plan.views.planned import PlannedView

# For each frozen state, by the digest of its node: the time from which its rows are complete. None: all are.
FrozenTimes = Mapping[str, int | None]


class Completeness:
    """Computes which rows of each node of a view are complete.

    ``horizons`` has the horizon of each table in epoch ms, and ``frozen`` the frozen states that are available. ``given`` has the
    bounds of the nodes that get their rows in another way, like a scan that begins with the saved rows of a view.

    Attributes:
        bounds: by node, None if all its rows are complete. Otherwise a row is complete if it meets one of the bounds, so an empty
            mapping means that no row is known to be.
    """

    def __init__(
        self,
        view: PlannedView,
        horizons: Mapping[str, int],
        frozen: FrozenTimes,
        clock_ms: int,
        given: Mapping[Node, Bounds | None] = {},
    ) -> None:
        self._view = view
        self._horizons = horizons
        self._clock_ms = clock_ms
        self.bounds: dict[Node, Bounds | None] = {}
        cutoffs = Frontiers(view, horizons, clock_ms).cutoffs if view.has_frozen_joins else {}
        for part in view.parts:
            frozen_times = {
                stateful.node: frozen[stateful.digest]
                for stateful in list_first_stateful_nodes(part)
                if stateful.digest in frozen
            }
            for node in part.nodes:
                if node in given:
                    self.bounds[node] = given[node]
                elif isinstance(node, Recompute) and node in frozen_times:
                    self.bounds[node] = self._follow_frozen(part, node, frozen_times[node])
                else:
                    self.bounds[node] = self._follow(part, node)
                if node in cutoffs and cutoffs[node].frozen:
                    self.bounds[node] = limit_to_unfrozen(self.bounds[node], cutoffs[node])

    @property
    def is_whole(self) -> bool:
        """Whether all rows of the view are complete."""
        return self.bounds[self._view.nodes[-1]] is None

    def find_incomplete_rows(self) -> FrozenRows | None:
        """Return the old rows that include all incomplete ones; None if no time tells them from the rows of new events."""
        last = self._view.nodes[-1]
        at_present = Completeness(self._view, dict.fromkeys(self._horizons, self._clock_ms), {}, self._clock_ms)
        open_ends = at_present.bounds[last] or {}
        bounds = {
            column: bound
            for column, bound in (self.bounds[last] or {}).items()
            if bound <= 1000 * self._clock_ms and bound < open_ends.get(column, UNLIMITED)
        }
        return name_old_rows(self._view, bounds)

    def lacks_open_rows(self) -> bool:
        """Return whether events that arrive on time still change incomplete rows, as in windows longer than the retention."""
        if (incomplete := self.find_incomplete_rows()) is None:
            return not self.is_whole
        view = self._view
        punctual = Frontiers(view, dict.fromkeys(self._horizons, self._clock_ms), self._clock_ms).bounds[view.nodes[-1]]
        return punctual.get(view.output_by_name[incomplete.column], UNLIMITED) < 1000 * incomplete.before_ms

    def _follow_frozen(self, part: PlannedView, node: Recompute, time: int | None) -> Bounds | None:
        """Return the bounds of a node whose frozen state is complete from ``time`` on, or wholly if that is None."""
        if time is None:
            return None
        events = Frontiers(part, self._horizons, self._clock_ms).bounds[node.inputs[0]]
        if isinstance(node, KeptEvents):
            return dict.fromkeys(events, time)
        columns = (link.columns[0] for link in list_links(node, part.types))
        return next(({column: time} for column in columns if column in events or _is_bucket(node, column)), {})

    def _follow(self, part: PlannedView, node: Node) -> Bounds | None:
        """Return the bounds of a node's complete rows from those of its inputs; None if all its rows are complete."""
        if isinstance(node, Scan):
            return bound_event_time(part, node, self._horizons) if node.table in self._horizons else None
        if isinstance(node, ViewScan):
            scanned = self.bounds[node.view.nodes[-1]]
            return None if scanned is None else scan_bounds(node, scanned)
        inputs = [self.bounds[source] for source in node.inputs]
        incomplete = [bounds for bounds in inputs if bounds is not None]
        if not incomplete:
            return None
        if isinstance(node, Map):
            return map_bounds(node, incomplete[0], part.types, find_next_value)
        if isinstance(node, ClockFilter):
            return self._follow_clock(node, incomplete[0], part.types)
        if isinstance(node, Fold):
            return fold_bounds(node, incomplete[0], part.types, find_next_value)
        if isinstance(node, Recompute) and not isinstance(node, KeptEvents):
            return _follow_statement(node, inputs, part.types)
        common = [column for column in node.columns if all(column in bounds for bounds in incomplete)]
        return {column: max(bounds[column] for bounds in incomplete) for column in common}

    def _follow_clock(self, node: ClockFilter, bounds: Bounds, types: Mapping[str, str]) -> Bounds | None:
        clock_bound = find_clock_bound(node, types, self._clock_ms)
        complete_from = bounds.get(node.accesses[0].position or "", UNLIMITED)
        return None if clock_bound is not None and clock_bound >= complete_from and rejects_old_rows(node) else bounds


def _is_bucket(node: Recompute, column: str) -> bool:
    return isinstance(node, Fold) and column == node.bucket


def _follow_statement(node: Recompute, inputs: Sequence[Bounds | None], types: Mapping[str, str]) -> Bounds:
    """Return the bounds of the complete rows of a stateful node. ``inputs`` has None for a wholly complete input."""
    incomplete = {number: bounds for number, bounds in enumerate(inputs) if bounds is not None}
    if node.kind in ("join", "subquery") and len(incomplete) == 1:
        [(number, bounds)] = incomplete.items()
        chooses_nearest = number == 1 and " ASOF " in node.clauses
        if number in list_preserved_sides(node) and not chooses_nearest:  # each of its rows counts on its own
            return bounds
    complete: dict[str, int] = {}
    for link in list_links(node, types):
        complete |= _follow_link(node, link, incomplete)
    return complete


def _follow_link(node: Recompute, link: TimeLink, incomplete: Mapping[int, Bounds]) -> Bounds:
    """Return the output times from which a node reads only complete rows. ``incomplete`` has bounds by input number."""
    times = []
    for number, bounds in incomplete.items():
        before = link.sides[number].before
        if link.columns[number] not in bounds or before.rows or before.distance == UNLIMITED:
            return {}
        times.append(bounds[link.columns[number]] + before.distance)
    outputs = list_output_times(node, link)
    return {column: max(times) + later.distance for column, _, later in outputs if later.distance < UNLIMITED}


def name_old_rows(view: PlannedView, bounds: Bounds) -> FrozenRows | None:
    """Describe the rows before a bound of a view's last node, by a column's name and a time. It prefers the view's time."""
    outputs = zip(view.columns, view.outputs, strict=True)
    # Cassandra's cells have milliseconds.
    choices = [FrozenRows(column.name, -(-bounds[output] // 1000)) for column, output in outputs if output in bounds]

    return min(choices, key=lambda rows: rows.column != view.time, default=None)
