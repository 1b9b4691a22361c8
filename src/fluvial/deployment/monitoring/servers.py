"""A quick check whether Kafka, the registry and Cassandra answer.

It runs before clients start, because these retry for half a minute and log each attempt.
"""

import json
import logging
import socket
import ssl
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from importlib import import_module
from pathlib import Path
from queue import Empty, SimpleQueue
from threading import Thread
from typing import Literal
from urllib.parse import urlsplit
from zipfile import BadZipFile, ZipFile

from fluvial.base.cassandra_services import unsupported_service
from fluvial.errors import FluvialError
from fluvial.secret_texts import mask_credentials
from fluvial.settings import CassandraSettings, KafkaSettings, Settings

log = logging.getLogger(__name__)

Server = Literal["kafka", "registry", "cassandra"]
# Takes its time limit in seconds.
Attempt = Callable[[float], None]

SERVER_NAMES: dict[Server, str] = {"kafka": "Kafka", "registry": "the schema registry", "cassandra": "Cassandra"}
ADDRESSES: dict[Server, str] = {
    "kafka": "kafka.brokers",
    "registry": "registry.url",
    "cassandra": "cassandra.contact_points",
}
ANSWER_TIMEOUT_SECONDS = 4.0
# What the attempts import: on a busy machine that takes seconds, which are no delay of the servers.
LIBRARIES: dict[Server, tuple[str, ...]] = {
    "kafka": ("fluvial.base.transport.admin",),
    "registry": ("urllib.request",),
}
# If all brokers refuse connections, librdkafka has tried all of their addresses within this time.
KAFKA_STEP_SECONDS = 0.3
# Native protocol version 5: an OPTIONS request, which requires no login, and the response bit of the first byte.
CASSANDRA_OPTIONS = bytes([5, 0, 0, 0, 5, 0, 0, 0, 0])
CASSANDRA_ANSWER = 0x80
OTHER_SERVER = "another kind of server answers at this address"
# How long `fluvial status` and `fluvial doctor` wait for a slow server.
TIMEOUT_SECONDS = 20.0
SLOW_HINT = "check the load of its machine, and the network"


class UnreachableError(FluvialError):
    """Required servers do not answer."""


@dataclass(frozen=True, slots=True)
class Unreachable:
    """A server that does not answer or rejects the login: address, reason, and the settings to check."""

    server: Server
    address: str
    reason: str
    settings: str
    # The server may only be slow.
    is_timeout: bool = False

    def __str__(self) -> str:
        return f"{SERVER_NAMES[self.server]} at {self.address} ({self.reason})"


class _Failure(Exception):
    """The reason why an attempt failed; ``settings`` names what to check, unless that is the address."""

    def __init__(self, reason: str, settings: str = "") -> None:
        super().__init__(reason)
        self.reason = reason
        self.settings = settings


class _Timeout(_Failure):
    """An attempt got no answer in time."""


def require(settings: Settings, servers: Iterable[Server], slow_seconds: float = 0.0) -> None:
    """Check that all given servers answer.

    Servers that accept connections but answer slowly, as on a busy machine, are logged and get ``slow_seconds`` more.

    Raises:
        UnreachableError: a server does not answer. The message contains the address and the reason for each.
    """
    missing = unreachable(settings, servers)
    deadline = settings.clients.clock() + slow_seconds
    if slow_seconds and _only_slow(missing):
        listed = ", ".join(map(str, missing))
        log.warning("waiting up to %.0f s more for %s; %s", slow_seconds, listed, next_step(missing))
        while _only_slow(missing) and settings.clients.clock() < deadline:
            missing = unreachable(settings, [m.server for m in missing])
    if missing:
        listed = ",\n  ".join(map(str, missing))
        raise UnreachableError(f"cannot reach {listed}", hint=next_step(missing))


def _only_slow(missing: Sequence[Unreachable]) -> bool:
    return bool(missing) and all(m.is_timeout for m in missing)


def next_step(missing: Sequence[Unreachable]) -> str:
    """Return what to do about unreachable servers."""
    check = f"check {', '.join(m.settings for m in missing)}"
    if all(m.settings != ADDRESSES[m.server] for m in missing):
        return check
    return f"`fluvial up` to start servers on this machine; for others, {check}"


def probe_all(settings: Settings) -> tuple[list[Unreachable], list[Server]]:
    """Return the servers that do not answer, and the servers that only answer when they get more time."""
    missing = unreachable(settings, SERVER_NAMES)
    silent = [m.server for m in missing if m.is_timeout]
    still_silent = unreachable(settings, silent, TIMEOUT_SECONDS)
    slow = [server for server in silent if all(m.server != server for m in still_silent)]
    return [m for m in missing if not m.is_timeout] + still_silent, slow


def unreachable(settings: Settings, servers: Iterable[Server], seconds: float | None = None) -> list[Unreachable]:
    """Return the servers that do not answer, in the given order. Takes at most ``seconds``, or `ANSWER_TIMEOUT_SECONDS`.

    One working address per server is sufficient. The actual clients verify certificates and Cassandra's login.
    """
    seconds = seconds or ANSWER_TIMEOUT_SECONDS
    answers: SimpleQueue[tuple[Server, _Failure | None]] = SimpleQueue()
    needed = list(dict.fromkeys(servers))
    for library in (name for server in needed for name in LIBRARIES.get(server, ())):
        import_module(library)
    pending: Counter[Server] = Counter()
    for server in needed:
        for attempt in _attempts(settings, server):
            pending[server] += 1
            # Daemon threads, because resolving a host name can take longer than the time limit.
            Thread(target=_probe, args=(server, attempt, seconds, answers), daemon=True).start()
    reached: set[Server] = set()
    failures: dict[Server, _Failure] = {}
    deadline = settings.clients.clock() + seconds
    while any(pending[s] for s in needed if s not in reached):
        try:
            server, failure = answers.get(timeout=max(0.0, deadline - settings.clients.clock()))
        except Empty:
            break
        pending[server] -= 1
        if failure is None:
            reached.add(server)
        else:
            failures.setdefault(server, failure)
    return [_unreachable(settings, s, failures.get(s) or _no_answer(seconds)) for s in needed if s not in reached]


def _unreachable(settings: Settings, server: Server, failure: _Failure) -> Unreachable:
    cassandra = settings.cassandra
    address = {
        "kafka": settings.kafka.brokers,
        "registry": mask_credentials(settings.registry.url),
        "cassandra": (
            f"{cassandra.contact_points} port {cassandra.port}"
            if cassandra.secure_connect_bundle is None
            else f"the address in {cassandra.secure_connect_bundle}"
        ),
    }[server]
    return Unreachable(
        server, address, failure.reason, failure.settings or ADDRESSES[server], isinstance(failure, _Timeout)
    )


def _attempts(settings: Settings, server: Server) -> Iterator[Attempt]:
    """Yield one attempt per address, unless the server's client tries all addresses itself."""
    if server == "kafka":
        yield partial(_probe_kafka, settings.kafka)
    elif server == "registry":
        for url in settings.registry.url.split(","):
            yield partial(_probe_registry, url.strip())
    else:
        cassandra = settings.cassandra
        if cassandra.secure_connect_bundle is not None:
            yield partial(_probe_bundle, cassandra.secure_connect_bundle)
            return
        if (reason := unsupported_service(cassandra.contact_points)) is not None:
            yield partial(_fail, _Failure(reason, "cassandra.contact_points"))
            return
        hosts = [host.strip() for host in cassandra.contact_points.split(",")]
        yield from (partial(_probe_cassandra, host, cassandra) for host in hosts if host)


def _fail(failure: _Failure, _seconds: float) -> None:
    raise failure


def _probe(
    server: Server, attempt: Attempt, seconds: float, answers: "SimpleQueue[tuple[Server, _Failure | None]]"
) -> None:
    try:
        attempt(seconds)
    except TimeoutError:
        answers.put((server, _no_answer(seconds)))
    except _Failure as e:
        answers.put((server, e))
    except OSError as e:
        answers.put((server, _of_socket(e)))
    else:
        answers.put((server, None))


def _no_answer(seconds: float) -> _Failure:
    return _Timeout(f"no answer within {seconds:g} s")


def _of_socket(error: OSError) -> _Failure:
    if isinstance(error, socket.gaierror):
        return _Failure("the host name does not resolve")
    return _Failure((error.strerror or str(error)).lower())


def _probe_kafka(kafka: KafkaSettings, seconds: float) -> None:
    """Request metadata as every client does, with TLS and login."""
    from fluvial.base.transport.admin import probe_kafka

    try:
        errors = probe_kafka(kafka, seconds, KAFKA_STEP_SECONDS)
    except FluvialError as e:
        raise _Failure(e.message, "the [kafka] settings") from None
    if errors is not None:
        raise _of_kafka(errors) or _no_answer(seconds)


def _of_kafka(texts: dict[str, str]) -> _Failure | None:
    """Explain librdkafka's errors, which are given by name. Return None if they name no cause."""
    if "_AUTHENTICATION" in texts:
        reason = _detail(texts["_AUTHENTICATION"])
        return _Failure(reason, "kafka.security_protocol and kafka.sasl_*")
    if "_BAD_MSG" in texts:
        return _Failure(OTHER_SERVER)
    if "_RESOLVE" in texts:
        return _Failure("the host name does not resolve")
    text = texts.get("_SSL") or texts.get("_TRANSPORT", "")
    if "SSL" in text:
        return _Failure(f"no TLS: {_detail(text)}", "kafka.security_protocol and kafka.ssl_ca_location")
    if "refused" in text:
        return _Failure("connection refused")
    return _Failure(_detail(text)) if text and "timed out" not in text else None


def _detail(text: str) -> str:
    """Return librdkafka's message without the leading broker and the trailing state."""
    return text.partition(": ")[2].rpartition(" (after ")[0].rstrip(": ") or text


def _probe_registry(url: str, seconds: float) -> None:
    """Request the schema types. Any HTTP response is sufficient; the actual client reports other errors."""
    # A client such as httpx would take a tenth of a second to import.
    from http.client import HTTPException, InvalidURL
    from urllib.error import URLError

    try:
        _request_anonymously(f"{url.rstrip('/')}/schemas/types", seconds)
    except URLError as e:
        if isinstance(e.reason, OSError) and not isinstance(e.reason, ssl.SSLError):
            raise e.reason from None
    except (InvalidURL, ValueError) as e:
        raise _Failure(str(e)) from None
    except HTTPException:
        raise _Failure(OTHER_SERVER) from None
    except ConnectionError, ssl.SSLError:
        return  # a server answered, but closed the connection


def _request_anonymously(url: str, seconds: float) -> None:
    """Send a GET without credentials, through any proxy of the environment. It follows no redirect."""
    from urllib import request

    proxies = request.getproxies()
    if "all" in proxies:
        proxies = {"http": proxies["all"], "https": proxies["all"], **proxies}
    opener = request.OpenerDirector()
    opener.add_handler(request.ProxyHandler(proxies))
    opener.add_handler(request.HTTPHandler())
    opener.add_handler(request.HTTPSHandler(context=_create_unverified_context()))
    opener.add_handler(request.UnknownHandler())
    parts = urlsplit(url)
    opener.open(parts._replace(netloc=parts.netloc.rpartition("@")[2]).geturl(), timeout=seconds).close()


def _create_unverified_context() -> ssl.SSLContext:
    """The actual clients verify the certificates."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    return context


def _probe_bundle(bundle: Path, seconds: float) -> None:
    """Connect to the service in a secure connect bundle that knows the nodes' addresses."""
    try:
        with ZipFile(bundle) as archive:
            config = json.loads(archive.read("config.json"))
        host, port = str(config["host"]), int(config["port"])
    except (OSError, BadZipFile, KeyError, ValueError) as e:
        reason = e.strerror if isinstance(e, OSError) else "it is not a secure connect bundle"
        raise _Failure(f"{bundle}: {reason}", "cassandra.secure_connect_bundle") from None
    socket.create_connection((host, port), seconds).close()


def _probe_cassandra(host: str, cassandra: CassandraSettings, seconds: float) -> None:
    """Request the protocol options. With TLS, the start of a handshake is sufficient."""
    with socket.create_connection((host, cassandra.port), seconds) as connection:
        if cassandra.ssl_ca_location is not None:
            with suppress(ssl.SSLError):
                _create_unverified_context().wrap_socket(connection).close()
            return
        connection.sendall(CASSANDRA_OPTIONS)
        answer = connection.recv(1)
    if not answer or not answer[0] & CASSANDRA_ANSWER:
        raise _Failure(OTHER_SERVER)
