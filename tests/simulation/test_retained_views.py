"""Random views with a retention equal SQL over all events after each operation; see `support.simulated.retained_views`."""

import random

import pytest

from support.simulated.retained_views import OPERATIONS, RetainedViews

pytestmark = pytest.mark.extended

# An operation takes as long as most simulated runs, so the fixed seeds share them. Together they have each kind of view.
FIXED_OPERATIONS = {
    0: ["add reader", "add aggregate", "rename", "restore"],
    1: ["add column", "rename", "rebuild"],
    2: ["rename", "resize", "add reader"],
}
FIXED_SEEDS = tuple(FIXED_OPERATIONS)
SEED_COST = 1_000


@pytest.mark.trial
def test_views_keep_their_history_through_operations(seed):
    all_operations = random.Random(f"operations {seed}").sample(OPERATIONS, len(OPERATIONS))
    operations = FIXED_OPERATIONS.get(seed, all_operations)
    deployment = RetainedViews(seed, operations)
    deployment.run()
    print(*deployment.trace.lines, sep="\n")

    assert deployment.find_violations() == []
    assert deployment.finished == operations
