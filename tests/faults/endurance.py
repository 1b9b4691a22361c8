"""`make endurance`: after hours of load and faults, all tables equal SQL, and memory, disk and state are bounded."""

import os
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from fluvial.operations.cluster import ClusterSpec, LocalCluster
from fluvial.operations.cluster.java import JAVA_OPTIONS, QUICK_START
from support.minio import minio_server
from support.old_releases import RELEASE_0_4
from support.servers import OPTIMISING_COMPILER, own_cluster
from support.settings import configured
from support.trials.endurance import EnduranceTrial
from support.trials.long_trial import LongTrial
from support.trials.report import RECORD, ROOT, SEED
from support.trials.year.trial import Year, YearTrial

sys.path.append(str(ROOT / "tests" / "bench"))

from releases import other_release

APPLICATION_SECONDS = 60 * float(os.environ.get("MINUTES") or 60)
PIPELINE_SECONDS = 60 * float(os.environ.get("MINUTES") or 120)
HISTORY = 300_000
FLEET = int(os.environ.get("KEYS") or 1_050_000)
CACHE_MB = 64
STEP_SECONDS = 3600.0

pytestmark = [pytest.mark.integration, pytest.mark.faults, pytest.mark.timeout(PIPELINE_SECONDS + 5400)]


@pytest.fixture
def replicated_cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[LocalCluster]:
    assert PIPELINE_SECONDS >= 120, "the tables would have too few rows to compare; use MINUTES=2 or more"
    monkeypatch.setenv(JAVA_OPTIONS, QUICK_START + OPTIMISING_COMPILER)
    spec = ClusterSpec(brokers=3, nodes=3, broker_heap_mb=512, node_heap_mb=768, ports="any")
    with own_cluster(tmp_path, spec) as cluster:
        yield cluster


def run_and_report(trial: LongTrial) -> list[str]:
    """Return the violations."""
    print(f"samples: {trial.levels.path}", flush=True)
    outcome = trial.run()
    print(f"{outcome.events:,} events, {outcome.rows:,} rows; seconds until each phase: {outcome.phases}")
    print(*(f"{name}: {value}" for name, value in outcome.seen.items()), sep="\n")
    if not trial.is_rehearsal:
        outcome.record()
    return outcome.violations


@pytest.mark.timeout(APPLICATION_SECONDS + 5 * STEP_SECONDS)
def test_application(replicated_cluster: LocalCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    old_program = other_release(RELEASE_0_4, RECORD.parent, print).commands / "fluvial"
    with minio_server(tmp_path / "minio") as minio:
        for name, value in minio.environment.items():
            monkeypatch.setenv(name, value)
        settings = configured(replicated_cluster.settings, storage={"url": minio.url})
        year = Year(APPLICATION_SECONDS, HISTORY, FLEET, CACHE_MB, STEP_SECONDS, old_program)
        violations = run_and_report(YearTrial(year, SEED, settings, RECORD.parent / "faults", replicated_cluster))
    assert not violations, "\n".join(violations)


def test_pipelines(replicated_cluster: LocalCluster) -> None:
    violations = run_and_report(EnduranceTrial(PIPELINE_SECONDS, SEED, replicated_cluster, RECORD.parent / "faults"))
    assert not violations, "\n".join(violations)
