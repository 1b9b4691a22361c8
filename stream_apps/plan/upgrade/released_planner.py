"""Reproduces the plans that the releases up to 0.6 gave a view; `released_plans` lists their versions.

Nothing here runs until a stored digest is not that of a present plan, or a rebuild looks for a way to keep more history. Each
version builds on the one before, so they are planned together. Every step here decides digests, and must stay as it is.

A `ReleasedPlan` has the nodes of one version of the planner, from 1 to 8, and those of all earlier ones. From version 6 on, it
can also have a compact plan. A "variant" is a slower plan that keeps more results of expired events. A plan "suits" a retention
if it needs no expired events.
"""

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import cast, get_args

from fluvial.errors import PipelineError
from fluvial.stream_apps.declare.sql.definitions import OnExpiry, SqlTable
from fluvial.stream_apps.declare.sql.plan_cache import load_or_compute
from fluvial.stream_apps.plan.upgrade.released_plans import LAST_RELEASED_VERSION, ReleasedPlan, as_first_plan
from fluvial.stream_apps.plan.upgrade.released_rules import (
    CASES_OF_VERSION_4,
    add_version_7,
    add_versions_5_and_6,
    continue_builder,
    finish_compact_plan,
    finish_regular_plan,
    plan_version_2,
    plan_version_3,
    replan_view,
)
from fluvial.stream_apps.plan.views.builder import Builder
from fluvial.stream_apps.plan.views.clock_checks import ClockError
from fluvial.stream_apps.plan.views.compact.need import have_same_stores, stores_avoidable_events
from fluvial.stream_apps.plan.views.complexity import refusing_oversized
from fluvial.stream_apps.plan.views.expiry.suitability import suits_retention
from fluvial.stream_apps.plan.views.nodes import Node, Recompute, freezes_matches
from fluvial.stream_apps.plan.views.obstacles import NotDivisibleError
from fluvial.stream_apps.plan.views.outline import Outline, PlanRequest, build_outline, draw_outline, try_outline
from fluvial.stream_apps.plan.views.planned import PlannedView, Variant
from fluvial.stream_apps.plan.views.queries import QueryPlanner
from fluvial.stream_apps.plan.views.rules.local_exchanges import is_further_exchange
from fluvial.stream_apps.plan.views.rules.stable_ids import list_identifying_columns
from fluvial.stream_apps.plan.views.syntax import PlanTooLargeError
from fluvial.stream_apps.plan.views.translation import list_scannable, start_planner
from fluvial.stream_apps.plan.views.traversal import list_nodes
from fluvial.stream_apps.plan.views.view_scans import can_be_scanned, digest_steps, is_worth_scanning, keeps_types


class ReleasedPlanner:
    """Plans one view as earlier releases did. ``materialized`` has the planners of the views that it may scan."""

    def __init__(self, request: PlanRequest, materialized: "Sequence[ReleasedPlanner]") -> None:
        self._request = request
        self._materialized = materialized
        self._plans_up_to_6: dict[tuple[OnExpiry | None, Variant | None], ReleasedPlan] = {}
        self._plans_up_to_8: dict[ReleasedPlan, ReleasedPlan] = {}

    def list_deployable_plans(self, list_readers: Callable[[], Sequence[str]] = tuple) -> list[ReleasedPlan]:
        """Return the plans that workers may continue, the newest first. ``list_readers`` names the views that read this one."""
        with suppress(PipelineError), refusing_oversized(self._request.view):  # then no release has accepted it
            view = self._plan_up_to_6(self._request.view.on_expiry)
            chosen = self._choose_for_retention(view, list_readers) if view.has_expiring_input else self._upgrade(view)
            return chosen.list_continued_versions() if chosen else []
        return []

    def list_variants(self) -> list[ReleasedPlan]:
        """Return the plans in which a variant has made a difference, the newest first."""
        with suppress(PipelineError), refusing_oversized(self._request.view):
            plans = [varied for variant in get_args(Variant) if (varied := self._plan_variant(variant)).variant]
            upgraded = (varied for varied in map(self._upgrade, plans) if varied.version >= 8)
            # Such a plan can equal the regular one, which a view must not continue if it needs expired events.
            newest = [one for varied in upgraded for one in (varied, varied.compact) if suits_retention(one)]
            older = [one for varied in plans for one in dict.fromkeys((varied, varied.compact))]
            return list(dict.fromkeys([*newest, *map(add_version_7, older), *older]))
        return []

    def _plan_up_to_6(self, on_expiry: OnExpiry | None, variant: Variant | None = None) -> ReleasedPlan:
        """Return the view with its plans up to version 6, from the cache if possible."""
        if (on_expiry, variant) not in self._plans_up_to_6:
            request = self._request.with_option(on_expiry)
            materialized = [other._plan_variant(variant) for other in self._materialized]
            plan = partial(_plan_up_to_6, request, materialized, variant)
            inputs = (request, [other.name for other in materialized], variant)
            other_plans = [version for other in materialized for version in (*other.versions, other.compact)]
            shared = [request.view, *request.tables, *request.earlier, *other_plans]
            planned = plan() if request.view.functions else load_or_compute(lambda: replace(plan()), inputs, shared)
            self._plans_up_to_6[on_expiry, variant] = planned
        return self._plans_up_to_6[on_expiry, variant]

    def _plan_variant(self, variant: Variant | None) -> ReleasedPlan:
        """Return the plan of version 6 with a variant, or the usual plan if the variant fails or makes no difference."""
        usual = self._plan_up_to_6(self._request.view.on_expiry)
        with suppress(NotDivisibleError, PlanTooLargeError):
            varied = self._plan_up_to_6(self._request.view.on_expiry, variant)
            if varied.variant and varied.topics == usual.topics:
                return varied
        return usual

    def _upgrade(self, view: ReleasedPlan) -> ReleasedPlan:
        """Return a plan of version 6, continued to the versions 7 and 8 where these differ."""
        if view not in self._plans_up_to_8:
            planners = {other._request.view.name: other for other in self._materialized}
            scanned = {other.name: planners[other.name]._upgrade(other) for other in _list_scanned(view)}
            self._plans_up_to_8[view] = _add_version_8(add_version_7(view), self._request.tables, scanned)
        return self._plans_up_to_8[view]

    def _choose_for_retention(
        self, view: ReleasedPlan, list_readers: Callable[[], Sequence[str]]
    ) -> ReleasedPlan | None:
        """Return the plan that the releases chose under a retention; None if they refused the view."""
        # This loads Numba and Kafka's clients.
        from fluvial.stream_apps.plan.views.expiry.choices import do_rows_expire_first

        chosen = _find_suitable_plan(view)
        if chosen is None and view.declared.on_expiry is None:
            freezing = _find_suitable_plan(self._plan_up_to_6("freeze"))
            chosen = freezing if freezing and do_rows_expire_first(freezing) and not list_readers() else None
        if chosen is None:
            return None
        return _add_suitable_version_8(
            add_version_7(chosen), self._upgrade(self._plan_up_to_6(chosen.declared.on_expiry))
        )


def _list_scanned(view: ReleasedPlan) -> Sequence[ReleasedPlan]:
    return cast(Sequence[ReleasedPlan], view.scanned_views)


def _plan_up_to_6(request: PlanRequest, materialized: Sequence[ReleasedPlan], variant: Variant | None) -> ReleasedPlan:
    builder = Builder()
    builder.on_expiry = request.view.on_expiry
    planner = start_planner(builder, request.tables)
    outline = try_outline(planner, request)
    planned = None
    if outline is not None:
        scannable = list_scannable(outline.view, materialized)
        planned = _plan_with_scans(
            planner, _add_versions_2_and_3(outline), [other.in_version(3) for other in scannable]
        )
        builder.met_cases.update(*(other.special_cases for other in scannable))
    if outline is None or planned is None or builder.met_cases:
        builder.handled_cases = CASES_OF_VERSION_4
        planned = planned and _add_version_4(planner, planned, materialized)
        if planned is None:  # without a plan, or with wrong types of columns, no table can be kept
            outline = build_outline(planner, request)
            planned = _add_versions_2_and_3(outline)
        else:
            planned = replace(planned, first_correct_version=4)
    if variant is not None:
        builder.variant = variant
        varied = _add_version_4(planner, planned, materialized)
        if varied and (builder.is_varied or any(other.variant for other in list_scannable(planned, materialized))):
            planned = replace(varied, variant=variant)
    if request.view.on_expiry == "keep":
        planned = replace(planned, layout_without_option=draw_outline(request.with_option(None)).view.layout)
    upstream_names = {other.name for other in planned.upstream}
    newest = replace(
        planned,
        declared=request.view,
        upstream=tuple(other for other in request.earlier if other.name in upstream_names),
        special_cases=frozenset(builder.met_cases),
        combined_totals=frozenset(builder.combined_totals),
    )
    if newest.has_former_text:
        builder.handled_cases = CASES_OF_VERSION_4
        planned = _add_version_4(planner, newest, materialized) or planned
    return _add_compact_plan(planner, add_versions_5_and_6(newest, planned.nodes[-1], materialized))


def _add_versions_2_and_3(outline: Outline) -> ReleasedPlan:
    root = plan_version_2(outline.planner.builder, outline.view, outline.translation)
    first = as_first_plan(outline.view).with_former_text()
    return first.with_plan(2, list_nodes(root)).with_plan(3, list_nodes(plan_version_3(root)))


def _add_version_4(
    planner: QueryPlanner, view: ReleasedPlan, materialized: Sequence[ReleasedPlan]
) -> ReleasedPlan | None:
    """Plan a view again, with its special cases. Return None if its columns would have other types."""
    if (corrected := replan_view(planner, view, {})) is None:
        return None
    scannable = [other.in_version(4) for other in list_scannable(view, materialized) if keeps_types(other)]
    return view.with_plan(4, _plan_with_scans(planner, corrected, scannable).nodes)


def _plan_with_scans(planner: QueryPlanner, view: ReleasedPlan, materialized: Sequence[ReleasedPlan]) -> ReleasedPlan:
    """Return a view whose nodes scan other views, where that is worth it."""
    builder = planner.builder
    is_scanned = can_be_scanned if builder.variant == "scanning" else is_worth_scanning
    scanned = {other.name: other for other in materialized if is_scanned(other)}
    builder.is_varied |= not all(map(is_worth_scanning, scanned.values()))
    scanning = replan_view(planner, view, scanned) if scanned else None
    return scanning if scanning and scanning.topics == view.topics else view


def _add_compact_plan(planner: QueryPlanner, view: ReleasedPlan) -> ReleasedPlan:
    """Plan a view of version 6 again, and keep that plan too if it has other steps."""
    scans_compact_plan = any(other.compact_nodes for other in _list_scanned(view))
    if not scans_compact_plan and (view.declared.on_expiry or not stores_avoidable_events(view)):
        return view
    builder = planner.builder
    builder.types = dict(view.types)
    builder.labels = dict(view.labels)
    builder.handled_cases = CASES_OF_VERSION_4
    builder.is_compacting = view.declared.on_expiry is None
    try:
        replanned = replan_view(planner, view, {other.name: other.compact for other in _list_scanned(view)})
    except NotDivisibleError, PlanTooLargeError:
        return view
    if replanned is None:
        return view
    nodes = finish_compact_plan(builder, replanned)
    is_separated = builder.variant == "separate" and bool(builder.combined_totals)
    both = replace(
        _with_columns_of(builder, view), compact_nodes=nodes, variant="separate" if is_separated else view.variant
    )
    differs = scans_compact_plan or not have_same_stores(view, both.compact)
    return both if differs and both.compact.topics == view.topics else view


def _with_columns_of(source: Builder | ReleasedPlan, view: ReleasedPlan) -> ReleasedPlan:
    return replace(view, types=source.types, labels=source.labels, combined_totals=frozenset(source.combined_totals))


def _add_version_8(view: ReleasedPlan, tables: Sequence[SqlTable], scanned: Mapping[str, ReleasedPlan]) -> ReleasedPlan:
    """Return a view of version 6 or 7 with the next plan, if that is another one. ``scanned`` has the newest plans."""
    if _may_be_reordered(view) or any(other.version >= 8 for other in scanned.values()):
        plan = partial(_plan_version_8, view, tables, scanned)
        scanned_plans = [version for other in scanned.values() for version in (other, other.compact)]
        digests = [version.plan_digest for version in (view, view.compact, *scanned_plans)]
        inputs = (view.declared, tables, view.upstream, view.variant, view.types, digests)
        builder, nodes, compact_nodes = (
            plan() if view.declared.functions else load_or_compute(plan, inputs, scanned_plans)
        )
        if nodes or compact_nodes:
            view = _with_columns_of(builder, view)
            return view.with_plans(LAST_RELEASED_VERSION, nodes or view.nodes, compact_nodes or view.compact_nodes)
    # With the same nodes, only an `id_key` makes a difference.
    newer = view.with_plans(LAST_RELEASED_VERSION, view.nodes, view.compact_nodes)
    return newer if (newer.id_key, newer.compact.id_key) != (view.id_key, view.compact.id_key) else view


def _may_be_reordered(view: PlannedView) -> bool:
    """Return whether the rules of version 8 may change the nodes of a view."""
    if view.declared.on_expiry or any(map(freezes_matches, view.nodes)):
        return False
    stateful = (node for node in view.nodes if isinstance(node, Recompute))
    return view.has_joins or any(map(is_further_exchange, view.nodes)) or any(map(list_identifying_columns, stateful))


def _plan_version_8(
    view: ReleasedPlan, tables: Sequence[SqlTable], scanned: Mapping[str, ReleasedPlan]
) -> tuple[Builder, tuple[Node, ...], tuple[Node, ...]]:
    """Return the builder with all columns, and the regular and the compact nodes. A plan that has not changed has none."""
    builder = continue_builder(view)
    builder.combined_totals = set(view.combined_totals)
    builder.met_cases = set(view.special_cases)  # some are only met after the decision that must know them
    builder.on_expiry = view.declared.on_expiry
    builder.is_reordering = _may_be_reordered(view)
    nodes = _plan_new_nodes(start_planner(builder, tables), view, scanned, finish_regular_plan)
    if not view.compact_nodes:
        return builder, nodes, ()
    builder.is_compacting = view.declared.on_expiry is None
    compact_scanned = {name: other.compact for name, other in scanned.items()}
    return (
        builder,
        nodes,
        _plan_new_nodes(start_planner(builder, tables), view.compact, compact_scanned, finish_compact_plan),
    )


def _plan_new_nodes(
    planner: QueryPlanner,
    view: ReleasedPlan,
    scanned: Mapping[str, ReleasedPlan],
    finish_plan: Callable[[Builder, PlannedView], tuple[Node, ...]],
) -> tuple[Node, ...]:
    """Return new nodes for a view; none if they are like its present ones, or cannot replace these."""
    try:
        replanned = replan_view(planner, view, scanned)
    except ClockError, NotDivisibleError, PlanTooLargeError:
        return ()
    if replanned is None or replanned.count_whole_queries() > view.count_whole_queries():
        return ()
    replanned = replace(replanned, nodes=finish_plan(planner.builder, replanned), types=planner.builder.types)
    return () if replanned.topics != view.topics or digest_steps(replanned) == digest_steps(view) else replanned.nodes


def _find_suitable_plan(view: ReleasedPlan) -> ReleasedPlan | None:
    """Return a view of version 6 with its cheapest plan that needs no expired events, if it has one."""
    if not suits_retention(view):
        return replace(view.compact, oldest_version=view.version) if suits_retention(view.compact) else None
    if not suits_retention(view.compact):
        view = replace(view, compact_nodes=())
    # If version 5 suits the retention, a deployed view may have that retention with any earlier plan.
    return view if suits_retention(view.in_version(5)) else replace(view, oldest_version=view.version)


def _add_suitable_version_8(chosen: ReleasedPlan, newest: ReleasedPlan) -> ReleasedPlan:
    """Return the ``chosen`` plan of a view with its counterpart in ``newest``, unless that needs expired events."""
    if newest.version < 8:
        return chosen
    is_regular = chosen.in_version(6).nodes == newest.in_version(6).nodes
    counterpart = newest if is_regular else newest.compact
    if counterpart.digest == chosen.digest or not suits_retention(counterpart):
        return chosen
    has_newer_compact_plan = chosen.compact_nodes and suits_retention(newest.compact)
    compact_nodes = newest.compact_nodes if has_newer_compact_plan else chosen.compact_nodes
    return _with_columns_of(newest, chosen).with_plans(8, counterpart.nodes, compact_nodes)
