"""Fault trials of a whole deployment while some of three brokers and three Cassandra nodes fail."""

from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from fluvial.operations.cluster import ClusterSpec, LocalCluster
from support.servers import own_cluster
from support.trials.report import SEED
from support.trials.servers import Quorum
from support.trials.trial import Scenario, ViewTrial

pytestmark = [pytest.mark.integration, pytest.mark.faults, pytest.mark.timeout(900)]

Faults = Callable[[ViewTrial], None]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    """Start three brokers, three nodes and a registry."""
    spec = ClusterSpec(brokers=3, nodes=3, broker_heap_mb=384, node_heap_mb=512, ports="any")
    with own_cluster(tmp_path_factory.mktemp("whole"), spec) as cluster:
        yield cluster


def kill(kind: str, count: int, least: float, most: float) -> Faults:
    """Kill some of three servers, and restart them after ``least`` to ``most`` seconds."""

    def faults(t: ViewTrial) -> None:
        t.wait(0.5, 3.0)
        t.kill_servers(t.rng.sample([f"{kind}-{i}" for i in (1, 2, 3)], count), least, most)

    return faults


def kill_the_controller(t: ViewTrial) -> None:
    """Kill and restart the broker with the active controller."""
    assert t.cluster is not None
    t.wait(0.5, 3.0)
    t.kill_servers([f"kafka-{Quorum(t.cluster).wait().node}"], 5.0, 15.0)


def pause_a_node(t: ViewTrial) -> None:
    """Pause a node for 20 s."""
    t.wait(0.5, 3.0)
    t.pause_server(f"cassandra-{t.rng.randint(1, 3)}", 20.0)


SCENARIOS: dict[int, tuple[str, Faults]] = {
    8: ("SIGKILL one of three brokers", kill("kafka", 1, 12.0, 18.0)),
    9: ("SIGKILL two of three brokers", kill("kafka", 2, 8.0, 14.0)),
    10: ("SIGKILL the active controller and its broker", kill_the_controller),
    12: ("SIGKILL one of three nodes", kill("cassandra", 1, 8.0, 14.0)),
    13: ("SIGKILL two of three nodes", kill("cassandra", 2, 8.0, 14.0)),
    14: ("one of three nodes stands still for 20 s", pause_a_node),
}


@pytest.mark.parametrize("row", SCENARIOS)
def test_invariants_hold_after_server_faults(cluster: LocalCluster, row: int, tmp_path: Path) -> None:
    title, faults = SCENARIOS[row]
    scenario = Scenario(row, title, faults, posts=0.0)
    ViewTrial(scenario, SEED, cluster.settings, tmp_path, cluster).run().require_invariants()
