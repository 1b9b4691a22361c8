"""The read-only Cassandra role of docs/reference/security.md: it is sufficient for the API and cannot write."""

import re
import subprocess
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

import pytest
from cassandra import Unauthorized

from fluvial.base.cassandra import CassandraError, connected
from fluvial.deployment.monitoring.server_status import table_sizes
from fluvial.operations.cluster import artifacts
from fluvial.operations.cluster.java import find_java
from fluvial.operations.cluster.servers.cassandra import CassandraNode
from fluvial.operations.cluster.state import PortPicker
from fluvial.services.api import build_api
from fluvial.serving.api.app import api_app
from fluvial.serving.api.reader import CassandraReader, reading_settings
from fluvial.settings import ApiSettings, CassandraSettings
from support.api import api_client
from support.running_sink import shipped_tables

pytestmark = [pytest.mark.integration, pytest.mark.faults]

PAGE = Path(__file__).parents[2] / "docs" / "reference" / "security.md"
ROLE = ApiSettings(auth="none", cassandra_username="fluvial_reader", cassandra_password="change me")  # type: ignore[arg-type]


@dataclass(frozen=True)
class AuthenticatedNode(CassandraNode):
    """A Cassandra node with authentication and authorization."""

    def configuration(self) -> str:
        """Render cassandra.yaml."""
        return super().configuration() + (
            'authenticator: {"class_name": "PasswordAuthenticator"}\n'
            'authorizer: {"class_name": "CassandraAuthorizer"}\n'
            'role_manager: {"class_name": "CassandraRoleManager"}\n'
            "permissions_validity: 100ms\nroles_validity: 100ms\n"
        )


@pytest.fixture(scope="module")
def superuser(tmp_path_factory: pytest.TempPathFactory) -> Iterator[CassandraSettings]:
    """Start a node with authentication, and return the settings of its superuser."""
    folder, ports = tmp_path_factory.mktemp("authenticated"), PortPicker()
    node = AuthenticatedNode(
        number=1, nodes=1, folder=folder, port=ports.pick(), storage_port=ports.pick(), jmx_port=ports.pick(),
        java=find_java(), jars=tuple(artifacts.resolve(artifacts.read_lock()["cassandra"], lambda step: None)), heap_mb=512,
    )  # fmt: skip
    node.prepare()
    with (folder / "log").open("wb") as log:
        process = subprocess.Popen(node.launch().argv, cwd=folder, stdout=log, stderr=log)
    settings = CassandraSettings(port=node.port, username="cassandra", password="cassandra")  # type: ignore[arg-type]
    try:
        deadline = time.monotonic() + 180
        while not can_connect(settings):
            assert process.poll() is None, (folder / "log").read_text()
            assert time.monotonic() < deadline, "the superuser cannot log in"
            time.sleep(1)
        yield settings
    finally:
        process.kill()
        process.wait(30)


def can_connect(settings: CassandraSettings) -> bool:
    try:
        with connected(settings, "read"):
            return True
    except CassandraError:
        return False


def statements() -> list[str]:
    """Return the CQL statements in docs/reference/security.md."""
    block = re.search(r"```cql\n(.*?)```", PAGE.read_text(), re.S)
    assert block is not None
    return [s.strip() for s in block[1].split(";") if s.strip()]


async def test_role_can_read_for_the_api_and_nothing_else(superuser: CassandraSettings) -> None:
    with shipped_tables(superuser) as settings:
        with connected(superuser, "write") as session:
            for statement in statements():
                session.execute(statement.replace("KEYSPACE fluvial", f"KEYSPACE {settings.keyspace}"), timeout=60)
        role_settings = reading_settings(settings, ROLE)
        assert not can_connect(settings.model_copy(update={"username": None}))
        with connected(role_settings, "read") as session, ThreadPoolExecutor(2) as pool:
            reader = CassandraReader(session, settings.keyspace)
            async with api_client(api_app(build_api(ROLE, reader, pool, live=None, status=None, rules=tuple))) as http:
                span = {"from": "2026-03-01T12:00:00Z", "to": "2026-03-01T13:00:00Z"}
                for path, params in (
                    ("/readyz", {}),
                    ("/v1/tables", {}),
                    ("/v1/series", {"table": "sensor_minute"}),
                    ("/v1/query", {"table": "sensor_minute", "key": "a,b", **span}),
                    ("/v1/alerts", {"rule": "hot", **span}),
                ):
                    response = await http.get(path, params=params)
                    assert response.status_code == 200, response.text
            k = settings.keyspace
            assert table_sizes(session, k)["sensor_minute"] is None, "the role can read the size of tables"
            for cql in (
                f"INSERT INTO {k}.sensor_minute (sensor_id, metric, day, window_start) VALUES ('a', 'b', '2026-03-01', 0)",
                f"DELETE FROM {k}.sensor_minute WHERE sensor_id = 'a' AND metric = 'b' AND day = '2026-03-01'",
                f"TRUNCATE {k}.sensor_minute",
                f"ALTER TABLE {k}.sensor_minute ADD x int",
                f"DROP TABLE {k}.sensor_minute",
                f"DROP KEYSPACE {k}",
                "CREATE ROLE thief WITH LOGIN = true",
                f"GRANT ALL ON KEYSPACE {k} TO fluvial_reader",
                "SELECT * FROM system_auth.roles",
                "SELECT * FROM system_views.disk_usage",
            ):
                with pytest.raises(Unauthorized):
                    session.execute(cql)
