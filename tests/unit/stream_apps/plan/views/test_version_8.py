"""Which views get plan 8, and which of their earlier plans they can continue."""

import pytest

from fluvial import Declaration
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.views.compact.choice import suits_retention

TABLES = """
CREATE TABLE readings (meter TEXT NOT NULL, t TIMESTAMPTZ NOT NULL, power INT) WITH (key = 'meter', time = 't'{retention});
CREATE TABLE meters (meter TEXT PRIMARY KEY, site TEXT);
"""
LATEST = "SELECT meter, site, (SELECT power FROM readings WHERE meter = m.meter ORDER BY t DESC LIMIT 1) AS power FROM meters m"
RETENTION = ", retention = '30 days'"


def plan_views(*views, retention=""):
    statements = "".join(f"CREATE MATERIALIZED VIEW {view};" for view in views)
    return Catalog([Declaration.from_sql(TABLES.format(retention=retention) + statements)]).views


@pytest.mark.parametrize(
    "view",
    [
        "v AS SELECT meter, count(*) AS c FROM readings GROUP BY ALL",
        "v AS SELECT site, power FROM readings JOIN meters USING (meter)",
        f"v WITH (on_expiry = 'keep') AS {LATEST}",
    ],
    ids=["total", "unchanged join", "on_expiry"],
)
def test_view_whose_nodes_stay_skips_it(view):
    [planned] = plan_views(view)
    assert planned.version < 8


def test_deployed_view_keeps_its_regular_or_compact_plan():
    [view] = plan_views(f"v AS {LATEST}")
    assert view.version == 8
    for former in (view.in_version(6), view.in_version(7), view.compact.in_version(6), view.compact.in_version(7)):
        assert former.digest != view.digest
        assert view.as_deployed([former.digest]).nodes == former.nodes


def test_reader_scans_the_newest_plan():
    latest, reader = plan_views(f"latest AS {LATEST}", "v AS SELECT site, max(power) AS peak FROM latest GROUP BY ALL")
    assert reader.parts[0].digest == latest.digest
    assert reader.in_version(7).parts[0].digest == latest.in_version(7).digest


def test_view_with_a_retention_keeps_a_plan_that_suits_it_when_the_retention_is_removed():
    [expiring] = plan_views(f"v AS {LATEST}", retention=RETENTION)
    [lasting] = plan_views(f"v AS {LATEST}")
    assert all(map(suits_retention, expiring.deployable_plans))
    assert expiring.digests <= lasting.digests


def test_new_retention_ends_a_plan_that_needs_expired_events():
    totals = "count(DISTINCT power) AS powers, sum(power * length(site))::BIGINT AS points"
    select = f"SELECT site, {totals} FROM readings LEFT JOIN meters USING (meter) GROUP BY ALL"
    [lasting] = plan_views(f"v AS {select}")
    [expiring] = plan_views(f"v AS {select}", retention=RETENTION)
    assert lasting.version == 8
    assert not expiring.can_continue(lasting.digest)
