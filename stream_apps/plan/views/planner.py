"""Makes the plan with which a view runs.

1. `outline` translates the query as it is written, and derives the view's table from that.
2. If the view scans other views, has a `SpecialCase`, or has joins that may get a better order, `translation` runs again with
   these improvements. Otherwise the first translation is used.
3. The rules of `stages` rewrite the nodes.

An `Approach` says whether joins may be reordered, whether the plan is compact, and which "variant" is wanted: a slower plan that
keeps more results of expired events. `view_plans` calls this for each approach that it needs.
"""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import replace

from fluvial.stream_apps.declare.sql.plan_cache import load_or_compute
from fluvial.stream_apps.plan.views.clock_checks import ClockError
from fluvial.stream_apps.plan.views.digests import digest_nodes
from fluvial.stream_apps.plan.views.nodes import freezes_matches
from fluvial.stream_apps.plan.views.obstacles import NotDivisibleError, Obstacle
from fluvial.stream_apps.plan.views.outline import Outline, PlanRequest, draw_outline
from fluvial.stream_apps.plan.views.planned import USUAL_APPROACH, Approach, PlannedView
from fluvial.stream_apps.plan.views.rules.unused_columns import prune_unused
from fluvial.stream_apps.plan.views.stages import Context, apply_stages
from fluvial.stream_apps.plan.views.syntax import PlanTooLargeError
from fluvial.stream_apps.plan.views.translation import Translation, list_scannable, translate_again
from fluvial.stream_apps.plan.views.traversal import list_nodes
from fluvial.stream_apps.plan.views.view_scans import can_be_scanned, is_worth_scanning, keeps_types


def load_or_plan_view(request: PlanRequest, materialized: Sequence[PlannedView], approach: Approach) -> PlannedView:
    """Return the result of `plan_view`, from the cache if possible. ``materialized`` must follow from the other arguments."""
    if request.view.functions:  # planning defines them in DuckDB, and their code is not among the inputs
        return plan_view(request, materialized, approach)
    inputs = (request, [other.name for other in materialized], approach)
    shared = [request.view, *request.tables, *request.earlier, *materialized]
    # The copy has none of the cached properties.
    return load_or_compute(lambda: replace(plan_view(request, materialized, approach)), inputs, shared)


def plan_view(
    request: PlanRequest, materialized: Sequence[PlannedView] = (), approach: Approach = USUAL_APPROACH
) -> PlannedView:
    """Return a view with its plan. ``materialized`` has the plans of the earlier views that it may scan.

    Raises:
        ClockError: the view uses the current time in a way that no plan can follow.
        NotDivisibleError: it cannot be planned with this approach.
        PlanTooLargeError: it exceeds a limit.
    """
    outline = draw_outline(request)
    view = outline.view
    builder = outline.planner.builder
    # Only pruning shows whether an unused aggregate can fail, which the next translation must know.
    prune_unused(builder, outline.translation.root, set(view.result_columns))
    builder.variant = approach.variant
    # With `on_expiry`, that option decides what happens to events, and the order of joins decides which matches are frozen.
    has_option = view.declared.on_expiry is not None
    builder.is_compacting = approach.is_compact and not has_option
    scanned = _choose_scanned(outline, materialized, approach)
    may_reorder = approach.reorders and not has_option and not any(map(freezes_matches, view.nodes))

    # An improvement is given up if it would change the topics of the view, or make it run a whole query.
    if may_reorder:
        builder.is_reordering = True
        planned = _try_plan(outline, scanned, approach)
        if planned is not None and planned.count_whole_queries() <= view.count_whole_queries():
            return planned
        builder.is_reordering = False
    planned = (_try_plan(outline, scanned, approach) if scanned else None) or _make_plan(outline, {}, approach)
    if planned is None:
        raise NotDivisibleError(Obstacle.CONTEXT_TYPES)
    return planned


def _choose_scanned(
    outline: Outline, materialized: Sequence[PlannedView], approach: Approach
) -> dict[str, PlannedView]:
    """Return the views whose changes a view takes, instead of including their queries."""
    is_scanned = can_be_scanned if approach.variant == "scanning" else is_worth_scanning
    scanned = [
        other for other in list_scannable(outline.view, materialized) if keeps_types(other) and is_scanned(other)
    ]
    outline.planner.builder.is_varied |= any(other.variant or not is_worth_scanning(other) for other in scanned)
    return {other.name: other for other in scanned}


def _try_plan(outline: Outline, scanned: Mapping[str, PlannedView], approach: Approach) -> PlannedView | None:
    """Return a plan with the present settings of the builder, if there is one that has the topics of the outline."""
    with suppress(ClockError, NotDivisibleError, PlanTooLargeError):
        planned = _make_plan(outline, scanned, approach)
        if planned is not None and planned.topics == outline.view.topics:
            return planned
    return None


def _make_plan(outline: Outline, scanned: Mapping[str, PlannedView], approach: Approach) -> PlannedView | None:
    """Return a plan with the present settings of the builder; None if its columns would have other types."""
    builder = outline.planner.builder
    if (translation := _translate(outline, scanned, approach)) is None:
        return None
    root = apply_stages(Context(builder, outline.view, translation.columns, approach), translation.root)
    is_varied = builder.is_varied or (approach.variant == "separate" and bool(builder.combined_totals))
    return replace(
        outline.view,
        nodes=list_nodes(root),
        special_cases=frozenset(builder.met_cases),
        combined_totals=frozenset(builder.combined_totals),
        variant=approach.variant if is_varied else None,
    )


def _translate(outline: Outline, scanned: Mapping[str, PlannedView], approach: Approach) -> Translation | None:
    """Return the nodes before any rule: a new translation if that can be better, and else that of the outline."""
    builder = outline.planner.builder
    view = outline.view
    if scanned or builder.met_cases or approach.is_compact or approach.variant or view.has_former_text:
        return translate_again(outline.planner, view, scanned)
    if not (builder.is_reordering and view.has_joins):
        return outline.translation
    reordered = translate_again(outline.planner, view, scanned)
    # The same nodes under other names would get another digest.
    return outline.translation if reordered and _are_alike(outline.translation, reordered, builder.types) else reordered


def _are_alike(first: Translation, second: Translation, types: Mapping[str, str]) -> bool:
    """Return whether two translations differ only in the names of their columns."""
    plans = list_nodes(first.root), list_nodes(second.root)
    has_same_shape = [len(node.columns) for node in plans[0]] == [len(node.columns) for node in plans[1]]
    return has_same_shape and digest_nodes(plans[0], types) == digest_nodes(plans[1], types)
