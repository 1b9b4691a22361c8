"""`make upgrade`: it installs the old version from the repository's history, which takes minutes."""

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

# The last commit of version 0.1.
OLD_VERSION = os.environ.get("FROM") or "2a48da6"
SIZE = Size(history=300, hours=30, seconds=4.0, kills=0, workers=2, partitions=2, converge_seconds=300.0)


def test_tables_equal_sql_after_an_upgrade(cluster_settings: Settings) -> None:
    old_program: Path = other_release(OLD_VERSION, RECORD.parent, print).commands / "fluvial"
    UpgradeTrial(SIZE, SEED, cluster_settings, RECORD.parent / "faults", old_program).run().require_invariants()
