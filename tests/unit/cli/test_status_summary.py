"""The screen of ``fluvial status``, for a deployment of thirty views."""

import os
from dataclasses import replace

import pytest

from fluvial.cli.status_summary import UNLIMITED, format_summary
from fluvial.deployment.monitoring.observations import (
    DeploymentStatus,
    GroupView,
    ServerView,
    SideTopicsView,
    ViewRoute,
)
from fluvial.deployment.monitoring.paused_inputs import PausedInput
from fluvial.deployment.monitoring.paused_views import PausedView
from fluvial.deployment.monitoring.problems import assess
from fluvial.deployment.monitoring.stored_tables import StoredTableStatus
from fluvial.deployment.monitoring.view_costs import MeasuredCost, ViewCost
from fluvial.deployment.monitoring.view_health import is_undecided
from fluvial.stream_apps.views.freshness.tracking import MISSING_APPLY, MISSING_WORKER, UNFINISHED_APPLY, ViewFreshness

NOW = 1_780_000_000_000
NAMES = [f"view_{number:02}" for number in range(30)]
SHUFFLE = "fluvial.all-views.1.shuffle"
SCREEN = os.terminal_size((80, 24))
ROLES = {"app.sales.fluvial-tasks.1": "worker", SHUFFLE: "worker", "fluvial.view_00": "sink"}
HEALTHY = DeploymentStatus(
    at=NOW,
    seconds_since_last=None,
    servers=(ServerView("kafka", True, "1 broker"),),
    ways=tuple(ViewRoute(name, SHUFFLE, f"fluvial.{name}", "", name) for name in NAMES),
    topics=(),
    groups=tuple(GroupView(role, role, "stable", 1, topic, 0, 0.0, None, ()) for topic, role in ROLES.items()),
    ledger=(),
    aside=(SideTopicsView(SHUFFLE, 2),),
    tables=(),
    stored_tables=(StoredTableStatus("sales", "app.sales", 1_200, 0),),
    freshness=tuple(ViewFreshness(name, NOW, None) for name in NAMES),
    view_costs=tuple(ViewCost(name, "", MeasuredCost(), {}) for name in reversed(NAMES)),
)


def list_problems(status):
    return [problem.text for problem in assess(status).problems]


def with_waiting_view(cause, waited_seconds):
    waiting = ViewFreshness("view_00", NOW - 3_600_000, f"the worker of {SHUFFLE}[0]", cause, waited_seconds)
    return replace(HEALTHY, freshness=(waiting, *HEALTHY.freshness[1:]))


@pytest.mark.parametrize("complete_through", [NOW - 290_000, None], ids=["known", "unknown"])
@pytest.mark.parametrize(("lag_seconds", "is_late"), [(300, False), (30, True)])
def test_a_view_is_only_late_after_its_lag(complete_through, lag_seconds, is_late):
    waiting = ViewFreshness("view_00", complete_through, "the worker", "the worker", 290, lag_seconds)
    status = replace(HEALTHY, freshness=(waiting, *HEALTHY.freshness[1:]))
    assert bool(list_problems(status)) == is_late
    assert not is_undecided(status)


@pytest.mark.parametrize("paused_views", [0, 1, 5, 30])
def test_it_fits_a_screen_and_begins_with_the_verdict(paused_views):
    paused = tuple(PausedView(name, (f"{SHUFFLE}[0]",), f"{name} has no room; " * 4) for name in NAMES[:paused_views])
    status = assess(replace(HEALTHY, paused_views=paused))
    text = format_summary(status, SCREEN)
    lines = text.splitlines()
    assert len(lines) < SCREEN.lines
    assert max(map(len, lines)) <= SCREEN.columns
    assert lines[0].startswith(f"{paused_views} PROBLEM" if paused_views else "No problems, 30 of 30 views ok")
    assert "shuffle" not in text
    whole_text = format_summary(status, UNLIMITED)
    assert (whole_text.count("\nview_"), whole_text.count("\n! ")) == (30, paused_views)


def test_a_slow_view_is_named_with_its_reader_and_listed_before_the_most_expensive():
    costs = [replace(cost, slowed_by="view_01") if cost.view in NAMES[:2] else cost for cost in HEALTHY.view_costs]
    status = replace(HEALTHY, view_costs=costs)
    assert list_problems(status) == ["views view_01 and view_00 are slow: see fluvial explain view_01 --analyze"]
    assert [view.view for view in assess(status).views[:3]] == ["view_01", "view_00", "view_29"]


@pytest.mark.parametrize(
    ("cause", "problem"),
    [
        ("the worker of table sales", "behind, waiting for the worker of table sales"),
        (MISSING_APPLY, "not deployed"),
        (UNFINISHED_APPLY, "being built"),
        (MISSING_WORKER, "not run by the workers"),
    ],
)
def test_a_waiting_view_is_named_with_the_cause(cause, problem):
    [text] = list_problems(with_waiting_view(cause, waited_seconds=10))
    assert text.startswith(f"view view_00 is {problem}")


def test_the_first_event_after_a_quiet_hour_is_no_problem():
    status = with_waiting_view("the worker", waited_seconds=1)
    assert list_problems(status) == []
    assert is_undecided(status)


def test_a_stopped_worker_is_one_problem_and_no_view_is_ok():
    groups = [replace(group, members=int(group.role == "sink")) for group in HEALTHY.groups]
    assert format_summary(assess(replace(HEALTHY, groups=groups)), SCREEN).startswith("1 PROBLEM, 0 of 30 views ok")


def test_lag_has_the_names_of_tables_and_views():
    groups = [replace(group, lag=9, lag_seconds=90.0) for group in HEALTHY.groups]
    assert list_problems(replace(HEALTHY, groups=groups)) == [
        "the worker is 1 min 30 s behind in the steps of views and sales: start more workers if that grows",
        "the sink is 1 min 30 s behind in view_00: start more sinks if that grows",
    ]


def test_paused_input_is_one_problem_whose_command_stays_on_one_line():
    command = "`fluvial dead-letters discard app.sales --bad-range`"
    task_topic = next(iter(ROLES))
    paused = PausedInput("app.sales", "worker", task_topic, 2, ("view_00",), "all records are bad", f"run {command}")
    groups = [replace(group, lag_seconds=90.0 * (group.topic == task_topic)) for group in HEALTHY.groups]
    status = replace(with_waiting_view("the worker", 90), groups=groups, paused_inputs=(paused,))
    text = format_summary(assess(status), SCREEN)
    assert text.startswith("1 PROBLEM, 29 of 30 views ok")
    assert "the worker has paused sales in 2 partitions, and with it view_00" in text
    assert command in text
