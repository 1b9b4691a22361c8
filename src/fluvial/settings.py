"""Settings: command-line flag > environment (FLUVIAL_KAFKA__BROKERS) > fluvial.toml > the local cluster's file > default.

Unknown names are rejected in every source. Only the composition root (``fluvial.run`` and the command line) calls
`load_settings`; everything else receives the section that it needs.
"""

import json
import os
import re
import tomllib
from collections.abc import Iterable, Mapping
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Any, Literal, Self

from pydantic import (
    BaseModel,
    ConfigDict,
    Field,
    SecretStr,
    ValidationError,
    ValidationInfo,
    field_validator,
    model_validator,
)

from fluvial.errors import SettingsError
from fluvial.paths import local_path

ENV_PREFIX = "FLUVIAL_"
CLUSTER_FILE = "cluster.json"
# Next to it: the value of worker.declarations from `fluvial up FILE`. Unlike the addresses, it outlives `fluvial down`.
DECLARATIONS_FILE = "declarations.txt"
# Variables of tools in this repository, not settings of a service.
NOT_SETTINGS = {
    "FLUVIAL_CACHE_DIR",
    "FLUVIAL_CLUSTER_DIR",
    "FLUVIAL_CONFIG",
    "FLUVIAL_FAILPOINTS",
    "FLUVIAL_FEED_TOKEN",
    "FLUVIAL_JAVA",
    "FLUVIAL_KEY",
    "FLUVIAL_TEST_CLUSTER_DIR",
    "FLUVIAL_TEST_DATA",
    "FLUVIAL_TEST_SERVERS",
}
# Kubernetes describes each Service of a namespace to all its pods, in variables that begin with the Service's name.
_SERVICE_VARIABLE_ENDS = r"_(SERVICE_HOST|SERVICE_PORT(_\w+)?|PORT|PORT_\d+_(TCP|UDP|SCTP)(_PROTO|_PORT|_ADDR)?)"

Consistency = Literal["ONE", "LOCAL_ONE", "TWO", "QUORUM", "LOCAL_QUORUM", "EACH_QUORUM", "ALL"]


class _Section(BaseModel):
    model_config = ConfigDict(extra="forbid", frozen=True, validate_default=True)

    @field_validator("*", mode="before")
    @classmethod
    def _local_paths(cls, value: Any, field: ValidationInfo) -> Any:
        """Reject URLs in all settings that are paths."""
        is_path = field.field_name is not None and cls.model_fields[field.field_name].annotation in (Path, Path | None)
        return str(local_path(value)) if is_path and isinstance(value, str) else value

    @model_validator(mode="after")
    def _one_source_per_secret(self) -> Self:
        for name in type(self).model_fields:
            if name.endswith("_file") and getattr(self, name) and getattr(self, name.removesuffix("_file"), None):
                raise ValueError(f"{name} and {name.removesuffix('_file')} are both set; remove one of them")
        return self

    def secret(self, name: str) -> str | None:
        """Return a secret from its setting or from the file in ``<name>_file``, which is read at every call.

        Raises:
            SettingsError: the file cannot be read, or is empty.
        """
        file: Path | None = getattr(self, f"{name}_file")
        if file is None:
            value: SecretStr | str | None = getattr(self, name)
            return value.get_secret_value() if isinstance(value, SecretStr) else value
        section = next(name for name, field in Settings.model_fields.items() if field.annotation is type(self))
        setting = f"{section}.{name}_file"
        try:
            text = file.read_text(encoding="utf-8").rstrip("\r\n")
        except (OSError, UnicodeDecodeError) as e:
            reason = e.strerror if isinstance(e, OSError) else "it is not UTF-8 text"
            raise SettingsError(f"{setting} {file}: {reason}", hint="set it to a readable file") from None
        if not text:
            raise SettingsError(f"{setting} {file} is empty", hint="write the secret into it")
        from fluvial.diagnostics.logs import FOUND_SECRETS

        FOUND_SECRETS.add(text)
        return text


def _partition_overrides(text: str) -> list[tuple[str, int]]:
    """Parse ``pattern=count, …``."""
    overrides = []
    for item in filter(None, map(str.strip, text.split(","))):
        found = re.fullmatch(r"([A-Za-z0-9._*-]+) *= *([1-9][0-9]*)", item)
        if found is None:
            raise ValueError(f"{item!r} is not a topic and a positive number, such as iot.readings=64")
        overrides.append((found[1], int(found[2])))
    return overrides


class KafkaSettings(_Section):
    """Connection to Kafka, and the configuration of its topics."""

    brokers: str = Field("127.0.0.1:9092", description="bootstrap servers, host:port, comma separated")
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
    oauth_extensions: str = Field(
        "", description="SASL extensions, comma separated: logicalCluster=lkc-123,identityPoolId=pool-1"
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
    partitions: int = Field(4, ge=1, description="number of partitions of the topics that `fluvial init` creates")
    topic_partitions: str = Field(
        "",
        description="topics with another number of partitions; the first match applies: iot.readings=64, *.late=1",
    )
    replication_factor: int = Field(1, ge=1, description="number of replicas of the topics that `fluvial init` creates")
    min_insync_replicas: int = Field(1, ge=1, description="replicas that must store a record before it is acknowledged")
    session_seconds: float = Field(
        15.0,
        ge=6,
        description="session timeout: a worker or sink that sends no heartbeats for this long loses its partitions",
    )
    retention_hours: int = Field(168, ge=-1, description="retention of event topics; -1: unlimited")

    @field_validator("topic_partitions")
    @classmethod
    def _valid_overrides(cls, text: str) -> str:
        _partition_overrides(text)
        return text

    def partitions_of(self, topic: str) -> int:
        """Return the configured number of partitions of a topic, given by its full name."""
        overrides = _partition_overrides(self.topic_partitions)
        return next((n for pattern, n in overrides if fnmatchcase(topic, self.topic(pattern))), self.partitions)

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


class RegistrySettings(_Section):
    """The schema registry, with Confluent's API: Confluent, Karapace, Apicurio (ccompat)."""

    url: str = "http://127.0.0.1:8081"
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


class CassandraSettings(_Section):
    """Connection to Cassandra, and consistency levels."""

    contact_points: str = Field("127.0.0.1", description="hosts, comma separated")
    port: int = 9042
    keyspace: str = Field("fluvial", pattern=r"^[a-z][a-z0-9_]{0,47}$")
    local_datacenter: str = "datacenter1"
    replication_factor: int = Field(1, ge=1)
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
    write_consistency: Consistency = "LOCAL_QUORUM"
    read_consistency: Consistency = "LOCAL_QUORUM"
    request_timeout_seconds: float = Field(10.0, gt=0)
    bulk_load: bool = Field(
        False,
        description="sinks stream large backlogs to the storage port of the replicas, as sstableloader does, and use CQL "
        "if that fails; on for the cluster of `fluvial up`, unless it is secured",
    )
    results_archive: str | None = Field(
        None,
        description="directory or URL where `fluvial archive --results` keeps final rows; `fluvial query` names it when rows "
        "have expired, and SQL has them as the tables archived_…",
    )


class WorkerSettings(_Section):
    """Workers, which aggregate events."""

    group: str = Field("fluvial-worker", description="consumer group; also names its checkpoints")
    instance_id: str | None = Field(
        "auto",
        description="static group membership: a process that restarts within kafka.session_seconds keeps its partitions. "
        "auto: a free id of this machine; otherwise a permanent id that no other process uses; "
        "empty: dynamic membership",
    )
    pipelines: str = Field(
        "", description="names of the pipelines to run, comma separated; empty: all declared pipelines"
    )
    declarations: str = Field("", description="SQL files, Python files or modules with declarations, comma separated")
    shipped: bool | Literal["auto"] = Field(
        "auto",
        description="declare the shipped pipelines. auto: yes, but beside SQL files alone only if a view or a setting "
        "names one of them, or the deployment has them",
    )
    generation: int = Field(
        0,
        ge=0,
        lt=1 << 19,
        description="generation of the result rows; rows of a higher generation replace those of a lower one",
    )
    repair: bool = Field(
        True, description='recompute rows after late events; false: as if all pipelines declared late="drop"'
    )
    archive: str | None = Field(
        None, description="directory or URL of `fluvial archive`: repairs read it for events that Kafka no longer has"
    )
    checkpoint_seconds: float = Field(10.0, gt=0)
    max_ahead_seconds: float = Field(
        300.0, gt=0, description="events that are further ahead of their broker timestamp are dead-lettered"
    )
    dead_letter_ratio: float = Field(
        0.5, gt=0, le=1, description="stop when this share of the last 10,000 records is invalid"
    )
    dead_letter_run: int = Field(10_000, ge=1, description="stop after this many consecutive invalid records")
    stall_seconds: float = Field(
        120.0,
        gt=0,
        description="a partition counts as stalled if it has unread records and makes no progress for this long",
    )
    web_port: int | None = Field(None, description="port of Faust's web server; unset: off")
    tick_seconds: float = Field(
        1.0, gt=0, description="interval of ticks, which advance the watermarks of idle partitions"
    )
    silence_seconds: float = Field(
        60.0,
        ge=0,
        description="if alerts or rollups wait for the window of a silent key, it is closed this long after the key's next "
        "event would have closed it; 0: only by the pipeline's idle timeout",
    )
    view_cache_dir: str = Field(
        "", description="directory in which views cache their rows; empty: that for temporary files"
    )
    view_disk_mb: int = Field(50_000, ge=1, description="the most that the views of one worker store there")
    view_memory_mb: int = Field(1024, ge=256, description="the most memory of the views of one worker")


class SinkSettings(_Section):
    """Sinks, which write result topics to Cassandra."""

    group: str = "fluvial-sink"
    instance_id: str | None = Field("auto", description="same as worker.instance_id")
    rows_per_batch: int = Field(400, ge=1, le=1000)
    max_in_flight: int = Field(
        256, ge=1, description="upper bound of concurrent batches; the actual limit adapts below it"
    )
    retention_days: int = Field(
        0, ge=0, description="retention of new rows in result tables that declare none; 0: unlimited"
    )
    raw_readings: bool = Field(False, description="also write every reading to sensor_readings")
    raw_retention_days: int = Field(30, ge=0, description="retention of sensor_readings; 0: unlimited")
    web_port: int | None = None


class GatewaySettings(_Section):
    """The ingest gateway: gRPC, HTTP and MQTT."""

    http_url: str = Field(
        "http://127.0.0.1:8070", description="URL of the HTTP server, for the gateway and its clients"
    )
    grpc_target: str = Field(
        "127.0.0.1:8071", description="address of the gRPC server, for the gateway and its clients"
    )
    auth: Literal["keys", "none"] = Field(
        "keys", description="keys: API keys and JWTs; none: no authentication, only on a loopback address"
    )
    keys_file: Path = Field(Path("fluvial-keys.json"), description="hashed API keys, written by `fluvial keys`")
    jwt_public_key: str | None = Field(
        None,
        description="public keys of the issuer of JWTs: path of a PEM file or a JSON Web Key Set, or URL of a key set",
    )
    jwt_issuer: str | None = Field(None, description="required issuer of JWTs")
    jwt_audience: str | None = Field(None, description="required audience of JWTs")
    pseudonyms: str = Field(
        "social.posts:author_id",
        description="fields that are replaced by keyed pseudonyms before they reach Kafka: topic:field, …",
    )
    pseudonym_keys: Path = Field(
        Path("fluvial-pseudonyms.keys"),
        description="keys of the pseudonyms; the last line is the current key. All gateways, feeds and imports need the "
        "same file",
    )
    dropped_fields: str = Field("", description="fields that are removed before they reach Kafka: topic:field, …")
    tls_cert: Path | None = Field(None, description="certificate chain (PEM); enables TLS")
    tls_key: Path | None = Field(None, description="private key of the certificate (PEM)")
    tls_client_ca: Path | None = Field(
        None, description="CA certificate (PEM) of the clients; enables mutual TLS, in addition to API keys"
    )
    max_body_bytes: int = Field(
        8 << 20, ge=1024, description="maximum size of a batch, both compressed and uncompressed"
    )
    max_in_flight: int = Field(
        100_000,
        ge=1,
        description="maximum number of events that wait for Kafka, and of events in a batch; clients retry what exceeds "
        "it",
    )
    max_in_flight_bytes: int = Field(
        256 << 20, ge=1024, description="the same limit in bytes, including requests that are still arriving"
    )
    max_connections: int = Field(
        10_000, ge=1, description="maximum number of HTTP connections, and also of gRPC connections"
    )
    read_timeout_seconds: float = Field(30.0, gt=0, description="time limit for receiving an HTTP request")
    ack_timeout_seconds: float = Field(
        30.0, gt=0, description="how long a batch waits for Kafka before its outcome is reported as unknown"
    )
    window_bytes: int = Field(4 << 20, ge=1024, description="maximum unacknowledged data of a gRPC stream")
    events_per_second: float = Field(
        0, ge=0, description="rate limit of keys without a limit of their own; 0: unlimited"
    )
    mqtt_url: str | None = Field(None, description="MQTT broker to subscribe to: mqtt://host:1883 or mqtts://…")
    mqtt_routes: str = Field(
        "",
        description="MQTT topics and their Kafka topics or payload mappings: "
        "plants/{site}/{sensor_id}/{metric}=iot.readings, zigbee2mqtt, spBv1.0/#=iot.readings",
    )
    mqtt_mappings: Path | None = Field(None, description="TOML file with payload mappings, in addition to the presets")
    mqtt_time_zone: str | None = Field(
        None, description="time zone of times without one in mapped payloads, e.g. Europe/Berlin"
    )
    mqtt_version: Literal["5", "3.1.1"] = Field(
        "5", description="version of MQTT; 3.1.1 has no shared subscriptions, so only one gateway may subscribe"
    )
    mqtt_group: str = Field(
        "fluvial",
        description="shared subscription: gateways of one group divide the broker's messages among themselves; "
        "empty: for brokers without shared subscriptions",
    )
    mqtt_client_id: str = Field("fluvial-1", description="permanent client id of this gateway at the broker")
    mqtt_username: str | None = None
    mqtt_password: SecretStr | None = None
    mqtt_password_file: Path | None = Field(
        None, description="file with the password, instead of gateway.mqtt_password; read for every new connection"
    )
    mqtt_ca: str | None = Field(None, description="path of the broker's CA certificate (PEM)")
    mqtt_cert: Path | None = Field(None, description="client certificate (PEM) for the broker; requires mqtts://")
    mqtt_key: Path | None = Field(None, description="private key of the client certificate (PEM)")
    mqtt_rejected: Path = Field(
        Path("mqtt.rejected.ndjson"), description="file of MQTT messages that could not be converted to events"
    )
    mqtt_sparkplug_host: str = Field(
        "",
        pattern=r"^[^/+#]*$",
        description="id of this gateway as a Sparkplug host application; nodes with this primary host keep their data "
        "while the gateway is away",
    )
    mqtt_births: Path = Field(Path("mqtt.births.ndjson"), description="file of Sparkplug metric aliases")
    mqtt_subscriptions: Path = Field(
        Path("mqtt.subscriptions.json"),
        description="file of the current subscriptions, so that those of removed routes can be cancelled",
    )
    access_log: bool = Field(
        False,
        description="log every HTTP request and gRPC call: client, name of the API key, method, path, status, duration",
    )
    drain_seconds: float = Field(30.0, gt=0, description="how long open requests may take to complete after SIGTERM")


class ApiSettings(_Section):
    """The read-only HTTP API and the web page."""

    url: str = Field("http://127.0.0.1:8080", description="URL of the API, for the server and its clients")
    auth: Literal["keys", "none"] = Field(
        "none", description="keys: API keys with read access; none: no authentication, only on a loopback address"
    )
    keys_file: Path = Field(Path("fluvial-keys.json"), description="hashed API keys, written by `fluvial keys`")
    requests_per_second: float = Field(
        0, ge=0, description="rate limit of keys without a limit of their own; 0: unlimited"
    )
    tls_cert: Path | None = Field(None, description="certificate chain (PEM); enables TLS")
    tls_key: Path | None = Field(None, description="private key of the certificate (PEM)")
    mysql_url: str | None = Field(
        None,
        pattern=r"^mysql://",
        description="also serve SQL over the MySQL protocol, with the same keys and certificate: mysql://127.0.0.1:3306",
    )
    cassandra_username: str | None = Field(
        None, description="Cassandra role with read access only; unset: cassandra.username"
    )
    cassandra_password: SecretStr | None = Field(None, description="password of this role")
    cassandra_password_file: Path | None = Field(
        None, description="file with this password, read for every new connection"
    )
    max_keys: int = Field(1_000, ge=1, le=10_000, description="maximum number of keys in a query")
    default_rows: int = Field(10_000, ge=1, description="number of rows in a JSON response if the request has no limit")
    max_rows: int = Field(
        100_000, ge=1, description="maximum number of rows in a JSON response; streamed formats have no maximum"
    )
    metrics_auth: Literal["keys", "none"] = Field(
        "none", description="keys: with api.auth=keys, /metrics needs an API key that may read `pipeline`"
    )
    threads: int = Field(8, ge=1, description="number of queries that run at the same time; others wait")
    max_in_flight: int = Field(256, ge=1, description="maximum number of open queries; clients retry what exceeds it")
    max_connections: int = Field(10_000, ge=1, description="maximum number of HTTP connections")
    read_timeout_seconds: float = Field(
        30.0, gt=0, description="time limit for receiving a request, and for a pause in reading its response"
    )
    cursor_secret: SecretStr | None = Field(
        None,
        description="signs cursors; must be the same for every API behind one address. Unset: a new one at each start",
    )
    cursor_secret_file: Path | None = Field(None, description="file with this secret, read at the start")
    cursor_seconds: float = Field(86_400.0, gt=0, description="how long a cursor is valid")
    max_live: int = Field(1_000, ge=0, description="maximum number of clients of /v1/live")
    live_queue_rows: int = Field(
        5_000,
        ge=1,
        description="maximum number of rows queued for a client of /v1/live; slower clients are disconnected",
    )
    heartbeat_seconds: float = Field(10.0, gt=0, description="interval of heartbeats on /v1/live")
    access_log: bool = Field(
        False,
        description="log every HTTP request, MySQL login and statement: client, name of the API key, method, status, duration",
    )
    drain_seconds: float = Field(10.0, gt=0, description="how long open responses may take to complete after SIGTERM")


class SqlSettings(_Section):
    """SQL statements of `fluvial sql`, the API and the MySQL protocol."""

    max_read: int = Field(
        10_000_000, ge=1, description="a statement that would read more rows is refused, unless its caller allows it"
    )
    max_read_ceiling: int | None = Field(
        None, ge=1, description="the greatest max_read that clients of the API can allow themselves; unset: any"
    )
    timeout_seconds: float = Field(120.0, gt=0, description="time limit of a statement")
    wait_seconds: float = Field(30.0, gt=0, description="how long a statement may wait for its turn in the API")
    memory_mb: int = Field(
        1_024, ge=64, description="memory limit of a statement; all unsent results of the API may take twice as much"
    )
    concurrency: int = Field(
        4,
        ge=1,
        description="number of statements that the API runs at the same time, each in a process; one API key gets all but one",
    )
    events_archive: str | None = Field(
        None, description="directory or URL of `fluvial archive --decoded`; its topics become the tables events_…"
    )


class WatchSettings(_Section):
    """Address of /metrics, /healthz and /readyz of each worker, sink, ticker, feed and `fluvial run`."""

    host: str = Field("127.0.0.1", description="address to listen at; 0.0.0.0: all addresses of this machine")
    port: int | None = Field(
        None, ge=0, le=65535, description="a different port for each process; 0: any free port; unset: off"
    )


class TraceSettings(_Section):
    """OpenTelemetry traces; they need the packages of the extra `otel`."""

    endpoint: str | None = Field(
        None, description="collector for OTLP over HTTP: http://localhost:4318/v1/traces; unset: off"
    )
    ratio: float = Field(0.01, gt=0, le=1, description="share of the gateway's batches that start a trace")


class AlertSettings(_Section):
    """Delivery of alerts to a webhook."""

    webhook_url: str | None = Field(
        None, pattern=r"^https?://", description="URL to which `fluvial alerts notify` posts every alert"
    )
    webhook_url_file: Path | None = Field(None, description="file with this URL, which may be a secret")
    webhook_secret: SecretStr | None = Field(
        None, description="secret of the HMAC-SHA256 signature in the header Fluvial-Signature"
    )
    webhook_secret_file: Path | None = Field(None, description="file with this secret, read for every alert")
    group: str = Field(
        "fluvial-notify", description="consumer group; alerts up to its committed offsets have been delivered"
    )
    timeout_seconds: float = Field(10.0, gt=0, description="response timeout of the webhook")
    max_delay_seconds: float = Field(
        60.0, gt=0, description="longest delay between two attempts; the number of attempts is unlimited"
    )
    lanes: int = Field(
        8, ge=1, le=256, description="number of concurrent posts; alerts of one rule and key keep their order"
    )


class Settings(_Section):
    """All settings of one deployment."""

    kafka: KafkaSettings = KafkaSettings()
    registry: RegistrySettings = RegistrySettings()
    cassandra: CassandraSettings = CassandraSettings()
    worker: WorkerSettings = WorkerSettings()
    sink: SinkSettings = SinkSettings()
    gateway: GatewaySettings = GatewaySettings()
    api: ApiSettings = ApiSettings()
    sql: SqlSettings = SqlSettings()
    watch: WatchSettings = WatchSettings()
    alerts: AlertSettings = AlertSettings()
    traces: TraceSettings = TraceSettings()
    log_level: Literal["debug", "info", "warning", "error"] = "info"
    log_format: Literal["auto", "text", "json"] = Field("auto", description="auto: text on a terminal, otherwise JSON")


def cluster_dir() -> Path:
    """Return the local cluster's directory: FLUVIAL_CLUSTER_DIR, or ``.fluvial`` in the current folder.

    Raises:
        NotLocalError: FLUVIAL_CLUSTER_DIR is a URL.
    """
    return local_path(os.environ.get("FLUVIAL_CLUSTER_DIR", ".fluvial"), "FLUVIAL_CLUSTER_DIR")


def load_settings(
    flags: Mapping[str, Any] | None = None,
    *,
    environ: Mapping[str, str] | None = None,
    config_file: Path | None = None,
    cluster_file: Path | None = None,
) -> Settings:
    """Merge all sources of settings and validate the result.

    ``flags`` are dotted names (``{"kafka.brokers": "…"}``; None values are ignored). ``config_file`` defaults to
    FLUVIAL_CONFIG or ``./fluvial.toml`` when that exists, ``cluster_file`` to the running local cluster's.

    Raises:
        SettingsError: a name is unknown or a value invalid; the message names the source.
    """
    environ = os.environ if environ is None else environ
    if config_file is None:
        named = environ.get("FLUVIAL_CONFIG")
        config_file = Path(named) if named else Path("fluvial.toml")
        if named and not config_file.exists():
            raise SettingsError(f"FLUVIAL_CONFIG names {named}, which does not exist", hint="correct or unset it")
    cluster_file = cluster_file or cluster_dir() / CLUSTER_FILE
    local_settings = _cluster_settings(cluster_file) if cluster_file.exists() else {}
    sources = [(str(cluster_file), local_settings)]
    declarations_file = cluster_file.with_name(DECLARATIONS_FILE)
    if declarations_file.exists():
        declarations = declarations_file.read_text(encoding="utf-8").strip()
        sources.append((str(declarations_file), {"worker": {"declarations": declarations}}))
    if config_file.exists():
        try:
            sources.append((str(config_file), tomllib.loads(config_file.read_text())))
        except tomllib.TOMLDecodeError as e:
            raise SettingsError(f"{config_file}: {e}", hint="fix the TOML syntax") from None
    sources.append(("the environment", _nest(_environment_settings(environ))))
    sources.append(("the command line", _nest({k: v for k, v in (flags or {}).items() if v is not None})))
    settings = _validate(sources)
    local_node = local_settings.get("cassandra", {})
    is_local = all(local_node.get(name) == getattr(settings.cassandra, name) for name in ("contact_points", "port"))
    if local_node.get("bulk_load") and not is_local:
        # Only its operator can allow sinks to use the storage port of another cluster.
        del local_node["bulk_load"]
        return _validate(sources)
    return settings


def _environment_settings(environ: Mapping[str, str]) -> dict[str, str]:
    """Return the settings among the variables, by dotted name. Those that Kubernetes adds for a Service are none."""
    names = [name for name in environ if name.startswith(ENV_PREFIX) and name not in NOT_SETTINGS]
    services = [name.removesuffix("_SERVICE_HOST") for name in names if name.endswith("_SERVICE_HOST")]
    return {
        name.removeprefix(ENV_PREFIX).lower().replace("__", "."): environ[name]
        for name in names
        if not any(re.fullmatch(re.escape(service) + _SERVICE_VARIABLE_ENDS, name) for service in services)
    }


def settings_from(*given: Settings | Mapping[str, Any]) -> Settings:
    """Return settings without reading the environment or files. Names are dotted or nested; later values replace earlier ones.

    Raises:
        SettingsError: a name is unknown or a value invalid.
    """
    merged: dict[str, Any] = {}
    for values in given:
        if not isinstance(values, Settings | Mapping):
            raise SettingsError(
                f"the settings are a {type(values).__name__}",
                hint='give a dict, such as {"kafka.brokers": "host:9092"}',
            )
        items = values.model_dump(exclude_unset=True) if isinstance(values, Settings) else values
        for name, value in items.items():
            _merge(merged, _nest({name: value}))
    return _validate([("the given settings", merged)])


def _validate(sources: Iterable[tuple[str, Mapping[str, Any]]]) -> Settings:
    """Merge named sources in their order, and add the prefixes of Kafka."""
    merged: dict[str, Any] = {}
    for name, values in sources:
        _merge(merged, values)
        try:
            settings = Settings.model_validate(merged)
        except ValidationError as e:
            problem = e.errors()[0]
            # A third part would name the alternative of a union.
            where = ".".join(str(x) for x in problem["loc"][:2])
            if problem["type"] == "extra_forbidden":
                raise SettingsError(
                    f"unknown setting {where!r} in {name}", hint="`fluvial config` lists all settings"
                ) from None
            raise SettingsError(
                f"setting {where!r} in {name}: {problem['msg'].removeprefix('Value error, ')}",
                hint="`fluvial config` shows the defaults",
            ) from None
    private = {
        n: _with_full_topics(getattr(settings.gateway, n), settings.kafka) for n in ("pseudonyms", "dropped_fields")
    }
    return settings.model_copy(
        update={
            name: section.model_copy(update={"group": settings.kafka.id(section.group)})
            for name, section in (("worker", settings.worker), ("sink", settings.sink), ("alerts", settings.alerts))
        }
        | {"gateway": settings.gateway.model_copy(update=private)}
    )


def _with_full_topics(fields: str, kafka: KafkaSettings) -> str:
    """Add the prefix of topics to a setting of the form ``topic:field, …``."""
    return ",".join(kafka.topic(f.strip()) for f in fields.split(",") if f.strip()) if kafka.topic_prefix else fields


def masked(settings: Settings) -> dict[str, Any]:
    """Return the settings as plain data, with all secrets masked."""
    dumped: dict[str, Any] = json.loads(settings.model_dump_json(), object_hook=_masked_urls)
    return dumped


def _masked_urls(values: dict[str, Any]) -> dict[str, Any]:
    from fluvial.diagnostics.logs import MASKED, mask_credentials

    if url := values.get("webhook_url"):  # those of chat services contain a token
        values = {**values, "webhook_url": f"{'/'.join(url.split('/')[:3])}/{MASKED}"}
    return {name: mask_credentials(value) if isinstance(value, str) else value for name, value in values.items()}


def secrets_of(section: BaseModel) -> tuple[str, ...]:
    """Return all passwords and keys in some settings, to be masked in logs."""
    found: list[str] = []
    for name in type(section).model_fields:
        value = getattr(section, name)
        if isinstance(value, SecretStr):
            found.append(value.get_secret_value())
        elif isinstance(value, BaseModel):
            found += secrets_of(value)
    return tuple(found)


def _cluster_settings(path: Path) -> dict[str, Any]:
    data = json.loads(path.read_text())
    settings = data.get("settings", {})
    return dict(settings)


def _nest(flat: Mapping[str, Any]) -> dict[str, Any]:
    out: dict[str, Any] = {}
    for name, value in flat.items():
        *sections, leaf = name.split(".")
        at = out
        for s in sections:
            at = at.setdefault(s, {})
        at[leaf] = value
    return out


def _merge(into: dict[str, Any], values: Mapping[str, Any]) -> None:
    for k, v in values.items():
        if isinstance(v, Mapping) and isinstance(into.get(k), dict):
            _merge(into[k], v)
        else:
            into[k] = dict(v) if isinstance(v, Mapping) else v
