"""The observed state of a deployment: sums, lag, JSON and metrics."""

import json
import time
from concurrent.futures import ThreadPoolExecutor
from queue import Queue
from unittest import mock

import pytest

from fluvial.deployment.monitoring.kafka_state import GroupState, KafkaState
from fluvial.deployment.monitoring.observer import DeploymentObserver, DeploymentStatus, ServerView, ledger_by_topic
from fluvial.errors import FluvialError
from fluvial.services.api import CachedDeploymentStatus
from fluvial.settings import CassandraSettings, Settings
from fluvial.stream_apps.checkpoints.format import Manifest, encode_manifest
from fluvial.stream_apps.checkpoints.keys import StateId, manifest_key
from fluvial.stream_apps.checkpoints.reading import CheckpointFollower
from fluvial.stream_apps.checkpoints.store import StoredRecord
from support.cql_nodes import HOSTS, cql_nodes
from support.running_sink import CATALOG
from support.unreachable import silent_port

COUNTED = {"records": 10, "ticks": 1, "aggregated": 6, "duplicates": 2, "dead_lettered": 1, "skipped": 0}


@pytest.fixture(autouse=True)
def without_kafka(monkeypatch: pytest.MonkeyPatch) -> None:
    """Its client would connect to the default address."""
    monkeypatch.setattr("fluvial.deployment.monitoring.observer.KafkaObserver", mock.Mock())


def manifest(offset: int, **changed: int) -> Manifest:
    return Manifest(offset, {"ledger": {"minute": COUNTED | changed}, "components": {}}, {})


def test_ledgers_are_summed_by_topic_and_view() -> None:
    manifests = {StateId("t", 0, 0): manifest(10), StateId("t", 1, 0): manifest(10)}
    [line] = ledger_by_topic(manifests, {("t", 0): 10, ("t", 1): 15})
    assert (line.records, line.aggregated, line.behind, line.adds_up) == (20, 12, 5, True)


def test_differences_of_two_partitions_do_not_cancel_each_other() -> None:
    manifests = {StateId("t", 0, 0): manifest(10, duplicates=3), StateId("t", 1, 0): manifest(10, duplicates=1)}
    [line] = ledger_by_topic(manifests, {})
    assert line.records == line.outcomes
    assert not line.adds_up


def test_json_contains_times_in_rfc_3339() -> None:
    servers = (ServerView("kafka", True, "1 broker"),)
    view = DeploymentStatus(1_764_000_000_123, None, servers)
    document = json.loads(json.dumps(view.as_dict()))
    assert document["ok"]
    assert document["at"] == "2025-11-24T16:00:00.123Z"


@pytest.mark.slow
def test_hanging_cassandra_is_reported_as_down(monkeypatch: pytest.MonkeyPatch) -> None:
    """The driver itself considers such a node as up for 20 seconds."""

    def down(_: DeploymentObserver) -> None:
        raise FluvialError("not started")

    monkeypatch.setattr(DeploymentObserver, "_query_kafka", down)
    monkeypatch.setattr(DeploymentObserver, "_query_registry", down)
    monkeypatch.setattr("fluvial.base.cassandra.ANSWER_SECONDS", 0.5)
    with cql_nodes() as nodes:
        observer = DeploymentObserver(Settings(cassandra=nodes.settings), CATALOG)
        seen = []
        for hanging in ([], HOSTS[:1], HOSTS, []):
            nodes.hanging = set(hanging)
            seen.append(observer.observe().servers[2])
        observer.close()
    assert [server.ok for server in seen] == [True, True, False, True]
    assert seen[2].told == "Cassandra does not answer: no response in time"
    with silent_port() as port:
        monkeypatch.setattr("fluvial.deployment.monitoring.servers.ANSWER_TIMEOUT_SECONDS", 0.2)
        observer = DeploymentObserver(Settings(cassandra=CassandraSettings(port=port)), CATALOG)
        assert observer.observe().servers[2].told == "no answer within 0.2 s"
        observer.close()


def test_slow_observation_returns_the_previous_one_meanwhile() -> None:
    looks: Queue[str] = Queue()

    class Slow:
        def observe(self) -> str:
            return looks.get(timeout=60)

    looking = CachedDeploymentStatus(Slow())  # type: ignore[arg-type]
    looks.put("first")
    assert looking() == "first"
    looking._until = 0.0
    with ThreadPoolExecutor(1) as pool:
        second = pool.submit(looking)
        while not looking._lock.locked():
            time.sleep(0.01)
        assert looking() == "first"
        looks.put("second")
        assert second.result(60) == "second"


def test_lag_excludes_deleted_records() -> None:
    facts = KafkaState(
        ("broker",), {("t", 0): 40}, {("t", 0): 50}, {}, {"g": GroupState("stable", 1, {("t", 0): 7})}, {}
    )
    assert facts.lag("g", ("t", 0)) == 10


def test_checkpoints_are_read_from_the_previous_end() -> None:
    place, asked, log = StateId("t", 3, 0), [], []

    def read(spans):  # type: ignore[no-untyped-def]
        asked.append(dict(spans))
        return iter([r for r in log if r.offset >= spans[r.partition][0]])

    manifests = CheckpointFollower(None, "c", 2, [place], read)  # type: ignore[arg-type]
    assert manifests.poll() == {}
    log.append(StoredRecord(1, 0, manifest_key(place, "w", 0), encode_manifest(manifest(10))))
    assert manifests.poll()[place].next_offset == 10
    log.append(StoredRecord(1, 5, manifest_key(place, "w", 1), encode_manifest(manifest(20))))
    assert manifests.poll()[place].next_offset == 20
    assert [spans[1][0] for spans in asked] == [0, 0, 1]


def test_status_metrics_are_documented() -> None:
    from fluvial.base.diagnostics.metrics import ServiceCollector
    from fluvial.deployment.monitoring.observer import (
        GroupView,
        PartitionLag,
        SideTopicsView,
        TopicView,
        status_metrics,
    )
    from support.metrics_port import undocumented_metrics

    manifests = ledger_by_topic(
        {StateId("t", 0, 0): manifest(10, duplicates=3), StateId("t", 1, 0): manifest(10, duplicates=1)}, {}
    )
    lag = PartitionLag(0, 3, 10, 7, 1.5)
    group = GroupView("g", "worker", "stable", 1, "t", 7, 1.5, None, (lag,))
    topic = TopicView("t", "events", (10,), 10, None, 2)
    view = DeploymentStatus(
        0,
        None,
        (ServerView("kafka", False, "gone"),),
        (),
        (topic,),
        (group,),
        tuple(manifests),
        (SideTopicsView("t", 4),),
        (),
    )
    samples = [s for f in ServiceCollector(lambda: status_metrics(view)).collect() for s in f.samples]
    assert undocumented_metrics(samples) == set()
    found = {(s.name, *s.labels.values()): s.value for s in samples}
    assert found["fluvial_server_up", "kafka"] == 0
    assert found["fluvial_ledger_difference", "t", "minute"] == 1
    assert found["kafka_consumergroup_group_lag", "g", "t", "0"] == 7
    assert found["fluvial_set_aside_records", "t", "dead-letter"] == 4
