"""A view continues with any plan that a release gave it, and such a plan is only made for a view that may have one."""

from dataclasses import fields, replace

import pytest

from fluvial import Declaration
from fluvial.deployment.changes.views.plan_versions import choose_sharing_version
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.upgrade.released_plans import as_first_plan, list_ended_shuffle_topics
from fluvial.stream_apps.plan.views.expiry.suitability import suits_retention
from fluvial.stream_apps.plan.views.planned import OtherPlans
from support.released_plans import in_version, list_continued_digests, list_versions

TABLES = """
CREATE TABLE readings (meter TEXT NOT NULL, t TIMESTAMPTZ NOT NULL, power INT) WITH (key = 'meter', time = 't'{retention});
CREATE TABLE meters (meter TEXT PRIMARY KEY, site TEXT);
"""
LATEST = "SELECT meter, site, (SELECT power FROM readings WHERE meter = m.meter ORDER BY t DESC LIMIT 1) AS power FROM meters m"
RETENTION = ", retention = '30 days'"


def plan_views(*views, retention=""):
    statements = "".join(f"CREATE MATERIALIZED VIEW {view};" for view in views)
    return Catalog([Declaration.from_sql(TABLES.format(retention=retention) + statements)]).views


def test_deployed_view_keeps_its_regular_or_compact_plan():
    [view] = plan_views(f"v AS {LATEST}")
    newest = view.released_plans[0]
    assert newest.version == 8
    for released in (
        in_version(view, 6),
        in_version(view, 7),
        newest.compact.in_version(6),
        newest.compact.in_version(7),
    ):
        assert released.digest != view.digest
        assert view.as_deployed([released.digest]).digest == released.digest


def test_view_with_the_present_plan_is_not_planned_again():
    [view] = plan_views(f"v AS {LATEST}")
    view = replace(
        view, other_plans=OtherPlans(*[lambda: pytest.fail("it was planned again")] * len(fields(OtherPlans)))
    )

    assert view.as_deployed([]) is view
    assert view.as_deployed([view.digest]) is view
    assert view.can_continue(view.digest)
    assert choose_sharing_version(view, []) is view
    assert as_first_plan(view).layout == view.layout


def test_reader_scans_the_plan_of_its_own_version():
    latest, reader = plan_views(f"latest AS {LATEST}", "v AS SELECT site, max(power) AS peak FROM latest GROUP BY ALL")
    assert reader.parts[0].digest == latest.digest
    assert in_version(reader, 7).parts[0].digest == in_version(latest, 7).digest


def test_new_reader_gets_the_plan_that_shares_the_work_of_a_deployed_view():
    latest, reader = plan_views(f"latest AS {LATEST}", "v AS SELECT site, max(power) AS peak FROM latest GROUP BY ALL")
    for deployed in (latest, in_version(latest, 6)):
        assert choose_sharing_version(reader, [deployed.digest]).parts[0].digest == deployed.digest


def test_view_with_a_retention_keeps_a_plan_that_suits_it_when_the_retention_is_removed():
    [expiring] = plan_views(f"v AS {LATEST}", retention=RETENTION)
    [lasting] = plan_views(f"v AS {LATEST}")
    assert all(map(suits_retention, (expiring, *expiring.candidate_plans, *expiring.released_plans)))
    assert list_continued_digests(expiring) <= list_continued_digests(lasting)


def test_new_retention_ends_a_plan_that_needs_expired_events():
    totals = "count(DISTINCT power) AS powers, sum(power * length(site))::BIGINT AS points"
    select = f"SELECT site, {totals} FROM readings LEFT JOIN meters USING (meter) GROUP BY ALL"
    [lasting] = plan_views(f"v AS {select}")
    [expiring] = plan_views(f"v AS {select}", retention=RETENTION)
    assert not expiring.can_continue(lasting.digest)


def test_own_shuffle_topic_ends_with_a_rebuild_onto_any_plan_with_the_shared_one():
    [view] = plan_views("v AS SELECT power, count(*) AS n FROM readings GROUP BY ALL")
    for plan in (view, *list_versions(view)):
        uses_own_topic = view.own_shuffle_topic in plan.topics.values()
        assert uses_own_topic == (plan in list_versions(view)[:2])
        assert list_ended_shuffle_topics([view], {"v": plan.digest}) == (
            [] if uses_own_topic else [view.own_shuffle_topic]
        )
    assert list_ended_shuffle_topics([view], {"v": "of another query"}) == []
    assert list_ended_shuffle_topics([view], {}) == []
