"""Any mistake can be undone, and any system can be lost; see `support.simulated.recovery`."""

from functools import partial

import pytest

from fluvial.cli import change
from fluvial.operations.provision.deployment import provision
from fluvial.operations.provision.divisions import settle_division
from support.deployment import configured
from support.simulated.recovery import BACKUP, SYSTEMS, Recovery

pytestmark = pytest.mark.extended

FIXED_SEEDS = (1,)
SEED_COST = 1_000
ROUTED_CASES = ("all-lost",)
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
        *((Recovery, case) for case in STEPS),
        *(pytest.param(RoutedRecovery, case, marks=() if case in ROUTED_CASES else pytest.mark.soak) for case in STEPS),
        (ResizedRecovery, "deletion"),
        pytest.param(ResizedRecovery, "edited-table", marks=pytest.mark.soak),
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


class NewServers(Recovery):
    """Begins without task topics, and is restored with ``worker.parallelism``."""

    async def set_parallelism(self):
        self.settings = configured(self.settings, worker={"parallelism": 3})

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
            catalog = settle_division(settings, self.catalog)
            provision(settings.kafka, settings.registry, settings.cassandra, settings.worker.group, catalog)

        await self._run(initialize)
        await super()._start_services()


class BackupOfLists(InitializedServers):
    """Like one of 0.4, the backup has no snapshots. So the frozen rows must still be in Cassandra."""

    def _empty(self, systems):
        super()._empty(set(systems) - {"cassandra"})
        self._delete_files(f"{BACKUP.lstrip('/')}/snapshots")
        self._delete_files(f"{BACKUP.lstrip('/')}/views")


@pytest.mark.parametrize(
    ("kind", "steps", "expected_text"),
    [
        pytest.param(NewServers, [], "continue its state", marks=pytest.mark.soak),
        pytest.param(BackupOfLists, [], f"rows from {BACKUP}", marks=pytest.mark.soak),
        (InitializedServers, [], "the snapshot has other tasks"),
        (InitializedServers, [("resize",)], "continue its state"),
    ],
)
def test_backup_is_restored_onto_servers_with_a_parallelism(kind, steps, expected_text, seed):
    deployment = kind(seed, [("set_parallelism",), *steps, ("lose", *SYSTEMS)])

    require_equal_views(deployment)

    assert any(expected_text in line for line in deployment.trace.lines)


class UnerasedRecovery(Recovery):
    async def _erase(self):
        """Do nothing: the records before an erasure are not read again anyway."""


class RoutedUnerasedRecovery(UnerasedRecovery):
    parallelism = 3


@pytest.mark.parametrize("kind", [UnerasedRecovery, pytest.param(RoutedUnerasedRecovery, marks=pytest.mark.soak)])
def test_undone_retention_stays_undone_after_kafka_is_set_back(kind, seed):
    steps = [("undo_edit", "retention"), ("set_kafka_back", "restore"), ("_require_stored_views",)]

    require_equal_views(kind(seed, steps))
