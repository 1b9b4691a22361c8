"""Secrets, settings and the token server of a secured local cluster."""

import json
import ssl
import stat
import tomllib
from pathlib import Path

import jwt
import pytest
from starlette.testclient import TestClient

from fluvial.base.transport.connection import aiokafka_config, librdkafka_config
from fluvial.deployment.provision.rights import service_rights
from fluvial.errors import ClusterError
from fluvial.operations.cluster.security import ADMIN, AUDIENCE, ISSUER, SERVICES, USERS, Security
from fluvial.operations.cluster.servers.cassandra import CassandraNode
from fluvial.operations.cluster.servers.kafka import KafkaBroker
from fluvial.operations.cluster.state import ClusterSpec, ClusterState, write_state
from fluvial.operations.cluster.tokens import token_app
from fluvial.settings import Settings
from fluvial.stream_apps.plan.loading import load_catalog
from support.commands import Commands

pytestmark = pytest.mark.slow

SERVERS = {
    "kafka": {"brokers": "127.0.0.1:9092"}, "registry": {"url": "https://127.0.0.1:8081"}, "cassandra": {"port": 9042},
}  # fmt: skip


@pytest.fixture(scope="module")
def security(tmp_path_factory: pytest.TempPathFactory) -> Security:
    found = Security(tmp_path_factory.mktemp("cluster") / "security")
    found.create()
    found.write_settings(SERVERS, "127.0.0.1:9292", "https://127.0.0.1:8083/token")
    return found


def _accepted(security: Security, token: str) -> dict[str, object]:
    """Verify a token as the servers do, with the published key."""
    (key,) = json.loads(security.key_set.read_text())["keys"]
    claims: dict[str, object] = jwt.decode(token, jwt.PyJWK(key), ["RS256"], audience=AUDIENCE, issuer=ISSUER)
    return claims


def test_there_is_a_user_for_each_service() -> None:
    assert set(SERVICES) == {r.service for r in service_rights(Settings(), load_catalog(Settings()))}


@pytest.mark.extended
def test_only_the_owner_can_read_the_files(security: Security, tmp_path: Path) -> None:
    write_state(tmp_path / "cluster.json", ClusterState(ClusterSpec(secure=True), "id"))
    files = [path for path in security.folder.rglob("*") if path.is_file()]
    assert len(files) > 5 * len(USERS)
    for path in (*files, tmp_path / "cluster.json"):
        assert stat.S_IMODE(path.stat().st_mode) == 0o600, path


def test_existing_secrets_are_kept(security: Security) -> None:
    before = {path: path.read_bytes() for path in security.folder.rglob("*.pem")}, security.password(ADMIN)
    security.create()
    assert before == ({path: path.read_bytes() for path in before[0]}, security.password(ADMIN))
    assert len({security.password(user) for user in USERS}) == len(USERS)


@pytest.mark.parametrize("login", ["password", "certificate", "token"])
def test_clients_accept_the_settings_of_each_login(security: Security, login: str) -> None:
    text = (security.folder / "fluvial-worker" / f"{login}.toml").read_text()
    settings = Settings.model_validate(tomllib.loads(text))
    librdkafka = librdkafka_config(settings.kafka)
    expected = {"password": "SCRAM-SHA-512", "token": "OAUTHBEARER", "certificate": None}
    assert librdkafka.get("sasl.mechanism") == expected[login]
    assert aiokafka_config(settings.kafka).get("sasl_mechanism") == expected[login]
    context = aiokafka_config(settings.kafka)["ssl_context"]
    assert context.verify_mode == ssl.CERT_REQUIRED
    assert settings.registry.bearer_token is not None
    assert _accepted(security, settings.registry.bearer_token.get_secret_value())["sub"] == "fluvial-worker"


def test_token_server_accepts_only_known_clients(security: Security) -> None:
    client, form = TestClient(token_app(security)), {"grant_type": "client_credentials"}
    issued = client.post("/token", data=form, auth=("fluvial-sink", security.password("fluvial-sink"))).json()
    assert _accepted(security, issued["access_token"])["sub"] == "fluvial-sink"
    assert client.post("/token", data=form, auth=("fluvial-sink", security.password(ADMIN))).status_code == 401
    assert client.post("/token", data=form, auth=("unknown", security.password("unknown"))).status_code == 401
    assert client.post("/token", data=form, headers={"Authorization": "Basic ?"}).status_code == 401
    assert client.post("/token", auth=("fluvial-sink", security.password("fluvial-sink"))).status_code == 400


def test_secured_servers_accept_no_plain_connections(security: Security, tmp_path: Path) -> None:
    java = Path("/java")
    broker = KafkaBroker(1, tmp_path, 9092, (9093,), "id", java, (), 512, certificate_port=9292, security=security)
    properties = dict(line.split("=", 1) for line in broker.properties().splitlines())
    listeners = [x.partition("://")[0] for x in properties["listeners"].split(",")]
    protocols = dict(x.split(":") for x in properties["listener.security.protocol.map"].split(","))
    assert {name: protocols[name] for name in listeners} == {
        "LOGIN": "SASL_SSL",
        "CERTIFICATE": "SSL",
        "CONTROLLER": "SSL",
    }
    assert properties["super.users"] == "User:fluvial-admin;User:fluvial-broker"
    node = CassandraNode(1, 1, tmp_path, 9042, 7000, 7199, java, (), 512, security=security).configuration()
    yaml = {key: json.loads(value) for key, value in (line.split(": ", 1) for line in node.splitlines())}
    assert (yaml["client_encryption_options"]["enabled"], yaml["client_encryption_options"]["optional"]) == (
        True,
        False,
    )
    assert "storage_compatibility_mode" not in yaml


def test_secured_cluster_has_one_node() -> None:
    with pytest.raises(ClusterError, match="one Cassandra node"):
        ClusterSpec(nodes=3, secure=True)


def test_config_names_the_users_files(security: Security, tmp_path: Path) -> None:
    shown = Commands({"FLUVIAL_CLUSTER_DIR": str(security.folder.parent)}, tmp_path).run("config").out
    (example,) = [word for word in shown.split() if word.startswith("FLUVIAL_CONFIG=")]
    assert Path(example.partition("=")[2]).is_file()
    assert security.password("fluvial-worker") not in shown
