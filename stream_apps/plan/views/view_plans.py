"""Makes the plans of one view when they are first needed.

Most views only ever get the plan of the usual `Approach`. Another one is planned if that needs events which a retention lets
expire, if ``fluvial apply`` looks for the plan that loses the least history, or if a view was deployed with it.

An `Approach` has three choices: whether joins are reordered, whether the plan is compact, and its "variant" (a slower plan that
keeps more results of expired events). The usual approach reorders, and is neither compact nor a variant.
"""

from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import get_args

from fluvial.stream_apps.declare.sql.definitions import OnExpiry
from fluvial.stream_apps.plan.views.clock_checks import ClockError
from fluvial.stream_apps.plan.views.compact.need import have_same_stores, stores_avoidable_events
from fluvial.stream_apps.plan.views.complexity import refusing_oversized
from fluvial.stream_apps.plan.views.obstacles import NotDivisibleError
from fluvial.stream_apps.plan.views.outline import PlanRequest
from fluvial.stream_apps.plan.views.planned import USUAL_APPROACH, Approach, PlannedView, Variant
from fluvial.stream_apps.plan.views.planner import load_or_plan_view
from fluvial.stream_apps.plan.views.syntax import PlanTooLargeError


class ViewPlans:
    """Makes and caches the plans of one view.

    ``materialized`` has the plans of the views that it reads. A plan scans those of them that were made with the same approach.
    """

    def __init__(self, request: PlanRequest, materialized: "Sequence[ViewPlans]") -> None:
        self._request = request
        self._materialized = materialized
        self._plans: dict[Approach, PlannedView] = {}
        self._with_options = {request.view.on_expiry: self}

    def with_option(self, on_expiry: OnExpiry | None) -> "ViewPlans":
        """Return the plans that the view would have with another value of ``on_expiry``."""
        if on_expiry not in self._with_options:
            self._with_options[on_expiry] = ViewPlans(self._request.with_option(on_expiry), self._materialized)
        return self._with_options[on_expiry]

    def plan(self, approach: Approach = USUAL_APPROACH) -> PlannedView:
        """Return the plan of an approach. If that fails or makes no difference, return the plan of a more usual one.

        Raises:
            PipelineError: the view has no plan at all.
        """
        if approach not in self._plans:
            with refusing_oversized(self._request.view):
                is_usual = approach == USUAL_APPROACH
                self._plans[approach] = self._load_or_plan(approach) if is_usual else self._plan_unusual(approach)
        return self._plans[approach]

    def list_candidates(self, variant: Variant | None = None) -> Iterator[PlannedView]:
        """Yield its plans from the quickest to the one that keeps the fewest events. Some may be the same."""
        for is_compact in (False, True):
            for reorders in (True, False):
                yield self.plan(Approach(reorders, is_compact, variant))

    def list_variants(self) -> list[PlannedView]:
        """Return its plans in which a `Variant` makes a difference."""
        plans = (plan for variant in get_args(Variant) for plan in self.list_candidates(variant))
        return [plan for plan in dict.fromkeys(plans) if plan.variant]

    def _load_or_plan(self, approach: Approach) -> PlannedView:
        return load_or_plan_view(self._request, [other.plan(approach) for other in self._materialized], approach)

    def _plan_unusual(self, approach: Approach) -> PlannedView:
        if not approach.reorders and not self.plan().outline.has_joins:
            return self.plan(replace(approach, reorders=True))
        if approach.variant == "scanning" and not self._materialized:
            return self.plan(replace(approach, variant=None))
        if approach.is_compact:
            return self._plan_compact(approach)
        if approach.variant is None:
            return self._try_plan(approach) or self.plan()
        varied = self._try_plan(approach)
        return varied if varied and varied.variant else self.plan(replace(approach, variant=None))

    def _plan_compact(self, approach: Approach) -> PlannedView:
        """Return the compact plan if it stores other rows than the regular plan, and else the regular plan."""
        regular_approach = replace(approach, is_compact=False)
        regular = self.plan(regular_approach)
        scans_compact_plan = any(
            other.plan(regular_approach) in regular.scanned_views and other.plan(approach) not in regular.scanned_views
            for other in self._materialized
        )
        if not scans_compact_plan and (regular.declared.on_expiry or not stores_avoidable_events(regular)):
            return regular
        compact = self._try_plan(approach)
        return compact if compact and (scans_compact_plan or not have_same_stores(regular, compact)) else regular

    def _try_plan(self, approach: Approach) -> PlannedView | None:
        try:
            planned = self._load_or_plan(approach)
        except ClockError, NotDivisibleError, PlanTooLargeError:
            return None
        return planned if planned.topics == self.plan().topics else None
