"""`make upgrade`: it installs the released versions from the repository's history, which takes minutes."""

import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pyarrow as pa
import pytest
from confluent_kafka import OFFSET_END, TopicPartition

from fluvial.base.cassandra import connected
from fluvial.base.transport.admin import admin_client
from fluvial.settings import Settings
from support.commands import Commands, environment
from support.deployment import separate_deployment
from support.old_releases import RELEASE_0_1, RELEASE_0_2, RELEASE_0_3, RELEASE_0_4, RELEASE_0_5, RELEASE_0_6
from support.settings import configured
from support.trials import tolls
from support.trials.convergence import Size
from support.trials.report import RECORD, ROOT, SEED
from support.trials.upgrade import UpgradeTrial, old_environment
from support.view_deployments import ViewDeployment

sys.path.append(str(ROOT / "tests" / "bench"))

from releases import other_release

pytestmark = [pytest.mark.faults, pytest.mark.integration, pytest.mark.trial]

# The last commits of versions 0.1 to 0.6.
ALL_RELEASES = [RELEASE_0_1, RELEASE_0_2, RELEASE_0_3, RELEASE_0_4, RELEASE_0_5, RELEASE_0_6]
RELEASES = [os.environ["FROM"]] if os.environ.get("FROM") else ALL_RELEASES
SIZE = Size(history=300, hours=30, seconds=4.0, kills=0, workers=2, partitions=2, converge_seconds=300.0)


@pytest.mark.parametrize("release", RELEASES)
def test_tables_equal_sql_after_an_upgrade(release: str, cluster_settings: Settings) -> None:
    old_program: Path = other_release(release, RECORD.parent, print).commands / "fluvial"
    UpgradeTrial(SIZE, SEED, cluster_settings, RECORD.parent / "faults", old_program).run().require_invariants()


@contextmanager
def deployed_by_program(program: Path, cluster_settings: Settings, folder: Path) -> Iterator[ViewDeployment]:
    """Provide a deployment of the tolls that an old release has provisioned. It would refuse one of this release."""
    (folder / "views.sql").write_text(tolls.TABLE + tolls.VIEWS)
    worker = {"declarations": str(folder / "views.sql"), "shipped": False}
    with separate_deployment(configured(cluster_settings, kafka={"partitions": 2}, worker=worker), "views") as settings:
        subprocess.run([program, "init", "--quiet"], env=old_environment(settings), cwd=folder, check=True)
        with connected(settings.cassandra, "read", keyspace=settings.cassandra.keyspace) as session:
            yield ViewDeployment(settings, Commands(environment(settings), folder), session)


def test_views_can_change_before_any_new_worker_has_run(cluster_settings: Settings, tmp_path: Path) -> None:
    old_program: Path = other_release(os.environ.get("FROM") or RELEASE_0_3, RECORD.parent, print).commands / "fluvial"
    if " 0.3." not in subprocess.check_output([old_program, "--version"], text=True):
        pytest.skip("only the views of 0.3 have copies of their tables")
    times = [datetime(2024, 3, 30, tzinfo=UTC) + timedelta(seconds=n) for n in range(8_000)]
    rows = [
        {"gate": "abcdefg"[n % 7], "event_time": time, "cents": n, "axles": n % 5, "plate": "x"}
        for n, time in enumerate(times)
    ]
    with deployed_by_program(old_program, cluster_settings, tmp_path) as views:

        def run_old_version() -> subprocess.CompletedProcess[str]:
            command = [old_program, "run", "--until-caught-up"]
            variables = old_environment(views.settings)
            return subprocess.run(command, env=variables, cwd=tmp_path, capture_output=True, text=True, check=False)

        views.publish("tolls", rows)
        outcome = run_old_version()
        assert outcome.returncode == 0, outcome.stderr
        admin = admin_client(views.settings.kafka)
        ends = [TopicPartition(views.settings.kafka.topic("tolls"), partition, OFFSET_END) for partition in range(2)]
        for deletion in admin.delete_records(ends).values():
            deletion.result(60)

        views.commands.run("init")
        total = sum(row["cents"] * row["axles"] for row in rows)
        assert f"={total}" in views.commands.run("sql", "SELECT '=' || sum(cents * axles) FROM tolls").out
        (tmp_path / "views.sql").write_text(tolls.TABLE + tolls.VIEWS + tolls.PLATE_VIEW)
        refusal = views.commands.run("apply", "--yes", code=1)
        assert (
            "Table tolls lacks older values of tolls.plate, which is complete after 2024-03-30T02:13:19Z" in refusal.out
        )
        assert "cannot add plates" in refusal.err

        (tmp_path / "views.sql").write_text(tolls.TABLE + tolls.LATER_VIEWS)
        views.commands.run("apply", "--yes")
        changed_views = ViewDeployment(views.settings, views.commands, views.session)
        changed_views.reference.add_records("tolls", pa.Table.from_pylist(rows))
        assert changed_views.differences() == {}
        assert run_old_version().returncode == 1
