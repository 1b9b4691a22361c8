"""Network partitions between brokers and between Cassandra nodes, while clients can reach all of them."""

import contextlib
import time
from collections.abc import Iterator

import pytest

from fluvial.operations.cluster import ClusterSpec, LocalCluster
from fluvial.operations.cluster.servers.cassandra import NODE_HOSTS
from support.proxy import Proxy
from support.trials.report import Outcome
from support.trials.requests import KEYS, Writer, compare_log, during, prepare_rows, request_loops
from support.trials.servers import in_sync, linked_cluster, placed_topic
from support.waiting import until

pytestmark = [pytest.mark.integration, pytest.mark.faults]

# A leader removes followers that have not fetched for replica.lag.time.max.ms (30 s); it checks every 15 s.
CUT_SECONDS = 75.0


@pytest.fixture
def brokers(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[LocalCluster, dict[str, Proxy]]]:
    """Start three brokers with proxies between them."""
    spec = ClusterSpec(brokers=3, nodes=0, registry=False, broker_heap_mb=384, ports="any", proxied=True)
    with linked_cluster(tmp_path_factory.mktemp("brokers"), spec) as found:
        yield found


@pytest.fixture
def nodes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[LocalCluster, dict[str, Proxy]]]:
    """Start three nodes with proxies between them."""
    spec = ClusterSpec(brokers=0, nodes=3, registry=False, node_heap_mb=512, ports="any", proxied=True)
    with linked_cluster(tmp_path_factory.mktemp("nodes"), spec) as found:
        yield found


def test_followers_cannot_reach_the_leader(brokers: tuple[LocalCluster, dict[str, Proxy]]) -> None:
    """The leader keeps its role, as it reaches the controller. It acknowledges records only if min.insync.replicas is 1."""
    cluster, proxies = brokers
    kafka = cluster.settings.kafka
    with contextlib.ExitStack() as stack:
        topics = {n: stack.enter_context(placed_topic(kafka, [[1, 2, 3]], **{"min.insync.replicas": n})) for n in "12"}
        with contextlib.ExitStack() as writing:
            writers = {n: writing.enter_context(Writer(kafka, t, rate=200)) for n, t in topics.items()}
            time.sleep(3)
            started = time.monotonic()
            proxies["kafka-1"].cut()
            until(lambda: in_sync(kafka, topics["1"]) == [[1]], CUT_SECONDS - 5, "the leader is alone")
            alone = time.monotonic()
            time.sleep(max(3.0, started + CUT_SECONDS - time.monotonic()))
            restored = time.monotonic()
            acknowledged = {n: w.journal.acknowledged_between(alone + 1, restored) for n, w in writers.items()}
            proxies["kafka-1"].restore()
            time.sleep(10)
        for n, topic in topics.items():
            journal = writers[n].journal
            outcome = Outcome(15, f"cut between a leader and its followers, min.insync.replicas={n}")
            outcome.faults = [f"cut to kafka-1 for {restored - started:.0f} s"]
            found = compare_log(
                outcome, kafka, topic, journal, alone_after=round(alone - started, 1), acknowledged_alone=acknowledged[n],
                longest_gap=round(journal.longest_gap(started, restored), 1),
            )  # fmt: skip
            outcome.violations = found.violations()
            if n == "2" and acknowledged[n]:
                outcome.violations.append(f"I1: {acknowledged[n]} records were acknowledged by one broker of three")
            outcome.require_invariants()


def test_node_is_cut_off_from_the_others(nodes: tuple[LocalCluster, dict[str, Proxy]]) -> None:
    """The node returns old rows at ONE and errors at quorum; requests to the other nodes succeed at quorum."""
    cluster, proxies = nodes
    rows = prepare_rows(cluster.settings.cassandra)
    with request_loops(rows) as loops:
        time.sleep(4)
        started = time.monotonic()
        proxies["cassandra-3"].cut()
        time.sleep(25)
        others = rows.write("LOCAL_QUORUM", range(KEYS), 1, hosts=NODE_HOSTS[:2])
        stale = rows.older_at(NODE_HOSTS[2], "ONE", range(KEYS), 1)
        refused = rows.refused_at(NODE_HOSTS[2], "LOCAL_QUORUM", range(20))
        ended = time.monotonic()
        proxies["cassandra-3"].restore()
        restored = time.monotonic()
        until(lambda: rows.older_at(NODE_HOSTS[2], "ONE", range(KEYS), 1) == 0, 120, "the node is consistent")
        healed = time.monotonic()
    writers = [a for a in loops if a.purpose == "write"]
    missing = {w.level: w.missing() for w in writers}
    events = sum(len(w.journal.acknowledged) for w in writers)
    outcome = Outcome(15, "cut between a node and the two others", events=events)
    outcome.faults = [f"cut to cassandra-3 for {ended - started:.0f} s"]
    outcome.violations = [f"I2: {n} acknowledged rows of {level} are missing" for level, n in missing.items() if n]
    outcome.seen = during(loops, started, ended) | {
        "written at LOCAL_QUORUM through the other nodes": others, "stale at ONE on the isolated node": stale,
        "rejected by it at LOCAL_QUORUM, of 20": refused, "consistent after": round(healed - restored, 1),
        "missing afterwards": missing,
    }  # fmt: skip
    outcome.require_invariants()
