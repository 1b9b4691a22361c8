"""`fluvial plan` finds nothing to do for pipelines, views and tables that have rows before their first regular checkpoint."""

import asyncio
from dataclasses import replace

import pytest

from fluvial.operations.apply.planning.plan import plan_changes
from support.settings import configured
from support.simulated.operations import OperatedDeployment
from support.simulated.view_operations import OperatedViews


class WithoutRegularCheckpoints:
    """Plans as soon as Cassandra has rows of all results."""

    changes = None

    def __init__(self):
        super().__init__(1, ())
        self.plan = replace(self.plan, faults=(), failpoint_probability=0.0)
        self.settings = configured(self.settings, worker={"checkpoint_seconds": 10_000})

    async def plan_with_rows(self):
        def plan():
            self.changes = plan_changes(self.settings, self.catalog).changes

        while not all(self.cassandra.read(name, self.cassandra.replicas) for name in self.catalog.results):  # noqa: ASYNC110
            await asyncio.sleep(1)
        await self.run_command("plan", plan)


class NewPipelines(WithoutRegularCheckpoints, OperatedDeployment):
    async def operate(self):
        await self.plan_with_rows()


class NewViews(WithoutRegularCheckpoints, OperatedViews):
    async def operate(self):
        await asyncio.gather(*map(self._send_customer, self._shop.customer_names))
        await self._send_orders()
        await self.plan_with_rows()


@pytest.mark.extended
@pytest.mark.parametrize("kind", [NewPipelines, NewViews])
def test_plan_has_no_rebuild_of_what_workers_have_just_begun(kind):
    deployment = kind()

    deployment.run()

    assert deployment.changes == ()
