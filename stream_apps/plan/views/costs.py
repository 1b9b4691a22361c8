"""Says in words what each node of a view does, and what a changed row costs there.

`fluvial explain`, the API and the warnings about slow views use these texts, in which a node is called a step.

The cost follows from the node's `Access` to each input: its scope, its position, and its reach (how far before and after its
position an output row reads). A changed row affects the output rows whose reach includes it, and computing these reads their
reach in every input.
"""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace

from fluvial.base.formats.durations import format_duration
from fluvial.stream_apps.declare.sql.functions import restore_names
from fluvial.stream_apps.plan.views.nodes import (
    ID,
    IS_STALE,
    UNLIMITED,
    Access,
    Accumulate,
    ClockFilter,
    DeltaJoin,
    Distinct,
    DynamicFilter,
    Exchange,
    Fold,
    KeptEvents,
    KeyedFilter,
    Leaders,
    Map,
    Merge,
    Node,
    OuterJoin,
    Recompute,
    RunningWindow,
    Scan,
    TopN,
    Total,
    ViewScan,
    find_functions,
    is_time,
    is_unique_in,
)
from fluvial.stream_apps.plan.views.planned import PlannedView


@dataclass(frozen=True, slots=True)
class Cost:
    """The work for one changed row.

    Attributes:
        work: what is read.
        grows_with: the rows whose number decides the cost; empty if it is constant.
        grows_with_history: whether no time limits these rows.
        is_rare: whether events in the order of their times usually cost less.
        changed_inputs, read_inputs: for a join, the input in which the row changes, and the input that is then read. Empty stands
            for all inputs.
    """

    work: str
    grows_with: str = ""
    grows_with_history: bool = False
    is_rare: bool = False
    changed_inputs: tuple[Node, ...] = ()
    read_inputs: tuple[Node, ...] = ()


def describe_node(view: PlannedView, node: Node) -> str:
    """Return what a node does."""
    if isinstance(node, Scan):
        table = view.tables[node.table]
        if table.primary_key:
            return f"read {table.name}, the newest version of each {', '.join(table.primary_key)}"
        identity = ", ".join(part if isinstance(part, str) else " or ".join(part) for part in table.identity)
        return f"read {table.name}, " + (f"each {identity} once" if identity else "with repeated events")
    if isinstance(node, ViewScan):
        return f"take the changes of view {node.view_name}"
    if isinstance(node, Map):
        actions = {"filter": node.where, "expand": node.multiplies, "compute": node.computed and not node.multiplies}
        description = " and ".join(action for action, applies in actions.items() if applies) or "select"
        functions = sorted(map(restore_names, find_functions(node)))
        return f"{description} with Python's {', '.join(functions)}" if functions else description
    if isinstance(node, Exchange):
        return f"repartition by {_list_columns(view, node.key)}" if node.key else "repartition to one partition"
    if isinstance(node, ClockFilter):
        return f"compare {view.describe_column(node.accesses[0].position or '')} with the clock"
    if isinstance(node, DynamicFilter):
        return f"compare {view.describe_column(node.accesses[0].position or '')} with a global value"
    if isinstance(node, KeyedFilter):
        [access, _] = node.accesses
        return (
            f"compare {view.describe_column(access.position or '')} with a total by {_list_columns(view, access.scope)}"
        )
    if isinstance(node, KeptEvents):
        return "keep the events beyond their retention"
    if isinstance(node, Distinct):
        return f"distinct {_list_columns(view, node.groups)}"
    if isinstance(node, Fold) and node.mapping is not None:
        return f"{describe_node(view, node.mapping)}, then total by {_list_columns(view, node.groups)}"
    if isinstance(node, Recompute):
        scope = node.accesses[0].scope if node.accesses else ()
        return f"{node.description} by {_list_columns(view, scope)}" if scope else node.description
    return "union"


def name_strategy(node: Node) -> str:
    """Return how a node finds its changed rows."""
    if isinstance(node, Fold):
        return "compiled"
    if isinstance(node, Total | Merge | Leaders | DeltaJoin | RunningWindow | ClockFilter | DynamicFilter | KeptEvents):
        return "incremental"
    return "recomputed" if isinstance(node, Recompute) else "per batch"


def name_stored_rows(node: Node) -> str | None:
    """Return which of its rows a node keeps on disk, for people."""
    if isinstance(node, Map) and find_functions(node):
        return "answers"
    kinds = {"input": node.stores_input, "output": node.stores_output}
    return " and ".join(kind for kind, is_stored in kinds.items() if is_stored) or None


def estimate_costs(view: PlannedView, node: Node) -> list[Cost]:
    """Return what changes of its inputs cost a node; nothing if it stores no rows."""
    if not isinstance(node, Recompute) or not node.inputs:
        return []
    if isinstance(node, Total):
        return list(_total_costs(view, node))
    if isinstance(node, ClockFilter):
        return [Cost("a change reads nothing, and an epoch reads the rows that are due")]
    if isinstance(node, DynamicFilter):
        return [Cost("a change reads nothing, and a new global value reads the rows between it and the old one")]
    if isinstance(node, KeyedFilter):
        return [Cost("a change reads the total of its key, and a new total reads the rows between it and the old one")]
    if isinstance(node, KeptEvents):
        return [Cost("a change reads nothing")]
    if node.has_sketches:
        return [Cost("a change reads the entries of its sketches, but not their values")]
    if node.kind == "merge":
        return [Cost("a change reads one partial result per partition")]
    if node.kind == "merge panes":
        return [Cost("a change reads the partial results of its window")]
    if isinstance(node, Leaders) or node.reads_top_rows:
        return [Cost(f"a change reads the rows{_describe_scope(view, node.accesses[0])} that qualify so far")]
    if isinstance(node, TopN):
        return _top_costs(view, node)
    if isinstance(node, RunningWindow):
        return [_running_cost(view, node.accesses[0])]
    if len(node.inputs) == 2 and node.kind in ("join", "subquery"):
        return [replace(_join_cost(view, node, side), changed_inputs=(node.inputs[side],)) for side in (0, 1)]
    return [_scope_cost(view, node.accesses[0], node.inputs)]


def _total_costs(view: PlannedView, node: Total) -> Iterator[Cost]:
    yield Cost("a change updates one stored row")
    if isinstance(node, Fold) and view.tables[node.traits.place].identity:
        yield Cost("an event out of order is compared with up to a minute of its key's events")
    if isinstance(node, Accumulate):
        return
    # The conditions that `TotalPlanner` writes.
    causes = {"<= 0": "the last row with a minimum or maximum", "isfinite": "nearly all of a sum of doubles"}
    if removed := " or ".join(cause for condition, cause in causes.items() if condition in node.select[IS_STALE]):
        cost = _read_all(view, f"removing or replacing {removed}", "rows", node.accesses[0])
        yield Cost(cost.work, f"{cost.grows_with} (after some removals)", cost.grows_with_history, is_rare=True)


def _top_costs(view: PlannedView, node: TopN) -> list[Cost]:
    [access] = node.accesses
    first_rows = f"rows of the first {node.top_rows} ranks" if node.has_dense_ranks else f"first {node.top_rows} rows"
    usual = Cost(f"a change reads the {first_rows}{_describe_scope(view, access)}, and some spare ones")
    cause = "removing all spare rows"
    rare = _read_all(view, cause, "rows", access)
    if access.head:
        ties = f"the ties in {view.describe_column(access.position or '')}"
        rare = Cost(f"{cause} reads {ties}", ties)
    return [usual, replace(rare, grows_with=f"{rare.grows_with} (after many removals)", is_rare=True)]


def _running_cost(view: PlannedView, access: Access) -> Cost:
    later = f"the following rows{_describe_scope(view, access)}"
    grows_at_end = is_time(view.types[access.position or ID]) and not access.is_descending
    return Cost(f"a change reads the row before it, and {later}", later, grows_with_history=not grows_at_end)


def _scope_cost(view: PlannedView, access: Access, inputs: tuple[Node, ...]) -> Cost:
    """Return the cost of a change for a node that computes a part of a scope again."""
    same = _describe_scope(view, access)
    if access.head:
        position = view.describe_column(access.position or "")
        return Cost(
            f"a change reads the first {access.head} rows{same}, and those that tie with them in {position}",
            f"the ties in {position}",
        )
    if all(is_unique_in(one, access) for one in inputs):
        return Cost("a change reads one row")
    if _is_whole_scope(access):
        return _read_all(view, "a change", "rows", access)
    if access.before.gap:
        return Cost("a change reads the rows of its session", "the length of a session")
    rows = access.before.rows + access.after.rows
    neighbours = f"up to {2 * rows} neighbours"
    if access.before.distance or access.after.distance:
        nearby = f"the rows{same} within {_describe_span(access)}"
        return Cost(f"a change reads {nearby}" + (f", and {neighbours}" if rows else ""), nearby)
    return Cost(f"a change reads {neighbours}{same}, and their ties")


def _join_cost(view: PlannedView, node: Recompute, side: int) -> Cost:
    """Return the cost of a changed row in the input ``side`` of a join or subquery."""
    own = node.accesses[side]
    other = node.accesses[1 - side]
    change = f"a change of step {view.nodes.index(node.inputs[side]) + 1}"
    other_step = f"step {view.nodes.index(node.inputs[1 - side]) + 1}"
    same = _describe_scope(view, other)
    is_alone = isinstance(node, DeltaJoin) or own.position == ID or is_unique_in(node.inputs[side], own)
    needs_one_match = isinstance(node, OuterJoin) and node.is_filter and side == 0
    if needs_one_match or (is_alone and is_unique_in(node.inputs[1 - side], other)):
        return Cost(f"{change} reads one row of {other_step}")
    if _is_whole_scope(own) and not is_alone:
        return _read_all(view, change, "rows of both sides", other)
    if _is_whole_scope(own) or _is_whole_scope(other):
        return replace(_read_all(view, change, f"rows of {other_step}", other), read_inputs=(node.inputs[1 - side],))
    if other.before.rows or other.after.rows:
        return Cost(f"{change} reads the nearest row of {other_step}")
    if own.before.rows or own.after.rows:
        between = f"the rows of {other_step}{same} to which a row is nearest"
        return Cost(f"{change} reads {between}", between, grows_with_history=True, is_rare=True)
    widest = max(own, other, key=lambda access: access.before.distance + access.after.distance)
    nearby = f"the rows{same} within {_describe_span(widest)}"
    return Cost(f"{change} reads {nearby}", nearby)


def _read_all(view: PlannedView, cause: str, rows: str, access: Access) -> Cost:
    """Return the cost of reading a whole scope. ``cause`` and ``rows`` are the subject and the object of its sentence."""
    rows += _describe_scope(view, access)
    has_time = any(is_time(view.types[column]) for column in access.scope)
    return Cost(f"{cause} reads all {rows}", f"the {rows}" if access.scope else f"all {rows}", not has_time)


def _is_whole_scope(access: Access) -> bool:
    return access.position in (None, *access.scope) or UNLIMITED in (access.before.distance, access.after.distance)


def _describe_span(access: Access) -> str:
    return format_duration(max((access.before.distance + access.after.distance) // 1000, 1))


def _describe_scope(view: PlannedView, access: Access) -> str:
    return f" with the same {_list_columns(view, access.scope)}" if access.scope else ""


def _list_columns(view: PlannedView, columns: Iterable[str]) -> str:
    names = ["row" if column == ID else view.describe_column(column) for column in dict.fromkeys(columns)]
    return names[0] if len(names) == 1 else f"({', '.join(names)})"
