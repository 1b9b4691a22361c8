"""The containers in docker/ and in the tests match the local cluster."""

import os
import re
import subprocess
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any

import pytest
import yaml

from fluvial.cli import OMITTED_PACKAGES, SERVICES
from fluvial.operations.cluster.lock_jars import REGISTRY, ROOTS
from fluvial.operations.cluster.servers.cassandra import CassandraNode
from fluvial.operations.cluster.servers.kafka import KafkaBroker
from fluvial.settings import load_settings
from support import containers
from support.container_engine import compose_program

ROOT = Path(__file__).parents[3]
DOCKER = ROOT / "docker"
USER_VARIABLES = {"BASE_IMAGE", "DECLARATIONS", "DECLARATIONS_DIR", "SHIPPED", "WEBHOOK_URL", "WORKERS"}


def _compose() -> str:
    return (DOCKER / "compose.yaml").read_text()


def _three() -> dict[str, str]:
    lines = (DOCKER / "three.env").read_text().splitlines()
    return dict(line.split("=", 1) for line in lines if line and not line.startswith("#"))


def _substituted(text: str, variables: dict[str, str]) -> str:
    return re.sub(r"\$\{(\w+):?-([^}]*)\}", lambda m: variables.get(m[1], m[2]), text)


def _version(coordinate: str) -> str:
    return coordinate.rpartition(":")[2]


@pytest.mark.parametrize(
    ("image", "version"),
    [
        (containers.KAFKA_IMAGE, _version(ROOTS["kafka"][0])),
        (containers.CASSANDRA_IMAGE, _version(ROOTS["cassandra"][0])),
        (containers.REGISTRY_IMAGE, REGISTRY[-1]),
    ],
)
def test_containers_and_local_servers_have_the_same_version(image: str, version: str) -> None:
    assert image.endswith(f":{version}")
    assert f"image: {image}\n" in _compose()


@pytest.mark.parametrize("variables", [{}, _three()])
def test_environment_of_the_services_is_valid(variables: dict[str, str]) -> None:
    text = _substituted(_compose(), variables | {"WEBHOOK_URL": "https://example.org/alerts"})
    variables_of_services = dict(re.findall(r"^ +(FLUVIAL_\w+): (\S*)$", text, re.MULTILINE))
    settings = load_settings(
        environ=variables_of_services, config_file=Path("none.toml"), cluster_file=Path("none.json")
    )
    servers = 3 if variables else 1
    assert len(settings.kafka.brokers.split(",")) == len(settings.cassandra.contact_points.split(",")) == servers


@pytest.mark.parametrize(("variables", "brokers"), [({}, 1), (_three(), 3)])
def test_kafka_is_as_durable_as_that_of_fluvial_up(variables: dict[str, str], brokers: int) -> None:
    local = KafkaBroker(1, Path(), 9092, (9093,) * brokers, "id", Path("java"), (), 512).properties()
    expected = _select_durability(line.split("=", 1) for line in local.splitlines())
    assert "min.insync.replicas" in expected
    for name in ("kafka-1", "kafka-2", "kafka-3"):
        environment = yaml.safe_load(_substituted(_compose(), variables))["services"][name]["environment"]
        properties = ((key.removeprefix("KAFKA_").lower().replace("_", "."), one) for key, one in environment.items())
        assert _select_durability(properties) == expected


def test_cassandra_is_as_durable_as_that_of_fluvial_up() -> None:
    local = CassandraNode(1, 1, Path(), 9042, 7000, 7199, Path("java"), (), 1024).configuration()
    # The image's own configuration has a period, and 0 removes it.
    expected = {"commitlog_sync_period": "0ms"} | _select_durability(yaml.safe_load(local).items())
    assert {"commitlog_sync", "auto_snapshot"} <= expected.keys()
    for name in ("cassandra-1", "cassandra-2", "cassandra-3"):
        options = yaml.safe_load(_compose())["services"][name]["environment"]["JVM_EXTRA_OPTS"]
        assert "-Dcassandra.config.allow_system_properties=true" in options.split()
        assert _select_durability(re.findall(r"-Dcassandra\.settings\.(\w+)=(\S+)", options)) == expected


def _select_durability(settings: Iterable[Sequence[Any]]) -> dict[str, str]:
    """Return the settings of a server that decide which writes survive a failure, and which deleted rows stay."""
    durability = re.compile(r"sync|flush|snapshot|\.replica|\.isr|unclean|retention|concurrent_writes")
    return {name: str(value).lower() for name, value in settings if durability.search(name)}


def test_no_variable_of_the_user_reaches_a_command_line() -> None:
    services = yaml.safe_load(_compose())["services"]
    for name, service in services.items():
        command_lines = [service.get(key) for key in ("command", "entrypoint", "healthcheck")]
        assert "${" not in str(command_lines), name
    assert services["notifier"]["environment"]["FLUVIAL_ALERTS__WEBHOOK_URL"] == "${WEBHOOK_URL:-}"
    assert services["notifier"]["environment"].items() > services["worker"]["environment"].items()


@pytest.mark.parametrize(("variables", "tasks"), [({}, 2), ({"PARALLELISM": ""}, None)])
def test_two_workers_share_the_views(variables: dict[str, str], tasks: int | None) -> None:
    services = yaml.safe_load(_substituted(_compose(), variables))["services"]
    assert services["worker"]["deploy"]["replicas"] == 2
    name = "FLUVIAL_WORKER__PARALLELISM"
    environment = {name: str(services["init"]["environment"][name] or "")}
    settings = load_settings(environ=environment, config_file=Path("none.toml"), cluster_file=Path("none.json"))
    assert settings.worker.parallelism == tasks


def test_three_env_sets_all_variables_of_the_servers() -> None:
    read = set(re.findall(r"\$\{(\w+):-", _compose()))
    assert set(_three()) - {"COMPOSE_PROFILES"} == read - USER_VARIABLES


def _services() -> dict[str, str]:
    """Return the text of each service in the compose file."""
    services = _compose().partition("\nservices:\n")[2].partition("\nvolumes:")[0]
    return dict(re.findall(r"^  ([\w-]+):\n((?:    .*\n|\n)+)", services, re.MULTILINE))


def test_only_gateway_and_api_can_write_keys() -> None:
    writers = {name for name, block in _services().items() if re.search("/home/fluvial/keys(?!:ro)", block)}
    assert writers == {"gateway", "api"}
    assert "/home/fluvial/keys" not in _compose().partition("\nservices:\n")[0]


def test_gateway_keeps_its_mqtt_files_in_a_volume() -> None:
    settings = re.findall(r"FLUVIAL_GATEWAY__MQTT_\w+: (\S+)", _compose())
    assert len(settings) == 2
    assert all(path.startswith("mqtt/") for path in settings)
    assert '"mqtt:/home/fluvial/mqtt"' in _services()["gateway"]


def test_all_containers_have_a_health_check_or_depend_on_one() -> None:
    blocks = _services()
    assert {"kafka-1", "kafka-3", "registry", "cassandra-1", "cassandra-3", "init", "worker", "sink"} <= set(blocks)
    for name, block in blocks.items():
        guarded = any(x in block for x in ("healthcheck:", "*kafka\n", "*cassandra\n", "depends_on"))
        assert guarded, name


def _own_services() -> dict[str, Any]:
    services = yaml.safe_load(_compose())["services"]
    return {name: service for name, service in services.items() if service["image"].startswith("fluvial:")}


def test_only_one_service_builds_the_image() -> None:
    assert [name for name, service in _own_services().items() if "build" in service] == ["init"]


def test_all_services_see_the_declarations() -> None:
    for name, service in _own_services().items():
        assert service["volumes"][0].endswith(":/declarations:ro"), name


def test_services_that_use_tables_share_their_storage() -> None:
    for name, mode in ("init", ""), ("worker", ""), ("api", ":ro"):
        service = _own_services()[name]
        assert f"storage:{service['environment']['FLUVIAL_STORAGE__URL']}{mode}" in service["volumes"]


@pytest.mark.parametrize("name", ["init", "gateway", "copier"])
def test_services_that_compute_pseudonyms_share_their_keys(name: str) -> None:
    service = _own_services()[name]
    assert service["environment"]["FLUVIAL_GATEWAY__PSEUDONYM_KEYS"].startswith("keys/")
    assert "keys:/home/fluvial/keys" in [volume.removesuffix(":ro") for volume in service["volumes"]]


def test_compose_file_and_chart_have_all_services() -> None:
    chart = yaml.safe_load((ROOT / "deploy" / "helm" / "values.yaml").read_text())["services"]
    expected = SERVICES - {"run", "feed"}  # `run` combines others, and a feed needs a source
    assert {" ".join(service["args"]) for service in chart.values()} == expected
    assert {" ".join(service["command"][:2]) for service in _own_services().values()} == expected | {"init"}


@pytest.mark.parametrize("option", [f"--env-file={DOCKER / 'three.env'}", f"--file={DOCKER / 'mysql.yaml'}"])
def test_compose_accepts_the_files(option: str) -> None:
    compose = compose_program() or pytest.skip("Compose is not installed")
    command = [*compose, f"--file={DOCKER / 'compose.yaml'}", option, "--profile=*", "config", "--quiet"]
    done = subprocess.run(command, env=os.environ | {"TLS_DIR": "/tls"}, capture_output=True, text=True, check=False)
    assert (done.returncode, done.stderr) == (0, "")


def test_bill_of_materials_has_the_extras_of_the_image() -> None:
    [recipe] = [line for line in (ROOT / "Makefile").read_text().splitlines() if "docker/omitted.txt" in line]
    extras = re.compile(r"--extra (\w+)")
    assert extras.findall(recipe) == extras.findall((DOCKER / "Dockerfile").read_text()) != []


def test_image_does_not_run_as_root() -> None:
    lines = (DOCKER / "Dockerfile").read_text().splitlines()
    assert [x for x in lines if x.startswith("USER")] == ["USER 10001"]
    assert lines.index("USER 10001") < next(i for i, x in enumerate(lines) if x.startswith("ENTRYPOINT"))


def test_services_do_not_import_packages_that_the_image_omits() -> None:
    omitted = {line for line in (DOCKER / "omitted.txt").read_text().splitlines() if not line.startswith("#")}
    assert omitted == OMITTED_PACKAGES
    sources = [
        f for folder in ("src", "producers", "stream_apps", "sinks", "schemas") for f in (ROOT / folder).rglob("*.py")
    ]
    importing = [
        f.name for f in sources if re.search(rf"^(from|import) ({'|'.join(omitted)})\b", f.read_text(), re.MULTILINE)
    ]
    assert importing == []  # commands import these packages when they run
