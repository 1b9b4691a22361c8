"""The versions of the planner, which differ in their rules.

Another plan has another state and other ids of rows. So a view keeps the version with which it began, until it is rebuilt, and a
released version never changes. All plans of a view have the same result topic and the same table.

1. Includes the queries of the views that it reads.
2. Has epochs from its first record on, and more rules that save work.
3. Uses the shuffle topic of all views, and scans the views that it reads.
4. Corrects the `faults` of the others. A view without any skips it.
5. Does less work in a backlog, and orders integer keys.
6. Stores fewer rows, and sorts backlogs. It has a second, `compact` plan for views that would need expired events.
7. Publishes ids that follow from the unique key of a view. A view skips it unless it has one, or scans a view that has.
8. Plans joins and subqueries anew, in `version_8`. A view skips it unless that changes its nodes or a scanned view.

Versions 2 to 4 are deployed too: a rebuild chooses one if no newer plan can continue the view's frozen states.
"""

from collections.abc import Callable, Mapping, Sequence, Set
from dataclasses import replace
from functools import partial

from fluvial.stream_apps.declare.sql.definitions import SqlTable
from fluvial.stream_apps.plan.views.builder import Builder
from fluvial.stream_apps.plan.views.compact.stored_times import store_scope
from fluvial.stream_apps.plan.views.mergeable import is_mergeable
from fluvial.stream_apps.plan.views.nodes import Node, Recompute, ViewScan
from fluvial.stream_apps.plan.views.planned import PlannedView
from fluvial.stream_apps.plan.views.pruning import prune_columns
from fluvial.stream_apps.plan.views.rules.changing_tops import bound_top
from fluvial.stream_apps.plan.views.rules.distinct_counts import split_distinct_counts
from fluvial.stream_apps.plan.views.rules.distinct_sets import has_distinct_sets, split_distinct_sets
from fluvial.stream_apps.plan.views.rules.distinct_totals import shorten_distinct_counts
from fluvial.stream_apps.plan.views.rules.dynamic_filters import filter_dynamically
from fluvial.stream_apps.plan.views.rules.eager_aggregation import aggregate_before_join
from fluvial.stream_apps.plan.views.rules.folds import fold_totals
from fluvial.stream_apps.plan.views.rules.guards import guard_expressions
from fluvial.stream_apps.plan.views.rules.join_conditions import move_conditions_into_key
from fluvial.stream_apps.plan.views.rules.joined_totals import aggregate_before_joins
from fluvial.stream_apps.plan.views.rules.key_joins import join_changes
from fluvial.stream_apps.plan.views.rules.keyed_filters import filter_by_totals
from fluvial.stream_apps.plan.views.rules.keyed_ids import add_keys_to_ids
from fluvial.stream_apps.plan.views.rules.local_exchanges import allow_local_exchange
from fluvial.stream_apps.plan.views.rules.membership import match_distinct_keys, split_nullable_in
from fluvial.stream_apps.plan.views.rules.merges import accumulate_wide_sums, compile_merge
from fluvial.stream_apps.plan.views.rules.ordered_scopes import order_scopes
from fluvial.stream_apps.plan.views.rules.packed_joins import pack_joined_rows
from fluvial.stream_apps.plan.views.rules.panes import aggregate_panes
from fluvial.stream_apps.plan.views.rules.partial_results import keep_partial_results, split_grouping_sets
from fluvial.stream_apps.plan.views.rules.rank_filters import limit_filtered_ranks, limit_sorted_ranks
from fluvial.stream_apps.plan.views.rules.running_values import carry_running_values
from fluvial.stream_apps.plan.views.rules.shared_subplans import share_subplans
from fluvial.stream_apps.plan.views.rules.stable_ids import identify_by_values
from fluvial.stream_apps.plan.views.rules.summaries import drop_stored_input, summarize
from fluvial.stream_apps.plan.views.rules.unused_columns import prune_unused
from fluvial.stream_apps.plan.views.rules.window_limits import filter_in_window, order_top_rows, put_off_merges
from fluvial.stream_apps.plan.views.traversal import list_nodes, rewrite_nodes

NEWEST_VERSION = 8
Rule = Callable[[Builder, Node], Node]
# Each is applied to all nodes in turn, after the rules of version 6.
VERSION_8_RULES: tuple[Rule, ...] = (filter_dynamically, filter_by_totals, identify_by_values, pack_joined_rows)


def add_versions_5_and_6(view: PlannedView, newest_root: Node, upstream: Sequence[PlannedView]) -> PlannedView:
    """Return a view of version 3 or 4 with the later plans. The views that it may scan have these already.

    Version 6 begins with ``newest_root``, which differs from the view's last node if it has a ``former_text``.
    """
    upstream_by_name = {other.name: other for other in upstream}
    builder = Builder()
    builder.types = dict(view.types)
    builder.labels = dict(view.labels)
    builder.is_correcting = True
    builder.variant = view.variant

    def upgrade(version: int, node: Node) -> Node:
        if isinstance(node, ViewScan):
            scanned = upstream_by_name[node.view_name].in_version(version)
            return replace(node, view=scanned, view_digest=scanned.plan_digest)
        return _prepare_for_backlogs(version, builder, node)

    root_5 = rewrite_nodes(view.nodes[-1], partial(upgrade, 5))
    root_6 = _plan_version_6(builder, rewrite_nodes(newest_root, partial(upgrade, 5)))
    root_6 = rewrite_nodes(root_6, partial(upgrade, 6))
    view = replace(view, types=builder.types, labels=builder.labels)
    return view.with_plan(5, list_nodes(root_5)).with_plan(6, list_nodes(add_keys_to_ids(view, root_6)))


def add_version_7(view: PlannedView) -> PlannedView:
    """Return a view of version 6 with the next plan, if that is another one."""
    upgraded: dict[PlannedView, PlannedView] = {}

    def upgrade_node(node: Node) -> Node:
        if not isinstance(node, ViewScan):
            return node
        scanned = upgrade_view(node.view)
        return replace(node, view=scanned, view_digest=scanned.plan_digest)

    def upgrade_nodes(nodes: tuple[Node, ...]) -> tuple[Node, ...]:
        has_scans = any(isinstance(node, ViewScan) for node in nodes)
        return list_nodes(rewrite_nodes(nodes[-1], upgrade_node)) if has_scans else nodes

    def upgrade_view(former: PlannedView) -> PlannedView:
        if former not in upgraded:
            newer = former.with_plans(7, upgrade_nodes(former.nodes), upgrade_nodes(former.compact_nodes))
            has_id_key = any(part.id_key is not None for part in (*newer.parts, *newer.compact.parts))
            upgraded[former] = newer if has_id_key else former
        return upgraded[former]

    return upgrade_view(view)


def finish_regular_plan(builder: Builder, view: PlannedView) -> tuple[Node, ...]:
    """Apply the rules from version 5 on to a view that was planned again."""
    return list_nodes(add_keys_to_ids(view, _apply_later_rules(builder, view.nodes[-1])))


def finish_compact_plan(builder: Builder, view: PlannedView) -> tuple[Node, ...]:
    """Like `finish_regular_plan`, for the compact plan."""
    root = _apply_later_rules(builder, view.nodes[-1])
    return list_nodes(add_keys_to_ids(view, rewrite_nodes(root, partial(store_scope, builder.types))))


def _apply_later_rules(builder: Builder, root: Node) -> Node:
    root = _plan_version_6(builder, _apply(builder, root, partial(_prepare_for_backlogs, 5)))
    if builder.is_optimizing:
        root = _apply(builder, root, *VERSION_8_RULES)
        root = _apply(builder, root, allow_local_exchange)
    return _apply(builder, root, partial(_prepare_for_backlogs, 6))


def _prepare_for_backlogs(version: int, builder: Builder, node: Node) -> Node:
    if not isinstance(node, Recompute):
        return node
    return order_scopes(builder.types, replace(node, batches_backlogs=True, sorts_backlogs=version >= 6))


def plan_version_1(builder: Builder, root: Node, outputs: Set[str], tables: Mapping[str, SqlTable]) -> Node:
    """Apply the rules of version 1 to a plan in which no node has several readers."""
    root = fold_totals(prune_columns(root, outputs), tables, builder.types)
    return _apply(builder, root, aggregate_panes, split_distinct_counts, summarize)


def plan_version_2(builder: Builder, root: Node, outputs: Set[str], tables: Mapping[str, SqlTable]) -> Node:
    """Like `plan_version_1`, with further rules."""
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
    root = plan_version_1(builder, root, outputs, tables)
    return _count_distinct_values(builder, root)


def _count_distinct_values(builder: Builder, root: Node) -> Node:
    return _apply(builder, root, partial(split_distinct_counts, can_merge=is_mergeable), summarize, drop_stored_input)


def plan_version_3(root: Node) -> Node:
    """Rewrite a plan of version 2. Version 4 has the same rules."""
    return rewrite_nodes(root, put_off_merges)


def _plan_version_6(builder: Builder, root: Node) -> Node:
    if any(has_distinct_sets(builder, node) for node in list_nodes(root)):
        root = _count_distinct_values(builder, _apply(builder, root, split_distinct_sets))
    root = _apply(builder, root, move_conditions_into_key, join_changes, shorten_distinct_counts)
    root = _apply(builder, aggregate_before_joins(builder, root), accumulate_wide_sums, compile_merge)
    return _apply(builder, root, bound_top, limit_filtered_ranks, limit_sorted_ranks, guard_expressions)


def _apply(builder: Builder, root: Node, *rules: Rule) -> Node:
    for rule in rules:
        root = rewrite_nodes(root, partial(rule, builder))
    return root
