"""Gives each view one state for `fluvial status`, such as "paused", "behind" or "ok".

The state follows from what the checkpoints say about the view, and from its "freshness": the time through which Cassandra has all
its rows, what it is waiting for, and for how long the observer has seen it wait. A view that seems late is first "waiting", and
only "behind" once that has lasted for `SETTLE_SECONDS`.
"""

from typing import get_args

from fluvial.deployment.monitoring.observations import DeploymentStatus, ViewHealth, ViewState
from fluvial.stream_apps.views.freshness.tracking import MISSING_APPLY, MISSING_WORKER, UNFINISHED_APPLY, ViewFreshness

LATE_SECONDS = 60.0
# After a quiet hour, a new event makes a view seem an hour behind, until workers and then sinks have committed.
SETTLE_SECONDS = 8.0


def judge_views(status: DeploymentStatus) -> tuple[ViewHealth, ...]:
    """Return the states of all views: the worst first, and among equals the most expensive."""
    cost_ranks = {cost.view: rank for rank, cost in enumerate(status.view_costs)}
    views = [
        ViewHealth(one.view, _choose_state(status, one), _measure_delay(status, one), one.cause)
        for one in status.freshness
    ]
    states = get_args(ViewState)
    return tuple(sorted(views, key=lambda one: (states.index(one.state), cost_ranks.get(one.view, len(cost_ranks)))))


def is_undecided(status: DeploymentStatus) -> bool:
    """Return whether some view is "waiting" while all services run, so that their next commits will tell if it is behind."""
    are_services_running = all(group.members for group in status.groups)
    return are_services_running and any(view.state == "waiting" for view in judge_views(status))


def _measure_delay(status: DeploymentStatus, freshness: ViewFreshness) -> float | None:
    if freshness.complete_through is None:
        return None
    return max(status.at - freshness.complete_through, 0) / 1000 if freshness.waiting_for else 0.0


def _choose_state(status: DeploymentStatus, freshness: ViewFreshness) -> ViewState:
    name = freshness.view
    delay = _measure_delay(status, freshness)
    has_settled = freshness.waited_seconds >= SETTLE_SECONDS
    has_stopped_worker = any(group.role == "worker" and not group.members for group in status.groups)
    has_stopped_service = any(not group.members for group in status.groups)
    has_paused_input = any(name in one.readers for one in status.paused_inputs)
    # The known delay is an upper bound, which can exceed the true one by a part of the lag.
    is_late = (freshness.waited_seconds if delay is None else delay) > LATE_SECONDS + 1.5 * freshness.lag_seconds
    is_unknown = delay is None and not freshness.lag_seconds
    conditions: dict[ViewState, bool] = {
        "paused": any(one.view == name for one in status.paused_views) or has_paused_input,
        "incomplete": any(one.view == name for one in status.incomplete_views),
        "not deployed": freshness.cause == MISSING_APPLY,
        "building": freshness.cause == UNFINISHED_APPLY,
        "not running": has_stopped_worker or (freshness.cause == MISSING_WORKER and has_settled),
        "slow": any(cost.view == name and cost.slowed_by for cost in status.view_costs),
        "behind": is_late and has_settled,
        "waiting": is_late or is_unknown or (has_stopped_service and freshness.cause is not None),
    }
    return next((state for state, applies in conditions.items() if applies), "ok")
