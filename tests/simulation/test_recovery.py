"""Any mistake can be undone, and any system can be lost; see `support.simulated.recovery`."""

import pytest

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
    "erasure": [("restore_backup_from_before_erasure",)],
}


class RoutedRecovery(Recovery):
    parallelism = 3


@pytest.mark.parametrize(
    ("kind", "case"),
    [
        *((Recovery, case) for case in STEPS),
        *(pytest.param(RoutedRecovery, case, marks=() if case in ROUTED_CASES else pytest.mark.soak) for case in STEPS),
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
