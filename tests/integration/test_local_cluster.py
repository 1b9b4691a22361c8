"""Local clusters with real servers. Each test starts only the servers that it needs."""

import json
import os
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from cassandra import OperationTimedOut, Timeout, Unavailable
from confluent_kafka import Producer
from confluent_kafka.admin import AdminClient, NewTopic

from fluvial.base.cassandra import CassandraError, connected
from fluvial.base.transport.admin import KafkaAdmin
from fluvial.base.transport.registry import Registry
from fluvial.deployment.monitoring.server_status import KafkaStatus, NotAnswering, kafka_status, read_status
from fluvial.deployment.provision.topics import delete_topics, ensure_topics, topic_spec
from fluvial.operations.cluster import ClusterSpec, LocalCluster, artifacts
from fluvial.operations.cluster.java import ClassArchive, find_java
from fluvial.settings import CassandraSettings, KafkaSettings, RegistrySettings, Settings
from support.commands import Commands
from support.unreachable import closed_port
from support.waiting import until

pytestmark = [
    pytest.mark.extended,
    pytest.mark.integration,
    pytest.mark.skipif(os.environ.get("FLUVIAL_TEST_SERVERS", "local") != "local", reason="tests local servers"),
]

Clusters = Callable[[ClusterSpec], LocalCluster]


@pytest.fixture
def clusters(tmp_path: Path) -> Iterator[Clusters]:
    """Return a function that creates clusters, not started yet; they are deleted after the test."""
    created: list[LocalCluster] = []

    def create(spec: ClusterSpec) -> LocalCluster:
        created.append(LocalCluster(tmp_path / f"cluster-{len(created)}", spec))
        return created[-1]

    yield create
    for cluster in created:
        cluster.wipe()


@pytest.mark.trial
def test_data_survive_kills_and_restarts(clusters: Clusters, tmp_path: Path) -> None:
    cluster = clusters(ClusterSpec(ports="any", node_heap_mb=768))
    cluster.start()
    settings, ports = cluster.settings, {s.name: s.ports for s in cluster.status()}
    _create(settings.kafka, "t", partitions=2)
    _produce(settings.kafka, "t", 100)
    schema = {"type": "record", "name": "T", "fields": []}
    with Registry(settings.registry) as registry:
        schema_id = registry.register("t-value", schema)
    _insert(settings.cassandra, 7)

    for name in cluster.spec.names:
        cluster.kill(name)
    with socket.create_server(("127.0.0.1", int(settings.kafka.brokers.rpartition(":")[2]))):
        cluster.start()
    new_ports = {s.name: s.ports for s in cluster.status()}
    assert {name for name in new_ports if new_ports[name] != ports[name]} == {"kafka-1"}
    assert cluster.settings.kafka.brokers != settings.kafka.brokers
    settings = cluster.settings
    assert _record_count(settings.kafka, "t") == 100
    with Registry(settings.registry) as registry:
        assert registry.by_id(schema_id) == schema
    assert _select(settings.cassandra) == [7]

    found = read_status(settings)
    assert found.ok
    assert isinstance(found.kafka, KafkaStatus)
    assert [(t.name, t.partitions, t.records) for t in found.kafka.topics] == [("t", 2, 100)]

    commands = Commands({**os.environ, "FLUVIAL_CLUSTER_DIR": str(cluster.directory)}, tmp_path)
    assert "starting" not in commands.run("up").err
    status = json.loads(commands.run("status", "--format", "json").out)
    assert [(s["name"], s["running"]) for s in status["servers"]] == [(name, True) for name in cluster.spec.names]
    assert status["kafka"]["brokers"] == [settings.kafka.brokers]
    assert commands.run("down").out == f"Stopped {', '.join(cluster.spec.names)}.\n"
    assert commands.run("down").out.startswith("Nothing runs in ")
    assert isinstance(read_status(settings).registry, NotAnswering)


@pytest.mark.trial
def test_failure_of_one_of_three_brokers(clusters: Clusters) -> None:
    cluster = clusters(ClusterSpec(ports="any", brokers=3, nodes=0, registry=False, broker_heap_mb=384))
    cluster.start()
    kafka = cluster.settings.kafka
    assert kafka.replication_factor == 3
    _create(kafka, "t", partitions=3)
    _produce(kafka, "t", 30)

    cluster.kill("kafka-2")
    _produce(kafka, "t", 30)
    cluster.restart("kafka-2")
    cluster.pause("kafka-3")
    cluster.resume("kafka-3")
    _produce(kafka, "t", 30)

    (topic,) = [t for t in kafka_status(kafka).topics if t.name == "t"]
    assert (topic.replicas, topic.records) == (3, 90)


@pytest.mark.trial
def test_first_topic_gets_three_replicas_while_a_broker_is_down(clusters: Clusters) -> None:
    cluster = clusters(ClusterSpec(ports="any", brokers=3, nodes=0, registry=False, broker_heap_mb=384))
    cluster.start()
    kafka = KafkaSettings(brokers=cluster.settings.kafka.brokers)
    admin = KafkaAdmin.connect(kafka)
    delete_topics(admin.client, list(admin.metadata().topics))
    cluster.kill("kafka-2")
    until(lambda: len(admin.metadata().brokers) == 2, 60)

    ensure_topics(admin.client, [topic_spec("t", kafka, {})])

    assert {len(partition.replicas) for partition in admin.metadata().topics["t"].partitions.values()} == {3}
    assert admin.topic_config("t")["min.insync.replicas"] == "2"
    _produce(kafka, "t", 30)


def test_status_reports_unreachable_servers() -> None:
    with closed_port() as port:
        unreachable = Settings(
            kafka=KafkaSettings(brokers=f"127.0.0.1:{port}"),
            registry=RegistrySettings(url=f"http://127.0.0.1:{port}"),
            cassandra=CassandraSettings(port=port),
        )
        found = read_status(unreachable)
    assert not found.ok
    for server in (found.kafka, found.registry, found.cassandra):
        assert isinstance(server, NotAnswering)
        assert "127.0.0.1" in server.reason


def test_ctrl_c_stops_a_cluster_in_the_foreground(tmp_path: Path) -> None:
    import signal

    environ = {**os.environ, "FLUVIAL_CLUSTER_DIR": str(tmp_path / "c")}
    code = "from fluvial.cli import main; main(['up', '--foreground', '--nodes', '0', '--brokers', '0'])"
    process = subprocess.Popen([sys.executable, "-c", code], env=environ, stdout=subprocess.PIPE, text=True)
    try:
        assert process.stdout is not None
        assert any("Ctrl-C stops everything." in line for line in process.stdout)
        cluster = LocalCluster(tmp_path / "c")
        assert [s.name for s in cluster.status() if s.running] == ["registry"]
        process.send_signal(signal.SIGINT)
        assert process.wait(120) == 0
        assert not any(s.running for s in cluster.status())
    finally:
        process.kill()
        process.communicate()
        LocalCluster(tmp_path / "c").stop()


@pytest.mark.trial
def test_failure_of_one_node_and_restart_of_all(clusters: Clusters) -> None:
    cluster = clusters(ClusterSpec(ports="any", brokers=0, nodes=3, registry=False, node_heap_mb=768))
    cluster.start()
    settings = cluster.settings.cassandra
    assert settings.replication_factor == 3
    _insert(settings, 1)
    cluster.kill("cassandra-1")
    _insert(settings, 2)
    cluster.start_server("cassandra-1")
    _insert(settings, 3)
    cluster.stop()
    cluster.start()
    assert _select(settings) == [1, 2, 3]


@pytest.mark.trial
def test_java_uses_the_class_archive(tmp_path: Path) -> None:
    jars, log = artifacts.resolve(artifacts.read_lock()["kafka"]), tmp_path / "loaded"
    command = [
        str(find_java()),
        f"-Xlog:class+load:file={log}",
        "-cp",
        ":".join(map(str, jars)),
        "kafka.tools.StorageTool",
    ]
    reports: list[str] = []
    for _ in range(2):
        classes = ClassArchive("kafka", [*command, "random-uuid"], tmp_path)
        subprocess.run(classes.recording_command(reports.append), check=True, timeout=120, stdout=subprocess.DEVNULL)
        classes.save()
    assert len(reports) == 1
    [loaded] = [line for line in log.read_text().splitlines() if " kafka.tools.StorageTool " in line]
    assert "shared objects file" in loaded


def _create(kafka: KafkaSettings, topic: str, partitions: int) -> None:
    admin = AdminClient({"bootstrap.servers": kafka.brokers})
    for future in admin.create_topics([NewTopic(topic, partitions, kafka.replication_factor)]).values():
        future.result(30)


def _produce(kafka: KafkaSettings, topic: str, records: int) -> None:
    failed: list[object] = []
    producer = Producer({"bootstrap.servers": kafka.brokers, "acks": "all", "enable.idempotence": True, "log_level": 0})
    for i in range(records):
        producer.produce(topic, str(i).encode(), on_delivery=lambda e, _: failed.append(e) if e else None)
    assert producer.flush(300) == 0
    assert failed == []


def _record_count(kafka: KafkaSettings, topic: str) -> int:
    (found,) = [t for t in kafka_status(kafka).topics if t.name == topic]
    return found.records


def _insert(settings: CassandraSettings, value: int) -> None:
    """Write with retries, since a quorum may time out after a node has failed or started."""

    def written() -> bool:
        try:
            _try_to_insert(settings, value)
        except (Timeout, Unavailable, OperationTimedOut, CassandraError) as e:
            print(e)
            return False
        return True

    until(written, 300, "the row is written")


def _try_to_insert(settings: CassandraSettings, value: int) -> None:
    with connected(settings, "write") as session:
        replication = f"{{'class': 'SimpleStrategy', 'replication_factor': {settings.replication_factor}}}"
        session.execute(f"CREATE KEYSPACE IF NOT EXISTS ks WITH replication = {replication}")
        session.execute("CREATE TABLE IF NOT EXISTS ks.t (k int PRIMARY KEY)")
        session.execute("INSERT INTO ks.t (k) VALUES (%s)", [value])


def _select(settings: CassandraSettings) -> list[int]:
    with connected(settings, "read") as session:
        return sorted(row.k for row in session.execute("SELECT k FROM ks.t"))
