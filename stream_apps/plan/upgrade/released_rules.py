"""The rules of each released version of the planner. These lists never change.

`released_planner` calls these functions to reproduce the plan with which a view was deployed. A version is a number from 1 to 8;
`released_plans` says what each has added. A plan is passed around as its last node. The functions call the rules of the present
planner. Before such a rule changes its result, copy its old form here. The digests that the tests pin show when that is needed.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import cache, partial

from fluvial.stream_apps.plan.upgrade.released_plans import ReleasedPlan
from fluvial.stream_apps.plan.views.builder import Builder, exchange
from fluvial.stream_apps.plan.views.compact.first_matches import limit_filtering_join
from fluvial.stream_apps.plan.views.compact.first_rows import keep_first_events
from fluvial.stream_apps.plan.views.compact.stored_times import store_scope
from fluvial.stream_apps.plan.views.compact.unused_items import drop_unused_items
from fluvial.stream_apps.plan.views.latest_rows import simplify_existence_test
from fluvial.stream_apps.plan.views.mergeable import is_mergeable
from fluvial.stream_apps.plan.views.nodes import ID, SHUFFLE, Node, Recompute, ViewScan
from fluvial.stream_apps.plan.views.outline import apply_outline_rules
from fluvial.stream_apps.plan.views.planned import PlannedView
from fluvial.stream_apps.plan.views.queries import QueryPlanner
from fluvial.stream_apps.plan.views.rules.changing_tops import bound_top
from fluvial.stream_apps.plan.views.rules.distinct_counts import split_distinct_counts
from fluvial.stream_apps.plan.views.rules.distinct_sets import has_distinct_sets, split_distinct_sets
from fluvial.stream_apps.plan.views.rules.distinct_totals import shorten_distinct_counts
from fluvial.stream_apps.plan.views.rules.dynamic_filters import filter_dynamically
from fluvial.stream_apps.plan.views.rules.eager_aggregation import aggregate_before_join
from fluvial.stream_apps.plan.views.rules.guards import guard_expressions
from fluvial.stream_apps.plan.views.rules.join_conditions import move_conditions_into_key
from fluvial.stream_apps.plan.views.rules.joined_tops import narrow_tops
from fluvial.stream_apps.plan.views.rules.joined_totals import aggregate_before_joins
from fluvial.stream_apps.plan.views.rules.key_joins import join_changes
from fluvial.stream_apps.plan.views.rules.keyed_filters import filter_by_totals
from fluvial.stream_apps.plan.views.rules.keyed_ids import add_keys_to_ids
from fluvial.stream_apps.plan.views.rules.local_exchanges import allow_local_exchange
from fluvial.stream_apps.plan.views.rules.membership import match_distinct_keys, split_nullable_in
from fluvial.stream_apps.plan.views.rules.merges import accumulate_wide_sums, compile_merge
from fluvial.stream_apps.plan.views.rules.ordered_scopes import order_scopes
from fluvial.stream_apps.plan.views.rules.packed_joins import pack_joined_rows
from fluvial.stream_apps.plan.views.rules.partial_results import keep_partial_results, split_grouping_sets
from fluvial.stream_apps.plan.views.rules.rank_filters import limit_filtered_ranks, limit_sorted_ranks
from fluvial.stream_apps.plan.views.rules.running_values import carry_running_values
from fluvial.stream_apps.plan.views.rules.shared_subplans import share_subplans
from fluvial.stream_apps.plan.views.rules.stable_ids import identify_by_values
from fluvial.stream_apps.plan.views.rules.summaries import drop_stored_input, summarize
from fluvial.stream_apps.plan.views.rules.unused_columns import prune_unused
from fluvial.stream_apps.plan.views.rules.window_limits import filter_in_window, order_top_rows, put_off_merges
from fluvial.stream_apps.plan.views.special_cases import SpecialCase
from fluvial.stream_apps.plan.views.translation import Translation, translate_again
from fluvial.stream_apps.plan.views.traversal import as_tree, list_nodes, rewrite_nodes
from fluvial.stream_apps.plan.views.view_scans import rename_outputs

CASES_OF_VERSION_4 = frozenset(
    (
        SpecialCase.DECIMAL_MEAN,
        SpecialCase.INTEGER_MEAN,
        SpecialCase.LOSSY_TYPE,
        SpecialCase.REMOVED_DOUBLES,
        SpecialCase.REPEATED_UNNEST,
        SpecialCase.TABLE_OR_COLUMN,
        SpecialCase.TIED_TIMES,
        SpecialCase.UNTYPED_NULL,
        SpecialCase.UNUSED_COLUMN,
    )
)


def plan_version_2(builder: Builder, view: PlannedView, translation: Translation) -> Node:
    """Return the last node of version 2 for the translation of a view."""
    outputs = set(translation.columns)
    root = prune_unused(builder, share_subplans(builder, as_tree(translation.root)), outputs)
    root = _apply(builder, root, split_grouping_sets, keep_partial_results, aggregate_before_join, split_nullable_in)
    root = _apply(builder, root, match_distinct_keys, order_top_rows, carry_running_values, filter_in_window)
    return _count_distinct_values(builder, apply_outline_rules(builder, root, outputs, view.tables))


def plan_version_3(root: Node) -> Node:
    """Rewrite a plan of version 2. Version 4 has the same rules."""
    return rewrite_nodes(root, put_off_merges)


def replan_view(planner: QueryPlanner, view: ReleasedPlan, scanned: Mapping[str, PlannedView]) -> ReleasedPlan | None:
    """Translate a view again, and apply the rules up to version 4. Return None if its columns would have other types.

    ``scanned`` has the views whose changes it takes instead of including their queries, by name.
    """
    builder = planner.builder
    if (translation := translate_again(planner, view, scanned)) is None:
        return None
    root = translation.root
    outputs = set(translation.columns)
    if builder.is_compacting:
        root = _apply(builder, drop_unused_items(root, outputs), limit_filtering_join, keep_first_events)
    elif builder.is_reordering:
        root = narrow_tops(builder, _apply(builder, drop_unused_items(root, outputs), simplify_existence_test), outputs)
    root = plan_version_3(plan_version_2(builder, view, replace(translation, root=root)))
    if not scanned and SHUFFLE in view.topics and root.traits.place != SHUFFLE:
        root = exchange(root, (ID,))
    sources = dict(zip(view.result_columns, translation.columns, strict=True))
    return replace(view, nodes=list_nodes(rename_outputs(root, sources)))


def add_versions_5_and_6(view: ReleasedPlan, newest_root: Node, upstream: Sequence[ReleasedPlan]) -> ReleasedPlan:
    """Return a view of version 3 or 4 with the next two plans. The views that it may scan have these already.

    Version 6 begins with ``newest_root``, which differs from the view's last node if it has a ``former_text``.
    """
    upstream_by_name = {other.name: other for other in upstream}
    builder = continue_builder(view)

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


def add_version_7(view: ReleasedPlan) -> ReleasedPlan:
    """Return a view of version 6 with the plan of version 7, which derives ids from keys, if that makes a difference."""

    def upgrade_node(node: Node) -> Node:
        if not isinstance(node, ViewScan):
            return node
        scanned = upgrade_view(node.view)
        return replace(node, view=scanned, view_digest=scanned.plan_digest)

    def upgrade_nodes(nodes: tuple[Node, ...]) -> tuple[Node, ...]:
        has_scans = any(isinstance(node, ViewScan) for node in nodes)
        return list_nodes(rewrite_nodes(nodes[-1], upgrade_node)) if has_scans else nodes

    @cache
    def upgrade_view(older: ReleasedPlan) -> ReleasedPlan:
        newer = older.with_plans(7, upgrade_nodes(older.nodes), upgrade_nodes(older.compact_nodes))
        return newer if any(part.id_key is not None for part in (*newer.parts, *newer.compact.parts)) else older

    return upgrade_view(view)


def finish_regular_plan(builder: Builder, view: PlannedView) -> tuple[Node, ...]:
    """Apply the rules from version 5 on to the result of `replan_view`."""
    return list_nodes(add_keys_to_ids(view, _apply_later_rules(builder, view.nodes[-1])))


def finish_compact_plan(builder: Builder, view: PlannedView) -> tuple[Node, ...]:
    """Apply the rules from version 5 on to a compact result of `replan_view`."""
    root = _apply_later_rules(builder, view.nodes[-1])
    return list_nodes(add_keys_to_ids(view, rewrite_nodes(root, partial(store_scope, builder.types))))


def continue_builder(view: PlannedView) -> Builder:
    """Return a builder that knows the columns of a view, and handles the special cases of version 4."""
    builder = Builder()
    builder.types = dict(view.types)
    builder.labels = dict(view.labels)
    builder.handled_cases = CASES_OF_VERSION_4
    builder.variant = view.variant
    return builder


def _apply_later_rules(builder: Builder, root: Node) -> Node:
    root = _plan_version_6(builder, _apply(builder, root, partial(_prepare_for_backlogs, 5)))
    if builder.is_reordering:
        root = _apply(builder, root, filter_dynamically, filter_by_totals, identify_by_values, pack_joined_rows)
        root = _apply(builder, root, allow_local_exchange)
    return _apply(builder, root, partial(_prepare_for_backlogs, 6))


def _prepare_for_backlogs(version: int, builder: Builder, node: Node) -> Node:
    if not isinstance(node, Recompute):
        return node
    return order_scopes(builder.types, replace(node, batches_backlogs=True, sorts_backlogs=version >= 6))


def _count_distinct_values(builder: Builder, root: Node) -> Node:
    return _apply(builder, root, partial(split_distinct_counts, can_merge=is_mergeable), summarize, drop_stored_input)


def _plan_version_6(builder: Builder, root: Node) -> Node:
    if any(has_distinct_sets(builder, node) for node in list_nodes(root)):
        root = _count_distinct_values(builder, _apply(builder, root, split_distinct_sets))
    root = _apply(builder, root, move_conditions_into_key, join_changes, shorten_distinct_counts)
    root = _apply(builder, aggregate_before_joins(builder, root), accumulate_wide_sums, compile_merge)
    return _apply(builder, root, bound_top, limit_filtered_ranks, limit_sorted_ranks, guard_expressions)


def _apply(builder: Builder, root: Node, *rules: Callable[[Builder, Node], Node]) -> Node:
    for rule in rules:
        root = rewrite_nodes(root, partial(rule, builder))
    return root
