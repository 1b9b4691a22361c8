"""Commands and programs refuse other servers at the addresses of their folder's cluster."""

import json
import os
import shutil
import socket
import subprocess
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from fluvial.errors import ClusterError
from fluvial.operations.cluster import ClusterSpec
from fluvial.operations.cluster.state import ClusterState, PortPicker, ServerState, plan_ports, settings_of, write_state
from fluvial.processes import ProcessId, identify, is_used_by_another
from fluvial.settings import KafkaSettings, Settings, load_settings
from fluvial.settings.cluster_identity import require_own_servers
from support.commands import Commands

HOST = "127.0.0.1"
CLIENT_PORTS = {"kafka-1": "client", "registry": "http", "cassandra-1": "native"}
ENDED_PROCESS = ProcessId(os.getpid(), "an earlier process with this pid")


@pytest.fixture
def port() -> Iterator[int]:
    """Return a port on which this process listens."""
    with socket.create_server((HOST, 0)) as listener:
        yield listener.getsockname()[1]


@pytest.fixture
def cluster_file(tmp_path: Path) -> Path:
    return tmp_path / ".fluvial" / "cluster.json"


def cluster_with(server: str, port: int, process: ProcessId | None = ENDED_PROCESS) -> ClusterState:
    spec = ClusterSpec(ports="any")
    ports = plan_ports(spec, {}, set(), PortPicker())
    ports[server] = {**ports[server], CLIENT_PORTS[server]: port}
    servers = {name: ServerState(ports[name], process) for name in spec.names}
    return ClusterState(spec, "id", servers, settings_of(spec, ports))


@pytest.mark.parametrize("server", CLIENT_PORTS)
def test_another_process_at_the_port_of_a_server_is_refused(server, port, cluster_file):
    write_state(cluster_file, cluster_with(server, port))
    with pytest.raises(ClusterError, match=f":{port} belongs to .*, not to {server} of the cluster in"):
        load_settings(environ={}, cluster_file=cluster_file)


def test_own_server_is_accepted_without_a_stored_path(port, cluster_file):
    write_state(cluster_file, cluster_with("cassandra-1", port, identify(os.getpid())))
    content = json.loads(cluster_file.read_text())
    del content["path"]  # as in 0.4
    cluster_file.write_text(json.dumps(content))
    assert load_settings(environ={}, cluster_file=cluster_file).cassandra.port == port


def test_copied_folder_does_not_use_the_servers_of_its_original(port, cluster_file, tmp_path):
    write_state(cluster_file, cluster_with("kafka-1", port, identify(os.getpid())))
    copy = shutil.copytree(cluster_file.parent, tmp_path / "copy")
    with pytest.raises(ClusterError, match="not to kafka-1"):
        load_settings(environ={}, cluster_file=copy / cluster_file.name)


def test_stopped_cluster_uses_the_default_address_only_if_the_user_sets_it(port, cluster_file):
    write_state(cluster_file, replace(cluster_with("kafka-1", port), servers={"kafka-1": ServerState({})}, settings={}))
    brokers = f"{HOST}:{port}"
    as_default = KafkaSettings.model_construct(_fields_set=set(), brokers=brokers)
    with pytest.raises(ClusterError, match=r"set kafka\.brokers"):
        require_own_servers(Settings(kafka=as_default), cluster_file)
    assert load_settings({"kafka.brokers": brokers}, environ={}, cluster_file=cluster_file).kafka.brokers == brokers


@pytest.mark.parametrize(("command", "code"), [("init", 1), ("run", 1), ("status", 1), ("doctor", 1), ("audit", 2)])
def test_commands_with_servers_refuse(command, code, port, cluster_file, tmp_path):
    write_state(cluster_file, cluster_with("registry", port))
    output = Commands({}, tmp_path).run(command, code=code)
    assert "not to registry of the cluster" in output.out + output.err


def test_commands_without_servers_work(port, cluster_file, tmp_path):
    write_state(cluster_file, cluster_with("registry", port))
    assert str(port) in Commands({}, tmp_path).run("config").out
    assert "Nothing runs" in Commands({}, tmp_path).run("down").out


def test_port_belongs_to_the_process_group_that_listens(port):
    with subprocess.Popen(["/bin/cat"], stdin=subprocess.PIPE, start_new_session=True) as other:
        assert is_used_by_another(HOST, port, identify(other.pid))
    with (
        socket.create_server((HOST, 0)) as listener,
        subprocess.Popen(
            ["/bin/cat"], stdin=subprocess.PIPE, start_new_session=True, pass_fds=[listener.fileno()]
        ) as owner,
    ):
        assert not is_used_by_another(HOST, listener.getsockname()[1], identify(owner.pid))
