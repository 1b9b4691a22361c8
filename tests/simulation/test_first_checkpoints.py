"""`fluvial plan` finds nothing to do for views and tables that have rows before their first regular checkpoint."""

import asyncio
from dataclasses import replace

import pytest

from fluvial.operations.apply.planning.plan import plan_changes
from support.settings import configured
from support.simulated.view_operations import OperatedViews


class NewViews(OperatedViews):
    """Plans as soon as Cassandra has rows of all results."""

    changes = None

    def __init__(self):
        super().__init__(1, ())
        self.plan = replace(self.plan, faults=(), failpoint_probability=0.0)
        self.settings = configured(self.settings, worker={"checkpoint_seconds": 10_000})

    async def operate(self):
        def plan():
            self.changes = plan_changes(self.settings, self.catalog).changes

        await asyncio.gather(*map(self._send_customer, self._shop.customer_names))
        await self._send_orders()
        while not all(self.cassandra.read(name, self.cassandra.replicas) for name in self.catalog.results):  # noqa: ASYNC110
            await asyncio.sleep(1)
        await self.run_command("plan", plan)


@pytest.mark.extended
def test_plan_has_no_rebuild_of_what_workers_have_just_begun():
    deployment = NewViews()

    deployment.run()

    assert deployment.changes == ()
