"""Turns aggregates into totals, so that a change does not read its whole group.

Exchange → arg_max(x, t) by site        becomes     Total by site → Exchange → merge
sum(x) by ROLLUP (site, meter)          becomes     the union of one aggregate for each set

An aggregate is "mergeable" if it can be computed from partial results. Each partition then totals its own rows, and a merge
combines the partitions.
"""

from collections.abc import Callable, Sequence
from dataclasses import replace

from fluvial.stream_apps.plan.views.builder import Builder
from fluvial.stream_apps.plan.views.groups import recompute_groups
from fluvial.stream_apps.plan.views.mergeable import MergeablePlanner, is_mergeable
from fluvial.stream_apps.plan.views.nodes import Exchange, Map, Node, Recompute, Union
from fluvial.stream_apps.plan.views.syntax import Tree, column_of, parse_expression
from fluvial.stream_apps.plan.views.traversal import before_exchange, exchange_like

# Each set has its own nodes. This limit allows a CUBE of five columns.
MAX_GROUPING_SETS = 32


def keep_partial_results(builder: Builder, node: Node) -> Node:
    """Replace an aggregate with one grouping set, if all of its functions are mergeable."""
    if not isinstance(node, Recompute) or node.kind != "aggregate" or len(node.grouping_sets) != 1:
        return node
    calls = _parse_calls(node)
    if not all(is_mergeable(builder, call) for call in calls.values()):
        return node
    [source] = node.inputs
    planner = MergeablePlanner(builder, before_exchange(source), node.traits.key)
    formulas = {column: planner.add(call) for column, call in calls.items()}
    total = planner.build()
    if node.traits.key and not isinstance(source, Exchange):
        return Map(inputs=(total,), columns=node.columns, traits=node.traits, computed=formulas)
    return replace(
        node,
        kind="merge",
        inputs=(exchange_like(source, total),),
        select={**node.select, **{column: planner.merge_partitions(text) for column, text in formulas.items()}},
        clauses=planner.prepare_merge(node.clauses),
    )


def split_grouping_sets(builder: Builder, node: Node) -> Node:
    """Replace an aggregate with several grouping sets, if all of its functions are mergeable."""
    if not isinstance(node, Recompute) or not 1 < len(node.grouping_sets) <= MAX_GROUPING_SETS:
        return node
    if not all(is_mergeable(builder, call) for call in list_aggregates(node)):
        return node
    branches = plan_grouping_sets(builder, node, node.inputs[0], lambda groups: groups)
    return Union(inputs=branches, columns=node.columns, traits=node.traits)


def list_aggregates(node: Recompute) -> list[Tree]:
    """Return the calls of an aggregate, apart from those of ``GROUPING``."""
    return [call for call in _parse_calls(node).values() if call["type"] != "GROUPING_FUNCTION"]


def plan_grouping_sets(
    builder: Builder, node: Recompute, rows: Node, place: Callable[[Node], Node]
) -> tuple[Node, ...]:
    """Return a branch for each grouping set of the aggregate ``node``, computed from ``rows``.

    ``place`` takes the groups of one set, and brings them into the partitions of ``node``.
    """
    calls = _parse_calls(node)
    groupings = {column: call for column, call in calls.items() if call["type"] == "GROUPING_FUNCTION"}
    results = {column: node.select[column] for column in calls if column not in groupings}
    branches = []
    for columns in node.grouping_sets:
        key = tuple(dict.fromkeys(columns))
        groups = place(recompute_groups(builder, rows, key, [key], results))
        constants = {column: "NULL" for column in node.columns if column not in groups.columns}
        constants |= {column: str(_compute_grouping(call, key)) for column, call in groupings.items()}
        branches.append(Map(inputs=(groups,), columns=node.columns, traits=node.traits, computed=constants))
    return tuple(branches)


def _parse_calls(node: Recompute) -> dict[str, Tree]:
    return {column: parse_expression(node.select[column]) for column in node.columns if column not in node.traits.key}


def _compute_grouping(call: Tree, key: Sequence[str]) -> int:
    """Return the value of ``GROUPING(a, b)``: a bit for each column that the set lacks, the lowest for the last."""
    return sum(1 << bit for bit, part in enumerate(reversed(call["children"])) if column_of(part) not in key)
