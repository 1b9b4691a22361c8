"""The settings of fluvial's own services, and `Settings`, which has all sections."""

from pathlib import Path
from typing import Literal, Self

from pydantic import Field, SecretStr, field_validator

from fluvial.errors import SettingsError
from fluvial.paths import local_path, object_url
from fluvial.settings.clients import Clients
from fluvial.settings.section import CommaSeparated, Section
from fluvial.settings.servers import CassandraSettings, KafkaSettings, RegistrySettings

MIN_VIEW_MEMORY_MB = 256


class WorkerSettings(Section):
    """Workers, which store tables and compute views."""

    group: str = Field("fluvial-worker", description="consumer group; also names its checkpoints")
    instance_id: str | None = Field(
        "auto",
        description="static group membership: a process that restarts within kafka.session_seconds keeps its partitions. "
        "auto: a free id of this machine; otherwise a permanent id that no other process uses; "
        "empty: dynamic membership",
    )
    pipelines: CommaSeparated = Field("", description="the tables and views to run, as with --only; empty: all")
    declarations: CommaSeparated = Field(
        "", description="SQL files, Python files or modules with declarations; services only use the Python ones"
    )
    shipped: bool | Literal["auto", "iot", "social"] = Field(
        "auto",
        description="declare both shipped applications, none, or one. auto: both, but beside SQL alone only one whose "
        "results a view or a setting names, or which the deployment has",
    )
    generation: int = Field(
        0,
        ge=0,
        lt=1 << 19,
        description="generation of the result rows; rows of a higher generation replace those of a lower one",
    )
    parallelism: int | None = Field(
        None,
        ge=1,
        le=1024,
        description="number of tasks among which the keys of tables and views are divided; `fluvial apply` changes it. "
        "unset: as deployed, which at first is one for each of up to four partitions, and otherwise one",
    )
    archive: str | None = Field(
        None,
        description="directory or URL of `fluvial archive`: rebuilds and audits read it for events that Kafka no longer has",
    )
    checkpoint_seconds: float = Field(10.0, gt=0, description="interval between checkpoints")
    max_ahead_seconds: float = Field(
        300.0, gt=0, description="events that are further ahead of their broker timestamp are dead-lettered"
    )
    dead_letter_ratio: float = Field(
        0.5, gt=0, le=1, description="pause a partition if a greater share of its last 10,000 records is bad; 1: never"
    )
    dead_letter_run: int = Field(10_000, ge=1, description="pause a partition at so many bad records in a row")
    stall_seconds: float = Field(
        120.0,
        gt=0,
        description="a partition counts as stalled if it has unread records and makes no progress for this long, "
        "apart from delays by overload",
    )
    web_port: int | None = Field(None, description="port of Faust's web server; unset: off")
    view_cache_dir: str = Field(
        "",
        description="directory in which the files of tables and views are cached, also across restarts; empty: a temporary one",
    )
    view_disk_mb: int = Field(
        50_000, ge=1, description="size of that cache for all processes of one worker, beyond which it evicts files"
    )
    view_memory_mb: int = Field(
        1024, ge=MIN_VIEW_MEMORY_MB, description="the most memory of the views in all processes of one worker"
    )

    @field_validator("parallelism", mode="before")
    @classmethod
    def _unset_if_empty(cls, value: object) -> object:
        """A Compose file can empty a variable, but not remove it."""
        return None if value == "" else value


class StorageSettings(Section):
    """The files of tables and views."""

    url: str | None = Field(
        None,
        description="directory, or s3://, gs://, az:// or hdfs:// URL, that all workers, APIs and commands share; "
        "unset: Kafka holds the files",
    )
    snapshot_days: float = Field(
        7,
        ge=0,
        le=36_500,
        description="for how long the storage and backups keep a snapshot, but no longer than the shortest retention "
        "of its tables; 0: only backups take one",
    )

    @field_validator("url")
    @classmethod
    def _check_url(cls, url: str | None) -> str | None:
        if not url:
            return None
        try:
            return object_url(url) or str(local_path(url).expanduser())
        except SettingsError:
            raise ValueError(
                "use a directory, or an s3://, gs://, az:// or hdfs:// URL without options and credentials"
            ) from None


class SinkSettings(Section):
    """Sinks, which write result topics to Cassandra."""

    group: str = Field("fluvial-sink", description="consumer group")
    instance_id: str | None = Field("auto", description="same as worker.instance_id")
    rows_per_batch: int = Field(400, ge=1, le=1000, description="maximum number of rows in a Cassandra batch")
    max_in_flight: int = Field(
        256, ge=1, description="upper bound of concurrent batches; the actual limit adapts below it"
    )
    web_port: int | None = Field(None, description="port of Faust's web server; unset: off")


class GatewaySettings(Section):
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
    pseudonyms: CommaSeparated = Field(
        "social.posts:author_id",
        description="fields that are replaced by keyed pseudonyms before they reach Kafka: topic:field, …",
    )
    pseudonym_keys: Path = Field(
        Path("fluvial-pseudonyms.keys"),
        description="keys of the pseudonyms; the last line is the current key. All gateways, feeds and imports need the "
        "same file",
    )
    dropped_fields: CommaSeparated = Field(
        "", description="fields that are removed before they reach Kafka: topic:field, …"
    )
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
    idempotency_bytes: int = Field(
        256 << 20,
        ge=4 << 20,
        description="maximum memory for the responses to requests with an idempotency key; each takes 20 bytes for up to "
        "11 minutes, and one API key gets at most three quarters",
    )
    max_connections: int = Field(
        20_000, ge=1, description="maximum number of HTTP connections, and also of gRPC connections"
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
    mqtt_routes: CommaSeparated = Field(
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


class ApiSettings(Section):
    """The read-only HTTP API and the web page."""

    url: str = Field("http://127.0.0.1:8080", description="URL of the API, for the server and its clients")
    auth: Literal["keys", "none"] = Field(
        "keys",
        description="keys: every request needs an API key; none: one without a key may read everything, only on a "
        "loopback address. `fluvial run --serve` uses none, unless this is set",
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
        "none", description="keys: with api.auth=keys, /metrics needs an API key that may read `deployment-status`"
    )
    threads: int = Field(
        8,
        ge=1,
        description="number of queries by key that run at once, besides prepared lookups and half as many scans",
    )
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
        description="maximum number of rows queued for a client of /v1/live; it gets further ones from Kafka",
    )
    heartbeat_seconds: float = Field(10.0, gt=0, description="interval of heartbeats on /v1/live")
    access_log: bool = Field(
        False,
        description="log every HTTP request, MySQL login and statement: client, name of the API key, method, status, duration",
    )
    drain_seconds: float = Field(10.0, gt=0, description="how long open responses may take to complete after SIGTERM")


class SqlSettings(Section):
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


class WatchSettings(Section):
    """Address of /metrics, /healthz and /readyz of each worker, sink, copier, feed and `fluvial run`."""

    host: str = Field("127.0.0.1", description="address to listen at; 0.0.0.0: all addresses of this machine")
    port: int | None = Field(
        None, ge=0, le=65535, description="a different port for each process; 0: any free port; unset: off"
    )


class TraceSettings(Section):
    """OpenTelemetry traces; they need the packages of the extra `otel`."""

    endpoint: str | None = Field(
        None, description="collector for OTLP over HTTP: http://localhost:4318/v1/traces; unset: off"
    )
    ratio: float = Field(0.01, gt=0, le=1, description="share of the gateway's batches that start a trace")


class AlertSettings(Section):
    """Delivery of alerts to a webhook."""

    section_name = "alerts"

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


class Settings(Section):
    """All settings of one deployment."""

    kafka: KafkaSettings = KafkaSettings()
    registry: RegistrySettings = RegistrySettings()
    cassandra: CassandraSettings = CassandraSettings()
    storage: StorageSettings = StorageSettings()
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

    @property
    def clients(self) -> Clients:
        """The clients and clocks, which the sections of all servers share."""
        return self.kafka.clients

    def with_clients(self, clients: Clients) -> Self:
        """Return a copy in which all servers have other clients."""
        servers = {"kafka": self.kafka, "registry": self.registry, "cassandra": self.cassandra}
        return self.model_copy(update={name: server.with_clients(clients) for name, server in servers.items()})
