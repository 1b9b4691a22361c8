"""Adding a retention rebuilds the views that need their compact plans. Nothing later takes these from them."""

import asyncio
from unittest import mock

import pytest

from fluvial.base.transport.deployment import read_deployment
from fluvial.operations.apply.changes import PlanOptions
from fluvial.operations.apply.planning.plan import plan_changes
from fluvial.stream_apps.views.deployment.deployed_plans import record_digests
from fluvial.stream_apps.views.messages import expiry_marks
from fluvial.stream_apps.views.saved.selection import list_views_with_horizon, read_manifests
from fluvial.stream_apps.views.scheduling import expiry_pacing
from support.released_plans import in_version
from support.settings import configured
from support.simulated.expiring_shop import (
    CUSTOMERS,
    RETENTION_SECONDS,
    STEP_SECONDS,
    TABLES,
    ExpiringShop,
    declare_views,
)
from support.simulated.view_operations import declare
from support.steps import apply_plan

SELECTS = {
    "shops": "SELECT region, count(DISTINCT shop) AS shops, sum(cents * length(region))::BIGINT AS points "
    "FROM orders LEFT JOIN customers USING (customer) GROUP BY ALL",
    "largest": "SELECT c.customer, region, l.cents FROM customers c "
    "JOIN LATERAL (SELECT cents FROM orders o WHERE o.customer = c.customer ORDER BY cents DESC LIMIT 1) l ON true",
    "totals": "SELECT region, count(*) AS orders FROM orders JOIN customers USING (customer) GROUP BY ALL",
}
WITH_RETENTION = TABLES + declare_views(SELECTS, {})
WITHOUT_RETENTION = WITH_RETENTION.replace(f", retention = '{RETENTION_SECONDS} seconds'", "")


class CompactShop(ExpiringShop):
    parallelism = 2

    def __init__(self):
        super().__init__(1, WITHOUT_RETENTION, SELECTS)
        self.rebuilt_views = []

    async def operate(self):
        await asyncio.gather(*map(self._move, CUSTOMERS), *(self._order(40 * age) for age in range(16)))
        await self._wait_until_none(self._find_differences)
        with mock.patch.object(expiry_pacing, "IMPORT_PAUSE_MS", 0):
            await self._apply(WITH_RETENTION)
            await self._wait_until_none(lambda: SELECTS.keys() - list_views_with_horizon(read_manifests(self.settings)))
            await self._delete_processed_records()
            self.settings = configured(self.settings, worker={"parallelism": 3})
            await self._apply(WITH_RETENTION)
            await self._apply(WITHOUT_RETENTION)
            await self._apply(WITHOUT_RETENTION, "shops", "largest")

    async def _apply(self, sql, *rebuilt_names):
        def apply():
            plan = plan_changes(self.settings, self.catalog, PlanOptions(rebuild=rebuilt_names))
            self.trace.note("\n".join(map(str, plan.changes)))
            changes = [change for change in plan.changes if change.name in self._selects]
            self.rebuilt_views.append({change.name: [*change.reasons, *change.losses] for change in changes})
            apply_plan(self.settings, self.catalog, plan, lambda _: None)

        self._install(declare(sql))
        await self.run_with_lease("apply", apply)
        await self._send_traffic()
        await self._wait_until_none(self._find_differences)


@pytest.mark.extended
def test_views_equal_sql_while_a_retention_is_added_and_removed(monkeypatch):
    monkeypatch.setattr(expiry_marks, "STEPS_PER_RETENTION", RETENTION_SECONDS // STEP_SECONDS)
    deployment = CompactShop()
    deployment.run()
    print(*deployment.trace.lines, *deployment._list_failures(), sep="\n")

    assert deployment._list_failures() == []
    assert deployment.rebuilt_views == [
        {"shops": ["its deployed plan needs the events that the retention lets expire"]},
        {},
        {},
        {name: ["--rebuild names it"] for name in ("shops", "largest")},
    ]


# The present plan gives its first stateful node other ids than plan 7, and so another frozen state.
MEDIANS = {
    "medians": "SELECT shop, max(cents) AS cents FROM (SELECT shop, median(cents) AS cents FROM orders "
    f"GROUP BY customer, time_bucket(INTERVAL {STEP_SECONDS} SECOND, placed), ROLLUP (shop)) GROUP BY shop"
}


class UpgradedShop(CompactShop):
    """Begins with plan 7, and rebuilds its view after events have expired."""

    def __init__(self):
        self._sql = TABLES + declare_views(MEDIANS, {})
        ExpiringShop.__init__(self, 1, self._sql, MEDIANS)
        with self._simulated_clients():
            record_digests(self.settings, [in_version(view, 7) for view in self.catalog.views])
        self.rebuilt_views = []
        self.digest = None

    async def operate(self):
        await asyncio.gather(*map(self._move, CUSTOMERS), *(self._order(15 * age) for age in range(16)))
        await self._wait_until_none(self._find_differences)
        await asyncio.sleep(RETENTION_SECONDS)
        await self._wait_until_none(lambda: MEDIANS.keys() - list_views_with_horizon(read_manifests(self.settings)))
        await self._delete_processed_records()
        await self._apply(self._sql, "medians")
        self.digest = read_deployment(self.settings).rebuilds["medians"].digest


@pytest.mark.extended
def test_rebuild_keeps_the_earlier_plan_if_only_that_continues_the_frozen_state(monkeypatch):
    monkeypatch.setattr(expiry_marks, "STEPS_PER_RETENTION", RETENTION_SECONDS // STEP_SECONDS)
    deployment = UpgradedShop()
    deployment.run()
    print(*deployment.trace.lines, *deployment._list_failures(), sep="\n")

    assert deployment._list_failures() == []
    assert deployment.rebuilt_views == [{"medians": ["--rebuild names it"]}]
    [view] = deployment.catalog.newest.views
    assert not view.matches(deployment.digest)
    assert in_version(view, 7).matches(deployment.digest)
