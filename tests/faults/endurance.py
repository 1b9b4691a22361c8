"""`make endurance`: after hours of load and faults, all tables equal SQL, and memory, files and state have levelled off."""

import os
from pathlib import Path

import pytest

from fluvial.cluster import ClusterSpec
from support.servers import own_cluster
from support.trials.endurance import STATE_SAMPLE_SECONDS, EnduranceTrial
from support.trials.levels import check_duration
from support.trials.report import RECORD, SEED

SECONDS = 60 * float(os.environ.get("MINUTES") or 120)

pytestmark = [pytest.mark.integration, pytest.mark.faults, pytest.mark.timeout(SECONDS + 3600)]


def test_deployment_endures(tmp_path: Path) -> None:
    check_duration(SECONDS, STATE_SAMPLE_SECONDS)
    spec = ClusterSpec(brokers=3, nodes=3, broker_heap_mb=512, node_heap_mb=768, ports="any")
    with own_cluster(tmp_path, spec) as cluster:
        outcome = EnduranceTrial(SECONDS, SEED, cluster, RECORD.parent / "faults").run()
    outcome.require_invariants()
