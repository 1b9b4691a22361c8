"""The schema registry of a local cluster: Apicurio, used through Confluent's API."""

import http.client
import json
from dataclasses import dataclass
from pathlib import Path

from fluvial.operations.cluster.security import ADMIN, AUDIENCE, BROKER, HOST, ISSUER, Security
from fluvial.operations.cluster.servers.base import Launch, NotReadyError, require_listening

API_PATH = "/apis/ccompat/v7"


@dataclass(frozen=True)
class SchemaRegistry:
    """Apicurio Registry, unpacked at ``home``.

    Its schemas are in a database file in ``folder`` and survive a SIGKILL: changes are on disk before they are acknowledged.
    (Storage in a Kafka topic would take 20 s at each start.)
    """

    home: Path
    folder: Path
    port: int
    management_port: int
    java: Path
    heap_mb: int
    ready_seconds: float = 180
    name: str = "registry"
    security: Security | None = None

    def prepare(self) -> None:
        """Create the folder. The configuration is in the environment."""
        self.folder.mkdir(parents=True, exist_ok=True)

    def launch(self) -> Launch:
        """Return the registry's command line and environment."""
        env = {
            "QUARKUS_HTTP_HOST": HOST,
            "QUARKUS_HTTP_PORT": str(self.port),
            "QUARKUS_MANAGEMENT_HOST": HOST,
            "QUARKUS_MANAGEMENT_PORT": str(self.management_port),
            "QUARKUS_LOG_CONSOLE_FORMAT": "%d{HH:mm:ss.SSS} %-5p %c{1}: %s%e%n",
            "QUARKUS_LOG_CONSOLE_COLOR": "false",
            "APICURIO_STORAGE_KIND": "sql",
            "APICURIO_STORAGE_SQL_KIND": "h2",
            "APICURIO_DATASOURCE_URL": f"jdbc:h2:file:{self.folder / 'schemas'};WRITE_DELAY=0",
            "APICURIO_DATASOURCE_USERNAME": "sa",
            "APICURIO_DATASOURCE_PASSWORD": "",
        }
        if self.security is not None:
            certificate = str(self.security.certificate(BROKER))
            env |= {
                "QUARKUS_HTTP_SSL_PORT": str(self.port),
                "QUARKUS_HTTP_INSECURE_REQUESTS": "disabled",
                "QUARKUS_HTTP_SSL_CERTIFICATE_FILES": certificate,
                "QUARKUS_HTTP_SSL_CERTIFICATE_KEY_FILES": certificate,
                "QUARKUS_OIDC_TENANT_ENABLED": "true",
                "QUARKUS_OIDC_PUBLIC_KEY": self.security.public_key(),
                "QUARKUS_OIDC_TOKEN_ISSUER": ISSUER,
                "QUARKUS_OIDC_TOKEN_AUDIENCE": AUDIENCE,
            }
        return Launch(
            (
                str(self.java),
                "-Xms64m",
                f"-Xmx{self.heap_mb}m",
                "-XX:+UseSerialGC",
                "-XX:TieredStopAtLevel=1",
                "-XX:+ExitOnOutOfMemoryError",
                "-jar",
                str(self.home / "quarkus-run.jar"),
            ),
            env,
        )

    def check(self) -> None:
        """Check its health, then request the subjects like a client; before it is healthy, its list is incomplete."""
        ask_registry(HOST, self.port, self.management_port, self.security)


def ask_registry(host: str, port: int, management_port: int, security: Security | None = None) -> None:
    """Check that the registry reports that it is ready, and that its Confluent API responds.

    Raises:
        NotReadyError: the registry is not ready.
    """
    require_listening(host, management_port)
    _get(host, management_port, "/health/ready")
    _get(host, port, f"{API_PATH}/subjects", security)


def _get(host: str, port: int, path: str, security: Security | None = None) -> object:
    headers = {"Accept": "application/json"}
    connection = http.client.HTTPConnection(host, port, timeout=5)
    if security is not None:
        connection = http.client.HTTPSConnection(host, port, timeout=5, context=security.client_tls())
        headers["Authorization"] = f"Bearer {security.token(ADMIN)}"
    try:
        connection.request("GET", path, headers=headers)
        response = connection.getresponse()
        body = response.read()
    except (OSError, http.client.HTTPException) as e:
        raise NotReadyError(f"the registry does not respond at {path}: {e}") from None
    finally:
        connection.close()
    if response.status != 200:
        raise NotReadyError(f"the registry returned status {response.status} at {path}")
    try:
        return json.loads(body)
    except ValueError:
        raise NotReadyError(f"the registry returned invalid JSON at {path}") from None
