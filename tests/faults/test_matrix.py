"""A short trial of the first rows of the fault matrix; `make faults` runs all rows."""

from pathlib import Path

import pytest

from fluvial.settings import Settings
from support.trials.load import Shape
from support.trials.report import SEED
from support.trials.trial import Scenario, ViewTrial

pytestmark = [pytest.mark.extended, pytest.mark.faults, pytest.mark.integration]


def wait_for_kills(t: ViewTrial) -> None:
    """Wait until failpoints have killed both workers and the sink."""
    for name in SHORT.failpoints:
        t.wait_for_exit(name, 120.0)


# One trial covers three rows, because starting the processes takes most of the time.
SHORT = Scenario(
    1,
    "SIGKILL a worker before it acknowledges a batch, another in the middle of a checkpoint, and the sink before it commits",
    wait_for_kills,
    Shape(events=2_000, seconds=4.0, late=0.1),
    partitions=2,
    posts=1.0,
    # Only `make faults` checks the recovery time, as it needs an idle machine.
    recovery_seconds=120.0,
    failpoints={
        "worker-1": "checkpoint.between-chunks-and-manifest=kill",
        "worker-2": "worker.between-publish-and-ack=kill@2",
        "sink-1": "sink.between-write-and-commit=kill",
    },
)


@pytest.mark.trial
def test_invariants_hold_after_kills(cluster_settings: Settings, tmp_path: Path) -> None:
    outcome = ViewTrial(SHORT, SEED, cluster_settings, tmp_path).run()
    assert outcome.events > 1_000
    assert len(outcome.recoveries) == 3, outcome.faults
    assert not outcome.violations, "\n".join([f"seed {SEED}", *outcome.violations])
