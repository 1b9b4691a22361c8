"""Workers and sinks on simulated servers with faults: every row and every ledger must follow from the log."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from support.seeds import split_seeds
from support.simulated.plan_filters import with_late_events
from support.simulated.runs import draw_plan, run_plan, run_seed
from support.simulated.topologies import TOPOLOGIES

FIXED_SEEDS = split_seeds(range(1, 37), default=2, unit=0, ci=6)


def test_new_seeds_keep_the_invariants(seed: int, request: pytest.FixtureRequest) -> None:
    keep_log = request.config.getoption("--seed", default=None) is not None
    outcome = run_seed(seed, keep_log=keep_log)
    if keep_log:
        print(outcome)
    if outcome.violations:
        pytest.fail(str(outcome if keep_log else run_seed(seed, keep_log=True)), pytrace=False)


@pytest.mark.trial
def test_seed_gives_the_same_run_in_every_process() -> None:
    program = (
        "import logging, sys; logging.disable(logging.CRITICAL)\n"
        f"sys.path.insert(0, {str(Path(__file__).parents[1])!r})\n"
        "from support.simulated.runs import run_seed\n"
        "print(*(run_seed(seed).digest for seed in (11, 12, 13)))"
    )
    digests = subprocess.run(
        [sys.executable, "-c", program],
        env={**os.environ, "PYTHONHASHSEED": "1"},
        check=True,
        capture_output=True,
        text=True,
    ).stdout
    assert digests == " ".join(run_seed(seed).digest for seed in (11, 12, 13)) + "\n"


@pytest.mark.extended
@pytest.mark.parametrize(("number", "topology"), list(enumerate(TOPOLOGIES, 101)))
def test_tables_and_alerts_converge_after_many_late_events(number: int, topology: str) -> None:
    run = run_plan(with_late_events(draw_plan(number), topology))
    assert not run.violations, str(run)
