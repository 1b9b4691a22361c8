"""Chooses the plan of a view that begins after events have expired.

Plans differ in their first stateful nodes, and so in the frozen states that they can continue. The quickest plan is taken
unless another one keeps more results, or shares more work with the running views.

Besides the usual plan, the candidates are the compact plan, variants that do more work to keep more results, and the plans of
earlier releases.
"""

from collections.abc import Collection, Sequence
from functools import cache

from fluvial.deployment.changes.views.plan_versions import choose_sharing_version, count_shared_parts
from fluvial.deployment.provision.alterations import TableChange
from fluvial.operations.apply.histories import ViewHistories
from fluvial.operations.apply.views.expired_events import ExpiredEvents
from fluvial.operations.apply.views.expired_input import ExpiredInput
from fluvial.stream_apps.plan.upgrade.released_plans import list_last_plans
from fluvial.stream_apps.plan.views.expiry.suitability import suits_retention
from fluvial.stream_apps.plan.views.planned import PlannedView


def choose_plan(
    view: PlannedView,
    table: TableChange | None,
    expired: Sequence[ExpiredEvents],
    histories: ViewHistories,
    digests: Collection[str],
    now_ms: int,
) -> PlannedView:
    """Return the plan that loses the least, and among these the one that scans the most running plans.

    ``digests`` are the digests of the running plans. ``table`` is the change of the view's table, or None for a new view.
    """

    @cache
    def rank(plan: PlannedView) -> tuple[int, ...]:
        # It can probably continue the running views that it scans.
        shared_names = [part.name for part in plan.parts[:-1] if table is None and any(map(part.matches, digests))]
        outcome = ExpiredInput(plan, expired, now_ms, histories, shared_names)
        if table is None:
            costs = int(outcome.lacks_events), int(outcome.frozen_rows is not None)
        else:
            needs = outcome.list_losses(table).values()
            costs = sum(map(bool, needs)), len(needs)
        return *costs, -count_shared_parts(digests, plan)

    def keeps_history(plan: PlannedView) -> bool:
        return any(events.list_continued_nodes(plan) for events in expired)

    plans = [view, *filter(suits_retention, [choose_sharing_version(view, digests)])]
    best = min(plans, key=rank)
    if rank(best)[:2] == (0, 0) and count_shared_parts(digests, best) >= len(digests):
        return best  # no other plan can be better, and each would have to be made first
    variants = [*view.variant_plans, *filter(suits_retention, view.released_variant_plans)]
    if table is None:
        # A new view has no history of its own, but it may scan more views, or continue the frozen states of older ones.
        plans += [plan for plan in variants if plan.parts[:-1]]
        plans += filter(keeps_history, list_last_plans(view))
    else:
        # A variant does more work, so it must lose less than the compact plan.
        plans += [*filter(keeps_history, [view.compact]), *variants]
        plans += filter(keeps_history, (*view.candidate_plans, *view.released_plans))
    return min(plans, key=rank)
