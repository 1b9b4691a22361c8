"""The statements of the views' unit tests go through the background tasks of workers and sinks."""

import random
from dataclasses import replace
from datetime import timedelta
from pathlib import Path

from fluvial.base.transport.deployment import read_deployment
from fluvial.operations.apply.changes import PlanOptions
from fluvial.operations.apply.planning.plan import plan_changes
from fluvial.testing.memory import Deployment
from support.dataflows import START, random_records
from support.simulated import blocking
from support.simulated.sql_deployments import SqlDeployment, plan_with_tables
from support.simulated.stored_tables import _draw_plan
from support.steps import apply_plan, call_after_hand_over
from support.task_watch import TaskWatch

FIXED_SEEDS = (0,)
SEED_COST = 50
GROUPS = 40
EDITED_SELECT = "SELECT site, max(n) AS n FROM readings GROUP BY site"
CASE_FILES = sorted((Path(__file__).parents[1] / "unit" / "stream_apps" / "views" / "cases").glob("*.sql"))
SELECTS = [line.partition("; --")[0] for path in CASE_FILES for line in path.read_text().splitlines()]


class WatchedViews(SqlDeployment):
    """Consecutive seeds take turns with the statements."""

    def __init__(self, seed, watch):
        selects = {
            f"case_{number}": select for number, select in enumerate(SELECTS) if number % GROUPS == seed % GROUPS
        }
        self._selects = selects | {"constant": "SELECT 1 AS one"}
        catalog = plan_with_tables(self._selects | {"edited": EDITED_SELECT})
        self.former_views = set()
        plan = replace(_draw_plan(seed, 1), faults=(), failpoint_probability=0)
        super().__init__(plan, catalog, int((START + timedelta(days=1)).timestamp() * 1000))
        self._watch = watch
        self._records = random_records(random.Random(seed), 4)

    async def operate(self):
        for table, rows in self._records.items():
            await self._send([self._encode(table, row) for row in rows])
        await self._wait_for_checkpoints(())
        await self._wait_until_none(self._watch.begin_round())
        self._install(Deployment(plan_with_tables(self._selects | {"edited": EDITED_SELECT.replace("max", "min")})))
        await self.run_with_lease("apply", self._apply_slowly)

    def _apply_slowly(self):
        """Let all timers run while the former version of a view does."""

        def wait():
            self.former_views = read_deployment(self.settings).live_former_views
            blocking.wait_for(self._wait_until_none(self._watch.begin_round()))

        plan = plan_changes(self.settings, self.catalog, PlanOptions())
        apply_plan(self.settings, self.catalog, call_after_hand_over(plan, wait))

    async def read_tables(self):
        """Do nothing: other tests compare the rows."""


def test_no_task_fails_for_any_view(seed, monkeypatch):
    watch = TaskWatch(monkeypatch, max_seconds=20)
    deployment = WatchedViews(seed, watch)
    deployment.run()
    assert (watch.failures, deployment._list_failures()) == ([], [])
    assert watch.runs["saved-rows"]
    assert "edited" in deployment.former_views
