"""An *orphan* is a stored input row that the node before has dropped, because its events have expired.

    total by (shop, day)        drops the days before the horizon
    compare with the clock      keeps them until the month ends

No removal will ever arrive for an orphan. So after an erasure, the node that stores it must remove it.
"""

from dataclasses import dataclass

from fluvial.stream_apps.views.plan.expiry.bounds import Bounds
from fluvial.stream_apps.views.plan.expiry.frontiers import Frontiers
from fluvial.stream_apps.views.plan.nodes import (
    ClockFilter,
    Exchange,
    Map,
    Node,
    Recompute,
    RunningWindow,
    Scan,
    TopN,
    Total,
    ViewScan,
)
from fluvial.stream_apps.views.plan.readable import trace_output

# Other subclasses store only their output, or have several inputs.
_INPUT_STORING_NODES = (Recompute, RunningWindow, TopN, Total)


@dataclass(frozen=True, slots=True)
class OrphanSearch:
    """How a node finds the orphans of an id in its stored input.

    Attributes:
        id_column: the column that has the id.
        frontier: the rows before one of these bounds are orphans. None: those that the node before no longer has.
    """

    id_column: str
    frontier: Bounds | None


def plan_orphan_search(node: Node, field: str, frontiers: Frontiers) -> OrphanSearch | None:
    """Return None unless a node can find and remove the orphans that have an id in a field of their table."""
    if not _accepts_old_removals(node, frontiers):
        return None
    [source] = node.inputs
    id_column = next((column for column in source.columns if _copies_field(source, column, field)), None)
    origins = trace_output(source)
    if id_column is None or any(isinstance(origin, Scan) for origin in origins):
        return None
    if not any(isinstance(origin, ViewScan) for origin in origins):
        return OrphanSearch(id_column, None)
    frontier = {column: time for column, time in frontiers.bounds[source].items() if column in source.columns}
    return OrphanSearch(id_column, frontier) if frontier else None


def _accepts_old_removals(node: Node, frontiers: Frontiers) -> bool:
    """Return whether a node and those after it still have all that follows from its stored input."""
    if isinstance(node, ClockFilter):
        return True
    if not isinstance(node, Recompute) or type(node) not in _INPUT_STORING_NODES or len(node.inputs) != 1:
        return False
    return node not in frontiers.cutoffs and not node.event_times


def _copies_field(node: Node, column: str, field: str) -> bool:
    """Return whether a column has a field of the partition's own table. Erasure marks do not pass exchanges."""
    if isinstance(node, Scan):
        return node.fields.get(column) == field
    if isinstance(node, ViewScan):
        return _copies_field(node.view.nodes[-1], node.view.output_by_name[node.fields[column]], field)
    if isinstance(node, Exchange) or not node.inputs:
        return False
    if isinstance(node, Map):
        column = node.computed.get(column, column)
    return all(column in source.columns and _copies_field(source, column, field) for source in node.inputs)
