"""Convert `KafkaSettings` to the options of librdkafka, aiokafka and Faust; and get OAuth tokens.

Tokens, also those for the schema registry, come from a token endpoint (client credentials) or from a function.
"""

import asyncio
import importlib
import importlib.util
import logging
import socket
import ssl
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import lru_cache
from pathlib import Path
from threading import Lock
from typing import Any

from aiokafka.abc import AbstractTokenProvider
from aiokafka.errors import KafkaConnectionError

from fluvial.base.diagnostics.logs import KAFKA_CLIENT
from fluvial.base.formats.division import MAX_PACK_RECORDS
from fluvial.base.tls import client_tls
from fluvial.errors import FluvialError, SettingsError, TransportError
from fluvial.settings import KafkaSettings, RegistrySettings

# A token is reused for this share of its lifetime. librdkafka asks for a new one after 80 %, so this must be less.
REUSED_SHARE = 0.75
# The lifetime of a token for which the endpoint reports none.
DEFAULT_LIFETIME_SECONDS = 300.0
TIMEOUT_SECONDS = 10.0
CONNECT_SECONDS = 2.0

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class AccessToken:
    """An access token, and when it expires, in epoch seconds."""

    text: str
    expires_at: float


class TokenSource:
    """Returns a valid token, and requests a new one after `REUSED_SHARE` of its lifetime. Thread-safe."""

    def __init__(self, request: Callable[[], AccessToken], clock: Callable[[], float] = time.time) -> None:
        self._request = request
        self._clock = clock
        self._lock = Lock()
        self._token: AccessToken | None = None
        self._reused_until = 0.0

    def token(self) -> AccessToken:
        """Return a token. Blocking.

        Raises:
            TransportError: the endpoint or the function has not issued one.
        """
        with self._lock:
            now = self._clock()
            if self._token is None or now >= self._reused_until:
                self._token = self._request()
                self._reused_until = now + REUSED_SHARE * (self._token.expires_at - now)
            return self._token


class KafkaTokens(AbstractTokenProvider):  # type: ignore[misc]
    """The tokens of a `TokenSource` in the forms that aiokafka and librdkafka expect."""

    def __init__(self, source: TokenSource, extensions: dict[str, str]) -> None:
        self._source = source
        self._extensions = extensions

    async def token(self) -> str:
        """Return a token for aiokafka, which retries only after its own errors."""
        try:
            return (await asyncio.to_thread(self._source.token)).text
        except FluvialError as e:
            raise KafkaConnectionError(str(e)) from None

    def extensions(self) -> dict[str, str]:
        """Return the SASL extensions."""
        return self._extensions

    def for_librdkafka(self, _: str) -> tuple[str, float, str, dict[str, str]]:
        """Return token, expiry, principal (not used by brokers) and extensions; librdkafka retries after any error."""
        try:
            token = self._source.token()
        except FluvialError as e:
            log.warning("%s", e)
            raise
        return token.text, token.expires_at, "", self._extensions


@lru_cache
def kafka_tokens(kafka: KafkaSettings) -> KafkaTokens:
    """Return the tokens for a Kafka cluster, shared by all clients of the process.

    Raises:
        SettingsError: neither a token endpoint nor a provider is configured, or the provider cannot be imported.
    """
    extensions = {}
    for part in filter(None, map(str.strip, kafka.oauth_extensions.split(","))):
        name, equals, value = part.partition("=")
        if not equals:
            raise SettingsError(f"kafka.oauth_extensions contains {part}", hint="write name=value, comma separated")
        extensions[name.strip()] = value.strip()
    if kafka.oauth_token_provider is not None:
        if kafka.oauth_token_url is not None:
            raise SettingsError(
                "kafka.oauth_token_url and kafka.oauth_token_provider are both set", hint="remove one of them"
            )
        return KafkaTokens(TokenSource(_provider(kafka.oauth_token_provider)), extensions)
    return KafkaTokens(client_credentials(kafka, "kafka"), extensions)


def client_credentials(settings: KafkaSettings | RegistrySettings, section: str) -> TokenSource:
    """Return the tokens that an endpoint issues for client id and secret (RFC 6749, section 4.4).

    Raises:
        SettingsError: a setting is missing.
    """
    url, client = settings.oauth_token_url, settings.oauth_client_id
    if url is None or client is None or (settings.oauth_client_secret or settings.oauth_client_secret_file) is None:
        raise SettingsError(
            f"{section}: OAuth needs a token endpoint, a client id and a client secret",
            hint=f"set {section}.oauth_token_url, oauth_client_id and oauth_client_secret"
            + (", or kafka.oauth_token_provider" if section == "kafka" else ""),
        )
    form = {"grant_type": "client_credentials"} | ({"scope": settings.oauth_scope} if settings.oauth_scope else {})

    def request() -> AccessToken:
        import httpx  # slow to import

        # The secret may have been replaced since the last token.
        auth = httpx.BasicAuth(client, settings.secret("oauth_client_secret") or "")
        try:
            context = _trusted(settings.ssl_ca_location)
            response = httpx.post(url, data=form, auth=auth, timeout=TIMEOUT_SECONDS, verify=context)
        except (httpx.HTTPError, OSError) as e:
            raise _no_token(url, str(e) or type(e).__name__) from None
        try:
            answer = response.json()
            if response.is_success:
                lifetime = float(answer.get("expires_in", DEFAULT_LIFETIME_SECONDS))
                return AccessToken(str(answer["access_token"]), time.time() + lifetime)
            reason = answer.get("error_description") or answer["error"]
        except ValueError, KeyError, TypeError, AttributeError:
            reason = "the response is not a token"
        raise _no_token(url, f"HTTP status {response.status_code}, {reason}")

    return TokenSource(request)


def _trusted(ca: str | None) -> ssl.SSLContext:
    """Trust public CAs, and the CA of Kafka or the registry: companies often use that for the token endpoint, too."""
    import httpx

    context = httpx.create_ssl_context()
    if ca is not None:
        context.load_verify_locations(ca)
    return context


def _no_token(source: str, reason: str) -> TransportError:
    return TransportError(f"no token from {source}: {reason}", hint="check the settings oauth_*")


def _provider(name: str) -> Callable[[], AccessToken]:
    """Import a user's function that returns a token and its expiry in epoch ms. Return a function that calls it."""
    module_name, _, function_name = name.rpartition(":")
    hint = "kafka.oauth_token_provider is module:function or file.py:function"
    try:
        if module_name.endswith(".py"):
            spec = importlib.util.spec_from_file_location(Path(module_name).stem, module_name)
            assert spec is not None
            assert spec.loader is not None
            module = importlib.util.module_from_spec(spec)
            spec.loader.exec_module(module)
        else:
            module = importlib.import_module(module_name)
        function: Callable[[], Any] = getattr(module, function_name)
    except (ImportError, OSError, AttributeError) as e:
        raise SettingsError(f"token provider {name}: {e}", hint=hint) from None

    def request() -> AccessToken:
        try:
            text, expires_ms = function()
            return AccessToken(str(text), float(expires_ms) / 1000)
        except Exception as e:
            raise _no_token(name, f"{type(e).__name__}: {e}") from e

    return request


# The most bytes in a batch of several records. A batch is repeated as a whole, so on a slow link it must fit into the timeout.
BATCH_BYTES = 256 << 10
EVENT_HUBS = ".servicebus.windows.net"
# The default of aiokafka and Faust. librdkafka closes no connections by default.
AIOKAFKA_IDLE_MS = 540_000


def librdkafka_config(kafka: KafkaSettings) -> dict[str, Any]:
    """Return the connection part of a confluent-kafka client's configuration (producer, consumer or admin).

    With its ``logger``, librdkafka does not write to stderr. Its log records are delivered when the client is polled.

    Raises:
        SettingsError: a setting is missing, contradicts another, or names a file that cannot be read.
    """
    _require_consistency(kafka)
    config: dict[str, Any] = {
        "bootstrap.servers": kafka.brokers,
        "security.protocol": kafka.security_protocol,
        "logger": logging.getLogger(KAFKA_CLIENT),
        # By default, a broker creates any topic that a producer or an admin client asks about.
        "allow.auto.create.topics": False,
        # Each new client waits for half of this before its second connection. After failures, it doubles up to its maximum.
        "reconnect.backoff.ms": 20,
    }
    if kafka.idle_seconds is not None:
        config["connections.max.idle.ms"] = int(1000 * kafka.idle_seconds)
    if kafka.ssl_ca_location is not None:
        config["ssl.ca.location"] = kafka.ssl_ca_location
    if kafka.ssl_certificate_location is not None:
        config["ssl.certificate.location"] = kafka.ssl_certificate_location
        config["ssl.key.location"] = kafka.ssl_key_location or kafka.ssl_certificate_location
        if (password := kafka.secret("ssl_key_password")) is not None:
            config["ssl.key.password"] = password
    if (tokens := oauth_tokens(kafka)) is not None:
        config |= {"sasl.mechanism": "OAUTHBEARER", "oauth_cb": tokens.for_librdkafka}
    elif _uses_sasl(kafka):
        username, password = credentials(kafka)
        config |= {
            "sasl.mechanism": kafka.sasl_mechanism or "PLAIN",
            "sasl.username": username,
            "sasl.password": password,
        }
    return config


def librdkafka_producer_config(kafka: KafkaSettings) -> dict[str, Any]:
    """Return connection, compression, size limits and timeouts of a confluent-kafka producer."""
    timeout_ms = int(1000 * kafka.request_timeout_seconds)
    return {
        **librdkafka_config(kafka),
        "compression.type": kafka.compression,
        "message.max.bytes": kafka.max_request_bytes,
        "batch.size": BATCH_BYTES,
        "batch.num.messages": MAX_PACK_RECORDS,  # so that routers can forward whole batches
        "socket.timeout.ms": timeout_ms,
        "socket.connection.setup.timeout.ms": timeout_ms,
        # A broker gives up waiting for replicas before the producer gives up the broker.
        "request.timeout.ms": timeout_ms * 4 // 5,
        "reconnect.backoff.max.ms": 1000,
    }


def aiokafka_config(kafka: KafkaSettings) -> dict[str, Any]:
    """Return the connection part of an aiokafka client's arguments."""
    config: dict[str, Any] = {
        "bootstrap_servers": bootstrap_servers(kafka),
        "security_protocol": kafka.security_protocol,
        "ssl_context": ssl_context(kafka),
        "connections_max_idle_ms": idle_ms(kafka),
    }
    if (tokens := oauth_tokens(kafka)) is not None:
        config |= {"sasl_mechanism": "OAUTHBEARER", "sasl_oauth_token_provider": tokens}
    elif _uses_sasl(kafka):
        username, password = credentials(kafka)
        config |= {
            "sasl_mechanism": kafka.sasl_mechanism or "PLAIN",
            "sasl_plain_username": username,
            "sasl_plain_password": password,
        }
    return config


def idle_ms(kafka: KafkaSettings) -> int:
    """Return after which time aiokafka and Faust close idle connections."""
    return AIOKAFKA_IDLE_MS if kafka.idle_seconds is None else int(1000 * kafka.idle_seconds)


def accepts_connections(kafka: KafkaSettings) -> bool:
    """Return whether a broker accepts connections. A Kafka client would retry for half a minute. Blocking."""
    for host, _, port in (server.rpartition(":") for server in bootstrap_servers(kafka)):
        with suppress(OSError, ValueError), socket.create_connection((host.strip("[]"), int(port)), CONNECT_SECONDS):
            return True
    return False


def bootstrap_servers(kafka: KafkaSettings) -> list[str]:
    """Return the brokers as a list of ``host:port``."""
    return [b.strip() for b in kafka.brokers.split(",") if b.strip()]


def ssl_context(kafka: KafkaSettings) -> ssl.SSLContext | None:
    """Return the TLS context of an SSL or SASL_SSL connection, None for plain text."""
    _require_consistency(kafka)
    return client_tls(kafka, "kafka") if _uses_tls(kafka) else None


def oauth_tokens(kafka: KafkaSettings) -> "KafkaTokens | None":
    """Return the source of OAUTHBEARER's tokens, None with other mechanisms."""
    if not _uses_sasl(kafka) or kafka.sasl_mechanism != "OAUTHBEARER":
        return None
    return kafka_tokens(kafka)


def credentials(kafka: KafkaSettings) -> tuple[str, str]:
    """Return user and password.

    Raises:
        SettingsError: one of them is missing.
    """
    password = kafka.secret("sasl_password")
    if kafka.sasl_username is None or password is None:
        raise SettingsError(
            f"kafka.security_protocol is {kafka.security_protocol} but the user or the password is missing",
            hint="set kafka.sasl_username and kafka.sasl_password",
        )
    return kafka.sasl_username, password


def _uses_sasl(kafka: KafkaSettings) -> bool:
    return kafka.security_protocol.startswith("SASL")


def _uses_tls(kafka: KafkaSettings) -> bool:
    return kafka.security_protocol.endswith("SSL")


def _require_consistency(kafka: KafkaSettings) -> None:
    """Reject settings that the protocol, the mechanism or the service would ignore or reject."""
    if EVENT_HUBS in kafka.brokers and kafka.compression not in ("none", "gzip"):
        raise SettingsError(
            f"Azure Event Hubs does not support kafka.compression {kafka.compression}", hint="set it to gzip"
        )
    if kafka.ssl_certificate_location is not None and not _uses_tls(kafka):
        raise SettingsError(
            f"kafka.ssl_certificate_location is set, but kafka.security_protocol is {kafka.security_protocol}",
            hint="set it to SSL or SASL_SSL",
        )
    if kafka.ssl_key_location is not None and kafka.ssl_certificate_location is None:
        raise SettingsError("kafka.ssl_key_location is set without a certificate", hint="set ssl_certificate_location")
    if (kafka.oauth_token_url or kafka.oauth_token_provider) and kafka.sasl_mechanism != "OAUTHBEARER":
        raise SettingsError(
            f"kafka.oauth_* is set, but kafka.sasl_mechanism is {kafka.sasl_mechanism or 'unset'}",
            hint="set it to OAUTHBEARER",
        )
