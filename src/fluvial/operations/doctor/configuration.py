"""The checks of `fluvial doctor` that find contradictory or risky settings."""

from collections.abc import Iterator
from urllib.parse import urlsplit

from fluvial.base.web.loopback import is_loopback
from fluvial.deployment.monitoring.observations import Problem
from fluvial.settings import Settings


def check_settings(settings: Settings) -> list[Problem]:
    """Return contradictory or risky settings, without contacting any server."""
    findings = [
        *_check_kafka_settings(settings),
        *_check_cassandra_settings(settings),
        *_check_service_settings(settings),
    ]
    return findings or [Problem("no contradictions", area="settings", level="ok")]


def loopback(addresses: str) -> bool:
    """Whether all hosts (``host:port``, comma separated) are this machine."""
    hosts = [a.strip().rpartition(":")[0].strip("[]") or a.strip() for a in addresses.split(",") if a.strip()]
    return all(is_loopback(h) for h in hosts)


def _check_kafka_settings(settings: Settings) -> Iterator[Problem]:
    kafka = settings.kafka
    replicas, insync, here = kafka.replication_factor, kafka.min_insync_replicas, loopback(kafka.brokers)
    if insync and replicas and insync > replicas:
        yield Problem(
            f"kafka.min_insync_replicas is {insync}, kafka.replication_factor {replicas}",
            "raise kafka.replication_factor, or lower kafka.min_insync_replicas", "no record can be acknowledged", "settings",
            "error",
        )  # fmt: skip
    elif insync and insync > 1 and insync == replicas:
        yield Problem(
            f"kafka.min_insync_replicas and kafka.replication_factor are both {replicas}",
            f"set kafka.min_insync_replicas to {replicas - 1}", "one unavailable broker stops all writes", "settings",
        )  # fmt: skip
    elif replicas and replicas > 2 and insync == 1:
        yield Problem(
            "kafka.min_insync_replicas is 1", "set kafka.min_insync_replicas to 2",
            "an acknowledged record may exist on one broker only", "settings",
        )  # fmt: skip
    if replicas == 1:
        yield Problem(
            "kafka.replication_factor is 1", "in production, use three brokers, and unset it",
            "if a broker is lost, so are its events", "settings", "note" if here else "warning",
        )  # fmt: skip
    if kafka.security_protocol == "PLAINTEXT" and not here:
        yield Problem(
            f"connections to Kafka at {kafka.brokers} use plain text", "set kafka.security_protocol to SASL_SSL or SSL",
            "others on the network can read and change events", "settings",
        )  # fmt: skip
    if kafka.sasl_username and not kafka.security_protocol.startswith("SASL"):
        yield Problem(
            f"kafka.sasl_username is set, kafka.security_protocol is {kafka.security_protocol}",
            "set kafka.security_protocol to SASL_SSL, or remove the user name", "the user name is ignored", "settings", "error",
        )  # fmt: skip
    if 0 <= kafka.retention_hours < 24:
        yield Problem(
            f"kafka.retention_hours is {kafka.retention_hours}", "set at least 72 (a weekend)",
            "sinks that are stopped for longer miss records", "settings",
        )  # fmt: skip


def _check_cassandra_settings(settings: Settings) -> Iterator[Problem]:
    cassandra = settings.cassandra
    here = all(is_loopback(h.strip()) for h in cassandra.contact_points.split(","))
    if cassandra.replication_factor == 1:
        yield Problem(
            "cassandra.replication_factor is 1", "in production, use three nodes, and unset it",
            "if a node is lost, so are its rows, until they are written again", "settings", "note" if here else "warning",
        )  # fmt: skip
    if not here and cassandra.username is None:
        yield Problem(
            "cassandra.username is unset", "create separate roles for the sink and the API",
            "without authentication, anyone can write", "settings",
        )  # fmt: skip
    if not here and cassandra.ssl_ca_location is None and cassandra.secure_connect_bundle is None:
        yield Problem(
            "cassandra.ssl_ca_location is unset", "set it to the path of the CA's certificate",
            "rows are sent over the network in plain text", "settings",
        )  # fmt: skip


def _check_service_settings(settings: Settings) -> Iterator[Problem]:
    worker, sink, gateway = settings.worker, settings.sink, settings.gateway
    if worker.group == sink.group:
        yield Problem(
            f"worker.group and sink.group are both {worker.group}", "use different names",
            "Kafka would distribute the partitions among both services", "settings", "error",
        )  # fmt: skip
    if worker.checkpoint_seconds > 300:
        yield Problem(
            f"worker.checkpoint_seconds is {worker.checkpoint_seconds:.0f}", "use the default, 10",
            "workers may have to read this much of the log again", "settings",
        )  # fmt: skip
    if worker.stall_seconds <= settings.kafka.session_seconds:
        yield Problem(
            f"worker.stall_seconds ({worker.stall_seconds:.0f}) is not more than kafka.session_seconds",
            "set it to several times kafka.session_seconds", "a rebalance may be mistaken for a stalled partition", "settings",
        )  # fmt: skip
    tls = "set {0}.tls_cert and {0}.tls_key, or terminate TLS in a proxy".format
    for what, url, sent, fix in (
        ("the gateway", gateway.http_url, "keys and events", tls("gateway")),
        ("the API", settings.api.url, "keys and rows", tls("api")),
        ("the MQTT broker", gateway.mqtt_url or "", "passwords and events", "use mqtts:// in gateway.mqtt_url"),
        ("the registry", settings.registry.url, "passwords and schemas", "use https:// in registry.url"),
        ("the webhook", settings.alerts.webhook_url or "", "alerts", "use https:// in alerts.webhook_url"),
    ):
        parts = urlsplit(url)
        if parts.scheme in ("http", "mqtt") and not is_loopback(parts.hostname or ""):
            where = f"{parts.scheme}://{parts.netloc.rpartition('@')[2]}"
            yield Problem(f"{what} at {where} uses plain text", fix, f"{sent} can be read by others", "settings")
