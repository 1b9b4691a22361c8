"""Any mistake can be undone, and any system can be lost; see `support.simulated.recovery`."""

from functools import partial

import pytest

from fluvial.cli import change
from support.deployment import configured
from support.simulated.recovery import SYSTEMS, Recovery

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
    try:
        deployment.run()
    finally:
        print(*deployment.trace.lines, sep="\n")

    assert deployment.find_violations() == []
    assert deployment.killed_restores or seed not in FIXED_SEEDS
