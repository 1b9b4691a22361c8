"""The versions of the planner, which differ in their rules.

Another plan has another state and other ids of rows. So a view keeps the version with which it began, until it is rebuilt, and a
released version never changes. All plans of a view have the same result topic and the same table.

Version 4 has the rules of version 3, and corrects the `faults` of the others. Version 5 has the same steps, which do less
work in a backlog, and order integer keys. Version 6 stores fewer rows, and sorts backlogs.
"""

from collections.abc import Callable, Mapping, Sequence, Set
from dataclasses import replace
from functools import partial

from fluvial.stream_apps.views.declare.definitions import SqlTable
from fluvial.stream_apps.views.plan.builder import Builder
from fluvial.stream_apps.views.plan.mergeable import is_mergeable
from fluvial.stream_apps.views.plan.nodes import Node, Recompute, ViewScan
from fluvial.stream_apps.views.plan.planned import PlannedView
from fluvial.stream_apps.views.plan.pruning import prune_columns
from fluvial.stream_apps.views.plan.rules.changing_tops import bound_top
from fluvial.stream_apps.views.plan.rules.distinct_counts import split_distinct_counts
from fluvial.stream_apps.views.plan.rules.distinct_totals import shorten_distinct_counts
from fluvial.stream_apps.views.plan.rules.eager_aggregation import aggregate_before_join
from fluvial.stream_apps.views.plan.rules.folds import fold_totals
from fluvial.stream_apps.views.plan.rules.join_conditions import move_conditions_into_key
from fluvial.stream_apps.views.plan.rules.joined_totals import aggregate_before_joins
from fluvial.stream_apps.views.plan.rules.key_joins import join_changes
from fluvial.stream_apps.views.plan.rules.membership import match_distinct_keys, split_nullable_in
from fluvial.stream_apps.views.plan.rules.merges import accumulate_wide_sums, compile_merge
from fluvial.stream_apps.views.plan.rules.ordered_scopes import order_scopes
from fluvial.stream_apps.views.plan.rules.panes import aggregate_panes
from fluvial.stream_apps.views.plan.rules.partial_results import keep_partial_results, split_grouping_sets
from fluvial.stream_apps.views.plan.rules.rank_filters import limit_filtered_ranks, limit_sorted_ranks
from fluvial.stream_apps.views.plan.rules.running_values import carry_running_values
from fluvial.stream_apps.views.plan.rules.shared_subplans import share_subplans
from fluvial.stream_apps.views.plan.rules.summaries import drop_stored_input, summarize
from fluvial.stream_apps.views.plan.rules.unused_columns import prune_unused
from fluvial.stream_apps.views.plan.rules.window_limits import filter_in_window, order_top_rows, put_off_merges
from fluvial.stream_apps.views.plan.traversal import as_tree, list_nodes, rewrite_nodes


def apply_rules(builder: Builder, root: Node, outputs: Set[str], tables: Mapping[str, SqlTable]) -> list[Node]:
    """Return the last node of the plan in versions 1 to 3."""
    tree = as_tree(root)
    first, second = (plan(builder, tree, outputs, tables) for plan in (_plan_version_1, _plan_version_2))
    return [first, second, _add_version_3(second)]


def apply_newest_rules(builder: Builder, root: Node, outputs: Set[str], tables: Mapping[str, SqlTable]) -> Node:
    """Return the last node in version 3 or 4, whose nodes may scan other views."""
    return _add_version_3(_plan_version_2(builder, as_tree(root), outputs, tables))


def add_version_5(view: PlannedView, upstream: Sequence[PlannedView]) -> PlannedView:
    """Return a view of version 3 or 4 with the next plan. The views that it may scan have that already."""

    def upgrade(node: Recompute) -> Node:
        return order_scopes(view.types, replace(node, batches_backlogs=True))

    return _add_plan(view, view.nodes[-1], upstream, upgrade)


def add_version_6(view: PlannedView, upstream: Sequence[PlannedView]) -> PlannedView:
    """Like `add_version_5`, for a view of version 5."""
    builder = Builder()
    builder.types = dict(view.types)
    builder.labels = dict(view.labels)
    builder.is_correcting = True

    def upgrade(node: Recompute) -> Node:
        return order_scopes(builder.types, replace(node, batches_backlogs=True, sorts_backlogs=True))

    root = _apply(builder, view.nodes[-1], move_conditions_into_key, join_changes, shorten_distinct_counts)
    root = _apply(builder, aggregate_before_joins(builder, root), accumulate_wide_sums, compile_merge)
    root = _apply(builder, root, bound_top, limit_filtered_ranks, limit_sorted_ranks)
    return _add_plan(replace(view, types=builder.types, labels=builder.labels), root, upstream, upgrade)


def _add_plan(
    view: PlannedView, root: Node, upstream: Sequence[PlannedView], upgrade: Callable[[Recompute], Node]
) -> PlannedView:
    """Return a view with a further plan, which has upgraded stateful nodes and scans ``upstream``."""
    by_name = {other.name: other for other in upstream}

    def rewrite(node: Node) -> Node:
        if isinstance(node, ViewScan):
            scanned = by_name[node.view_name]
            return replace(node, view=scanned, view_digest=scanned.plan_digest)
        return upgrade(node) if isinstance(node, Recompute) else node

    nodes = list_nodes(rewrite_nodes(root, rewrite))
    return replace(view, nodes=nodes, earlier_plans=(*view.earlier_plans, view.nodes))


def _plan_version_1(builder: Builder, root: Node, outputs: Set[str], tables: Mapping[str, SqlTable]) -> Node:
    root = fold_totals(prune_columns(root, outputs), tables, builder.types)
    return _apply(builder, root, aggregate_panes, split_distinct_counts, summarize)


def _plan_version_2(builder: Builder, root: Node, outputs: Set[str], tables: Mapping[str, SqlTable]) -> Node:
    root = _apply(
        builder,
        prune_unused(builder, share_subplans(builder, root), outputs),
        split_grouping_sets,
        keep_partial_results,
        aggregate_before_join,
        split_nullable_in,
        match_distinct_keys,
        order_top_rows,
        carry_running_values,
        filter_in_window,
    )
    root = _plan_version_1(builder, root, outputs, tables)
    return _apply(builder, root, partial(split_distinct_counts, can_merge=is_mergeable), summarize, drop_stored_input)


def _add_version_3(root: Node) -> Node:
    return rewrite_nodes(root, put_off_merges)


def _apply(builder: Builder, root: Node, *rules: Callable[[Builder, Node], Node]) -> Node:
    for rule in rules:
        root = rewrite_nodes(root, partial(rule, builder))
    return root
