"""Workers are killed while they mark and repair backdated versions. The tables still end as SQL has them."""

import random
import signal
from pathlib import Path

import pytest

from fluvial.base.diagnostics import failpoints
from fluvial.settings import Settings
from support.deployment import separate_deployment
from support.lookups import DeployedLookup
from support.trials.report import SEED

pytestmark = [pytest.mark.extended, pytest.mark.faults, pytest.mark.integration]

KILLED_WITHIN_SECONDS = 180


@pytest.mark.trial
def test_tables_equal_sql_after_kills_amid_backdated_versions(cluster_settings: Settings, tmp_path: Path) -> None:
    with separate_deployment(cluster_settings, "lookup_kills") as settings:
        deployed = DeployedLookup(settings, tmp_path, random.Random(SEED))
        deployed.load_versions(15)
        deployed.import_readings()
        deployed.commands.run("run", "--until-caught-up")

        for failpoint in ("worker.after-lookup-mark=kill", "worker.between-repair-and-settle=kill@4"):
            deployed.load_versions(10)
            with deployed.commands.started("worker", **{failpoints.VARIABLE: failpoint}) as worker:
                assert worker.wait(KILLED_WITHIN_SECONDS) == -signal.SIGKILL
        deployed.load_versions(10)
        assert deployed.differences(), "the trial has changed no row"
        deployed.commands.run("run", "--until-caught-up")

        assert deployed.differences() == [], f"seed {SEED}"
