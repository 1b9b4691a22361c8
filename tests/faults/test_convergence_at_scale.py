"""The trial of `test_convergence` with two months of history, several workers and many kills."""

from pathlib import Path

import pytest

from fluvial.settings import Settings
from support.trials.convergence import ConvergenceTrial, Size
from support.trials.report import SEED

pytestmark = [pytest.mark.faults, pytest.mark.integration, pytest.mark.trial]

LARGE = Size(history=20_000, hours=60 * 24, seconds=120.0, kills=5, workers=2, partitions=3, converge_seconds=900.0)


def test_tables_equal_sql_and_alerts_follow_from_them(cluster_settings: Settings, tmp_path: Path) -> None:
    outcome = ConvergenceTrial(LARGE, SEED, cluster_settings, tmp_path).run()
    print(outcome)
    assert outcome.violations == [], f"seed {SEED}"
    assert all(outcome.seen["alerts"].values())
