"""Plans ``GROUP BY``: chooses between updating totals from changes, and computing each changed group again.

SELECT meter, median(power) … GROUP BY meter    Recompute: reads the rows of each changed meter
SELECT site, avg(power) … GROUP BY site         Total in each partition → Exchange by site → Recompute of the partial sums

Counts, sums, means and extremes become a `Total`. Other aggregates become a `Recompute`, whose scope is the group. ``groups`` are
the expressions of ``GROUP BY``, and ``calls`` the aggregate calls, both as syntax trees. A "signature" is a text that is equal
for equal expressions. Sketches, and aggregates that can run before a join, are handed to the modules `sketches` and
`compact.aggregates`.
"""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial

from fluvial.stream_apps.plan.views.builder import Builder, columns_of, is_gathered
from fluvial.stream_apps.plan.views.compact.aggregates import aggregate_before_flags, compact_aggregation
from fluvial.stream_apps.plan.views.expiry.sessions import find_implied_end
from fluvial.stream_apps.plan.views.groups import compute_arguments, print_group_by, recompute_groups
from fluvial.stream_apps.plan.views.nodes import Map, Node
from fluvial.stream_apps.plan.views.own_counts import add_own_count
from fluvial.stream_apps.plan.views.sketches import is_sketch, plan_sketches
from fluvial.stream_apps.plan.views.syntax import (
    Tree,
    column_of,
    find,
    is_aggregate,
    print_expression,
    reference,
    signature,
    substitute,
)
from fluvial.stream_apps.plan.views.totals import TotalPlanner, is_total


def plan_group_by(
    builder: Builder, node: Node, groups: Sequence[Tree], calls: Sequence[Tree], grouping_sets: Sequence[Sequence[int]]
) -> tuple[Node, dict[str, str]]:
    """Return a node with a row for each group, and the column of each group and call by its signature.

    If both bounds of a tumbling window are groups, this groups only by the start and computes the end afterwards. The groups are
    then plain time buckets, which give a shorter key and can be totalled in compiled loops.
    """
    columns = [column for group in groups if (column := column_of(group))]
    if len(grouping_sets) > 1 or any(call["type"] == "GROUPING_FUNCTION" for call in calls):
        for column in columns:  # a set can have one bound of a window without the other
            builder.window_ends.pop(column, None)
    elif session_end := find_implied_end(node, columns):
        return _plan_by_session_end(builder, node, session_end, groups, calls)
    formulas = {column: builder.window_ends[column] for column in columns if column in builder.window_ends}
    ends = {column: formula for column, formula in formulas.items() if columns_of(formula) <= set(columns)}
    if not ends:
        return plan_aggregation(builder, node, groups, calls, grouping_sets)
    node, results = plan_aggregation(builder, node, [group for group in groups if column_of(group) not in ends], calls)
    node, end_columns = builder.compute(node, list(ends.values()))
    return node, results | {signature(reference(end)): column for end, column in zip(ends, end_columns, strict=True)}


def _plan_by_session_end(
    builder: Builder, node: Node, end: str, groups: Sequence[Tree], calls: Sequence[Tree]
) -> tuple[Node, dict[str, str]]:
    """Group by the ``end`` of a session too, so that the stored groups can expire. It is left out of the key."""
    node, results = plan_aggregation(builder, node, [reference(end), *groups], calls)
    traits = replace(node.traits, key=tuple(column for column in node.traits.key if column != end))
    return Map(inputs=(node,), columns=node.columns, traits=traits), results


def plan_aggregation(
    builder: Builder,
    node: Node,
    groups: Sequence[Tree],
    calls: Sequence[Tree],
    grouping_sets: Sequence[Sequence[int]] = (),
) -> tuple[Node, dict[str, str]]:
    """Return a node with a row for each group, and the column of each group and call by its `signature`.

    If there are several grouping sets, ``grouping_sets`` lists each as indexes into ``groups``.
    """
    calls = list({signature(call): call for call in calls}.values())
    if len(grouping_sets) <= 1 and any(map(is_sketch, calls)):
        return plan_sketches(builder, node, groups, calls, partial(plan_aggregation, builder))
    written_calls = calls
    if builder.variant == "separate":
        calls = list(map(add_own_count, calls))
        builder.is_varied |= calls != written_calls
    node, group_columns, plain_calls = compute_arguments(builder, node, groups, calls)
    sets = [[group_columns[number] for number in numbers] for numbers in grouping_sets] or [group_columns]
    key = tuple(dict.fromkeys(group_columns))
    texts = [print_expression(call) for call in plain_calls]
    results = builder.new_columns([node], texts, f"FROM __input0 {print_group_by(sets, ())}")
    # Pruning cannot remove unused calls from a `Total`. It can from a `Recompute`, which a later rule turns into a total.
    needs_pruning = builder.avoids_unused_aggregates
    aggregate_early = compact_aggregation if builder.is_compacting else aggregate_before_flags
    if compact := aggregate_early(builder, node, key, plain_calls):
        rows, formulas = compact
        node = _plan_formulas(builder, rows, group_columns, dict(zip(results, formulas, strict=True)), grouping_sets)
    elif len(sets) == 1 and not needs_pruning and all(is_total(builder, call) for call in plain_calls):
        node = _plan_totals(builder, node, key, dict(zip(results, plain_calls, strict=True)))
    else:
        node = recompute_groups(builder, node, key, sets, results)
    by_signature = {
        signature(group): column for group, column in zip(groups, group_columns, strict=True) if columns_of(group)
    }
    return node, by_signature | dict(zip(map(signature, written_calls), results, strict=True))


def _plan_formulas(
    builder: Builder,
    node: Node,
    group_columns: Sequence[str],
    formulas: Mapping[str, Tree],
    grouping_sets: Sequence[Sequence[int]],
) -> Node:
    """Return the groups with a column for each formula, which is an expression of aggregates."""
    groups = [reference(column) for column in group_columns]
    node, results = plan_aggregation(builder, node, groups, find(list(formulas.values()), is_aggregate), grouping_sets)
    computed = {column: print_expression(substitute(formula, results)) for column, formula in formulas.items()}
    columns = (*dict.fromkeys(group_columns), *computed)
    return Map(inputs=(node,), columns=columns, traits=node.traits, computed=computed)


def _plan_totals(builder: Builder, node: Node, key: tuple[str, ...], calls: dict[str, Tree]) -> Node:
    """Return a `Total` in each partition, and a merge of their results unless each group is in one partition."""
    planner = TotalPlanner(builder, node, key)
    formulas = {column: planner.add(call) for column, call in calls.items()}
    total = planner.build()
    if key and is_gathered(node, total.accesses[0].scope):
        return Map(inputs=(total,), columns=(*key, *calls), traits=total.traits, computed=formulas)
    merged = {column: planner.merge_partitions(formula) for column, formula in formulas.items()}
    return replace(recompute_groups(builder, total, key, [key], merged), kind="merge")
