"""Two workers and two sinks follow changed views without a restart, and keep the former versions equal to their SQL."""

import asyncio
from dataclasses import replace

import pytest

from fluvial.operations.apply.planning.plan import plan_changes
from fluvial.operations.audit.views.reference import compare_rows
from support.simulated.shop import write_sql
from support.simulated.view_operations import OperatedViews, UpgradedViews, declare
from support.steps import apply_plan, until_hand_over

pytestmark = pytest.mark.extended


class LiveChanges(OperatedViews):
    """It has no faults but its steps."""

    def __init__(self, steps):
        super().__init__(3, steps)
        self.plan = replace(self.plan, faults=(), failpoint_probability=0, duration=10)

    async def _begin_change(self, file):
        """Add a column too, and end `apply` as soon as the workers may begin."""
        self._install(declare(write_sql(file).replace("cents BIGINT)", "note VARCHAR, cents BIGINT)")))
        self.registry.register("orders-value", self.catalog.schema_of("orders"))  # producers use it at once
        self._begin_rebuild()
        await self.run_with_lease(
            "apply",
            lambda: apply_plan(self.settings, self.catalog, until_hand_over(plan_changes(self.settings, self.catalog))),
        )
        await self._wait_for_checkpoints([name for name in file if file[name] == self._file[name]])
        await self._send_orders()
        async with self._traffic:
            expected = self._compute_views()
            await self._wait_until_none(lambda: self._find_outdated_tables(expected))

    def _find_outdated_tables(self, expected):
        for view, rows in expected.items():
            stored = [tuple(row[column] for column in rows[0]) for row in self._read_rows(view)]
            if difference := compare_rows([tuple(row.values()) for row in rows], stored):
                yield f"{view} differs from its former SQL: {difference}"

    async def _change_twice(self):
        await self._begin_change({**self._file, "spent": 1})
        await self._begin_change(dict.fromkeys(self._file, 1))
        await self._apply(dict.fromkeys(self._file, 1))

    async def _change_and_kill(self):
        file = {**self._file, "by_region": 1, "spent": 1}
        await self._begin_change(file)
        for kind in ("worker", "sink"):
            next(service for service in self.services if service.kind == kind).process.kill()
        await asyncio.gather(self._send_orders(), asyncio.sleep(30))
        await self._apply(file)

    async def _drop_all_and_add_one(self):
        await self._apply({})
        await self._apply({"largest": 0})


class UpgradedLiveChanges(LiveChanges, UpgradedViews):
    pass


@pytest.mark.parametrize(
    ("kind", "steps", "restarts"),
    [
        (LiveChanges, ["expire", "change twice", "drop all and add one"], 0),
        (UpgradedLiveChanges, ["change and kill"], 2),
    ],
)
def test_views_change_in_place(kind, steps, restarts):
    deployment = kind(steps)

    deployment.run()

    print(*deployment.trace.lines, sep="\n")
    assert deployment.find_violations() == []
    services = [service for service in deployment.services if service.kind in ("worker", "sink")]
    processes = [process for process in deployment.processes if process.name.startswith(("worker", "sink"))]
    assert len(processes) == len(services) + restarts
