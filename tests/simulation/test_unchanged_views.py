"""After events have expired, no command takes a result from an unchanged view, or keeps it from following later changes."""

import asyncio
from unittest import mock

import duckdb
import pytest

from fluvial.operations.apply.changes import PlanOptions
from fluvial.operations.apply.planning.plan import plan_changes
from fluvial.stream_apps.views.messages import expiry_marks
from fluvial.stream_apps.views.saved.selection import list_views_with_horizon, read_manifests
from fluvial.stream_apps.views.scheduling import expiry_pacing
from fluvial.stream_apps.views.storage import segments
from fluvial.testing.loop import NO_PROCESS, current_process
from support.simulated.expiring_shop import (
    CUSTOMERS,
    RETENTION_SECONDS,
    STEP_SECONDS,
    TABLES,
    ExpiringShop,
    declare_views,
)
from support.simulated.sql_deployments import STORAGE_URL, ViolationError
from support.simulated.view_operations import declare
from support.steps import apply_plan

pytestmark = pytest.mark.extended

MINUTES = "SELECT shop, date_trunc('minute', placed) AS minute, sum(cents)::BIGINT AS cents FROM orders GROUP BY ALL"
OVER_MINUTES = (
    "SELECT time_bucket(INTERVAL 1 MONTH, minute, 'Europe/Berlin') AS month, median(cents) AS cents FROM {} GROUP BY 1"
)
SELECTS = {
    "balances": "SELECT id, placed, sum(cents) OVER (PARTITION BY shop ORDER BY placed, id)::BIGINT AS balance FROM orders",
    "rolling": "SELECT window_start, count(*) AS orders "
    "FROM hop(orders, placed, INTERVAL 20 MINUTE, INTERVAL 5 MINUTE) GROUP BY ALL",
    "pairs": "SELECT a.id, a.placed, b.id AS later FROM orders a JOIN orders b "
    "ON a.shop = b.shop AND b.placed > a.placed AND b.placed <= a.placed + INTERVAL 6 MINUTE",
    "previous": "SELECT a.id, a.placed, b.cents FROM orders a ASOF JOIN orders b ON a.shop = b.shop AND a.placed > b.placed",
    "mentions": "SELECT customer, count(*) AS times FROM (SELECT customer FROM orders UNION ALL SELECT customer FROM customers) "
    "GROUP BY ALL",
    "shops": "SELECT region, sum(cents)::BIGINT AS cents FROM customers JOIN (SELECT customer, shop, sum(cents) AS cents "
    "FROM (SELECT customer, shop, cents - lag(cents) OVER (PARTITION BY shop ORDER BY placed, id) AS cents FROM orders) "
    "GROUP BY ALL) USING (customer) GROUP BY ALL",
    # Customers only change their regions, so frozen matches equal the present ones.
    "medians": "SELECT shop, placed::DATE AS day, median(cents) AS cents "
    "FROM orders JOIN customers USING (customer) GROUP BY ALL",
    "minutes": MINUTES,
    "months": OVER_MINUTES.format("minutes"),
}
OPTIONS = {"medians": "WITH (on_expiry = 'freeze')"}
FEW_VIEWS = ("balances", "shops")
OTHER_VIEWS = ("balances", "rolling", "pairs", "previous", "mentions", "minutes", "months")
REFERENCES = SELECTS | {
    "rolling": "SELECT time_bucket(INTERVAL 5 MINUTE, placed) - INTERVAL (5 * back) MINUTE AS window_start, count(*) "
    "FROM orders, range(4) AS steps(back) GROUP BY ALL",
    "months": OVER_MINUTES.format(f"({MINUTES})"),
}


class UnchangedShop(ExpiringShop):
    """Takes some steps after the first orders have expired. Traffic goes on during each, and after it."""

    def __init__(self, names, steps, storage_url):
        self._views = declare_views({name: SELECTS[name] for name in names}, OPTIONS)
        super().__init__(1, TABLES + self._views, REFERENCES, storage_url)
        self._first_catalog = self.catalog
        self._steps = steps
        self._kills_next_run = False
        self.continued_views = []

    async def operate(self):
        await asyncio.gather(*map(self._move, CUSTOMERS), *(self._order(40 * age) for age in range(16)))
        await self._wait_until_none(self._find_differences)
        with mock.patch.object(expiry_pacing, "IMPORT_PAUSE_MS", 0):
            await self._wait_until_none(lambda: {"balances"} - list_views_with_horizon(read_manifests(self.settings)))
            await self._delete_processed_records()
            for step in self._steps:
                self.trace.note(f"step: {step}")
                await asyncio.gather(self._send_traffic(), getattr(self, f"_{step}")())
                await self._wait_until_none(self._find_differences)
            await self._order(RETENTION_SECONDS - STEP_SECONDS)
            await self._send_traffic()
            await self._wait_until_none(self._find_differences)

    def is_justified(self, error):
        return "2.0.99 is installed" in error.message or super().is_justified(error)

    def _encode(self, topic, row):
        """Producers keep their first schemas."""
        with mock.patch.object(self, "catalog", self._first_catalog):
            return super()._encode(topic, row)

    async def _rebuild_views(self):
        await self._apply(*(view.name for view in self.catalog.views))

    async def _interrupt_rebuild(self):
        self._kills_next_run = True
        await self._apply("orders")

    async def _rebuild_tables(self):
        await self._apply("orders", "customers")

    async def _add_columns(self):
        await self._edit_tables(", note VARCHAR DEFAULT 'none'")

    async def _rename_columns(self):
        await self._edit_tables(", remark VARCHAR DEFAULT 'none'", "renamed_from = {'remark': 'note'}")

    async def _rename_cents(self):
        """In the table, and in all views that have such a column."""
        option = "renamed_from = {'amount': 'cents'}"
        tables = TABLES.replace("cents", "amount").replace("WITH (", f"WITH ({option}, ")
        views = self.catalog.views
        options = {view.name: f"WITH ({option})" for view in views if "cents" in view.output_by_name}
        options["medians"] = OPTIONS["medians"].replace("(", f"({option}, ")
        selects = {view.name: SELECTS[view.name].replace("cents", "amount") for view in views}
        self._install(declare(tables + declare_views(selects, options)))
        await self._apply()

    async def _interrupt_rename(self):
        self._kills_next_run = True
        await self._rename_cents()

    async def _drop_columns(self):
        await self._edit_tables("")

    async def _change_duckdb(self):
        """The last order is only in the log."""
        await self._stop_services()
        await self._order(0)
        duckdb.__version__ = "2.0.99"
        self._install(declare.__wrapped__(TABLES + self._views))  # cached plans have the former digests
        self._may_serve.set()
        await self._apply()

    async def _edit_tables(self, column, option=""):
        tables = TABLES.replace("cents BIGINT)", f"cents BIGINT{column})")
        tables = tables.replace("region VARCHAR NOT NULL)", f"region VARCHAR NOT NULL{column})")
        if option:
            tables = tables.replace("WITH (", f"WITH ({option}, ").replace(f"{column});", f"{column}) WITH ({option});")
        self._install(declare(tables + self._views))
        await self._apply()

    async def _apply(self, *rebuilt_names):
        def apply():
            plan = plan_changes(self.settings, self.catalog, PlanOptions(rebuild=rebuilt_names))
            self.trace.note("\n".join(map(str, plan.changes)))
            if losses := [one for one in plan.changes if one.needs or (one.losses and one.name in SELECTS)]:
                raise ViolationError(f"the plan has losses: {losses}")
            self.continued_views.append(set(plan.seeds.continuations))
            apply_plan(self.settings, self.catalog, plan, self._kill_amid_rows)

        await self.run_with_lease("apply", apply)

    def _kill_amid_rows(self, step):
        if self._kills_next_run and "publishing the rows" in str(step):
            self._kills_next_run = False
            self.loop.call_soon(current_process().kill, context=NO_PROCESS)


@pytest.mark.trial
@pytest.mark.parametrize(
    ("names", "steps", "storage_url", "tasks"),
    [
        pytest.param(OTHER_VIEWS, ["rebuild_views"], None, None, id="kinds of views"),
        pytest.param(FEW_VIEWS, ["interrupt_rebuild", "change_duckdb"], None, None, id="no storage"),
        pytest.param(
            FEW_VIEWS,
            ["add_columns", "rename_columns", "drop_columns"],
            STORAGE_URL,
            None,
            id="columns",
        ),
        pytest.param(OTHER_VIEWS, ["rename_cents"], None, None, id="rename"),
        pytest.param(
            [*FEW_VIEWS, "medians"], ["interrupt_rename", "rebuild_views"], STORAGE_URL, 2, id="killed rename"
        ),
        pytest.param(["balances", "medians"], ["rebuild_tables"], STORAGE_URL, 2, id="tasks"),
    ],
)
def test_unchanged_views_equal_sql_over_expired_events(names, steps, storage_url, tasks, monkeypatch):
    monkeypatch.setattr(UnchangedShop, "parallelism", tasks)
    monkeypatch.setattr(duckdb, "__version__", duckdb.__version__)
    monkeypatch.setattr(expiry_marks, "STEPS_PER_RETENTION", RETENTION_SECONDS // STEP_SECONDS)
    if "interrupt_rebuild" in steps:  # or all rows would be in the checkpoints
        monkeypatch.setattr(segments, "MOST_BYTES_IN_MEMORY", 0)
    deployment = UnchangedShop(names, steps, storage_url)
    deployment.run()
    print(*deployment.trace.lines, *deployment._list_failures(), sep="\n")

    assert deployment._list_failures() == []
    expected_runs = len(steps) + sum(step.startswith("interrupt") for step in steps)
    assert sum("balances" in names for names in deployment.continued_views) == expected_runs
