"""Run docker/compose.yaml through the engine's Docker socket.

All containers share a network namespace that has only a loopback interface. So the test publishes no ports, and needs none of
the host's; it covers neither Compose's network nor the published ports.
"""

import json
import os
import subprocess
import uuid
from collections.abc import Iterator
from dataclasses import dataclass, replace
from pathlib import Path

import pytest

from fluvial.operations.cluster.security import BROKER, Security
from support import stand_ins
from support.container_engine import IMAGE, ROOT, Container, Engine, compose_program
from support.office import KEY_OPTIONS, SERVICES, copy_office

pytestmark = pytest.mark.skipif(not compose_program(), reason="Compose is not installed")

SERVERS = {"kafka-1": "kafka", "registry": "registry", "cassandra-1": "cassandra"}
# The interval of the Compose file. More frequent checks would use up their retries while a server starts.
HEALTH_CHECK_SECONDS = 10
API_URL = "http://127.0.0.1:8090"  # the registry has 8080


@dataclass(frozen=True)
class Network:
    """The namespace of another container. Podman does not share that container's host names, so they are mounted."""

    mode: str
    hosts_volume: str

    @property
    def options(self) -> list[str]:
        return [f"--network={self.mode}", f"--volume={self.hosts_volume}"]


@dataclass(frozen=True)
class Project:
    engine: Engine
    command: list[str]
    environment: dict[str, str]
    log: Path

    def compose(self, *arguments: str) -> str:
        """Run a command of Compose, and return its output."""
        output = self.log.with_suffix(".out")
        with self.log.open("w") as log, output.open("w") as out:
            compose = subprocess.Popen([*self.command, *arguments], env=self.environment, stdout=out, stderr=log)
            while compose.poll() is None:
                try:
                    compose.wait(HEALTH_CHECK_SECONDS)
                except subprocess.TimeoutExpired:
                    self._run_health_checks()
        assert compose.returncode == 0, self.log.read_text()
        return output.read_text()

    def _run_health_checks(self) -> None:
        """Do what Podman leaves to systemd's timers, on hosts without systemd."""
        if self.engine.is_podman and not Path("/run/systemd/system").exists():
            project = f"--filter=label=com.docker.compose.project={self.environment['COMPOSE_PROJECT_NAME']}"
            for line in self.engine.call("ps", project, "--format={{.ID}} {{.Status}}").splitlines():
                if "(healthy)" not in line:
                    command = [self.engine.program, "healthcheck", "run", line.split()[0]]
                    subprocess.run(command, capture_output=True, check=False)

    def container(self, service: str) -> Container:
        return Container(self.engine, f"{self.environment['COMPOSE_PROJECT_NAME']}-{service}-1", 0.0)


def _override(engine: Engine, network: Network) -> str:
    """Return a Compose file that moves the services into a network namespace, where they need different ports."""
    lines = ["services:"]
    for i, service in enumerate((*SERVERS, "init", *SERVICES)):
        lines += [f"  {service}:", f"    network_mode: {network.mode}", "    ports: !reset []"]
        lines += [f"    volumes: [{json.dumps(network.hosts_volume)}]"]
        # Cassandra must be able to resolve its host name. With Docker, that is the one of the namespace's owner.
        lines += ["    hostname: localhost"] if engine.is_podman else []
        if service not in SERVERS:
            variables = {"FLUVIAL_WATCH__PORT": 9464 + i, "FLUVIAL_API__URL": API_URL}
            lines += [f"    image: {IMAGE}", f"    environment: {json.dumps(variables)}"]
        elif stand_ins.are_used():
            lines += [f"    image: {stand_ins.image_of(SERVERS[service])}"]
        elif service == "cassandra-1":
            lines += ["    environment: {CASSANDRA_LISTEN_ADDRESS: 127.0.0.1}"]
    return "\n".join(lines)


@pytest.fixture
def network(engine: Engine, tmp_path: Path) -> Network:
    options = ["--network=none", "--hostname=localhost", "--init", "--entrypoint=sleep"]
    owner = engine.start("network", options, {}, IMAGE, "infinity")
    (tmp_path / "hosts").write_text(f"127.0.0.1 localhost {' '.join(SERVERS)}\n")
    return Network(f"container:{owner.name}", f"{tmp_path / 'hosts'}:/etc/hosts:ro,z")


@pytest.fixture
def project(engine: Engine, network: Network, tmp_path: Path) -> Iterator[Project]:
    (tmp_path / "override.yaml").write_text(_override(engine, network))
    command = [*compose_program(), f"--file={ROOT / 'docker/compose.yaml'}", f"--file={tmp_path / 'override.yaml'}"]
    variables = {
        "COMPOSE_PROJECT_NAME": f"fluvial-test-{uuid.uuid4().hex[:6]}",
        "COMPOSE_PROFILES": "copy",
        "DECLARATIONS": "office,/declarations/views.sql",
        "DECLARATIONS_DIR": str(tmp_path / "office"),
        "SHIPPED": "false",
        "WORKERS": "1",  # in one network namespace, two would need the same port
    }
    with engine.docker_socket(tmp_path) as socket:
        project = Project(engine, command, os.environ | socket | variables, tmp_path / "compose.log")
        try:
            yield project
        finally:
            print(project.compose("logs", "--tail=15"))
            project.compose("down", "--volumes", "--timeout=5")


def _serve_mysql(project: Project, folder: Path) -> None:
    """Replace the API by that of docker/mysql.yaml, and check that it is healthy and greets clients."""
    security, tls = Security(folder / "security"), folder / "tls"
    security.create()
    tls.mkdir(mode=0o755)
    for name in ("cert.pem", "key.pem"):
        (tls / name).write_bytes(security.certificate(BROKER).read_bytes())
        (tls / name).chmod(0o644)
    variables = json.dumps({"FLUVIAL_API__URL": API_URL.replace("http", "https")})
    (folder / "address.yaml").write_text(f"services: {{api: {{ports: !reset [], environment: {variables}}}}}")
    files = [f"--file={ROOT / 'docker/mysql.yaml'}", f"--file={folder / 'address.yaml'}"]
    extended = replace(
        project, command=project.command + files, environment=project.environment | {"TLS_DIR": str(tls)}
    )
    extended.compose("up", "--wait", "--no-build", "--no-deps", "api")
    read_protocol_version = "import socket; print(socket.create_connection(('127.0.0.1', 3306)).recv(5)[4])"
    assert project.container("api").execute("python", "-c", read_protocol_version).strip() == "10"


def test_services_process_events_and_stop(project: Project, network: Network, tmp_path: Path) -> None:
    office, variables = copy_office(tmp_path), {"BROKERS": "kafka-1:19092"}
    project.compose("up", "--wait", "--no-build", *SERVERS)
    office.run_traffic(project.engine, network.options, variables, "source")
    project.compose("up", "--wait", "--no-build")
    key = project.compose("run", "--rm", "--no-deps", "-T", "gateway", "keys", "add", "office", *KEY_OPTIONS).strip()

    variables |= {"GATEWAY": "http://127.0.0.1:8070", "API": API_URL, "KEY": key}
    office.run_traffic(project.engine, network.options, variables, "round", "1")

    assert [file for service in SERVICES for file in project.container(service).compiled_files()] == []
    _serve_mysql(project, tmp_path)
    project.compose("stop", *SERVICES)
    assert {service: project.container(service).wait() for service in SERVICES} == dict.fromkeys(SERVICES, 0)
