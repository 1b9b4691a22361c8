"""`make endurance`: after a long time of load and faults, all tables equal SQL, and memory, disk and state are bounded."""

import os
import shlex
from collections.abc import Iterator, Sequence
from pathlib import Path

import pytest

from fluvial.operations.cluster import ClusterSpec, LocalCluster
from fluvial.operations.cluster.java import JAVA_OPTIONS, QUICK_START
from support.lifecycle.steps import parse_sequence
from support.old_releases import RELEASE_0_5, install_release
from support.servers import OPTIMISING_COMPILER, own_cluster
from support.trials.endurance import EnduranceTrial
from support.trials.long_trial import LongTrial
from support.trials.report import RECORD, SEED
from support.trials.year.trial import Year, YearTrial, generate_year

APPLICATION_SECONDS = 60 * float(os.environ.get("MINUTES") or 40)
EXAMPLES_SECONDS = 60 * float(os.environ.get("MINUTES") or 120)
FLEET = int(os.environ.get("KEYS") or 50_000)

pytestmark = [pytest.mark.integration, pytest.mark.faults, pytest.mark.timeout(EXAMPLES_SECONDS + 5400)]


@pytest.fixture
def replicated_cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[LocalCluster]:
    assert EXAMPLES_SECONDS >= 120, "the tables would have too few rows to compare; use MINUTES=2 or more"
    monkeypatch.setenv(JAVA_OPTIONS, QUICK_START + OPTIMISING_COMPILER)
    spec = ClusterSpec(brokers=3, nodes=3, broker_heap_mb=512, node_heap_mb=768, ports="any")
    with own_cluster(tmp_path, spec) as cluster:
        yield cluster


def run_and_report(trial: LongTrial, variables: Sequence[str]) -> list[str]:
    """Return the violations. The report repeats those ``variables`` of the environment that are set."""
    trial.outcome.seen["variables"] = [
        f"{name}={shlex.quote(os.environ[name])}" for name in variables if os.environ.get(name)
    ]
    print(f"samples: {trial.levels.path}", flush=True)
    outcome = trial.run()
    print(f"{outcome.events:,} events, {outcome.rows:,} rows; seconds until each phase: {outcome.phases}")
    print(*(f"{name}: {value}" for name, value in outcome.seen.items()), sep="\n")
    if not trial.is_rehearsal:
        outcome.record()
    return outcome.violations


@pytest.mark.timeout(APPLICATION_SECONDS + 1800)
def test_application(request: pytest.FixtureRequest) -> None:
    sequence = parse_sequence(os.environ["STEPS"]) if os.environ.get("STEPS") else generate_year(SEED)
    # The time of the run includes the start of the servers.
    year = Year(sequence, FLEET, install_release(RELEASE_0_5), APPLICATION_SECONDS)
    cluster = request.getfixturevalue("replicated_cluster")
    trial = YearTrial(year, SEED, cluster.settings, RECORD.parent / "faults", cluster)
    violations = run_and_report(trial, ("MINUTES", "KEYS", "STEPS"))
    assert not violations, "\n".join(violations)


def test_examples(replicated_cluster: LocalCluster) -> None:
    trial = EnduranceTrial(EXAMPLES_SECONDS, SEED, replicated_cluster, RECORD.parent / "faults")
    violations = run_and_report(trial, ("MINUTES",))
    assert not violations, "\n".join(violations)
