"""Starting and stopping a local cluster, with shell scripts instead of servers."""

import os
import shutil
import signal
import socket
import threading
from collections.abc import Collection, Iterator
from dataclasses import dataclass, replace
from pathlib import Path

import pytest

from fluvial.base.diagnostics.progress import ProgressUpdate, ReportProgress
from fluvial.errors import ClusterError
from fluvial.operations.cluster import ClusterSpec, LocalCluster
from fluvial.operations.cluster.local import Starter
from fluvial.operations.cluster.processes import identify, spawn, terminate
from fluvial.operations.cluster.servers.base import Launch, NotReadyError, Server
from fluvial.operations.cluster.state import ClusterState, read_state, write_state

SPEC = ClusterSpec(brokers=1, nodes=0, registry=True, ports="any")
READY_COMMAND = "echo serving; exec sleep 120"
PORT_TAKEN_COMMAND = "echo ERROR java.net.BindException: Address already in use; exit 1"


@dataclass(frozen=True)
class Script:
    """A server that is ready when it has written to its log."""

    name: str
    command: str
    log: Path
    ready_seconds: float

    def prepare(self) -> None:
        pass

    def launch(self) -> Launch:
        return Launch(("/bin/sh", "-c", self.command))

    def check(self) -> None:
        if "serving" not in self.log.read_text():
            raise NotReadyError("no line in its log")


class FakeServers:
    """Replaces `assemble`; by default, all servers become ready."""

    def __init__(self) -> None:
        self.commands: dict[str, str] = {}
        self.ready_seconds: dict[str, float] = {}

    def assemble(
        self, state: ClusterState, names: Collection[str], directory: Path, report: ReportProgress
    ) -> dict[str, Server]:
        return {
            n: Script(
                n, self.commands.get(n, READY_COMMAND), directory / "logs" / f"{n}.log", self.ready_seconds.get(n, 60.0)
            )
            for n in names
        }


@pytest.fixture
def fake(monkeypatch: pytest.MonkeyPatch) -> FakeServers:
    fake = FakeServers()
    monkeypatch.setattr("fluvial.operations.cluster.local.assemble", fake.assemble)
    return fake


@pytest.fixture
def cluster(fake: FakeServers, tmp_path: Path) -> Iterator[LocalCluster]:
    cluster = LocalCluster(tmp_path / "cluster", SPEC)
    yield cluster
    cluster.stop()


def _pids(cluster: LocalCluster) -> dict[str, int | None]:
    return {s.name: s.pid for s in cluster.status()}


def test_settings_are_available_while_the_cluster_is_running(cluster: LocalCluster) -> None:
    cluster.start()
    assert cluster.settings.kafka.brokers.startswith("127.0.0.1:")
    assert all(s.running for s in cluster.status())
    assert cluster.stop() == ["kafka-1", "registry"]
    assert not any(s.running for s in cluster.status())
    with pytest.raises(ClusterError, match="is down"):
        _ = cluster.settings


def test_start_only_starts_missing_servers(cluster: LocalCluster) -> None:
    cluster.start()
    before = _pids(cluster)
    cluster.kill("registry")
    cluster.start()
    assert _pids(cluster)["kafka-1"] == before["kafka-1"]
    assert _pids(cluster)["registry"] not in (None, before["registry"])


def test_another_object_can_stop_the_cluster(cluster: LocalCluster) -> None:
    cluster.start()
    assert LocalCluster(cluster.directory).stop() == ["kafka-1", "registry"]


def test_restart_keeps_the_ports(cluster: LocalCluster) -> None:
    cluster.start()
    ports = {s.name: s.ports for s in cluster.status()}
    cluster.stop()
    cluster.start()
    assert {s.name: s.ports for s in cluster.status()} == ports


def test_failed_start_quotes_the_log_and_stops_all_servers(cluster: LocalCluster, fake: FakeServers) -> None:
    fake.commands["registry"] = "echo 10:00 ERROR the disk is full; exit 1"
    with pytest.raises(ClusterError, match="registry exited during its start:\n    10:00 ERROR the disk is full"):
        cluster.start()
    assert not any(s.running for s in cluster.status())


@pytest.mark.parametrize(("java", "advice"), [("", "see its log"), ("system", "unset FLUVIAL_JAVA unless 'system' is")])
def test_failed_start_suspects_a_java_that_the_user_has_chosen(
    cluster: LocalCluster, fake: FakeServers, monkeypatch: pytest.MonkeyPatch, java: str, advice: str
) -> None:
    monkeypatch.setenv("FLUVIAL_JAVA", java)
    fake.commands["registry"] = "exit 1"
    with pytest.raises(ClusterError) as failure:
        cluster.start()
    assert failure.value.hint.startswith(advice)


@pytest.mark.extended
@pytest.mark.parametrize(
    ("server", "purpose"),
    [("kafka-1", "client"), ("registry", "http"), ("cassandra-1", "native"), ("cassandra-1", "storage")],
)
@pytest.mark.parametrize("command", [PORT_TAKEN_COMMAND, READY_COMMAND], ids=["exits", "seems ready"])
def test_port_that_is_taken_during_the_start_is_replaced(
    cluster: LocalCluster, fake: FakeServers, server: str, purpose: str, command: str
) -> None:
    def find_port() -> int:
        return next(status.ports[purpose] for status in cluster.status() if status.name == server)

    def take_port(step: ProgressUpdate) -> None:
        if (step.subject, step.message) == (server, "starting") and fake.commands.pop(server, None):
            other_program.bind(("127.0.0.1", find_port()))
            other_program.listen()

    fake.commands[server] = command
    cluster = LocalCluster(cluster.directory, replace(SPEC, nodes=3, ports="any"))
    with socket.socket() as other_program:
        cluster.start(take_port)
        assert find_port() != other_program.getsockname()[1]
    assert all(s.running for s in cluster.status())


def test_retry_avoids_the_ports_that_another_start_would_also_choose(cluster: LocalCluster, fake: FakeServers) -> None:
    cluster.start()
    ports_before = cluster.status()[0].ports
    cluster.stop()
    fake.commands["registry"] = PORT_TAKEN_COMMAND
    cluster.start(lambda step: fake.commands.clear())
    assert cluster.status()[0].ports != ports_before


def test_copy_of_a_running_cluster_has_its_own_servers(cluster: LocalCluster, tmp_path: Path) -> None:
    cluster.start()
    copy = LocalCluster(shutil.copytree(cluster.directory, tmp_path / "copy"))
    copy.start()
    pids_of_copy = set(_pids(copy).values())
    copy.stop()
    assert pids_of_copy.isdisjoint(_pids(cluster).values())
    assert all(server.running for server in cluster.status())


def test_moved_cluster_keeps_its_servers(cluster: LocalCluster, tmp_path: Path) -> None:
    cluster.start()
    moved = LocalCluster(cluster.directory.rename(tmp_path / "moved"))
    cluster.start()
    assert moved.stop() == ["kafka-1", "registry"]


def test_start_gives_up_if_every_port_is_taken(cluster: LocalCluster, fake: FakeServers) -> None:
    fake.commands["registry"] = PORT_TAKEN_COMMAND
    with pytest.raises(ClusterError, match="Address already in use"):
        cluster.start()
    assert not any(s.running for s in cluster.status())


def test_node_is_started_again_if_its_ring_responds_late(cluster: LocalCluster, fake: FakeServers) -> None:
    tried = cluster.directory / "tried"
    late = f"touch {tried}; echo ERROR Unable to contact any seeds; exit 3"
    fake.commands["registry"] = f"if [ -e {tried} ]; then {READY_COMMAND}; else {late}; fi"
    steps: list[str] = []
    cluster.start(lambda step: steps.append(step.message))
    assert "the other nodes did not respond in time, retrying" in steps
    assert all(s.running for s in cluster.status())


@pytest.mark.slow
def test_timeout_of_a_start_reports_the_reason(cluster: LocalCluster, fake: FakeServers) -> None:
    fake.commands["registry"] = "echo warming up; exec sleep 120"
    fake.ready_seconds["registry"] = 2.0  # time to write its line
    with pytest.raises(ClusterError, match="is not ready after 2 s: no line in its log\n    warming up"):
        cluster.start()
    assert not any(s.running for s in cluster.status())


def test_ctrl_c_during_start_stops_all_servers(
    cluster: LocalCluster, fake: FakeServers, monkeypatch: pytest.MonkeyPatch
) -> None:
    fake.commands["registry"] = "exec sleep 120"

    def interrupt(step: ProgressUpdate) -> None:
        if step.subject == "kafka-1" and step.message.startswith("ready"):
            os.kill(os.getpid(), signal.SIGINT)

    assert threading.current_thread() is threading.main_thread()
    with pytest.raises(KeyboardInterrupt):
        cluster.start(interrupt)
    assert not any(s.running for s in cluster.status())


def test_process_with_reused_pid_is_not_a_server(cluster: LocalCluster, tmp_path: Path) -> None:
    cluster.start()
    cluster.kill("kafka-1")
    unrelated = spawn(["/bin/sleep", "60"], {}, tmp_path / "unrelated.log")
    state = read_state(cluster.state_file)
    assert state is not None
    # Simulates an earlier process with the same pid.
    earlier = replace(unrelated, started=f"{unrelated.started}-earlier")
    stale = replace(state.servers["kafka-1"], process=earlier)
    write_state(cluster.state_file, state.with_server("kafka-1", stale))

    assert not cluster.is_running("kafka-1")
    cluster.start()
    assert cluster.stop() == ["kafka-1", "registry"]
    assert identify(unrelated.pid) == unrelated
    terminate([unrelated], 5)


def test_kill_pause_resume_and_restart_of_one_server(cluster: LocalCluster) -> None:
    cluster.start()
    pid = _pids(cluster)["kafka-1"]
    cluster.pause("kafka-1")
    assert cluster.is_running("kafka-1")
    cluster.resume("kafka-1")
    cluster.kill("kafka-1")
    assert not cluster.is_running("kafka-1")
    with pytest.raises(ClusterError, match="kafka-1 is not running"):
        cluster.pause("kafka-1")
    cluster.restart("kafka-1")
    assert _pids(cluster)["kafka-1"] not in (None, pid)


def test_start_of_one_server(cluster: LocalCluster) -> None:
    cluster.start_server("kafka-1")
    assert [s.name for s in cluster.status() if s.running] == ["kafka-1"]
    assert cluster.settings.kafka.brokers


def test_unknown_server_is_rejected(cluster: LocalCluster) -> None:
    with pytest.raises(ClusterError, match="has no server 'kafka-9'"):
        cluster.start_server("kafka-9")


def test_different_size_needs_new_data(cluster: LocalCluster) -> None:
    cluster.start()
    larger = LocalCluster(cluster.directory, replace(SPEC, brokers=3))
    with pytest.raises(ClusterError, match="has a cluster of 1 brokers and 0 nodes, not 3 and 0"):
        larger.start()
    older = LocalCluster(cluster.directory, replace(SPEC, cassandra="4.1"))
    with pytest.raises(ClusterError, match=r"has an unsecured cluster with Cassandra 5\.0"):
        older.start()
    larger.wipe()
    assert LocalCluster(cluster.directory).status() == []


def test_nodes_that_do_not_see_each_other_are_started_again(cluster: LocalCluster, monkeypatch) -> None:
    ring = LocalCluster(cluster.directory, replace(SPEC, nodes=3))
    attempts = []

    def settle_at_second_attempt(*_) -> None:
        attempts.append(_pids(ring))
        if len(attempts) == 1:
            raise ClusterError("the servers are running, but a node sees 2 of 3 nodes")

    monkeypatch.setattr(Starter, "settle", settle_at_second_attempt)
    ring.start()
    first, second = attempts
    assert {name for name in first if first[name] != second[name]} == {"cassandra-1", "cassandra-2", "cassandra-3"}
    assert all(server.running for server in ring.status())


def test_wipe_keeps_other_files(cluster: LocalCluster) -> None:
    cluster.start()
    (cluster.directory / "kafka-1").mkdir(exist_ok=True)
    mine = cluster.directory / "notes.txt"
    mine.write_text("keep me")
    cluster.wipe()
    assert mine.read_text() == "keep me"
    assert not (cluster.directory / "kafka-1").exists()
    assert not cluster.state_file.exists()


@pytest.mark.parametrize("damage", [lambda text: text[:-3], lambda text: text.replace('"version": 1', '"version": 9')])
def test_wipe_stops_servers_of_an_unreadable_state(cluster: LocalCluster, damage) -> None:
    cluster.start()
    pids = _pids(cluster).values()
    cluster.state_file.write_text(damage(cluster.state_file.read_text()))
    with pytest.raises(ClusterError, match="up --fresh"):
        cluster.stop()
    cluster.wipe()
    assert [identify(pid) for pid in pids] == [None, None]
    cluster.start()


def test_concurrent_starts_are_rejected(cluster: LocalCluster) -> None:
    def second(step: ProgressUpdate) -> None:
        LocalCluster(cluster.directory, SPEC).start()

    with pytest.raises(ClusterError, match="another command is starting or stopping"):
        cluster.start(second)


def test_directory_without_cluster(tmp_path: Path) -> None:
    cluster = LocalCluster(tmp_path / "none")
    assert cluster.stop() == []
    assert cluster.status() == []
    assert not (tmp_path / "none").exists()
