"""All services in the image: not as root, on a read-only file system, as process 1, and with Kubernetes' variables."""

import time
from collections.abc import Iterator
from dataclasses import dataclass

import httpx
import pymysql
import pytest

from fluvial.settings import Settings
from support.container_engine import IMAGE, Container, Engine
from support.kubernetes import service_variables
from support.office import KEY_OPTIONS, SERVICES, Office, office_on
from support.ports import PORTS

READY_SECONDS = 15
API_SERVICE = {
    "metadata": {"name": "fluvial-api"},
    "spec": {"clusterIP": "192.0.2.7", "ports": [{"name": "http", "port": 8080}]},
}


@dataclass
class Deployment:
    engine: Engine
    office: Office
    options: list[str]
    variables: dict[str, str]
    ports: dict[str, int]
    containers: dict[str, Container]
    ready_seconds: dict[str, float]
    key: str = ""

    def run(self, *arguments: str) -> str:
        container = self.engine.start(arguments[0], self.options, self.variables, IMAGE, *arguments)
        assert container.wait() == 0, container.logs()
        return container.logs()

    def start(self, service: str) -> None:
        """Start a new container, and wait until it is ready."""
        variables = self.variables | {"FLUVIAL_WATCH__PORT": str(self.ports[service])}
        container = self.containers[service] = self.engine.start(service, self.options, variables, IMAGE, service)
        with httpx.Client(base_url=self.url(service)) as client:
            container.wait_until(lambda: _is_ready(client), "is ready")
        self.ready_seconds[service] = round(time.monotonic() - container.started, 1)

    def url(self, service: str) -> str:
        return f"http://127.0.0.1:{self.ports[service]}"

    def send_and_read(self, number: int) -> None:
        addresses = {"GATEWAY": self.url("gateway"), "API": self.url("api"), "KEY": self.key}
        variables = addresses | {"BROKERS": self.variables["FLUVIAL_KAFKA__BROKERS"]}
        self.office.run_traffic(self.engine, ["--network=host"], variables, "round", str(number))


def _is_ready(client: httpx.Client) -> bool:
    try:
        return client.get("/readyz").is_success
    except httpx.TransportError:
        return False


@pytest.fixture(scope="module")
def deployment(
    engine: Engine, cluster_settings: Settings, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Deployment]:
    with office_on(cluster_settings, engine, tmp_path_factory.mktemp("image")) as office:
        ports = {name: PORTS.pick() for name in (*SERVICES, "grpc", "mysql")}
        settings = office.settings(cluster_settings)
        settings["worker"]["declarations"] = "/declarations/office.py,/declarations/views.sql"
        settings["gateway"] = {
            "http_url": f"http://127.0.0.1:{ports['gateway']}",
            "grpc_target": f"127.0.0.1:{ports['grpc']}",
            "keys_file": "keys/keys.json",
            "pseudonym_keys": "keys/pseudonyms.keys",
        }
        settings["api"] = {
            "url": f"http://127.0.0.1:{ports['api']}",
            "mysql_url": f"mysql://127.0.0.1:{ports['mysql']}",
            "auth": "keys",
            "keys_file": "keys/keys.json",
        }
        variables = service_variables(API_SERVICE) | {
            f"FLUVIAL_{section}__{name}".upper(): str(value)
            for section, values in settings.items()
            for name, value in values.items()
        }
        options = ["--network=host", "--read-only", *engine.no_implicit_volumes(), "--tmpfs=/tmp", "--cap-drop=ALL"]
        options += [
            f"--volume={office.folder}:/declarations:ro,z",
            f"--volume={engine.new_volume()}:/home/fluvial/keys",
        ]
        deployment = Deployment(engine, office, options, variables, ports, {}, {})
        deployment.run("init")
        deployment.key = deployment.run("keys", "add", "office", *KEY_OPTIONS).strip()
        for service in SERVICES:
            deployment.start(service)
        deployment.send_and_read(1)
        yield deployment


def test_new_containers_are_ready_in_time(deployment: Deployment) -> None:
    print("\nseconds until ready:", deployment.ready_seconds)
    assert max(deployment.ready_seconds.values()) < READY_SECONDS


def test_nothing_is_compiled(deployment: Deployment) -> None:
    compiled = {service: container.compiled_files() for service, container in deployment.containers.items()}
    assert compiled == {service: [] for service in SERVICES}


def test_services_are_not_root_and_cannot_change_the_image(deployment: Deployment) -> None:
    worker = deployment.containers["worker"]
    assert worker.execute("stat", "--format=%u", "/proc/1").strip() == "10001"
    # `-xdev` would not stop at the volume with a storage driver that puts it on the file system of the root.
    writable_paths = worker.execute("find", "/opt", "/home/fluvial", "-writable", "-prune").split()
    assert writable_paths == ["/home/fluvial/keys"]


def test_sql_over_the_mysql_protocol(deployment: Deployment) -> None:
    login = {"host": "127.0.0.1", "port": deployment.ports["mysql"], "user": "office", "password": deployment.key}
    with pymysql.connect(**login) as connection, connection.cursor() as cursor:
        cursor.execute("SELECT floor FROM rooms WHERE room = 'room-1-a'")
        assert cursor.fetchall() == (("floor-1",),)


def test_sigterm_stops_each_service_and_a_new_worker_continues(deployment: Deployment) -> None:
    assert deployment.containers["worker"].stop(60) == 0
    deployment.start("worker")
    deployment.send_and_read(2)
    exit_codes = {service: container.stop(60) for service, container in deployment.containers.items()}
    assert exit_codes == dict.fromkeys(SERVICES, 0)
