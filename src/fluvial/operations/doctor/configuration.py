"""The checks of `fluvial doctor` that find contradictory or risky settings."""

from collections.abc import Iterator
from urllib.parse import urlsplit

from fluvial.base.web.loopback import is_loopback
from fluvial.operations.doctor.advice import Advice
from fluvial.settings import Settings


def check_settings(settings: Settings) -> list[Advice]:
    """Return contradictory or risky settings, without contacting any server."""
    findings = [
        *_check_kafka_settings(settings),
        *_check_cassandra_settings(settings),
        *_check_service_settings(settings),
    ]
    return findings or [Advice("ok", "settings", "no contradictions")]


def loopback(addresses: str) -> bool:
    """Whether all hosts (``host:port``, comma separated) are this machine."""
    hosts = [a.strip().rpartition(":")[0].strip("[]") or a.strip() for a in addresses.split(",") if a.strip()]
    return all(is_loopback(h) for h in hosts)


def _check_kafka_settings(settings: Settings) -> Iterator[Advice]:
    kafka = settings.kafka
    replicas, insync, here = kafka.replication_factor, kafka.min_insync_replicas, loopback(kafka.brokers)
    if insync and replicas and insync > replicas:
        yield Advice(
            "error", "settings", f"kafka.min_insync_replicas is {insync}, kafka.replication_factor {replicas}",
            "no record can be acknowledged", "raise kafka.replication_factor, or lower kafka.min_insync_replicas",
        )  # fmt: skip
    elif insync and insync > 1 and insync == replicas:
        yield Advice(
            "warning", "settings", f"kafka.min_insync_replicas and kafka.replication_factor are both {replicas}",
            "one unavailable broker stops all writes", f"set kafka.min_insync_replicas to {replicas - 1}",
        )  # fmt: skip
    elif replicas and replicas > 2 and insync == 1:
        yield Advice(
            "warning", "settings", "kafka.min_insync_replicas is 1",
            "an acknowledged record may exist on one broker only", "set kafka.min_insync_replicas to 2",
        )  # fmt: skip
    if replicas == 1:
        yield Advice(
            "note" if here else "warning", "settings", "kafka.replication_factor is 1",
            "if a broker is lost, so are its events", "in production, use three brokers, and unset it",
        )  # fmt: skip
    if kafka.security_protocol == "PLAINTEXT" and not here:
        yield Advice(
            "warning", "settings", f"connections to Kafka at {kafka.brokers} use plain text",
            "others on the network can read and change events", "set kafka.security_protocol to SASL_SSL or SSL",
        )  # fmt: skip
    if kafka.sasl_username and not kafka.security_protocol.startswith("SASL"):
        yield Advice(
            "error", "settings", f"kafka.sasl_username is set, kafka.security_protocol is {kafka.security_protocol}",
            "the user name is ignored", "set kafka.security_protocol to SASL_SSL, or remove the user name",
        )  # fmt: skip
    if 0 <= kafka.retention_hours < 24:
        yield Advice(
            "warning", "settings", f"kafka.retention_hours is {kafka.retention_hours}",
            "sinks that are stopped for longer miss records", "set at least 72 (a weekend)",
        )  # fmt: skip


def _check_cassandra_settings(settings: Settings) -> Iterator[Advice]:
    cassandra = settings.cassandra
    here = all(is_loopback(h.strip()) for h in cassandra.contact_points.split(","))
    if cassandra.replication_factor == 1:
        yield Advice(
            "note" if here else "warning", "settings", "cassandra.replication_factor is 1",
            "if a node is lost, so are its rows, until they are written again", "in production, use three nodes, and unset it",
        )  # fmt: skip
    if not here and cassandra.username is None:
        yield Advice(
            "warning", "settings", "cassandra.username is unset", "without authentication, anyone can write",
            "create separate roles for the sink and the API",
        )  # fmt: skip
    if not here and cassandra.ssl_ca_location is None and cassandra.secure_connect_bundle is None:
        yield Advice(
            "warning", "settings", "cassandra.ssl_ca_location is unset", "rows are sent over the network in plain text",
            "set it to the path of the CA's certificate",
        )  # fmt: skip


def _check_service_settings(settings: Settings) -> Iterator[Advice]:
    worker, sink, gateway = settings.worker, settings.sink, settings.gateway
    if worker.group == sink.group:
        yield Advice(
            "error", "settings", f"worker.group and sink.group are both {worker.group}",
            "Kafka would distribute the partitions among both services", "use different names",
        )  # fmt: skip
    if worker.checkpoint_seconds > 300:
        yield Advice(
            "warning", "settings", f"worker.checkpoint_seconds is {worker.checkpoint_seconds:.0f}",
            "workers may have to read this much of the log again", "use the default, 10",
        )  # fmt: skip
    if worker.stall_seconds <= settings.kafka.session_seconds:
        yield Advice(
            "warning", "settings", f"worker.stall_seconds ({worker.stall_seconds:.0f}) is not more than kafka.session_seconds",
            "a rebalance may be mistaken for a stalled partition", "set it to several times kafka.session_seconds",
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
            yield Advice(
                "warning", "settings", f"{what} at {where} uses plain text", f"{sent} can be read by others", fix
            )
