"""`make endurance`: after hours of load and faults, all tables equal SQL, and memory, disk and state are bounded."""

import os
from pathlib import Path

import pytest

from fluvial.operations.cluster import ClusterSpec
from support.servers import own_cluster
from support.trials.endurance import EnduranceTrial
from support.trials.report import RECORD, SEED

SECONDS = 60 * float(os.environ.get("MINUTES") or 120)

pytestmark = [pytest.mark.integration, pytest.mark.faults, pytest.mark.timeout(SECONDS + 5400)]


def test_deployment_endures(tmp_path: Path) -> None:
    assert SECONDS >= 120, "the tables would have too few rows to compare; use MINUTES=2 or more"
    spec = ClusterSpec(brokers=3, nodes=3, broker_heap_mb=512, node_heap_mb=768, ports="any")
    with own_cluster(tmp_path, spec) as cluster:
        trial = EnduranceTrial(SECONDS, SEED, cluster, RECORD.parent / "faults")
        print(f"samples: {trial.levels.path}", flush=True)
        outcome = trial.run()
        print(*trial.levels.describe(), f"seconds until each phase: {outcome.phases}", sep="\n")
        if not trial.is_rehearsal:
            outcome.record()
    assert not outcome.violations, "\n".join(outcome.violations)
