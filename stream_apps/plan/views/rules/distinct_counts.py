"""Turns ``count(DISTINCT x)`` into totals, so that a change does not read its whole group.

SELECT day, count(*), count(DISTINCT bidder) … GROUP BY day

rows ─┬─ total by day ─────────── Exchange by day ───────────────────────────────────────────┬─ merge by day
      └─ total by (day, bidder) ─ Exchange by day ─ total by (day, bidder) ─ total by day ───┘

The lower branch counts how often each value occurs, and then counts the values that do. In the plan variant "separate",
aggregates such as a median get a further branch. Adding one then leaves the totals unchanged, so that they can continue their
frozen states.
"""

from collections.abc import Callable, Mapping
from dataclasses import replace

from fluvial.stream_apps.plan.views.builder import Builder, gather, is_gathered, unite_columns
from fluvial.stream_apps.plan.views.mergeable import MergeablePlanner, is_mergeable
from fluvial.stream_apps.plan.views.nodes import Node, Partial, Recompute
from fluvial.stream_apps.plan.views.rules.summaries import accumulate
from fluvial.stream_apps.plan.views.syntax import (
    Tree,
    arguments_of,
    column_of,
    function_of,
    parse_expression,
    print_expression,
)
from fluvial.stream_apps.plan.views.totals import is_total
from fluvial.stream_apps.plan.views.traversal import before_exchange


def split_distinct_counts(builder: Builder, node: Node, can_merge: Callable[[Builder, Tree], bool] = is_total) -> Node:
    """Return the branches and their merge for an aggregate with distinct counts; any other node as it is.

    The plan must be pruned. ``can_merge`` says which other aggregates may join the first branch.
    """
    if not isinstance(node, Recompute) or node.kind != "aggregate" or not node.traits.is_unique:
        return node
    key = node.traits.key
    # By counted column: the condition of each result.
    counts: dict[str, dict[str, str | None]] = {}
    totals = {}
    remaining = []
    is_separating = builder.variant == "separate"
    for column in (column for column in node.columns if column not in key):
        call = parse_expression(node.select[column])
        if (counted := find_counted_column(call)) and counted not in key:
            counts.setdefault(counted, {})[column] = print_expression(call["filter"]) if call["filter"] else None
        elif can_merge(builder, call) or (is_separating and is_mergeable(builder, call)):
            totals[column] = call
        elif is_separating:
            remaining.append(column)
        else:
            return node
    if not counts and not (totals and remaining):
        return node
    builder.is_varied |= is_separating
    rows = before_exchange(node.inputs[0])
    planner = MergeablePlanner(builder, rows, key)
    results = {column: planner.merge_partitions(planner.add(call)) for column, call in totals.items()}
    branches: list[Node] = [planner.build()]
    for counted, conditions in counts.items():
        if (branch := _count_values(builder, rows, key, counted, conditions)) is None:
            return node
        branches.append(branch)
        results |= {column: f"coalesce(sum({column}), 0)" for column in conditions}
    if remaining:
        select = {column: text for column, text in node.select.items() if column not in results}
        branches.append(replace(node, columns=(*key, *remaining), select=select))
        results |= {column: f"any_value({column})" for column in remaining}
    partials = unite_columns(builder, [gather(branch, key) for branch in branches])
    return replace(
        node,
        kind="merge",
        inputs=(partials,),
        select={**node.select, **results},
        clauses=planner.prepare_merge(node.clauses),
    )


def find_counted_column(call: Tree) -> str | None:
    """Return the argument of ``count(DISTINCT column)``; None for any other call."""
    if function_of(call) != "count" or not call["distinct"] or call["export_state"] or len(arguments_of(call)) != 1:
        return None
    return column_of(arguments_of(call)[0])


def _count_values(
    builder: Builder, rows: Node, key: tuple[str, ...], counted: str, conditions: Mapping[str, str | None]
) -> Node | None:
    """Return partial counts of distinct values, in the columns of ``conditions``. Each value counts in one partition."""
    groups = (*key, counted)
    # By condition: the column with the number of rows that meet it.
    occurrences = {
        one: builder.new_column("BIGINT", "occurrences") for one in dict.fromkeys([None, *conditions.values()])
    }
    partials = {column: Partial("count", condition=condition) for condition, column in occurrences.items()}
    values = accumulate(builder, rows, groups, partials)
    if values is not None and not is_gathered(rows, groups):
        values = accumulate(
            builder, gather(values, key), groups, {column: Partial("sum", column) for column in partials}
        )
    if values is None:
        return None
    flagged, flags = builder.compute(
        values, [parse_expression(f"{occurrences[one]} > 0") for one in conditions.values()]
    )
    partials = {builder.new_column("BIGINT", "values"): Partial("count")}
    partials |= {column: Partial("count", counted, flag) for column, flag in zip(conditions, flags, strict=True)}
    total = accumulate(builder, flagged, key, partials)
    return None if total is None else replace(total, columns=(*key, *conditions))
