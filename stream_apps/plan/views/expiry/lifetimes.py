"""How long the nodes of a view keep their rows under the declared retentions, and which views cannot let events expire.

The planner uses this to refuse a view that needs expired events, and `fluvial explain` to describe each node. As nothing runs
yet, the analysis assumes a sample time. `Frontiers` gives the cutoffs at that time, and `Completeness` says which rows could be
computed again. A node needs expired events if it stores a row for each event without a cutoff, or if its comparison with the
clock reaches back beyond the retention.
"""

from collections.abc import Iterable
from functools import lru_cache

from fluvial.stream_apps.plan.views.expiry.completeness import Completeness
from fluvial.stream_apps.plan.views.expiry.cutoffs import Cutoff, NodeCutoffs
from fluvial.stream_apps.plan.views.expiry.first_stateful_nodes import list_first_stateful_nodes
from fluvial.stream_apps.plan.views.expiry.frontiers import Frontiers
from fluvial.stream_apps.plan.views.expiry.links import find_clock_bound, rejects_old_rows
from fluvial.stream_apps.plan.views.nodes import (
    SUMMARIZING_KINDS,
    ClockFilter,
    KeptEvents,
    Map,
    Node,
    Recompute,
    Scan,
    find_functions,
)
from fluvial.stream_apps.plan.views.planned import PlannedView

# The last millisecond of 2023, a Sunday. The current day, week, month and year reach furthest back then.
SAMPLE_CLOCK_MS = 1_704_067_199_999
# A local year ends earlier or later than that. These are the offsets of UTC, and of the zones furthest east and west.
_SAMPLE_UTC_OFFSETS_MS = (0, 14 * 3_600_000, -12 * 3_600_000)


class Lifetimes:
    """How long each node of a view, and of the views that it reads, keeps its rows.

    Attributes:
        derived: the nodes whose rows follow from a table with a retention.
    """

    def __init__(self, view: PlannedView) -> None:
        self._view = view
        self._tables = [table for table in view.tables.values() if table.retention_ms]
        self._horizons = {table.name: SAMPLE_CLOCK_MS - table.retention_ms for table in self._tables}
        self.frontiers = Frontiers(view, self._horizons, SAMPLE_CLOCK_MS)
        self._completeness = Completeness(view, self._horizons, {}, SAMPLE_CLOCK_MS)
        self.derived = {node for node, bounds in self._completeness.bounds.items() if bounds is not None}
        # The nodes that still have a row for each expired event.
        self._detailed: set[Node] = set()
        for node in (node for part in view.parts for node in part.nodes if node in self.derived):
            summarizes = isinstance(node, Recompute) and node.kind in SUMMARIZING_KINDS
            if isinstance(node, Scan) or not (summarizes or self._detailed.isdisjoint(node.sources)):
                self._detailed.add(node)

    def find_need(self) -> Recompute | None:
        """Return the first of the view's own nodes that needs expired events, if there is one."""
        stateful = (node for node in self._view.nodes if isinstance(node, Recompute))
        return next(filter(self._needs_expired_events, stateful), None)

    def list_frozen_joins(self) -> list[Node]:
        """Return the view's own joins in which expired events keep their matches."""
        cutoffs = self.frontiers.cutoffs
        return [node for node in self._view.nodes if node in cutoffs and cutoffs[node].frozen]

    def _needs_expired_events(self, node: Recompute) -> bool:
        if isinstance(node, ClockFilter) and node in self._detailed and self._compares_expired_events(node):
            return True
        return any(cutoff is None and rows in self._detailed for rows, cutoff in self._list_stores(node))

    def _compares_expired_events(self, node: ClockFilter) -> bool:
        """Return whether a comparison with the clock can still change for events that have expired."""
        if not node.flag:
            return rejects_old_rows(node)
        for clock_ms in (SAMPLE_CLOCK_MS - offset_ms for offset_ms in _SAMPLE_UTC_OFFSETS_MS):
            horizons = {table.name: clock_ms - table.retention_ms for table in self._tables}
            frontier = Frontiers(self._view, horizons, clock_ms).bounds[node.inputs[0]]
            oldest_value = frontier.get(node.accesses[0].position or "")
            clock_bound = find_clock_bound(node, self._view.types, clock_ms)
            if oldest_value is None or clock_bound is None or clock_bound < oldest_value:
                return True
        return False

    def _list_stores(self, node: Node) -> list[tuple[Node, Cutoff | None]]:
        """Return the nodes whose rows a node stores, with their cutoffs."""
        if isinstance(node, Map) and find_functions(node):  # it stores their answers
            bounds = self.frontiers.bounds[node.inputs[0]]
            return [(node, next((Cutoff(*bound) for bound in bounds.items()), None))]
        cutoffs = self.frontiers.cutoffs.get(node, NodeCutoffs((None,) * len(node.inputs)))
        inputs = list(zip(node.inputs, cutoffs.inputs, strict=True)) if node.stores_input else []
        return [*inputs, (node, cutoffs.output)] if node.stores_output else inputs

    def describe(self, node: Node) -> str | None:
        """Return how long a node keeps what follows from expired events; None if it stores nothing of them."""
        if isinstance(node, KeptEvents):
            return None  # see `list_kept_columns`
        stores = [cutoff for rows, cutoff in self._list_stores(node) if rows in self.derived]
        cutoffs = [cutoff for cutoff in stores if cutoff is not None]
        if not stores:
            return None
        if len(cutoffs) < len(stores):
            return "its results of expired events, for ever"
        kept_rows = max(sum(cutoff.kept_rows) for cutoff in cutoffs)
        neighbours = f", and the last {kept_rows} before these for each key" if kept_rows else ""
        return f"the rows that events within the retention can reach{neighbours}"

    def needs_all_totals(self) -> bool:
        """Return whether a rebuild also needs the totals of expired time buckets, because changing rows include them."""
        return any(self._needs_all_totals_at(SAMPLE_CLOCK_MS - offset_ms) for offset_ms in _SAMPLE_UTC_OFFSETS_MS)

    def _needs_all_totals_at(self, clock_ms: int) -> bool:
        view = self._view
        horizons = {table.name: clock_ms - table.retention_ms for table in self._tables}
        frontiers = Frontiers(view, horizons, clock_ms)
        stateful_nodes = [
            stateful
            for part in view.parts
            for stateful in list_first_stateful_nodes(part)
            if stateful.node in self.derived
        ]
        cutoffs = {
            stateful.digest: frontiers.cutoffs.get(stateful.node, NodeCutoffs(())).output for stateful in stateful_nodes
        }
        if not any(cutoffs[stateful.digest] and stateful.node.kind in SUMMARIZING_KINDS for stateful in stateful_nodes):
            return False
        frozen = {digest: cutoff.time if cutoff else None for digest, cutoff in cutoffs.items()}
        completeness = Completeness(view, horizons, frozen, clock_ms)
        if completeness.is_whole:
            return False
        return not frontiers.bounds[view.nodes[-1]] or completeness.lacks_open_rows()


def list_lasting_totals(views: Iterable[PlannedView]) -> set[str]:
    """Return the digests of the first stateful nodes whose frozen totals some views need for ever."""
    return {digest for view in views for digest in _list_lasting_totals(view)}


@lru_cache(1024)
def _list_lasting_totals(view: PlannedView) -> tuple[str, ...]:
    if not Lifetimes(view).needs_all_totals():
        return ()
    stateful_nodes = (stateful for part in view.parts for stateful in list_first_stateful_nodes(part))
    return tuple(stateful.digest for stateful in stateful_nodes if stateful.node.kind in SUMMARIZING_KINDS)
