"""Chooses the plan of a view that begins after events have expired."""

from collections.abc import Collection, Sequence
from functools import cache

from fluvial.deployment.changes.views.plan_versions import choose_sharing_version, count_shared_parts
from fluvial.deployment.provision.alterations import TableChange
from fluvial.operations.apply.views.expired_events import ExpiredEvents
from fluvial.operations.apply.views.expired_input import ExpiredInput
from fluvial.operations.apply.views.view_history import ViewHistories
from fluvial.stream_apps.plan.views.compact.choice import suits_retention
from fluvial.stream_apps.plan.views.planned import PlannedView


def choose_plan(
    view: PlannedView,
    table: TableChange | None,
    expired: Sequence[ExpiredEvents],
    histories: ViewHistories,
    digests: Collection[str],
    now_ms: int,
) -> PlannedView:
    """Return the plan that loses the least. Among these, it shares the most of the plans with some digests, and is the newest.

    ``table`` is the change of the view's table, or None for a new view.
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

    plans = [view, *filter(suits_retention, [choose_sharing_version(view, digests)])]
    plans += [plan for plan in view.variant_plans if suits_retention(plan) and (table is not None or plan.parts[:-1])]
    earlier = list(reversed(view.deployable_plans[:-1]))
    if table is None:  # other views may have the frozen states of the version before
        earlier = [view.in_version(7)] if view.version >= 8 else []
    plans += [plan for plan in earlier if any(events.list_continued_nodes(plan) for events in expired)]
    # A variant does more work, so it must lose less than the compact plan too.
    return min(plans, key=lambda plan: (rank(plan), plan is not view and plan is not view.compact))
