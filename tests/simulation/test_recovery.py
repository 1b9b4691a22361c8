"""Any mistake can be undone, and any system can be lost; see `support.simulated.recovery`."""

from functools import partial
from unittest import mock

import pytest

from fluvial.base.formats.durations import DAY_MS
from fluvial.cli import change, storage
from fluvial.deployment.provision.deployment import provision
from fluvial.deployment.provision.divisions import settle_division
from fluvial.deployment.snapshots import capture
from fluvial.deployment.snapshots.keeper import open_keeper
from fluvial.errors import FluvialError
from fluvial.operations.erase.deletion import EventDeletion
from fluvial.stream_apps.views.routing.positions import set_router_start
from fluvial.stream_apps.views.storage import segments
from support.deletions import select_events
from support.expiring import START_MS
from support.seeds import choose_for_ci, mark_as_trials
from support.settings import configured
from support.simulated.command_line import SYSTEMS
from support.simulated.recovery import BACKUP, RECENT_DAYS, Recovery

pytestmark = pytest.mark.extended

FIXED_SEEDS = (1,)
SEED_COST = 1_000
CI_CASES = ("deletion", "each-loss")
STEPS = {
    "edited-table": [("undo_edit", "check"), ("undo_edit", "retention"), ("rebuild_table",)],
    "edited-view": [("undo_edit", "dropped column"), ("undo_edit", "dropped view")],
    "deletion": [("undo_deletion",), ("rebuild_table",)],
    "each-loss": [("lose", system) for system in reversed(SYSTEMS)],
    "all-lost": [("lose", *SYSTEMS)],
    "set-back": [("set_kafka_back", "restore"), ("set_kafka_back", "apply")],
    "lost-resize": [("set_kafka_back", "restore", "4")],
    "older-storage": [("set_storage_back",), ("lose", "cassandra")],
    "erasure": [("restore_backup_from_before_erasure",)],
}


class RoutedRecovery(Recovery):
    parallelism = 3


class ResizedRecovery(Recovery):
    """Each undo returns to a snapshot from before a resize."""

    async def _undo(self, output):
        self.settings = configured(self.settings, worker={"parallelism": max(self.division.tasks, 2) + 1})
        await self._run(partial(change.apply, yes=True))
        return await super()._undo(output)


@pytest.mark.parametrize(
    ("kind", "case"),
    [
        *choose_for_ci([(Recovery, case) for case in STEPS], *((Recovery, case) for case in CI_CASES)),
        *choose_for_ci([(RoutedRecovery, case) for case in STEPS], (RoutedRecovery, "all-lost")),
        *mark_as_trials((ResizedRecovery, "deletion"), (ResizedRecovery, "edited-table")),
    ],
)
def test_views_equal_sql_after_each_recovery(kind, case, seed):
    deployment = kind(seed, STEPS[case])

    require_equal_views(deployment)

    assert deployment.killed_restores or seed not in FIXED_SEEDS


def require_equal_views(deployment):
    try:
        deployment.run()
    finally:
        print(*deployment.trace.lines, sep="\n")

    assert deployment.find_violations() == []


class UpgradedRecovery(Recovery):
    gets_routers = True

    async def add_routers(self):
        await self._run(partial(change.apply, yes=True))
        assert self.division.tasks == 2


def test_registry_is_restored_directly_after_apply_has_added_routers(seed):
    require_equal_views(UpgradedRecovery(seed, [("add_routers",), ("lose", "registry")]))


class NewServers(Recovery):
    """Begins without task topics, and is restored with ``worker.parallelism``."""

    async def set_parallelism(self, tasks="3"):
        self.settings = configured(self.settings, worker={"parallelism": int(tasks)})

    async def require_lists(self):
        async with self._traffic:
            await self._require_stored_views()

    async def resize(self):
        """Simulated workers only learn the ids of topics when they start."""
        await self._run(partial(change.apply, yes=True))
        await self._stop_services()
        await self._start_services()


class InitializedServers(NewServers):
    """`fluvial init` and the workers precede the restore, as with Compose and the chart."""

    async def _start_services(self):
        def initialize():
            settings = self.settings
            with self.hold_lease():
                catalog = settle_division(settings, self.catalog)
                provision(settings.kafka, settings.registry, settings.cassandra, settings.worker.group, catalog)

        await self._run(initialize)
        await super()._start_services()


class EarlyWorkers(InitializedServers):
    """They store new orders and a snapshot before the restore."""

    async def _restore(self, source):
        await self._send_orders(6)
        await self._wait_until_none(lambda: [] if sum(one["rows"] for one in self._read_lists()) >= 6 else ["no lists"])
        await self._run(lambda: open_keeper(self.settings).take("daily"))
        output = await super()._restore(source)
        await self.require_lists()
        return output


class SurvivingCassandra(InitializedServers):
    def _empty(self, systems):
        super()._empty(set(systems) - {"cassandra"})


class BackupOfLists(SurvivingCassandra):
    """Like one of 0.4, the backup has no snapshots. So the frozen rows must still be in Cassandra."""

    def _empty(self, systems):
        super()._empty(systems)
        self._delete_files(f"{BACKUP.lstrip('/')}/snapshots")
        self._delete_files(f"{BACKUP.lstrip('/')}/views")


@pytest.mark.parametrize(
    ("kind", "steps", "expected_text"),
    [
        pytest.param(NewServers, [], "continue its state", marks=pytest.mark.trial),
        pytest.param(BackupOfLists, [], f"rows from {BACKUP}", marks=pytest.mark.trial),
        (EarlyWorkers, [], "continue its state"),
        pytest.param(SurvivingCassandra, [], "continue its state", marks=pytest.mark.trial),
        pytest.param(
            EarlyWorkers, [("resize",), ("set_parallelism", "4")], "continue its state", marks=pytest.mark.trial
        ),
        pytest.param(
            EarlyWorkers,
            [("resize",), ("set_parallelism", "1"), ("resize",), ("set_parallelism",)],
            "continue its state",
            marks=pytest.mark.trial,
        ),
        pytest.param(InitializedServers, [("resize",)], "continue its state", marks=pytest.mark.trial),
    ],
)
def test_backup_is_restored_onto_servers_with_a_parallelism(kind, steps, expected_text, seed):
    deployment = kind(seed, [("set_parallelism",), *steps, ("lose", *SYSTEMS), ("resize",), ("require_lists",)])

    require_equal_views(deployment)

    assert deployment.division.tasks == deployment.settings.worker.parallelism
    assert any(expected_text in line for line in deployment.trace.lines)


class ScheduledBackups(Recovery):
    """The only backup is older than several lost Kafkas."""

    async def back_up(self):
        await self._run(partial(storage.backup, BACKUP))

    async def lose_kafka(self, *other_systems):
        def back_up_too_early():
            with pytest.raises(FluvialError):
                storage.backup(BACKUP)

        async with self._traffic:
            await self._require_stored_views()
            if other_systems:
                await self.back_up()
            await self._stop_services()
            self._empty(["kafka", *other_systems])
            await self._start_services()
        backed_up = {path: file for path, file in self.store.files.items() if path.startswith(BACKUP.lstrip("/"))}
        await self._run(back_up_too_early)
        assert backed_up.items() <= self.store.files.items()
        await self._restore(BACKUP)


@pytest.mark.trial
def test_backup_serves_several_generations_of_kafka(seed):
    steps = [("back_up",), ("lose_kafka",), ("lose_kafka",), ("lose_kafka", "storage"), ("back_up",)]

    require_equal_views(ScheduledBackups(seed, steps))


class ConcurrentDeletion(RoutedRecovery):
    def _delete_all(self):
        EventDeletion(self.settings, self.catalog, "orders").run(lambda tables, _: select_events(tables, "true"))
        self._orders = [order for order in self._orders if order["placed"] < START_MS - max(RECENT_DAYS) * DAY_MS]

    async def delete_during_snapshot(self):
        capture_in_flight = capture.capture_in_flight

        def delete_and_capture(*arguments):
            self._delete_all()
            return capture_in_flight(*arguments)

        await self._wait_until_none(lambda: [] if self.faults_ended else ["faults may repeat the command"])
        async with self._traffic:
            with mock.patch.object(capture, "capture_in_flight", delete_and_capture):
                snapshot = await self._run(lambda: self._print(open_keeper(self.settings).take("daily").id))
        assert "take back the DELETE" not in await self._restore(snapshot=snapshot)

    async def delete_during_rebuild(self):
        """A router from before the rebuild has committed orders that the seeds lack."""
        async with self._traffic:
            await self._stop_services()
            await self._run(partial(change.apply, rebuild=["orders"], wait=False, yes=True))
            await self._send_orders(3)
            table = self.catalog.with_division(self.division).tables["orders"]
            ends = [log.end for log in self.kafka.topics["orders"]]
            await self._run(partial(set_router_start, self.settings, table, ends))
            await self._run(self._delete_all)
            await self._start_services()
        await self._run(partial(change.apply, yes=True))


@pytest.mark.parametrize("step", ["delete_during_snapshot", "delete_during_rebuild"])
def test_concurrent_deletion_has_its_whole_effect(step, seed):
    require_equal_views(ConcurrentDeletion(seed, [(step,)]))


class LaterDeletion(Recovery):
    """The marks of a DELETE are gone when the table needs them. One of its orders has been sent again."""

    async def operate(self):
        self._patch.setattr(segments, "MOST_BYTES_IN_MEMORY", 0)  # or the checkpoints would have all rows
        await super().operate()

    async def _delete_and_send_again(self):
        await self._send_orders(3, customers=["emil"])
        await self._run(
            lambda: EventDeletion(self.settings, self.catalog, "orders").run(
                lambda tables, _: select_events(tables, "customer = 'emil'")
            )
        )
        repeated_order = self._orders[-1]
        self._orders = [*(order for order in self._orders if order["customer"] != "emil"), repeated_order]
        await self._send([self._encode("orders", repeated_order)])

    async def restore_after_resize(self):
        async with self._traffic:
            await self._wait_until_none(lambda: [] if self.faults_ended else ["faults may repeat the command"])
            await self._send_orders(2, customers=["emil"])
            await self._require_stored_views()
            await self._run(partial(storage.backup, BACKUP))
            await self._delete_and_send_again()
            self.settings = configured(self.settings, worker={"parallelism": 2})
            await self._run(partial(change.apply, yes=True))
            await self._send_orders(3)
            await self._require_stored_views()
            await self._stop_services()
            self._empty(["storage"])
        output = await self._restore(BACKUP)
        await self._start_services()
        assert "Table orders gets" in output
        assert "LOSES" not in output


class RoutedLaterDeletion(LaterDeletion):
    parallelism = 3

    async def lose_task_topic(self):
        async with self._traffic:
            await self._stop_services()
            await self._delete_and_send_again()
            self.brokers.delete(self.division.name_task_topic("orders"))
            output = await self._run(partial(change.apply, yes=True))
            await self._start_services()
        assert "LOSES" not in output


@pytest.mark.parametrize(
    ("kind", "step"),
    [
        (RoutedLaterDeletion, "lose_task_topic"),
        *mark_as_trials((LaterDeletion, "restore_after_resize"), (RoutedLaterDeletion, "restore_after_resize")),
    ],
)
def test_deletion_is_repeated_at_its_place(kind, step, seed):
    require_equal_views(kind(seed, [(step,)], fault_seconds=1))


class UnerasedRecovery(Recovery):
    async def _erase(self):
        """Do nothing: the records before an erasure are not read again anyway."""


class RoutedUnerasedRecovery(UnerasedRecovery):
    parallelism = 3


@pytest.mark.trial
@pytest.mark.parametrize("kind", [UnerasedRecovery, RoutedUnerasedRecovery])
def test_undone_retention_stays_undone_after_kafka_is_set_back(kind, seed):
    steps = [("undo_edit", "retention"), ("set_kafka_back", "restore"), ("_require_stored_views",)]

    require_equal_views(kind(seed, steps))
