"""Applies conditions as early as possible, so that rows which they drop are neither computed, nor sent, nor stored.

A plain condition becomes a `Map` node, and can turn a ranking into a top N. A comparison with the clock, such as ``t < now()``,
becomes a `ClockFilter` node. That either drops rows, or adds the result of the comparison as a boolean column, called a "flag".
"""

from collections.abc import Sequence
from dataclasses import replace

from fluvial.stream_apps.plan.views.builder import Builder, columns_of
from fluvial.stream_apps.plan.views.clock import reads_clock
from fluvial.stream_apps.plan.views.clock_filters import list_clock_conditions, plan_comparisons
from fluvial.stream_apps.plan.views.clock_flags import plan_flags
from fluvial.stream_apps.plan.views.nodes import ClockFilter, Map, Node
from fluvial.stream_apps.plan.views.syntax import Tree, conjuncts_of, signature
from fluvial.stream_apps.plan.views.windows import limit_ranking


def plan_filter(builder: Builder, node: Node, conditions: Sequence[Tree]) -> Node:
    """Return the rows of a node for which all conditions are true. Conditions move before computed columns if they can.

    In ``FROM (SELECT kind, text::INT FROM t) WHERE kind = 'number'``, the condition keeps the cast from failing, as in DuckDB.
    """
    if (isinstance(node, Map) and not node.where) or (isinstance(node, ClockFilter) and node.flag):
        computed = set(node.computed) if isinstance(node, Map) else {node.flag}
        earlier = [condition for condition in conditions if not columns_of(condition) & computed]
        conditions = [condition for condition in conditions if condition not in earlier]
        node = replace(node, inputs=(plan_filter(builder, node.inputs[0], earlier),))
    timeless = [condition for condition in conditions if not reads_clock(condition)]
    return filter_here(builder, limit_ranking(node, timeless), conditions)


def filter_here(builder: Builder, node: Node, conditions: Sequence[Tree]) -> Node:
    """Return the rows of a node for which all conditions are true, without moving any condition before that node.

    Comparisons with the clock come last, because their filter stores all rows that reach it.
    """
    node = builder.filter(node, [condition for condition in conditions if not reads_clock(condition)])
    for condition in filter(reads_clock, conditions):
        for part in list_clock_conditions(condition):
            node = plan_comparisons(builder, node, part) or _filter_by_flags(builder, node, part)
    return node


def _filter_by_flags(builder: Builder, node: Node, condition: Tree) -> Node:
    node, condition = plan_flags(builder, node, condition)
    return builder.filter(node, [condition])


def split_condition(condition: Tree | None) -> list[Tree]:
    """Return the conjuncts, and what their alternatives have in common: ``(k AND a) OR (k AND b)`` also gives ``k``."""
    conditions = []
    for conjunct in conjuncts_of(condition):
        if conjunct["type"] == "CONJUNCTION_OR":
            first, *others = ({signature(part): part for part in conjuncts_of(child)} for child in conjunct["children"])
            conditions += [part for key, part in first.items() if all(key in other for other in others)]
        conditions.append(conjunct)
    return conditions
