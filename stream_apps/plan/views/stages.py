"""The list of all rules that improve the plan of a view, in the order in which they run.

Each rule has a file in `rules` or `compact`, whose docstring shows a plan before and after it. Most rules replace a single
node, and `each_node` applies them to a whole plan. From the stage "share and prune" on, a plan has no unused columns.

`planner` calls `apply_stages` on the translation of a query. A plan is passed around as its last node, ``root``. A "stage" here
is a group of rules, and is unrelated to the stages of a worker. In the names of rules, a "top" is a top N.
"""

from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial

from fluvial.stream_apps.plan.views.builder import Builder, exchange
from fluvial.stream_apps.plan.views.compact.first_matches import limit_filtering_join
from fluvial.stream_apps.plan.views.compact.first_rows import keep_first_events
from fluvial.stream_apps.plan.views.compact.stored_times import store_scope
from fluvial.stream_apps.plan.views.compact.unused_items import drop_unused_items
from fluvial.stream_apps.plan.views.latest_rows import simplify_existence_test
from fluvial.stream_apps.plan.views.mergeable import is_mergeable
from fluvial.stream_apps.plan.views.nodes import ID, SHUFFLE, Node, Recompute, ViewScan
from fluvial.stream_apps.plan.views.planned import Approach, PlannedView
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
from fluvial.stream_apps.plan.views.rules.panes import aggregate_panes
from fluvial.stream_apps.plan.views.rules.partial_results import keep_partial_results, split_grouping_sets
from fluvial.stream_apps.plan.views.rules.rank_filters import limit_filtered_ranks, limit_sorted_ranks
from fluvial.stream_apps.plan.views.rules.running_values import carry_running_values
from fluvial.stream_apps.plan.views.rules.shared_subplans import share_subplans
from fluvial.stream_apps.plan.views.rules.stable_ids import identify_by_values
from fluvial.stream_apps.plan.views.rules.summaries import drop_stored_input, summarize
from fluvial.stream_apps.plan.views.rules.unused_columns import prune_unused
from fluvial.stream_apps.plan.views.rules.window_limits import filter_in_window, order_top_rows, put_off_merges
from fluvial.stream_apps.plan.views.traversal import as_tree, list_nodes, rewrite_nodes
from fluvial.stream_apps.plan.views.view_scans import rename_outputs


@dataclass(frozen=True)
class Context:
    """What a rule may need to know besides the nodes.

    Attributes:
        builder: creates columns, and has their types.
        outline: the view with the nodes of its outline.
        outputs: the result columns of the translation that is being improved.
        approach: the choices with which this plan is made.
    """

    builder: Builder
    outline: PlannedView
    outputs: tuple[str, ...]
    approach: Approach


# A rule gets the last node of a plan, and returns the last node of a plan with the same rows.
type Rule = Callable[[Context, Node], Node]


@dataclass(frozen=True)
class Stage:
    """Rules with a common purpose. They run one after the other, for each plan that meets the condition ``applies``."""

    purpose: str
    rules: tuple[Rule, ...]
    applies: Callable[[Context, Node], bool] = lambda _context, _root: True


def each_node(rule: Callable[[Builder, Node], Node]) -> Rule:
    """Return a rule that offers each node of a plan, after its inputs, to a function that may replace it."""
    return lambda context, root: rewrite_nodes(root, partial(rule, context.builder))


def _drop_unused_items(context: Context, root: Node) -> Node:
    return drop_unused_items(root, set(context.outputs))


def _keep_shuffle_topic(context: Context, root: Node) -> Node:
    """Add an exchange if only the outline has one, because all plans of a view must use the same topics."""
    needs_exchange = SHUFFLE in context.outline.topics and root.traits.place != SHUFFLE
    has_scans = any(isinstance(node, ViewScan) for node in list_nodes(root))
    return exchange(root, (ID,)) if needs_exchange and not has_scans else root


def _rename_like_outline(context: Context, root: Node) -> Node:
    """Give the result columns the generated names that they have in the outline, which all plans of a view share."""
    sources = dict(zip(context.outline.result_columns, context.outputs, strict=True))
    return root if context.outputs == context.outline.result_columns else rename_outputs(root, sources)


def _prepare_for_backlogs(builder: Builder, node: Node) -> Node:
    """Let a stateful node batch and sort a large input, and store its rows by an integer key if it has one."""
    if not isinstance(node, Recompute):
        return node
    return order_scopes(builder.types, replace(node, batches_backlogs=True, sorts_backlogs=True))


_COUNT_DISTINCT_VALUES = (
    each_node(partial(split_distinct_counts, can_merge=is_mergeable)),
    each_node(summarize),
    each_node(drop_stored_input),
)

STAGES = (
    Stage(
        "keep only the events that can matter",
        (_drop_unused_items, each_node(limit_filtering_join), each_node(keep_first_events)),
        applies=lambda context, _root: context.builder.is_compacting,
    ),
    Stage(
        "narrow subqueries and tops",
        (
            _drop_unused_items,
            each_node(simplify_existence_test),
            lambda context, root: narrow_tops(context.builder, root, set(context.outputs)),
        ),
        applies=lambda context, _root: context.builder.is_reordering and not context.builder.is_compacting,
    ),
    Stage(
        "share and prune",
        (
            lambda context, root: share_subplans(context.builder, as_tree(root)),
            lambda context, root: prune_unused(context.builder, root, set(context.outputs)),
        ),
    ),
    Stage(
        "split aggregates",
        (each_node(split_grouping_sets), each_node(keep_partial_results), each_node(aggregate_before_join)),
    ),
    Stage("test membership by keys", (each_node(split_nullable_in), each_node(match_distinct_keys))),
    Stage(
        "let windows read less",
        (each_node(order_top_rows), each_node(carry_running_values), each_node(filter_in_window)),
    ),
    Stage(
        "store summaries instead of events",
        (
            lambda context, root: prune_columns(root, set(context.outputs)),
            lambda context, root: fold_totals(root, context.outline.tables, context.builder.types),
            each_node(aggregate_panes),
            each_node(split_distinct_counts),
            each_node(summarize),
            *_COUNT_DISTINCT_VALUES,
            lambda _context, root: rewrite_nodes(root, put_off_merges),
        ),
    ),
    Stage("match the topics and outputs of the outline", (_keep_shuffle_topic, _rename_like_outline)),
    Stage(
        "count distinct values in grouping sets",
        (each_node(split_distinct_sets), *_COUNT_DISTINCT_VALUES),
        applies=lambda context, root: any(has_distinct_sets(context.builder, node) for node in list_nodes(root)),
    ),
    Stage("join changes by their keys", (each_node(move_conditions_into_key), each_node(join_changes))),
    Stage(
        "total early, and in compiled loops",
        (
            each_node(shorten_distinct_counts),
            lambda context, root: aggregate_before_joins(context.builder, root),
            each_node(accumulate_wide_sums),
            each_node(compile_merge),
        ),
    ),
    Stage("bound tops", (each_node(bound_top), each_node(limit_filtered_ranks), each_node(limit_sorted_ranks))),
    Stage("guard expressions that can fail", (each_node(guard_expressions),)),
    Stage(
        "pass on fewer and narrower rows",
        (
            each_node(filter_dynamically),
            each_node(filter_by_totals),
            each_node(identify_by_values),
            each_node(pack_joined_rows),
            each_node(allow_local_exchange),
        ),
        applies=lambda context, _root: context.builder.is_reordering,
    ),
    Stage("prepare the stores for backlogs", (each_node(_prepare_for_backlogs),)),
    Stage(
        "let the output of windows expire",
        (each_node(lambda builder, node: store_scope(builder.types, node)),),
        applies=lambda context, _root: context.approach.is_compact,
    ),
    Stage("keep the ids of tasks apart", (lambda context, root: add_keys_to_ids(context.outline, root),)),
)


def apply_stages(context: Context, root: Node) -> Node:
    """Return the last node of the plan that all `STAGES` make of a translation."""
    for stage in STAGES:
        if stage.applies(context, root):
            for rule in stage.rules:
                root = rule(context, root)
    return root
