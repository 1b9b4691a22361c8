"""The settings of the servers: Kafka, the schema registry and Cassandra."""

import re
from collections.abc import Iterable
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Literal, Self

from pydantic import Field, SecretStr, field_validator

from fluvial.settings.clients import DEFAULT_CLIENTS, Clients
from fluvial.settings.section import CommaSeparated, Section

Consistency = Literal["ONE", "LOCAL_ONE", "TWO", "QUORUM", "LOCAL_QUORUM", "EACH_QUORUM", "ALL"]


def _partition_overrides(text: str) -> list[tuple[str, int]]:
    """Parse ``pattern=count, …``."""
    overrides = []
    for item in filter(None, map(str.strip, text.split(","))):
        found = re.fullmatch(r"([A-Za-z0-9._*-]+) *= *([1-9][0-9]*)", item)
        if found is None:
            raise ValueError(f"{item!r} is not a topic and a positive number, such as iot.readings=64")
        overrides.append((found[1], int(found[2])))
    return overrides


class ServerSection(Section):
    """The settings of a server, and the clients that reach it. Those are no setting, but copies keep them."""

    _clients: Clients | None = None

    @property
    def clients(self) -> Clients:
        """The real clients, unless `with_clients` has given it others."""
        return self._clients or DEFAULT_CLIENTS

    def with_clients(self, clients: Clients) -> Self:
        """Return a copy that has other clients."""
        copy = self.model_copy()
        copy._clients = None if clients is DEFAULT_CLIENTS else clients
        return copy


class KafkaSettings(ServerSection):
    """Connection to Kafka, and the configuration of its topics."""

    brokers: CommaSeparated = Field("127.0.0.1:9092", description="bootstrap servers, host:port")
    security_protocol: Literal["PLAINTEXT", "SSL", "SASL_PLAINTEXT", "SASL_SSL"] = "PLAINTEXT"
    sasl_mechanism: Literal["PLAIN", "SCRAM-SHA-256", "SCRAM-SHA-512", "OAUTHBEARER"] | None = None
    sasl_username: str | None = None
    sasl_password: SecretStr | None = None
    sasl_password_file: Path | None = Field(None, description="file with the password, instead of kafka.sasl_password")
    ssl_ca_location: str | None = Field(None, description="path of the CA certificate (PEM)")
    ssl_certificate_location: str | None = Field(None, description="path of the client certificate (PEM)")
    ssl_key_location: str | None = Field(
        None, description="path of the private key (PEM); unset: the certificate's file contains it"
    )
    ssl_key_password: SecretStr | None = Field(None, description="password of an encrypted private key")
    ssl_key_password_file: Path | None = Field(None, description="file with this password")
    oauth_token_url: str | None = Field(
        None,
        pattern=r"^https?://",
        description="token endpoint for OAUTHBEARER, which supports client credentials",
    )
    oauth_client_id: str | None = None
    oauth_client_secret: SecretStr | None = None
    oauth_client_secret_file: Path | None = Field(
        None, description="file with the client secret, read for every new token"
    )
    oauth_scope: str | None = None
    oauth_extensions: CommaSeparated = Field(
        "", description="SASL extensions: logicalCluster=lkc-123,identityPoolId=pool-1"
    )
    oauth_token_provider: str | None = Field(
        None,
        pattern=r"^[^:]+:\w+$",
        description="function that returns a token and its expiry in epoch milliseconds, instead of the token endpoint: "
        "module:function or file.py:function",
    )
    id_prefix: str = Field(
        "",
        pattern=r"^[A-Za-z0-9._-]*$",
        description="start of the ids of all consumer groups and transactions, and of the checkpoint topic: analytics-",
    )
    topic_prefix: str = Field(
        "",
        pattern=r"^[A-Za-z0-9._-]*$",
        description="start of all topic names; added where it is missing: analytics-",
    )
    idle_seconds: float | None = Field(
        None,
        ge=10,
        description="connections without requests are closed after this time, for networks that drop them without notice: "
        "180 on Azure",
    )
    compression: Literal["none", "gzip", "snappy", "lz4", "zstd"] = Field(
        "lz4", description="compression of published records"
    )
    max_request_bytes: int = Field(
        8 << 20,
        ge=1_000_000,
        le=8 << 20,
        description="maximum size of a record, and of a request that publishes records",
    )
    request_timeout_seconds: float = Field(
        10.0,
        ge=1,
        le=300,
        description="a request that publishes records is repeated if it has no response for this long; raise it on a slow link",
    )
    partitions: int = Field(
        4,
        ge=1,
        description="number of partitions of the topics that `fluvial init` creates. Unless it is set, new topics of "
        "SQL tables and views get one, and existing ones may have any number",
    )
    topic_partitions: CommaSeparated = Field(
        "",
        description="topics with another number of partitions; the first match applies: iot.readings=64, *.dead-letter=1",
    )
    replication_factor: int | None = Field(
        None, ge=1, description="replicas of new topics. Unless it is set, they get one for each broker, up to three"
    )
    min_insync_replicas: int | None = Field(
        None,
        ge=1,
        description="replicas that must store a record before it is acknowledged. Unless it is set, that is two in a "
        "topic with at least three replicas, and otherwise one",
    )
    session_seconds: float = Field(
        15.0,
        ge=6,
        description="session timeout: a worker or sink that sends no heartbeats for this long loses its partitions",
    )
    retention_hours: int = Field(
        168,
        ge=-1,
        description="how long Kafka keeps events and results. The records of tables also stay "
        "until they are stored; -1: unlimited",
    )

    @field_validator("topic_partitions")
    @classmethod
    def _valid_overrides(cls, text: str) -> str:
        _partition_overrides(text)
        return text

    def partitions_of(self, topic: str) -> int:
        """Return the configured number of partitions of a topic, given by its full name."""
        return self.find_chosen_partitions(topic) or self.partitions

    def find_chosen_partitions(self, topic: str) -> int | None:
        """Return the number of partitions that the user has set for a topic, or None."""
        for pattern, count in _partition_overrides(self.topic_partitions):
            if fnmatchcase(topic, self.topic(pattern)):
                return count
        return self.partitions if "partitions" in self.model_fields_set else None

    def unused_overrides(self, topics: Iterable[str]) -> list[str]:
        """Return the patterns of ``topic_partitions`` that are not the first match of any of these topics."""
        left, unused = set(topics), []
        for pattern, _ in _partition_overrides(self.topic_partitions):
            matching = {topic for topic in left if fnmatchcase(topic, self.topic(pattern))}
            left -= matching
            if not matching:
                unused.append(pattern)
        return unused

    def id(self, name: str) -> str:
        """Return the id of a group or transaction, with the prefix."""
        return name if name.startswith(self.id_prefix) else self.id_prefix + name

    def topic(self, name: str) -> str:
        """Return the full name of a topic, with the prefix."""
        return name if name.startswith(self.topic_prefix) else self.topic_prefix + name


class RegistrySettings(ServerSection):
    """The schema registry, with Confluent's API: Confluent, Karapace, Apicurio (ccompat)."""

    url: CommaSeparated = Field("http://127.0.0.1:8081", description="URLs of its servers")
    username: str | None = None
    password: SecretStr | None = None
    password_file: Path | None = Field(None, description="file with the password, instead of registry.password")
    ssl_ca_location: str | None = Field(None, description="path of the CA certificate (PEM); unset: public CAs")
    ssl_certificate_location: str | None = Field(None, description="path of the client certificate (PEM)")
    ssl_key_location: str | None = Field(
        None, description="path of the private key (PEM); unset: the certificate's file contains it"
    )
    ssl_key_password: SecretStr | None = Field(None, description="password of an encrypted private key")
    ssl_key_password_file: Path | None = Field(None, description="file with this password")
    bearer_token: SecretStr | None = Field(None, description="token of the Authorization header")
    bearer_token_file: Path | None = Field(None, description="file with the token, read for every request")
    oauth_token_url: str | None = Field(
        None, pattern=r"^https?://", description="token endpoint that supports client credentials"
    )
    oauth_client_id: str | None = None
    oauth_client_secret: SecretStr | None = None
    oauth_client_secret_file: Path | None = Field(
        None, description="file with the client secret, read for every new token"
    )
    oauth_scope: str | None = None
    logical_cluster: str = Field("", description="id of the registry in Confluent Cloud (lsrc-…), for tokens")
    identity_pool: str | None = Field(None, description="id of the identity pool in Confluent Cloud, for tokens")


class CassandraSettings(ServerSection):
    """Connection to Cassandra, and consistency levels."""

    contact_points: CommaSeparated = Field("127.0.0.1", description="hosts")
    port: int = 9042
    keyspace: str = Field("fluvial", pattern=r"^[a-z][a-z0-9_]{0,47}$")
    local_datacenter: str = "datacenter1"
    replication_factor: int | None = Field(
        None,
        ge=1,
        description="replicas of a new keyspace in the local data centre. Unless it is set, it gets one for each node "
        "there, up to three",
    )
    username: str | None = None
    password: SecretStr | None = None
    password_file: Path | None = Field(
        None, description="file with the password, instead of cassandra.password; read for every new connection"
    )
    ssl_ca_location: str | None = Field(None, description="path of the CA certificate (PEM); enables TLS")
    ssl_verify: Literal["hostname", "chain"] = Field(
        "hostname",
        description="hostname: certificates must also contain the node's address or cassandra.ssl_server_name; "
        "chain: any certificate of the CA is accepted",
    )
    ssl_server_name: str | None = Field(
        None, description="name in the certificates of all nodes; unset: the IP address of each node"
    )
    ssl_certificate_location: str | None = Field(None, description="path of the client certificate (PEM)")
    ssl_key_location: str | None = Field(
        None, description="path of the private key (PEM); unset: the certificate's file contains it"
    )
    ssl_key_password: SecretStr | None = Field(None, description="password of an encrypted private key")
    ssl_key_password_file: Path | None = Field(None, description="file with this password")
    secure_connect_bundle: Path | None = Field(
        None, description="Astra's secure connect bundle (zip), instead of contact points and certificates"
    )
    max_in_values: int = Field(100, ge=1, description="maximum number of partitions in an `IN` restriction")
    write_consistency: Consistency = Field("LOCAL_QUORUM", description="consistency level of writes")
    read_consistency: Consistency = Field("LOCAL_QUORUM", description="consistency level of reads")
    request_timeout_seconds: float = Field(10.0, gt=0, description="time limit of a request")
    bulk_load: bool = Field(
        False,
        description="sinks stream large backlogs to the storage port of the replicas, as sstableloader does, and use CQL "
        "if that fails; on for the cluster of `fluvial up`, unless it is secured",
    )
    results_archive: str | None = Field(
        None,
        description="directory or URL where `fluvial archive --results` keeps the rows; `fluvial query` names it when rows "
        "have expired, and SQL has them as the tables archived_…",
    )
