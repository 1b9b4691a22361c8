"""`fluvial apply` in a routed division, under traffic and faults: after each step, the views must equal SQL."""

import asyncio
from functools import partial
from unittest import mock

import pytest

from fluvial.base.transport.gaps import MissingOffsetsError
from fluvial.deployment.stores.losses import StoreLostError
from fluvial.errors import CheckpointError, FluvialError
from fluvial.operations.apply.changes import PlanOptions
from fluvial.operations.apply.planning.plan import plan_changes
from fluvial.testing.kafka import PartitionLog
from support.seeds import choose_for_ci, mark_as_trials
from support.simulated.shop import write_sql
from support.simulated.sql_deployments import ViolationError
from support.simulated.view_operations import OperatedViews, declare

pytestmark = pytest.mark.extended

RUNS = {
    "views": ["add", "rebuild table", "expire", "change", "drop", "add partitions", "plan"],
    "edits": ["tighten and loosen", "expire", "rebuild table", "change key", "plan"],
    "losses": ["expire", "lose tasks", "lose shuffle", "lose origin", "plan"],
    "short retention": ["expire tasks", "plan"],
}


class RoutedChanges(OperatedViews):
    parallelism = 3
    _has_lost_topic = False
    _gap_hint = ""

    async def _plan(self) -> None:
        def plan() -> None:
            if changes := plan_changes(self.settings, self.catalog).changes:
                raise ViolationError(f"an unchanged deployment has changes: {changes}")

        await self.run_command("plan", plan)

    async def _add_partitions(self) -> None:
        for table in self.catalog.tables.values():
            self.kafka.topics[table.topic].append(PartitionLog())
        await self._send_orders()

    async def _edit(self, old: str = "", new: str = "") -> None:
        """Producers keep their schema and their record key."""
        self._install(declare(write_sql(self._file).replace(old, new)))
        await self._run_apply(PlanOptions())

    def _encode(self, topic, row):
        with mock.patch.object(self, "catalog", declare(write_sql(self._file)).catalog):
            return super()._encode(topic, row)

    async def _tighten_and_loosen(self) -> None:
        await self._edit("cents BIGINT)", "cents BIGINT CHECK (cents < 300))")
        await self._send_orders()
        await self._edit()

    async def _change_key(self) -> None:
        await self._edit("key = 'customer'", "key = 'id'")

    async def _lose_tasks(self) -> None:
        await self._send_orders()
        self._lose(*self.deployment.catalog.routed_tables)
        await self._send_orders()
        await self._run_apply(PlanOptions())

    async def _expire_tasks(self) -> None:
        """The origin keeps its records."""
        await self._wait_for_checkpoints(())
        await self._send_orders()
        await self._wait_until_none(partial(self.list_unrouted, self._list_ends()), poll_seconds=0.01)
        self._lose()
        for log in self.kafka.topics["orders.fluvial-tasks.1"]:
            log.records = []
            log.start = log.end
        await self._wait_until_none(lambda: [] if self._gap_hint else ["no worker has noticed the gap"])
        await self._run_apply(PlanOptions())

    async def _lose_shuffle(self) -> None:
        self._lose(self.deployment.catalog.shuffle_topic)
        await self._run_apply(PlanOptions())

    async def _lose_origin(self) -> None:
        """The new topic grows beyond the stored offsets before the operator acts."""
        async with self._traffic:
            await self._wait_for_checkpoints(())
            end = max(log.end for log in self.kafka.topics["orders"])
            self._lose("orders")
            self.brokers.create("orders", 2, self.brokers.configs["orders"])
            await self._send_orders()
            for log in self.kafka.topics["orders"]:
                log.end += end
        await asyncio.gather(self._send_orders(), asyncio.sleep(20))
        await self._run_apply(PlanOptions())

    def _lose(self, *topics: str) -> None:
        self._has_lost_topic = True
        for process, _ in self._workers:
            process.kill()
        for topic in topics:
            self.brokers.delete(topic)

    def is_justified(self, error: FluvialError) -> bool:
        if self._has_lost_topic and isinstance(error, MissingOffsetsError):
            self._gap_hint = error.hint
            return True
        is_about_loss = isinstance(error, CheckpointError | StoreLostError) and "created again" in error.message
        return (self._has_lost_topic and is_about_loss) or super().is_justified(error)


@pytest.mark.parametrize("name", choose_for_ci(RUNS, "short retention"))
@pytest.mark.parametrize("number", [3, *mark_as_trials(*range(4, 10))])
def test_views_equal_sql_after_changes(number: int, name: str) -> None:
    deployment = RoutedChanges(number, RUNS[name])

    deployment.run()

    print(deployment.plan, *deployment.trace.lines, sep="\n")
    assert deployment.find_violations() == []
