"""Plans ``on_expiry = 'keep'``: the view reads its events through a node that stores them for ever.

readings → median by site        becomes        readings → keep meter, site, power → median by site

That node is a first stateful node, so erasures, rebuilds and snapshots reach the expired events through its frozen state.
It is planned even while the table has no retention, because adding or removing one must not change a plan.
"""

from fluvial.stream_apps.declare.sql.definitions import SqlTable
from fluvial.stream_apps.plan.views.nodes import (
    SUMMARIZING_KINDS,
    Access,
    KeptEvents,
    Node,
    Recompute,
    Scan,
    freezes_matches,
)
from fluvial.stream_apps.plan.views.planned import PlannedView


def keep_events(scan: Scan, table: SqlTable) -> Node:
    """Return a node that stores all events of a scan, even expired ones; the scan itself if its rows cannot expire."""
    if not scan.can_expire or table.time is None:
        return scan
    return KeptEvents(
        kind="keep",
        inputs=(scan,),
        columns=scan.columns,
        traits=scan.traits,
        select={},
        clauses="",
        accesses=(Access(),),
        record_key=next((column for column, name in scan.fields.items() if name == table.key), None),
    )


def list_kept_columns(view: PlannedView) -> dict[str, list[str]]:
    """Return the columns that a view's own nodes keep of expired events, by table."""
    scans = (node.inputs[0] for node in view.nodes if isinstance(node, KeptEvents))
    return {scan.table: list(scan.fields.values()) for scan in scans if isinstance(scan, Scan)}


def passes_on_single_events(view: PlannedView) -> bool:
    """Return whether a view has a row for each event, which no erasure can remove once that has expired.

    A reader that keeps its events includes the query of such a view instead of taking its changes.
    It cannot do so with a frozen join, whose rows do not follow from the events.
    """
    single_events: set[Node] = set()
    for node in (node for part in view.parts for node in part.nodes):
        if isinstance(node, Recompute) and (node.kind in ("keep", *SUMMARIZING_KINDS) or freezes_matches(node)):
            continue
        if (isinstance(node, Scan) and node.can_expire) or not single_events.isdisjoint(node.sources):
            single_events.add(node)
    return view.nodes[-1] in single_events
