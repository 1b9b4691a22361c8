"""After history in random order and kills, all shipped and example tables equal SQL."""

from pathlib import Path

import pytest

from fluvial.settings import Settings
from support.trials.convergence import ConvergenceTrial, Size
from support.trials.report import SEED

pytestmark = [pytest.mark.faults, pytest.mark.integration]

SMALL = Size(history=300, hours=80, seconds=4.0, kills=1, workers=1, partitions=2, converge_seconds=240.0)


@pytest.mark.trial
def test_tables_equal_sql_and_alerts_follow_from_them(cluster_settings: Settings, tmp_path: Path) -> None:
    outcome = ConvergenceTrial(SMALL, SEED, cluster_settings, tmp_path).run()
    print(outcome)
    assert outcome.violations == [], f"seed {SEED}"
    assert all(outcome.seen["alerts"].values())
