"""Estimates which nodes of a view accumulate rows while events arrive, and which nodes a typical event changes.

The estimate follows from the plan alone. Only warnings and explanations depend on it.
"""

from dataclasses import dataclass, field

from fluvial.stream_apps.plan.views.nodes import ClockFilter, Distinct, Join, Node, Recompute, Scan, is_time
from fluvial.stream_apps.plan.views.planned import PlannedView
from fluvial.stream_apps.plan.views.syntax import Tree, column_of, is_aggregate, parse_query, walk

# The operand that must be the greater one.
_GREATER_OPERANDS = {
    "COMPARE_GREATERTHAN": "left",
    "COMPARE_GREATERTHANOREQUALTO": "left",
    "COMPARE_LESSTHAN": "right",
    "COMPARE_LESSTHANOREQUALTO": "right",
}


@dataclass(frozen=True, slots=True)
class Growth:
    """Three sets of nodes, among those of a view and of the views that it scans.

    Attributes:
        growing: those whose rows accumulate over time.
        recent: those that lose their old rows through a condition on the clock.
        busy: those that a new event usually changes.
    """

    growing: set[Node] = field(default_factory=set)
    recent: set[Node] = field(default_factory=set)
    busy: set[Node] = field(default_factory=set)


def estimate_growth(view: PlannedView) -> Growth:
    """Classify the nodes of a view."""
    growth = Growth()
    for part in view.parts:
        for node in part.nodes:
            has_events = isinstance(node, Scan) and node.can_expire
            row_sources = node.sources[:1] if _is_bounded_subquery(node) or _has_one_match(node) else node.sources
            has_growing_source = not growth.growing.isdisjoint(row_sources)
            has_recent_source = not growth.recent.isdisjoint(row_sources)
            if _drops_old_rows(node) or (has_recent_source and not has_growing_source):
                growth.recent.add(node)
            elif has_events or (has_growing_source and not _has_timeless_groups(part, node)):
                growth.growing.add(node)
            if has_events or (not growth.busy.isdisjoint(node.sources) and not isinstance(node, Distinct)):
                growth.busy.add(node)
    return growth


def _has_one_match(node: Node) -> bool:
    return isinstance(node, Join) and (node.is_filter or node.join_type in ("ASOF INNER", "ASOF LEFT"))


def _has_timeless_groups(view: PlannedView, node: Node) -> bool:
    """Return whether a node aggregates by groups without a time, whose number is assumed to stay bounded."""
    if not isinstance(node, Recompute) or node.kind not in ("aggregate", "merge", "total", "top"):
        return False
    groups = node.accesses[0].scope if node.kind == "top" else node.traits.key
    return not any(is_time(view.types[column]) for column in groups)


def _is_bounded_subquery(node: Node) -> bool:
    """Return whether a node is a subquery in an expression, or a lateral one with a limit or an aggregate."""
    if not isinstance(node, Recompute) or node.kind != "subquery":
        return False
    source = parse_query(node.clauses)["from_table"]
    if source["type"] != "JOIN":
        return True
    return any(
        part.get("type") == "LIMIT_MODIFIER" or ("class" in part and is_aggregate(part)) for part in walk(source)
    )


def _drops_old_rows(node: Node) -> bool:
    """Return whether a node is a filter on the clock that every row eventually fails."""
    if not isinstance(node, ClockFilter) or node.flag:
        return False
    condition = parse_query(node.clauses)["where_clause"]
    return bool(condition) and _evaluate_for_old_row(condition, node) is False


def _evaluate_for_old_row(condition: Tree, node: ClockFilter) -> bool | None:
    """Return the value of a condition once the clock has left a row far behind; None if it depends on the row."""
    kind: str = condition["type"]
    values = [_evaluate_for_old_row(child, node) for child in condition.get("children", ())]
    if kind == "OPERATOR_TRY":
        return values[0]
    if kind == "OPERATOR_NOT":
        return None if values[0] is None else not values[0]
    if kind in ("CONJUNCTION_AND", "CONJUNCTION_OR"):
        deciding_value = kind == "CONJUNCTION_OR"
        if deciding_value in values:
            return deciding_value
        return None if None in values else not deciding_value
    if kind in _GREATER_OPERANDS:
        return column_of(condition[_GREATER_OPERANDS[kind]]) in node.bounds
    if kind == "COMPARE_EQUAL" or (kind == "COMPARE_BETWEEN" and column_of(condition["lower"]) in node.bounds):
        return False
    return None
