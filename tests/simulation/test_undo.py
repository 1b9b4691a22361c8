"""A mistaken edit is undone under traffic and faults, after Kafka has deleted the older records. The first undo is killed."""

import asyncio
from dataclasses import replace
from unittest import mock

import pytest

from fluvial.deployment.snapshots.folder import SnapshotFolder
from fluvial.deployment.stores.losses import StoreLostError
from fluvial.operations.apply.changes import PlanOptions
from fluvial.operations.apply.planning.plan import plan_changes
from fluvial.operations.apply.planning.restoring import Restore
from fluvial.operations.apply.protection import protect_change
from fluvial.operations.backups.restore import open_own_storage
from fluvial.stream_apps.checkpoints.opening import remove_unused_files
from fluvial.stream_apps.checkpoints.table_lists import read_list
from fluvial.stream_apps.views.scheduling import expiry_pacing
from fluvial.testing.loop import NO_PROCESS, current_process
from support.seeds import choose_for_ci
from support.simulated.shop import write_sql
from support.simulated.view_operations import OperatedViews, declare
from support.steps import apply_plan

pytestmark = pytest.mark.extended

MISTAKES = {
    "check": ("cents BIGINT)", "cents BIGINT CHECK (cents < 300))"),
    "retention": ("identity = 'id'", "identity = 'id', retention = '20 seconds'"),
}


class MistakenViews(OperatedViews):
    def __init__(self, seed, mistake):
        super().__init__(seed, ["expire", "make mistake", "rebuild table"])
        self._mistake = mistake
        self._snapshot_id = ""
        self.undo_count = 0

    def _encode(self, topic, row):
        """Producers keep the right schema."""
        with mock.patch.object(self, "catalog", declare(write_sql(self._file)).catalog):
            return super()._encode(topic, row)

    async def _make_mistake(self):
        self._highest_cents = None
        self._install(declare(write_sql({"spent": 0}).replace(*self._mistake)))
        await self.run_with_lease("apply", self._apply_mistake)
        await self._wait_until_none(self._find_intact_partitions)
        await self.run_command("sweep", lambda: asyncio.run(remove_unused_files(self.settings)))
        await self._send_orders()
        self._install(declare(write_sql(self._file)))
        await self.run_with_lease("restore", self._undo)

    def _find_intact_partitions(self):
        for table in list_orders(self.settings):
            if not table.component["generation"] and not table.component["history"].get("horizon_ms"):
                yield f"the mistake has not reached the list of partition {table.partition}"

    async def _rebuild_table(self):
        """The log still has what the mistake has written."""
        await self._apply(self._file, PlanOptions(rebuild=("orders",)))

    def _apply_mistake(self):
        options = PlanOptions(drop_removed=True)
        plan = plan_changes(self.settings, self.catalog, options)
        note = protect_change(self.settings, self.catalog, plan, options).note
        self._snapshot_id = self._snapshot_id or note.split()[-1]
        carry_out(self, plan)

    def _undo(self):
        snapshot = SnapshotFolder(open_own_storage(self.settings)).read(self._snapshot_id)
        restore = Restore(self.settings, self.catalog, None, snapshot)
        assert restore.tables.keys() == {"orders"}
        restore.prepare()
        options = restore.extend_options(PlanOptions())
        plan = plan_changes(self.settings, self.catalog, options)
        protect_change(self.settings, self.catalog, plan, options)
        self.undo_count += 1
        if self.undo_count == 1:
            self.loop.call_later(self.rng.uniform(0, 6), current_process().kill, context=NO_PROCESS)
        carry_out(self, plan)


class SetBackKafka(OperatedViews):
    """The storage has more than Kafka, and supervisors start the services before the operator acts."""

    def __init__(self, command):
        super().__init__(2, ["set back"])
        self.plan = replace(self.plan, faults=())
        self._command = command

    async def _set_back(self):
        await self._wait_for_checkpoints(())
        logs = [(log, list(log.records), log.end) for topic in self.kafka.topics.values() for log in topic]
        commits = [(group, dict(group.committed)) for group in self._groups.values()]
        await self._send_orders()
        async with self._traffic:
            await self._wait_until_none(self._find_unlisted_orders)
            self._highest_cents = None
            processes = [service.process for service in self.services]
            for service in self.services:
                service.process.kill()
            await self._wait_until_none(self._find_requests_in_transit, poll_seconds=0.1)
            for log, records, end in logs:
                log.records, log.end = records, end
            for group, committed in commits:
                group.committed = committed
            await self._send_order()
            await self._wait_until_none(lambda: [one.name for one in self.services if one.process in processes])
            await (
                self._apply(self._file) if self._command == "apply" else self.run_with_lease("restore", self._restore)
            )
            await self._wait_until_none(self._find_unlisted_orders)

    async def _send_traffic(self):
        while True:
            await asyncio.sleep(6)
            async with self._traffic:
                await self._send_order()

    def _find_requests_in_transit(self):
        return [str(link) for link, arrival in self.kafka._last_arrival.items() if arrival >= self.loop.time()]

    def _find_unlisted_orders(self):
        listed_count = sum(table.component["rows"] for table in list_orders(self.settings))
        if listed_count != sum(row["n"] for row in self._shop.compute_rows(self._file, "spent")):
            yield f"the lists have only {listed_count} orders"

    def _restore(self):
        restore = Restore(self.settings, self.catalog, None, None)
        restore.prepare()
        carry_out(self, plan_changes(self.settings, self.catalog, restore.extend_options(PlanOptions())))

    def is_justified(self, error):
        return isinstance(error, StoreLostError) or super().is_justified(error)


def list_orders(settings):
    storage = open_own_storage(settings)
    tables = filter(None, (read_list(storage, folder) for folder in storage.list_table_folders()))
    return [table for table in tables if table.name == "orders"]


def carry_out(deployment, plan):
    apply_plan(deployment.settings, deployment.catalog, plan)


@pytest.mark.trial
@pytest.mark.parametrize("command", ["restore", "apply"])
def test_stored_rows_survive_a_kafka_that_is_set_back(command):
    deployment = SetBackKafka(command)
    deployment.run()
    print(*deployment.trace.lines, sep="\n")
    assert deployment.find_violations() == []


@pytest.mark.parametrize(
    ("run_seed", "mistake"),
    choose_for_ci(enumerate(MISTAKES, 2), (2, "check")),
)
def test_views_equal_sql_after_an_undo(run_seed, mistake, monkeypatch):
    monkeypatch.setattr(expiry_pacing, "IMPORT_PAUSE_MS", 0)
    deployment = MistakenViews(run_seed, MISTAKES[mistake])
    deployment.run()
    print(deployment.plan, *deployment.trace.lines, sep="\n")
    assert deployment.find_violations() == []
    assert deployment.undo_count > 1
