"""A restore continues the state of views whose results no rebuild could compute, because their events have expired."""

import asyncio
from dataclasses import replace
from unittest import mock

import pytest

from fluvial.base.transport.deployment import read_deployment
from fluvial.base.transport.gaps import MissingOffsetsError
from fluvial.base.transport.messages import PlainRecord
from fluvial.deployment.snapshots.capture import load_checkpoints
from fluvial.deployment.snapshots.folder import SnapshotFolder
from fluvial.deployment.snapshots.model import list_stored_files
from fluvial.deployment.stores.losses import StoreLostError
from fluvial.operations.apply.changes import PlanOptions
from fluvial.operations.apply.planning.plan import plan_changes
from fluvial.operations.apply.planning.restoring import Restore
from fluvial.operations.backups.backup import Backup, open_backup
from fluvial.operations.backups.restore import open_own_storage
from fluvial.stream_apps.checkpoints.opening import open_checkpoints
from fluvial.stream_apps.checkpoints.table_lists import read_list
from fluvial.stream_apps.views.messages import expiry_marks
from fluvial.stream_apps.views.messages.marks import mark_record
from fluvial.stream_apps.views.saved.selection import list_views_with_horizon, read_manifests
from fluvial.stream_apps.views.scheduling import expiry_pacing
from fluvial.stream_apps.views.storage import segments
from fluvial.testing.kafka import PartitionLog
from fluvial.testing.loop import NO_PROCESS, current_process
from fluvial.testing.simulation import CHECKPOINTS
from support.seeds import mark_as_trials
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
from support.steps import apply_plan, call_after_hand_over

pytestmark = pytest.mark.extended

BACKUP = "/simulated-backups/shop"
SELECTS = {
    "by_region": "SELECT region, sum(cents)::BIGINT AS cents FROM orders JOIN customers USING (customer) GROUP BY ALL",
    "balances": "SELECT id, placed, sum(cents) OVER (PARTITION BY shop ORDER BY placed)::BIGINT AS balance FROM orders",
    "odd": "SELECT customer, count(*) AS orders FROM orders GROUP BY ALL HAVING orders % 2 = 1",
    "residents": "SELECT region, count(*) AS people FROM customers GROUP BY ALL",
}
OPTIONS = {"odd": "WITH (alert = true)"}
SQL = TABLES + declare_views(SELECTS, OPTIONS)


class RestoredShop(ExpiringShop):
    """It is backed up under traffic, and suffers a loss. The first restore is killed while it publishes rows."""

    def __init__(self, seed, loss, selects=SELECTS):
        super().__init__(seed, TABLES + declare_views(selects, OPTIONS), selects)
        self._loss = loss
        self._snapshot = None
        self.restore_plans = []

    def is_justified(self, error):
        return isinstance(error, StoreLostError | MissingOffsetsError) or super().is_justified(error)

    async def operate(self):
        await asyncio.gather(*map(self._move, CUSTOMERS), *(self._order(40 * age) for age in range(16)))
        await self._wait_until_none(self._find_differences)
        with mock.patch.object(expiry_pacing, "IMPORT_PAUSE_MS", 0):
            await self._wait_until_none(lambda: {"odd"} - list_views_with_horizon(read_manifests(self.settings)))
            await self._wait_for_checkpoints(())
            await self.run_command("backup", self._back_up)
            await self._delete_processed_records()
            await asyncio.gather(self._send_traffic(), self.run_command("backup", self._back_up))
            await getattr(self, f"_{self._loss}")()
            await asyncio.gather(self._send_traffic(), self.run_with_lease("restore", self._restore))
            await self._wait_until_none(self._find_differences)
            await self._send_traffic()
            await self._wait_until_none(self._find_differences)

    # --- losses

    async def _lose_everything(self):
        """The last orders are only in the tails. Those have no records that a router has yet to pass on."""
        await self._stop_services()
        if not self.division.is_routed:
            await asyncio.gather(self._order(0), self._move("anna"))
        await self.run_command("backup", self._back_up)
        self._delete_storage()
        self._delete_topics(self.brokers.topic_ids)
        self.cassandra._tombstones.clear()
        for rows in (rows for replica in self.cassandra.replicas for rows in replica.rows.values()):
            rows.clear()

    async def _lose_kafka(self):
        """The lists are newer than the snapshot."""
        await self._advance_lists()
        self._delete_topics(self.brokers.topic_ids)

    async def _set_kafka_back(self):
        logs = [(log, list(log.records), log.end) for topic in self.kafka.topics.values() for log in topic]
        commits = [(group, dict(group.committed)) for group in self._groups.values()]
        await self._advance_lists()
        for log, records, end in logs:
            log.records, log.end = records, end
        for group, committed in commits:
            group.committed = committed

    async def _lose_checkpoints(self):
        """An order arrives and expires after the snapshot, so only the log has it."""
        await self._order(RETENTION_SECONDS - 10)
        await self._advance_lists()
        self._delete_topics([CHECKPOINTS])

    async def _lose_storage(self):
        await self._order(RETENTION_SECONDS - 10)
        await self._advance_lists()
        self._delete_storage()

    async def _make_mistake(self):
        self._install(declare(SQL.replace("cents BIGINT)", "cents BIGINT CHECK (cents < 300))")))
        await self._run_apply(PlanOptions(incomplete=True, rebuild=("balances",)))
        self._install(declare(SQL))
        await self._order(0)
        folder = SnapshotFolder(open_backup(self.settings.clients, BACKUP))
        self._snapshot = folder.read(folder.list_ids()[-1])

    async def _lose_storage_after_resize(self):
        await self._resize()
        await self._lose_storage()

    async def _lose_storage_after_edit(self):
        """No view reads the column, and no order breaks the rule."""
        self._install(declare(SQL.replace("cents BIGINT)", "cents BIGINT CHECK (cents > 0), note VARCHAR)")))
        await self._run_apply(PlanOptions())
        await self._lose_storage_after_resize()

    async def _lose_storage_after_expiry_in_flight(self):
        """Events expire between the checkpoints of the backup and its end. One view continues it, and the others follow."""
        await self._order(RETENTION_SECONDS - STEP_SECONDS)
        await self._stop_services()
        await asyncio.sleep(2 * STEP_SECONDS)
        plan = self.catalog.plans()["orders"]
        for partition in range(len(self.kafka.topics["orders"])):
            mark = mark_record(plan, partition, expiry_marks.RETENTION_HEADER, b"%d" % (1_000 * RETENTION_SECONDS))
            self.kafka.append("orders", partition, [PlainRecord(-1, 0, mark.key, mark.value, mark.headers)])
        await self.run_command("backup", self._back_up)
        self._may_serve.set()
        await self._send_traffic()
        await self._lose_storage_after_edit_of_views(unchanged_view="odd")

    async def _lose_storage_after_edit_of_views(self, unchanged_view=None):
        self._selects = {
            name: select if name == unchanged_view else select.replace("SELECT", "SELECT 1 AS one,")
            for name, select in self._selects.items()
        }
        self._install(declare(TABLES + declare_views(self._selects, OPTIONS)))
        await self._run_apply(PlanOptions())
        await self._lose_storage_after_resize()

    async def _lose_storage_after_added_partitions(self):
        await self._advance_lists()
        self.kafka.topics["orders"] += [PartitionLog()]
        self._delete_storage()

    async def _lose_kafka_and_get_other_partitions(self):
        await self._lose_kafka()
        self.settings = configured(self.settings, kafka={"topic_partitions": "orders=1,customers=3"})

    async def _resize_after_mistake(self):
        await self._make_mistake()
        self._install(declare(SQL.replace("cents BIGINT)", "cents BIGINT CHECK (cents < 300))")))
        await self._resize()
        self._install(declare(SQL))

    async def _resize(self):
        """Fewer tasks must merge their totals of expired events."""
        self.settings = configured(self.settings, worker={"parallelism": 1 if self.parallelism else 3})
        await self._run_apply(PlanOptions())

    async def _advance_lists(self):
        await self._send_traffic()
        await asyncio.sleep(STEP_SECONDS + 15)
        topics = {name: table.task_topic for name, table in self.deployment.catalog.tables.items()}
        ends = {(name, at): log.end for name in topics for at, log in enumerate(self.kafka.topics[topics[name]])}
        storage = open_own_storage(self.settings)

        def list_outdated():
            lists = {place: read_list(storage, storage.table_folder(*place)) for place in ends}
            return [str(place) for place, listed in lists.items() if listed.component["next_offset"] < ends[place]]

        await self._wait_until_none(list_outdated)
        await self._stop_services()

    def _delete_topics(self, topics):
        for topic in list(topics):
            self.brokers.delete(topic)

    def _delete_storage(self):
        for path in [path for path in self.store.files if not path.startswith("shop/")]:
            del self.store.files[path]

    # --- commands

    def _back_up(self):
        list(Backup(self.settings, open_backup(self.settings.clients, BACKUP)).run())

    def _restore(self):
        restore = Restore(self.settings, self.catalog, open_backup(self.settings.clients, BACKUP), self._snapshot)
        restore.prepare()
        plan = plan_changes(self.settings, self.catalog, restore.extend_options(PlanOptions()))
        self.trace.note("\n".join(map(str, plan.changes)))
        self.restore_plans.append(plan)
        process = current_process()

        def report(step):
            if len(self.restore_plans) == 1 and "publishing the rows" in str(step):
                self.loop.call_soon(process.kill, context=NO_PROCESS)
                self.loop.call_soon(self._may_serve.set, context=NO_PROCESS)

        apply_plan(self.settings, self.catalog, call_after_hand_over(plan, self._require_own_files), report)

    def _require_own_files(self):
        self.loop.call_soon(self._may_serve.set, context=NO_PROCESS)
        store = open_checkpoints(self.settings)
        seeds = [
            one
            for one in load_checkpoints(self.settings, store, read_deployment(self.settings))
            if one.source == "seed"
        ]
        files = [file for seed in seeds for one in seed.state["components"].values() for file in list_stored_files(one)]
        assert all(store.storage.owns(file.name) for file in files)


LOSSES = ("lose_everything", "lose_kafka", "set_kafka_back", "lose_checkpoints", "lose_storage", "make_mistake")
IN_OTHER_TASKS = (
    "lose_storage_after_resize",
    "lose_storage_after_edit",
    "lose_storage_after_added_partitions",
    "lose_kafka_and_get_other_partitions",
    "resize_after_mistake",
)


@pytest.mark.parametrize(
    ("loss", "tasks"),
    [
        ("lose_everything", None),
        ("lose_everything", 2),
        ("lose_storage_after_edit", 2),
        ("lose_storage", 2),  # the first restore has replaced the routers whose packs the second one must read
        *mark_as_trials(*((loss, None) for loss in (*LOSSES[1:], *IN_OTHER_TASKS))),
        *mark_as_trials(("lose_storage_after_resize", 2), ("resize_after_mistake", 3)),
    ],
)
def test_views_equal_sql_over_expired_events_after_a_restore(loss, tasks, monkeypatch):
    monkeypatch.setattr(RestoredShop, "parallelism", tasks)
    monkeypatch.setattr(expiry_marks, "STEPS_PER_RETENTION", RETENTION_SECONDS // STEP_SECONDS)
    if loss.startswith(("lose_storage", "lose_kafka")):  # or all rows would be in the checkpoints
        monkeypatch.setattr(segments, "MOST_BYTES_IN_MEMORY", 0)
        monkeypatch.setattr("fluvial.stream_apps.checkpoints.segments.MOVED_BYTES", 1)
    deployment = RestoredShop(1, loss)
    deployment.run()
    print(*deployment.trace.lines, *deployment._list_failures(), sep="\n")

    assert deployment._list_failures() == []
    assert ["balances" in plan.seeds.continuations for plan in deployment.restore_plans] == [True, True]


@pytest.mark.trial
def test_views_keep_expired_events_if_the_repeated_restore_rebuilds_their_table_again(monkeypatch):
    extend_options = Restore.extend_options

    def name_the_table(restore, options):
        return replace(extend_options(restore, options), rebuild=("orders",) if deployment.restore_plans else ())

    monkeypatch.setattr(Restore, "extend_options", name_the_table)
    monkeypatch.setattr(RestoredShop, "parallelism", 2)
    monkeypatch.setattr(expiry_marks, "STEPS_PER_RETENTION", RETENTION_SECONDS // STEP_SECONDS)
    monkeypatch.setattr(segments, "MOST_BYTES_IN_MEMORY", 0)
    monkeypatch.setattr("fluvial.stream_apps.checkpoints.segments.MOVED_BYTES", 1)
    deployment = RestoredShop(1, "lose_storage")
    deployment.run()
    print(*deployment.trace.lines, *deployment._list_failures(), sep="\n")

    assert deployment._list_failures() == []
    assert [plan.deployment.raised_by("table:orders") for plan in deployment.restore_plans] == [1, 2]


TOTALS = {
    "odd": SELECTS["odd"],
    "by_shop": "SELECT shop, count(*) AS orders, sum(cents)::BIGINT AS cents, max(cents) AS most FROM orders GROUP BY ALL",
    "buyers": "SELECT shop, count(DISTINCT cents % 7) AS kinds FROM orders GROUP BY ALL",
    "largest": "SELECT id, cents FROM orders ORDER BY cents DESC, id LIMIT 5",
}


@pytest.mark.parametrize(
    ("loss", "tasks", "continued_views"),
    [("lose_storage_after_edit_of_views", 3, []), ("lose_storage_after_expiry_in_flight", None, ["odd"])],
)
def test_edited_views_get_their_frozen_totals_in_other_tasks(loss, tasks, continued_views, monkeypatch):
    monkeypatch.setattr(RestoredShop, "parallelism", tasks)
    monkeypatch.setattr(expiry_marks, "STEPS_PER_RETENTION", RETENTION_SECONDS // STEP_SECONDS)
    monkeypatch.setattr(segments, "MOST_BYTES_IN_MEMORY", 0)
    monkeypatch.setattr("fluvial.stream_apps.checkpoints.segments.MOVED_BYTES", 1)
    deployment = RestoredShop(1, loss, TOTALS)
    deployment.run()
    print(*deployment.trace.lines, *deployment._list_failures(), sep="\n")

    assert deployment._list_failures() == []
    assert list(deployment.restore_plans[0].seeds.continuations) == continued_views
