"""A Kafka broker of a local cluster, which runs its KRaft controller in the same process."""

import logging
import subprocess
from collections.abc import Mapping
from dataclasses import dataclass
from importlib.resources import files
from pathlib import Path
from typing import TYPE_CHECKING

from fluvial.errors import ClusterError
from fluvial.operations.cluster.java import ClassArchive
from fluvial.operations.cluster.processes import relevant_lines
from fluvial.operations.cluster.security import (
    ADMIN,
    AUDIENCE,
    BROKER,
    HOST,
    ISSUER,
    SCRAM,
    USERS,
    Security,
    properties_text,
)
from fluvial.operations.cluster.servers.base import JVM_OPTIONS, Launch, NotReadyError, require_listening, write_files

if TYPE_CHECKING:
    from confluent_kafka.admin import AdminClient

FORMAT_TIMEOUT_SECONDS = 60
KAFKA_USERS_SECONDS = 10


@dataclass(frozen=True)
class KafkaBroker:
    """Broker ``node_id`` (from 1); ``controllers`` are the controller ports of all brokers, ordered by id."""

    node_id: int
    folder: Path
    port: int
    controllers: tuple[int, ...]
    cluster_id: str
    java: Path
    jars: tuple[Path, ...]
    heap_mb: int
    ready_seconds: float = 90
    # Port of a second listener, and the port that it advertises to clients and other brokers.
    proxied: tuple[int, int] | None = None
    # With security, the port for clients and brokers with certificates.
    certificate_port: int = 0
    security: Security | None = None

    @property
    def name(self) -> str:
        """``kafka-<node id>``."""
        return f"kafka-{self.node_id}"

    def prepare(self) -> None:
        """Write the configuration, and format the log directory if it is new.

        Raises:
            ClusterError: Kafka's storage tool failed.
        """
        write_files(self.folder, {"server.properties": self.properties(), "logback.xml": _logback()})
        if (self.folder / "data" / "meta.properties").exists():
            return
        options = ("-Xmx128m", "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC")
        arguments = ("format", "-t", self.cluster_id, "-c", str(self.folder / "server.properties"))
        argv = ClassArchive("kafka", [*self._java(*options), "kafka.tools.StorageTool", *arguments]).command()
        result = subprocess.run(argv, capture_output=True, text=True, check=False, timeout=FORMAT_TIMEOUT_SECONDS)  # noqa: S603
        if result.returncode:
            reason = "; ".join(relevant_lines(result.stdout + result.stderr, 3))
            raise ClusterError(
                f"cannot format {self.folder / 'data'}: {reason}", hint="delete the data with `fluvial up --fresh`"
            )

    def launch(self) -> Launch:
        """Return Kafka's command line."""
        heap = (
            f"-Xms{min(256, self.heap_mb)}m",
            f"-Xmx{self.heap_mb}m",
            "-XX:+UseG1GC",
            "-XX:MaxGCPauseMillis=50",
            *JVM_OPTIONS,
        )
        return Launch((*self._java(*heap), "kafka.Kafka", str(self.folder / "server.properties")))

    def check(self) -> None:
        """Request metadata, and check that a topic could be created; works while other brokers are down."""
        require_listening(HOST, self.port)
        self.check_members(1)
        if self.security is not None:
            create_kafka_users(self.client_options, self.security)

    def check_members(self, brokers: int) -> None:
        """Check that a number of brokers have joined."""
        ask_kafka(self.client_options["bootstrap.servers"], brokers=brokers, options=self.client_options)

    @property
    def client_options(self) -> dict[str, str]:
        """librdkafka's options for an administrator."""
        if self.security is None:
            return {"bootstrap.servers": f"{HOST}:{self.port}"}
        certificate = str(self.security.certificate(BROKER))
        return {
            "bootstrap.servers": f"{HOST}:{self.certificate_port}",
            "security.protocol": "SSL",
            "ssl.ca.location": str(self.security.ca),
            "ssl.certificate.location": certificate,
            "ssl.key.location": certificate,
        }

    def properties(self) -> str:
        """Render server.properties."""
        brokers = len(self.controllers)
        voters = ",".join(f"{i}@{HOST}:{port}" for i, port in enumerate(self.controllers, 1))
        listeners = f"PLAINTEXT://{HOST}:{self.port},CONTROLLER://{HOST}:{self.controllers[self.node_id - 1]}"
        advertised = f"PLAINTEXT://{HOST}:{self.port}"
        if self.proxied is not None:
            listeners += f",PROXIED://{HOST}:{self.proxied[0]}"
            advertised += f",PROXIED://{HOST}:{self.proxied[1]}"
        settings: dict[str, object] = {
            "process.roles": "broker,controller",
            "node.id": self.node_id,
            "controller.quorum.voters": voters,
            "listeners": listeners,
            "advertised.listeners": advertised,
            "listener.security.protocol.map": "PLAINTEXT:PLAINTEXT,CONTROLLER:PLAINTEXT,PROXIED:PLAINTEXT",
            "controller.listener.names": "CONTROLLER",
            "inter.broker.listener.name": "PROXIED" if self.proxied is not None and brokers > 1 else "PLAINTEXT",
            "log.dirs": self.folder / "data",
            "auto.create.topics.enable": "false",
            "num.partitions": 4,
            "default.replication.factor": brokers,
            "min.insync.replicas": max(1, brokers - 1),
            "offsets.topic.replication.factor": brokers,
            "offsets.topic.num.partitions": 4,
            "transaction.state.log.replication.factor": brokers,
            "transaction.state.log.min.isr": max(1, brokers - 1),
            "transaction.state.log.num.partitions": 4,
            "share.coordinator.state.topic.replication.factor": brokers,
            "share.coordinator.state.topic.min.isr": max(1, brokers - 1),
            "share.coordinator.state.topic.num.partitions": 4,
            "group.initial.rebalance.delay.ms": 0,
            "group.min.session.timeout.ms": 1000,
            "num.network.threads": 2,
            "num.io.threads": 4,
            "log.segment.bytes": 256 * 2**20,
            "log.cleaner.dedupe.buffer.size": 32 * 2**20,
            # It has no JMX port, but would register beans for each partition and each kind of client.
            "metric.reporters": "",
            "metrics.jmx.exclude": ".*",
            # The controller would write and sync an empty record twice per second, for a metric of lag.
            "metadata.max.idle.interval.ms": 0,
        }
        if self.security is not None:
            settings |= self._security_settings(self.security)
        return properties_text(settings)

    def _security_settings(self, security: Security) -> dict[str, object]:
        """Return a listener for passwords and tokens, one for certificates, and an authorizer that denies by default."""
        clients = f"LOGIN://{HOST}:{self.port},CERTIFICATE://{HOST}:{self.certificate_port}"
        oauth = "org.apache.kafka.common.security.oauthbearer.OAuthBearer"
        return {
            "listeners": f"{clients},CONTROLLER://{HOST}:{self.controllers[self.node_id - 1]}",
            "advertised.listeners": clients,
            "listener.security.protocol.map": "LOGIN:SASL_SSL,CERTIFICATE:SSL,CONTROLLER:SSL",
            "inter.broker.listener.name": "CERTIFICATE",
            "ssl.keystore.type": "PEM",
            "ssl.keystore.location": security.certificate(BROKER),
            "ssl.truststore.type": "PEM",
            "ssl.truststore.location": security.ca,
            "ssl.client.auth": "required",
            "listener.name.login.ssl.client.auth": "none",
            "ssl.principal.mapping.rules": "RULE:^CN=(.*)$/$1/",
            "listener.name.login.sasl.enabled.mechanisms": "SCRAM-SHA-512,OAUTHBEARER",
            "listener.name.login.scram-sha-512.sasl.jaas.config": f"{SCRAM} required;",
            "listener.name.login.oauthbearer.sasl.jaas.config": f"{oauth}LoginModule required;",
            "listener.name.login.oauthbearer.sasl.server.callback.handler.class": f"{oauth}ValidatorCallbackHandler",
            "listener.name.login.oauthbearer.sasl.oauthbearer.jwks.endpoint.url": security.key_set.as_uri(),
            "listener.name.login.oauthbearer.sasl.oauthbearer.expected.issuer": ISSUER,
            "listener.name.login.oauthbearer.sasl.oauthbearer.expected.audience": AUDIENCE,
            "authorizer.class.name": "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
            "super.users": f"User:{ADMIN};User:{BROKER}",
        }

    def _java(self, *options: str) -> tuple[str, ...]:
        classpath = ":".join(map(str, self.jars))
        properties = [f"-Dlogback.configurationFile={self.folder / 'logback.xml'}"]
        if self.security is not None:
            allowed = self.security.key_set.as_uri()
            properties.append(f"-Dorg.apache.kafka.sasl.oauthbearer.allowed.urls={allowed}")
        return (str(self.java), *options, *properties, "-cp", classpath)


def ask_kafka(
    bootstrap: str, *, brokers: int, timeout_seconds: float = 5, options: Mapping[str, str] | None = None
) -> None:
    """Check that ``brokers`` brokers are members and that a topic on all of them could be created.

    Raises:
        NotReadyError: the cluster is not ready.
    """
    from confluent_kafka import KafkaException
    from confluent_kafka.admin import NewTopic

    admin = _admin({"bootstrap.servers": bootstrap, **(options or {})})
    probe = NewTopic("fluvial.readiness-probe", num_partitions=1, replication_factor=brokers)
    try:
        joined = len(admin.list_topics(timeout=timeout_seconds).brokers)
        if joined < brokers:
            raise NotReadyError(f"{joined} of {brokers} brokers have joined")
        for future in admin.create_topics([probe], validate_only=True, request_timeout=timeout_seconds).values():
            future.result(timeout_seconds)
    except (KafkaException, TimeoutError) as e:
        raise NotReadyError(f"Kafka at {bootstrap}: {e}") from None


def create_kafka_users(options: Mapping[str, str], security: Security) -> None:
    """Set the passwords of all users.

    Raises:
        NotReadyError: the brokers do not respond.
    """
    from confluent_kafka import KafkaException
    from confluent_kafka.admin import ScramCredentialInfo, ScramMechanism, UserScramCredentialUpsertion

    admin = _admin(options)
    # The passwords have 192 random bits, so more iterations would only cost time.
    hashing = ScramCredentialInfo(ScramMechanism.SCRAM_SHA_512, 4096)
    passwords = [UserScramCredentialUpsertion(u, hashing, security.password(u).encode()) for u in USERS]
    try:
        for future in admin.alter_user_scram_credentials(passwords).values():
            future.result(KAFKA_USERS_SECONDS)
    except (KafkaException, TimeoutError) as e:
        raise NotReadyError(f"cannot create Kafka's users: {e}") from None


def _admin(options: Mapping[str, str]) -> "AdminClient":
    """Return a client that logs nothing."""
    from confluent_kafka.admin import AdminClient

    quiet = logging.getLogger("fluvial.operations.cluster.librdkafka")
    quiet.disabled = True
    return AdminClient({"log_level": 0, **options}, logger=quiet)


def _logback() -> str:
    return files("fluvial.operations.cluster").joinpath("kafka-logback.xml").read_text()
