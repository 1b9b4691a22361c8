"""After events have expired, an edited view keeps all that its edit allows, and a new view sees all rows of its inputs."""

import asyncio
from unittest import mock

import pyarrow as pa
import pytest

from fluvial.deployment.changes import ChangeError
from fluvial.deployment.provision.alterations import TableChange
from fluvial.operations.apply.changes import Change, PlanOptions
from fluvial.operations.apply.histories import ViewHistory
from fluvial.operations.apply.planning.plan import plan_changes
from fluvial.operations.apply.views.expired_input import ExpiredInput
from fluvial.operations.audit.views.reference import compare_rows, list_rows
from fluvial.settings import DEFAULT_CLIENTS
from fluvial.stream_apps.views.messages import expiry_marks
from fluvial.stream_apps.views.saved.selection import list_views_with_horizon, read_manifests
from fluvial.stream_apps.views.scheduling import expiry_pacing
from fluvial.testing.view_checks import decode_rows
from support.expiring import START_MS
from support.simulated.expiring_shop import CUSTOMERS, STEP_SECONDS, TABLES, ExpiringShop, declare_views
from support.simulated.sql_deployments import STORAGE_URL
from support.simulated.view_operations import declare
from support.sql import query
from support.steps import apply_plan

pytestmark = pytest.mark.extended

# With this retention, the horizon stays within one bucket, and between the old and the new orders.
RETENTION_SECONDS = 1800
SQL_TABLES = TABLES.replace("300 seconds", f"{RETENTION_SECONDS} seconds").replace("'id'", "'customer, placed, id'")
OLD_ORDERS = 24
HOUR = "date_trunc('hour', placed) AS hour"
# How a reference says that an aggregate lacks the expired orders, and that it is null in frozen rows.
NEW = f"FILTER (WHERE id >= {OLD_ORDERS})"
IS_OPEN = f"hour >= date_trunc('hour', to_timestamp({START_MS // 1000 - RETENTION_SECONDS}))"
JOINED = "orders JOIN customers USING (customer)"


def lacking(aggregate):
    return f"CASE WHEN {IS_OPEN} THEN {aggregate} {NEW} END"


def unless_frozen(value):
    return f"CASE WHEN id >= {OLD_ORDERS} THEN {value} END"


def totals(groups, aggregates, rows="orders"):
    return f"SELECT {groups}, {aggregates} FROM {rows} GROUP BY ALL"


def added(groups, kept, new, rows="orders"):
    """Return a view before and after it gets aggregates that lack the expired orders, and its reference."""
    of_reference = lacking if HOUR in groups else lambda aggregate: f"{aggregate} {NEW}"
    edited = ", ".join(f"{aggregate} AS {name}" for name, aggregate in new.items())
    reference = ", ".join(f"{of_reference(aggregate)} AS {name}" for name, aggregate in new.items())
    keys = ", ".join(group.rpartition(" ")[2] for group in groups.replace(HOUR, "hour").split(", "))
    expected = f"SELECT {keys}, {reference}, {kept} FROM (SELECT *, {HOUR} FROM {rows}) GROUP BY {keys}"
    return totals(groups, kept, rows), totals(groups, f"{edited}, {kept}", rows), expected


SUM = "sum(cents) AS cents"
# By name: the view before the edit, after it, and what it then equals. The last two may be left out if they are the same.
AGGREGATES = {
    "means": (
        totals("customer", "avg(cents) AS mean, count(*) AS n"),
        totals("customer", f"{SUM}, avg(cents) AS mean"),
    ),
    "shops": added("shop", f"count(*) AS n, {SUM}, stddev(cents) AS spread", {"mean": "avg(id)", "top": "max(cents)"}),
    "regions": added("region", SUM, {"mean": "avg(id)", "least": "min(cents)"}, JOINED),
    "hours": added(
        f"customer, {HOUR}", f"count(*) AS n, {SUM}", {"middle": "median(cents)", "shops": "count(DISTINCT shop)"}
    ),
    "visits": added("shop", "count(*) AS n", {"people": "count(DISTINCT customer)"}),
    "medians": added(f"customer, {HOUR}", "median(cents) AS middle", {"last_id": "max(id)"}),
    "derived": (
        totals(f"shop, {HOUR}", f"{SUM}, count(cents) AS n"),
        totals(f"shop, {HOUR}", f"{SUM}, count(cents) AS n, avg(cents) AS mean"),
    ),
    "of_hours": (totals("customer", f"{SUM}, sum(n) AS n", "hours"),),
    "of_medians": (totals("customer, hour::DATE AS day", "max(middle) AS top", "medians"),),
}
# Views with a compact plan, as the aggregates that each has and gets. Each has a filter of its own, so they share no totals.
RATE = "length(region)"
JOINED_AGGREGATES = {
    "margins": (SUM, {"margin": f"sum(id - {RATE})"}),
    "visitors": (f"{SUM}, avg(cents) AS mean", {"shops": "count(DISTINCT shop)", "due": f"avg(cents - {RATE})"}),
}
AGGREGATES |= {
    name: added("region", kept, new, f"(FROM orders WHERE id <> {number}) JOIN customers USING (customer)")
    for number, (name, (kept, new)) in enumerate(JOINED_AGGREGATES.items())
}
RUNNING = "SELECT customer, placed, {} FROM orders WINDOW w AS (PARTITION BY customer ORDER BY placed, id)"
BALANCE = "sum(cents) OVER w AS balance"
AGGREGATES["balances"] = (
    RUNNING.format(BALANCE),
    RUNNING.format(f"cents, avg(cents) OVER w AS mean, {BALANCE}, row_number() OVER w AS n"),
    RUNNING.format(
        f"{unless_frozen('cents')}, avg(cents) {NEW} OVER w, {BALANCE}, {unless_frozen('row_number() OVER w')}"
    ),
)
READERS = {
    "hours": (totals(f"customer, {HOUR}", SUM),),
    "medians": (totals(f"shop, {HOUR}", "median(cents) AS middle"),),
    "regions": (totals(f"region, {HOUR}", SUM, JOINED),),
    "large": ("SELECT customer, placed, cents FROM orders WHERE cents > 300",),
    "of_hours": (
        None,
        totals("customer, date_trunc('month', hour) AS month", f"{SUM}, median(cents) AS middle", "hours"),
    ),
    "of_medians": (None, totals("shop", "max(middle) AS top, sum(middle) AS total", "medians")),
    "of_regions": (None, totals("region", SUM, "regions")),
    "of_large": (None, totals("customer", f"{SUM}, count(*) AS n", "large")),
    "of_readers": (None, "SELECT sum(cents) AS cents FROM of_hours"),
}


class EditedShop(ExpiringShop):
    """Edits its views once the old orders have expired, and then rebuilds some. Traffic goes on meanwhile."""

    def __init__(self, versions, rebuilt_names, storage_url):
        first = {name: selects[0] for name, selects in versions.items() if selects[0]}
        super().__init__(1, SQL_TABLES + declare_views(first, {}), first, storage_url)
        self._versions = versions
        self._rebuilt_names = rebuilt_names
        self.plans = []

    async def operate(self):
        await asyncio.gather(*map(self._move, CUSTOMERS))
        await asyncio.gather(*(self._order(RETENTION_SECONDS + 100 + 400 * number) for number in range(OLD_ORDERS)))
        await self._order(0)
        await self._wait_until_none(self._find_differences)
        with mock.patch.object(expiry_pacing, "IMPORT_PAUSE_MS", 0):
            await self._wait_until_none(lambda: {"hours"} - list_views_with_horizon(read_manifests(self.settings)))
            await self._delete_processed_records()
            edited = {name: selects[:2][-1] for name, selects in self._versions.items()}
            self._install(declare(SQL_TABLES + declare_views(edited, {})))
            self._selects = {name: selects[-1] for name, selects in self._versions.items()}
            for names in dict.fromkeys([(), self._rebuilt_names]):
                await asyncio.gather(self._send_traffic(), self._apply(names))
                await asyncio.gather(*(self._order(600) for _ in range(4)))
                await self._wait_until_none(self._find_differences)

    async def _apply(self, rebuilt_names):
        def apply():
            plan = plan_changes(self.settings, self.catalog, PlanOptions(rebuild=rebuilt_names))
            self.trace.note("\n".join(map(str, plan.changes)))
            self.plans.append({change.name: change for change in plan.changes})
            if any(change.needs for change in plan.changes):
                plan = plan_changes(self.settings, self.catalog, PlanOptions(rebuild=rebuilt_names, incomplete=True))
            apply_plan(self.settings, self.catalog, plan)

        await self.run_with_lease("apply", apply)

    def _find_differences(self):
        views = "".join(f", {name} AS ({select})" for name, select in self._selects.items())
        definitions = f"WITH orders AS (SELECT * REPLACE (epoch_ms(placed)::TIMESTAMPTZ AS placed) FROM sent){views}"
        for view in self.catalog.views:
            rows = query(f"{definitions} FROM {view.name}", sent=self._orders, customers=list(self._customers.values()))
            stored = decode_rows(view, self.cassandra.read(view.name, self.cassandra.replicas))
            if difference := compare_rows(list_rows(pa.Table.from_pylist(rows)), stored):
                yield f"{view.name} differs from SQL: {difference}"


@pytest.fixture
def run_shop(monkeypatch):
    def run(versions, rebuilt_names, storage_url, tasks):
        monkeypatch.setattr(EditedShop, "parallelism", tasks)
        monkeypatch.setattr(expiry_marks, "STEPS_PER_RETENTION", RETENTION_SECONDS // STEP_SECONDS)
        shop = EditedShop(versions, rebuilt_names, storage_url)
        shop.run()
        print(*shop.trace.lines, *shop._list_failures(), sep="\n")
        assert shop._list_failures() == []
        assert not any(change.needs for plan in shop.plans[1:] for change in plan.values())
        return shop.plans[0]

    return run


def test_added_aggregates_leave_the_history_of_other_columns_alone(run_shop):
    changes = run_shop(AGGREGATES, (), None, None)

    assert not any("without" in effect for name in ("means", "derived") for effect in changes[name].effects)
    refused_names = {name for name, change in changes.items() if change.needs}
    assert refused_names == {"shops", "regions", "hours", "visits", "medians", "margins", "visitors", "balances"}
    assert any("in columns mean, top" in loss for loss in changes["shops"].losses)


@pytest.mark.trial
def test_new_views_see_the_frozen_rows_of_the_views_that_they_read(run_shop):
    changes = run_shop(READERS, ("of_hours", "of_medians", "of_large"), None, None)

    assert not any(effect.startswith(("lack", "miss")) for change in changes.values() for effect in change.effects)
    assert not any(change.needs for change in changes.values())
    assert "begin with the rows of view medians, and share its work" in changes["of_medians"].effects


def test_new_view_needs_consent_if_only_some_columns_have_the_expired_events(run_shop):
    prices = "count(DISTINCT cents) AS prices"
    first = totals("shop", f"count(*) AS n, {prices}")
    edited = totals("shop", f"count(DISTINCT customer) AS people, count(*) AS n, {prices}")
    expected = totals("shop", f"count(DISTINCT customer) {NEW}, count(*) {NEW}, {prices}")
    changes = run_shop(
        {"hours": READERS["hours"], "counts": (first,), "paired": (None, edited, expected)}, (), None, None
    )

    assert changes["paired"].needs
    assert any("in some of its columns" in loss for loss in changes["paired"].losses)


def test_seeds_refuse_to_freeze_open_rows_that_the_plan_has_not_shown():
    views = {name: READERS[name][-1] for name in ("hours", "of_hours")}
    catalog = declare(SQL_TABLES + declare_views(views, {})).catalog
    no_frozen_states = mock.Mock(
        table_name="orders",
        horizon_ms=START_MS - 1000 * RETENTION_SECONDS,
        find_frozen_times=lambda _: {},
        find_lacks=lambda _: {},
    )
    histories = {"hours": ViewHistory(TableChange())}
    for view in catalog.views:
        expired = ExpiredInput(view, [no_frozen_states], DEFAULT_CLIENTS.now_ms(), histories)
        [loss] = expired.list_losses(TableChange())
        assert loss.startswith("further changes of")

        expired.require_planned(Change(view.name, "rebuild", 1, losses=(loss,)))
        with pytest.raises(ChangeError, match="since the plan was made"):
            expired.require_planned(Change(view.name, "rebuild", 1))


@pytest.mark.trial
def test_both_work_with_tasks(run_shop):
    versions = {name: AGGREGATES[name] for name in ("hours", "of_hours")}
    versions |= {name: READERS[name] for name in ("medians", "of_medians")}
    # This view ends in the shuffle topic, and is edited while its reader is added.
    versions |= {"derived": AGGREGATES["derived"], "of_derived": (None, totals("shop", "max(mean) AS top", "derived"))}

    changes = run_shop(versions, ("hours",), STORAGE_URL, 2)

    assert not any(change.losses for name, change in changes.items() if name != "hours")
