"""The connection options of librdkafka and Faust for the same `KafkaSettings`."""

import logging
import ssl
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import faust
import pytest
from aiokafka import AIOKafkaProducer
from confluent_kafka import Producer
from cryptography.hazmat.primitives import serialization
from faust.transport.drivers.aiokafka import credentials_to_aiokafka_auth
from pydantic import SecretStr

from fluvial.base.diagnostics.logs import KAFKA_CLIENT
from fluvial.base.transport.app import BatchTopic, batch_app
from fluvial.base.transport.connection import (
    AIOKAFKA_IDLE_MS,
    aiokafka_config,
    bootstrap_servers,
    librdkafka_config,
    librdkafka_producer_config,
    ssl_context,
)
from fluvial.errors import SettingsError
from fluvial.settings import KafkaSettings
from support.gateway_endpoints import Authority

LOGGER = logging.getLogger(KAFKA_CLIENT)
PLAIN = KafkaSettings(brokers="a:1, b:2")
TLS = KafkaSettings(security_protocol="SSL")
SASL = KafkaSettings(
    security_protocol="SASL_SSL",
    sasl_mechanism="SCRAM-SHA-512",
    sasl_username="worker",
    sasl_password=SecretStr("secret"),
)


def test_plain_text_only_needs_the_brokers() -> None:
    expected = {"bootstrap.servers": "a:1, b:2", "security.protocol": "PLAINTEXT", "logger": LOGGER}
    assert librdkafka_config(PLAIN) == expected | {"allow.auto.create.topics": False, "reconnect.backoff.ms": 20}
    assert bootstrap_servers(PLAIN) == ["a:1", "b:2"]
    assert ssl_context(PLAIN) is None


def test_tls_verifies_the_broker_certificate() -> None:
    context = ssl_context(TLS)
    assert context is not None
    assert context.verify_mode == ssl.CERT_REQUIRED
    assert context.check_hostname


def test_sasl_sets_the_user_and_the_mechanism() -> None:
    assert librdkafka_config(SASL) | {"bootstrap.servers": ""} == {
        "allow.auto.create.topics": False,
        "reconnect.backoff.ms": 20,
        "bootstrap.servers": "",
        "security.protocol": "SASL_SSL",
        "sasl.mechanism": "SCRAM-SHA-512",
        "sasl.username": "worker",
        "sasl.password": "secret",
        "logger": LOGGER,
    }


def test_sasl_without_a_password_is_rejected() -> None:
    with pytest.raises(SettingsError, match="the user or the password is missing"):
        librdkafka_config(KafkaSettings(security_protocol="SASL_PLAINTEXT", sasl_username="worker"))


def test_faust_app_has_the_same_credentials() -> None:
    def credentials(kafka: KafkaSettings) -> object:
        return batch_app("g", kafka, topics=[BatchTopic("t")]).conf.broker_credentials

    assert credentials(PLAIN) is None
    assert isinstance(credentials(TLS), faust.SSLCredentials)
    sasl = credentials(SASL)
    assert isinstance(sasl, faust.SASLCredentials)
    assert (sasl.protocol.value, sasl.mechanism.value, sasl.username, sasl.password) == (
        "SASL_SSL",
        "SCRAM-SHA-512",
        "worker",
        "secret",
    )


def test_faust_app_reads_batches_from_all_brokers_and_uses_fausts_producer() -> None:
    conf = batch_app("g", PLAIN, topics=[BatchTopic("t")]).conf
    assert [str(u) for u in conf.broker_consumer] == ["kafka+batch://a:1", "kafka+batch://b:2"]
    assert [str(u) for u in conf.broker_producer] == ["kafka://a:1", "kafka://b:2"]


TOKEN = ("a token", 4_102_444_800_000)


def token() -> tuple[str, int]:
    return TOKEN


@dataclass(frozen=True)
class Meaning:
    """What a client does with the settings; ``mutual`` is whether it has a certificate."""

    protocol: str
    mechanism: str | None = None
    login: tuple[object, object] | None = None
    mutual: bool = False
    compression: str = "lz4"
    request_bytes: int = 8 << 20
    idle_seconds: float | None = None


def of_librdkafka(kafka: KafkaSettings) -> Meaning:
    config = librdkafka_producer_config(kafka)
    Producer(config | {"log_level": 0})  # it rejects unknown options and unusable certificates
    login = (config["sasl.username"], config["sasl.password"]) if "sasl.username" in config else None
    if "oauth_cb" in config:
        text, _, _, extensions = config["oauth_cb"]("")
        login = (text, extensions)
    return Meaning(
        config["security.protocol"],
        config.get("sasl.mechanism"),
        login,
        "ssl.certificate.location" in config,
        config["compression.type"],
        config["message.max.bytes"],
        config["connections.max.idle.ms"] / 1000 if "connections.max.idle.ms" in config else None,
    )


async def of_aiokafka(
    arguments: dict[str, Any], compression: str | None, request_bytes: int, with_certificate: list[object]
) -> Meaning:
    await AIOKafkaProducer(**arguments, compression_type=compression, max_request_size=request_bytes).stop()
    tokens = arguments.get("sasl_oauth_token_provider")
    login = (arguments.get("sasl_plain_username"), arguments.get("sasl_plain_password"))
    if tokens is not None:
        login = (await tokens.token(), tokens.extensions())
    return Meaning(
        arguments["security_protocol"],
        arguments.get("sasl_mechanism"),
        login if any(login) else None,
        arguments.get("ssl_context") in with_certificate,
        compression or "none",
        request_bytes,
        None if (idle := arguments["connections_max_idle_ms"]) == AIOKAFKA_IDLE_MS else idle / 1000,
    )


@pytest.fixture
def with_certificate(monkeypatch: pytest.MonkeyPatch) -> list[object]:
    """Record the contexts with a client certificate, which Python's contexts do not report."""
    found: list[object] = []
    load = ssl.SSLContext.load_cert_chain

    def recorded(context: ssl.SSLContext, *files: Any) -> None:
        load(context, *files)
        found.append(context)

    monkeypatch.setattr(ssl.SSLContext, "load_cert_chain", recorded)
    return found


OAUTH = {
    "sasl_mechanism": "OAUTHBEARER",
    "oauth_token_provider": f"{__name__}:token",
    "oauth_extensions": "logicalCluster=lkc-1, identityPoolId=pool-2",
}
OAUTH_LOGIN = (TOKEN[0], {"logicalCluster": "lkc-1", "identityPoolId": "pool-2"})


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({}, Meaning("PLAINTEXT")),
        ({"compression": "gzip", "max_request_bytes": 1_000_000}, Meaning("PLAINTEXT", None, None, False, "gzip", 1_000_000)),
        ({"idle_seconds": 180}, Meaning("PLAINTEXT", idle_seconds=180)),
        ({"compression": "none"}, Meaning("PLAINTEXT", compression="none")),
        ({"compression": "zstd"}, Meaning("PLAINTEXT", compression="zstd")),
        ({"security_protocol": "SSL", "ssl_ca_location": "CA"}, Meaning("SSL")),
        ({"security_protocol": "SSL", "ssl_ca_location": "CA", "ssl_certificate_location": "CERTIFICATE",
          "ssl_key_location": "KEY", "ssl_key_password_file": "PASSWORD"}, Meaning("SSL", mutual=True)),
        ({"security_protocol": "SSL", "ssl_certificate_location": "BOTH"}, Meaning("SSL", mutual=True)),
        ({"security_protocol": "SASL_PLAINTEXT", "sasl_username": "worker", "sasl_password_file": "PASSWORD"},
         Meaning("SASL_PLAINTEXT", "PLAIN", ("worker", "s3cret"))),
        ({"security_protocol": "SASL_SSL", "sasl_mechanism": "SCRAM-SHA-512", "sasl_username": "worker",
          "sasl_password": "other"}, Meaning("SASL_SSL", "SCRAM-SHA-512", ("worker", "other"))),
        ({"security_protocol": "SASL_SSL", **OAUTH}, Meaning("SASL_SSL", "OAUTHBEARER", OAUTH_LOGIN)),
        ({"security_protocol": "SASL_PLAINTEXT", **OAUTH}, Meaning("SASL_PLAINTEXT", "OAUTHBEARER", OAUTH_LOGIN)),
    ],
)  # fmt: skip
async def test_all_clients_interpret_the_settings_equally(
    changes: dict[str, Any], expected: Meaning, tmp_path: Path, with_certificate: list[object]
) -> None:
    files = certificate_files(tmp_path)
    kafka = KafkaSettings.model_validate({n: files.get(v, v) for n, v in changes.items()})
    assert of_librdkafka(kafka) == expected
    compression = None if kafka.compression == "none" else kafka.compression
    arguments = aiokafka_config(kafka)
    assert await of_aiokafka(arguments, compression, kafka.max_request_bytes, with_certificate) == expected
    conf = batch_app("g", kafka, topics=[BatchTopic("t")]).conf
    arguments = {"bootstrap_servers": "a:1", **credentials_to_aiokafka_auth(conf.broker_credentials)}
    producer = conf.producer_compression_type, conf.producer_max_request_size
    for idle in (conf.consumer_connections_max_idle_ms, conf.producer_connections_max_idle_ms):
        arguments["connections_max_idle_ms"] = idle
        assert await of_aiokafka(arguments, *producer, with_certificate) == expected


def certificate_files(folder: Path) -> dict[str, str]:
    """Write a certificate with an encrypted key, both also in one file, and the password as editors save it."""
    authority = Authority(folder)
    certificate, key = authority.signed("client")
    both = folder / "both.pem"
    both.write_bytes(certificate.read_bytes() + key.read_bytes())
    loaded = serialization.load_pem_private_key(key.read_bytes(), None)
    encryption = serialization.BestAvailableEncryption(b"s3cret")
    pem = serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8
    key.write_bytes(loaded.private_bytes(*pem, encryption))
    (folder / "password").write_text("s3cret\n")
    names = {"CA": authority.ca, "CERTIFICATE": certificate, "KEY": key, "PASSWORD": folder / "password", "BOTH": both}
    return {name: str(path) for name, path in names.items()}


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"ssl_certificate_location": "x.pem"}, "security_protocol is PLAINTEXT"),
        ({"brokers": "plant.servicebus.windows.net:9093"}, "Event Hubs does not support kafka.compression lz4"),
        ({"security_protocol": "SSL", "ssl_key_location": "x.pem"}, "without a certificate"),
        ({"security_protocol": "SASL_SSL", "oauth_token_url": "https://x"}, "sasl_mechanism is unset"),
        ({"security_protocol": "SASL_SSL", "sasl_mechanism": "OAUTHBEARER"}, "a client id and a client secret"),
        ({"security_protocol": "SASL_SSL", **OAUTH, "oauth_token_provider": "nowhere:token"}, "No module named 'nowhere'"),
        ({"security_protocol": "SASL_SSL", **OAUTH, "oauth_extensions": "lkc-1"}, "oauth_extensions contains lkc-1"),
        ({"security_protocol": "SASL_SSL", "sasl_username": "u", "sasl_password_file": "/nowhere/password"},
         "kafka.sasl_password_file /nowhere/password: No such file"),
    ],
)  # fmt: skip
def test_unusable_settings_are_errors_in_all_clients(changes: dict[str, Any], message: str) -> None:
    kafka = KafkaSettings.model_validate(changes)
    for use in (librdkafka_config, aiokafka_config, lambda k: batch_app("g", k, topics=[BatchTopic("t")])):
        with pytest.raises(SettingsError, match=message):
            use(kafka)


def test_missing_ca_file_is_named() -> None:
    with pytest.raises(SettingsError, match=r"kafka.ssl_ca_location /nowhere.pem: No such file"):
        ssl_context(KafkaSettings(security_protocol="SSL", ssl_ca_location="/nowhere.pem"))
