"""A cached plan equals a new one, and any edit that matters makes a new one."""

import time
from pathlib import Path

import pytest

from fluvial import Declaration, testing
from fluvial.base import own_process
from fluvial.stream_apps.declare.sql import plan_cache
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.views import binding, planner
from support.application_events import read_application
from support.released_plans import list_continued_digests

pytestmark = pytest.mark.slow
SQL = """
CREATE TABLE sales (shop VARCHAR NOT NULL, sold TIMESTAMPTZ NOT NULL, price INTEGER) WITH (key = 'shop', time = 'sold');
CREATE TABLE shops (shop VARCHAR PRIMARY KEY, town VARCHAR);
CREATE MACRO gross(net) AS net * 2;
CREATE MATERIALIZED VIEW days AS SELECT shop, sold::DATE AS day, median(gross(price)) AS price FROM sales GROUP BY ALL;
CREATE MATERIALIZED VIEW best AS SELECT shop, max(price) AS price FROM days GROUP BY ALL;
CREATE MATERIALIZED VIEW towns AS SELECT town, count(*) AS shops FROM shops GROUP BY ALL;
"""
STARTED_NS = time.time_ns()


@pytest.fixture
def plan(monkeypatch, tmp_path):
    """Return a function that gives a catalog, and the names of the views that were not in the cache."""
    monkeypatch.setattr(own_process, "started_ns", STARTED_NS)
    monkeypatch.setattr(plan_cache, "private_folder", lambda _: tmp_path)
    plan_view = planner.plan_view
    names = set()
    monkeypatch.setattr(
        planner, "plan_view", lambda request, *rest: names.add(request.view.name) or plan_view(request, *rest)
    )

    def plan_text(text):
        names.clear()
        binding._valid_queries.clear()
        return Catalog([Declaration.from_sql(text)]), set(names)

    return plan_text


@pytest.mark.parametrize(
    ("former", "edited", "planned_names"),
    [
        ("CREATE MACRO", "-- a further line\nCREATE MACRO", set()),
        ("max(price)", "min(price)", {"best"}),
        ("net * 2", "net * 3", {"days", "best"}),
        ("price INTEGER", "price INTEGER DEFAULT 1", {"days", "best"}),
        ("town VARCHAR", "town VARCHAR NOT NULL", {"towns"}),
        ("VIEW days", "VIEW days WITH (order = 'day')", {"days", "best"}),
    ],
)
def test_only_the_views_that_an_edit_reaches_are_planned(plan, former, edited, planned_names):
    plan(SQL)
    text = SQL.replace(former, edited)

    catalog, names = plan(text)

    assert names == planned_names
    assert catalog.views[-1].declared.location.line == len(text.splitlines())


@pytest.mark.extended
@pytest.mark.parametrize("name", ["fleet", "wikipedia"])
def test_cached_plans_have_the_same_digests(plan, name):
    first, all_names = plan(read_application(name))
    second, names = plan(read_application(name))

    assert len(names) < len(all_names) / 2
    assert list(map(list_continued_digests, second.views)) == list(map(list_continued_digests, first.views))
    assert [view.layout for view in second.views] == [view.layout for view in first.views]


def test_cached_plans_compute_their_rows(plan):
    plan(SQL)

    result = testing.run(
        Declaration.from_sql(SQL), {"sales": [{"shop": "a", "sold": "2026-01-01T00:00:00Z", "price": 4}]}
    )

    assert list(result.tables["best"]) == [{"shop": "a", "price": 8}]


def test_incomplete_files_are_replaced(plan, tmp_path):
    _, all_names = plan(SQL)
    for path in tmp_path.iterdir():
        path.write_bytes(path.read_bytes()[:-1])

    assert plan(SQL)[1] == all_names
    assert plan(SQL)[1] == set()


def test_code_that_has_changed_since_the_start_uses_no_cache(plan, monkeypatch):
    _, all_names = plan(SQL)
    monkeypatch.setattr(own_process, "started_ns", Path(planner.__file__).stat().st_ctime_ns - 1)

    assert plan(SQL)[1] == all_names


def test_planning_needs_no_writable_folder(plan, tmp_path):
    tmp_path.rmdir()

    assert plan(SQL)[1] == {"days", "best", "towns"}
