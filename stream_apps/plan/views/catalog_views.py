"""Adds the materialized views to a catalog. Each gets the plan that a new view would run, and a way to find its other plans.

The pass `plan_views` calls `CatalogViews.add_view` for each view. ``graph`` is the unfinished catalog. A plan "suits" a retention
if it needs no expired events. The other plans of a view are the slower alternatives and the plans of earlier releases. They are
only made on demand, such as when a checkpoint names one of them.
"""

from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial

from fluvial.errors import PipelineError
from fluvial.stream_apps.declare.sql.definitions import View
from fluvial.stream_apps.declare.sql.renames import resolve_renames
from fluvial.stream_apps.plan.drafts import GraphDraft
from fluvial.stream_apps.plan.upgrade.released_planner import ReleasedPlanner
from fluvial.stream_apps.plan.upgrade.released_plans import list_shuffle_schemas
from fluvial.stream_apps.plan.views.complexity import refusing_oversized
from fluvial.stream_apps.plan.views.expiry.suitability import suits_retention
from fluvial.stream_apps.plan.views.order_advice import describe_unstored_order
from fluvial.stream_apps.plan.views.outline import PlanRequest
from fluvial.stream_apps.plan.views.partition_sizes import describe_partition_risks
from fluvial.stream_apps.plan.views.planned import Approach, OtherPlans, PlannedView
from fluvial.stream_apps.plan.views.reading_hints import describe_lost_order
from fluvial.stream_apps.plan.views.rereads import describe_slow_steps
from fluvial.stream_apps.plan.views.resolving import ViewResolver
from fluvial.stream_apps.plan.views.view_plans import ViewPlans


class CatalogViews:
    """Plans the materialized ``views`` of one catalog, in any order. ``resolver`` finds what each of them reads."""

    def __init__(self, graph: GraphDraft, views: Sequence[View], resolver: ViewResolver) -> None:
        self._graph = graph
        self._views = {view.name: view for view in views}
        self._resolver = resolver
        self._plans: dict[str, ViewPlans] = {}
        self._released_planners: dict[str, ReleasedPlanner] = {}

    def add_view(self, view: View) -> None:
        """Add a view to the graph, with notices about its costs and its table.

        Raises:
            PipelineError: it is invalid, or needs events that its tables let expire.
        """
        graph = self._graph
        self._prepare(view)
        planned = self._plans[view.name].plan()
        resolve_renames(view.renames, [column.name for column in planned.columns])  # reports their mistakes
        if planned.has_expiring_input:
            planned = self._choose_for_retention(view.name)
        for describe in (describe_slow_steps, describe_partition_risks, describe_lost_order, describe_unstored_order):
            graph.add_notices([view.name], (f"{view.location}: view {view.name} {risk}" for risk in describe(planned)))
        graph.views[view.name] = replace(
            planned,
            event_times={name: graph.event_topics[table.topic].event_time for name, table in planned.tables.items()},
            other_plans=self._offer_other_plans(planned),
        )
        graph.schemas |= list_shuffle_schemas(planned)

    def _prepare(self, view: View) -> None:
        """Resolve a view and those that it reads, so that their plans can be made later."""
        if view.name in self._plans:
            return
        with refusing_oversized(view):
            resolved = self._resolver.resolve(view)
        names = [other.name for other in resolved.upstream if other.name in self._views]
        for name in names:
            self._prepare(self._views[name])
        result_topic = self._graph.kafka.topic(f"fluvial.{view.name}")
        request = PlanRequest(resolved.view, resolved.tables, resolved.upstream, result_topic)
        self._plans[view.name] = ViewPlans(request, [self._plans[name] for name in names])
        self._released_planners[view.name] = ReleasedPlanner(request, [self._released_planners[name] for name in names])

    def _choose_for_retention(self, name: str) -> PlannedView:
        """Return the quickest plan of a view that needs no expired events, or raise a `PipelineError`."""
        # This loads Numba and Kafka's clients.
        from fluvial.stream_apps.plan.views.expiry.choices import choose_plan, describe_unused_option

        chosen = choose_plan(self._plans[name], partial(self._list_readers, name))
        self._graph.add_notices([name], describe_unused_option(chosen))
        return chosen

    def _offer_other_plans(self, view: PlannedView) -> OtherPlans:
        """Return the functions that make the other plans of a view when they are called."""
        declared_plans = self._plans[view.name]
        plans = declared_plans.with_option(view.declared.on_expiry)
        released = self._released_planners[view.name]
        return OtherPlans(
            list_compact=lambda variant: _keep_suitable(
                plans.plan(Approach(reorders, is_compact=True, variant=variant)) for reorders in (True, False)
            ),
            list_candidates=lambda: _keep_suitable(plans.list_candidates()),
            list_variants=lambda: _keep_suitable(declared_plans.list_variants()),
            list_released=partial(released.list_deployable_plans, partial(self._list_readers, view.name)),
            list_released_variants=released.list_variants,
        )

    def _list_readers(self, name: str) -> list[str]:
        """Return the names of the materialized views that read a view, directly or not."""
        readers = []
        for view in self._views.values():
            with suppress(PipelineError):  # an invalid view gets its own error
                readers += [view.name for other in self._resolver.resolve(view).upstream if other.name == name]
        return readers


def _keep_suitable(plans: Iterable[PlannedView]) -> list[PlannedView]:
    return [plan for plan in dict.fromkeys(plans) if suits_retention(plan)]
