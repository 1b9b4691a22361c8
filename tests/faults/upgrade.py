"""`make upgrade`: it installs the released versions from the repository's history, which takes minutes."""

import os
import sys
from pathlib import Path

import pytest

from fluvial.settings import Settings
from support.trials.convergence import Size
from support.trials.report import RECORD, ROOT, SEED
from support.trials.upgrade import UpgradeTrial

sys.path.append(str(ROOT / "tests" / "bench"))

from releases import other_release

pytestmark = [pytest.mark.faults, pytest.mark.integration]

# The last commits of versions 0.1, 0.2 and 0.3.
RELEASES = [os.environ["FROM"]] if os.environ.get("FROM") else ["2a48da6", "2e3831ee", "241407b9"]
SIZE = Size(history=300, hours=30, seconds=4.0, kills=0, workers=2, partitions=2, converge_seconds=300.0)


@pytest.mark.parametrize("release", RELEASES)
def test_tables_equal_sql_after_an_upgrade(release: str, cluster_settings: Settings) -> None:
    old_program: Path = other_release(release, RECORD.parent, print).commands / "fluvial"
    UpgradeTrial(SIZE, SEED, cluster_settings, RECORD.parent / "faults", old_program).run().require_invariants()
