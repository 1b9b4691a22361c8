"""Reachability checks: servers that answer, do not answer, or are of another kind."""

import socket
import sys
import time
import urllib.request
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import replace
from importlib.abc import MetaPathFinder

import pytest
from confluent_kafka import KafkaError, KafkaException
from pydantic import SecretStr

from fluvial.deployment.monitoring import servers
from fluvial.deployment.monitoring.servers import OTHER_SERVER, Server, UnreachableError, require, unreachable
from fluvial.settings import CassandraSettings, KafkaSettings, RegistrySettings, Settings
from support.unreachable import answering_port, cassandra_port, closed_port, http_port, kafka_port, silent_port

SERVERS: tuple[Server, ...] = ("kafka", "registry", "cassandra")


@pytest.fixture
def servers_answer() -> None:
    """Override the fixture that disables the check."""


@pytest.fixture
def opened() -> Iterator[ExitStack]:
    with ExitStack() as stack:
        yield stack


def at(*, kafka: int = 1, registry: int = 1, cassandra: int = 1) -> Settings:
    return Settings(
        kafka=KafkaSettings(brokers=f"127.0.0.1:{kafka}"),
        registry=RegistrySettings(url=f"http://127.0.0.1:{registry}"),
        cassandra=CassandraSettings(port=cassandra),
    )


def everywhere(port: int) -> Settings:
    return at(kafka=port, registry=port, cassandra=port)


def reasons(settings: Settings, *servers: Server) -> dict[str, str]:
    return {m.server: m.reason for m in unreachable(settings, servers or SERVERS)}


def test_servers_that_answer_are_reached(opened: ExitStack) -> None:
    ports = [opened.enter_context(kind()) for kind in (kafka_port, http_port, cassandra_port)]
    assert reasons(at(kafka=ports[0], registry=ports[1], cassandra=ports[2])) == {}


@pytest.mark.slow
def test_slow_import_is_no_slow_server(opened: ExitStack, monkeypatch: pytest.MonkeyPatch) -> None:
    class SlowImport(MetaPathFinder):
        def find_spec(self, name: str, path: object, target: object = None) -> None:
            if name == "urllib.request":
                time.sleep(servers.ANSWER_TIMEOUT_SECONDS)

    monkeypatch.delitem(sys.modules, "urllib.request")
    monkeypatch.delattr(urllib, "request")
    monkeypatch.setattr(sys, "meta_path", [SlowImport(), *sys.meta_path])
    monkeypatch.setattr(servers, "ANSWER_TIMEOUT_SECONDS", 1.5)
    assert reasons(at(registry=opened.enter_context(http_port())), "registry") == {}


def test_refused_connections_are_reported(opened: ExitStack) -> None:
    found = reasons(everywhere(opened.enter_context(closed_port())))
    assert found == dict.fromkeys(SERVERS, "connection refused")


def test_refusal_that_the_kafka_client_reports_only_once(monkeypatch: pytest.MonkeyPatch) -> None:
    class RefusedOnce:
        def __init__(self, _kafka, options):
            options["error_cb"](KafkaError(KafkaError._TRANSPORT, "a:1/bootstrap: Connection refused"))
            options["error_cb"](KafkaError(KafkaError._ALL_BROKERS_DOWN, "1/1 brokers are down"))

        def list_topics(self, timeout):
            requests.append(timeout)
            raise KafkaException(KafkaError(KafkaError._TRANSPORT))

        def poll(self, _timeout):
            return 0

    requests = []
    monkeypatch.setattr("fluvial.base.transport.admin.admin_client", RefusedOnce)
    assert reasons(at(), "kafka") == {"kafka": "connection refused"}
    assert sum(requests) < servers.ANSWER_TIMEOUT_SECONDS / 2


def test_servers_that_never_answer_are_reported(opened: ExitStack, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(servers, "ANSWER_TIMEOUT_SECONDS", 0.5)
    found = reasons(everywhere(opened.enter_context(silent_port())))
    assert found == dict.fromkeys(SERVERS, "no answer within 0.5 s")


def test_slow_server_gets_more_time_if_requested(opened: ExitStack, monkeypatch: pytest.MonkeyPatch) -> None:
    found = [unreachable(everywhere(opened.enter_context(closed_port())), ["registry"])]
    slow = [replace(found[0][0], reason="no answer within 4 s", is_timeout=True)]
    answers = iter([slow, slow, []])
    monkeypatch.setattr(servers, "unreachable", lambda *_: next(answers))
    require(Settings(), ["registry"], slow_seconds=60.0)
    assert next(answers, "exhausted") == "exhausted"
    monkeypatch.setattr(servers, "unreachable", lambda *_: slow)
    with pytest.raises(UnreachableError, match="no answer within 4 s"):
        require(Settings(), ["registry"])


def test_another_kind_of_server_is_reported(opened: ExitStack) -> None:
    port = opened.enter_context(answering_port(b"HTTP/1.1 400 Bad Request\r\nContent-Length: 0\r\n\r\n"))
    assert reasons(everywhere(port), "kafka", "cassandra") == dict.fromkeys(("kafka", "cassandra"), OTHER_SERVER)
    port = opened.enter_context(cassandra_port())
    assert reasons(at(registry=port), "registry") == {"registry": OTHER_SERVER}


def test_host_names_that_do_not_resolve_are_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(*_: object, **__: object) -> None:
        raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")

    monkeypatch.setattr(socket, "getaddrinfo", fail)
    settings = Settings(
        cassandra=CassandraSettings(contact_points="db"), registry=RegistrySettings(url="http://registry")
    )
    missing = "the host name does not resolve"
    assert reasons(settings, "cassandra", "registry") == {"cassandra": missing, "registry": missing}


@pytest.mark.parametrize(
    ("code", "text", "reason", "settings"),
    [
        (
            KafkaError._RESOLVE,
            "db:1/bootstrap: Failed to resolve 'db:1': Name or service not known (after 1ms in state CONNECT)",
            "the host name does not resolve",
            "",
        ),
        (
            KafkaError._AUTHENTICATION,
            "sasl_ssl://a:1/bootstrap: SASL authentication error: Authentication failed (after 9ms in state AUTH_REQ)",
            "SASL authentication error: Authentication failed",
            "kafka.security_protocol and kafka.sasl_*",
        ),
        (
            KafkaError._TRANSPORT,
            "a:1/bootstrap: Connect to ipv4#10.0.0.1:1 failed: No route to host (after 9ms in state CONNECT)",
            "Connect to ipv4#10.0.0.1:1 failed: No route to host",
            "",
        ),
    ],
)
def test_errors_of_the_kafka_client_become_reasons(code: int, text: str, reason: str, settings: str) -> None:
    down = KafkaError(KafkaError._ALL_BROKERS_DOWN, "1/1 brokers are down")
    found = servers._of_kafka({error.name(): error.str() for error in (KafkaError(code, text), down)})
    assert (found.reason, found.settings) == (reason, settings)


def test_one_address_of_several_is_enough(opened: ExitStack) -> None:
    closed, broker, web = (opened.enter_context(kind()) for kind in (closed_port, kafka_port, http_port))
    node = opened.enter_context(cassandra_port())
    opened.enter_context(socket.socket()).bind(("127.0.0.2", node))
    settings = Settings(
        kafka=KafkaSettings(brokers=f"127.0.0.1:{closed},127.0.0.1:{broker}"),
        registry=RegistrySettings(url=f"http://127.0.0.1:{closed},http://127.0.0.1:{web}"),
        cassandra=CassandraSettings(contact_points="127.0.0.2, 127.0.0.1", port=node),
    )
    assert reasons(settings) == {}


def test_missing_tls_of_kafka_is_reported_with_the_settings_to_check(opened: ExitStack) -> None:
    kafka = KafkaSettings(brokers=f"127.0.0.1:{opened.enter_context(kafka_port())}", security_protocol="SSL")
    (found,) = unreachable(Settings(kafka=kafka), ["kafka"])
    assert found.reason.startswith("no TLS: ")
    assert found.settings == "kafka.security_protocol and kafka.ssl_ca_location"


def test_certificate_that_cannot_be_read_is_reported(opened: ExitStack) -> None:
    brokers = f"127.0.0.1:{opened.enter_context(closed_port())}"
    kafka = KafkaSettings(brokers=brokers, security_protocol="SSL", ssl_ca_location="/nowhere.pem")
    (found,) = unreachable(Settings(kafka=kafka), ["kafka"])
    assert "ssl.ca.location" in found.reason


def test_error_names_every_missing_server_and_the_next_step(opened: ExitStack) -> None:
    closed, web = opened.enter_context(closed_port()), opened.enter_context(http_port())
    with pytest.raises(UnreachableError) as e:
        require(at(kafka=closed, registry=web, cassandra=closed), SERVERS)
    assert e.value.message.splitlines() == [
        f"cannot reach Kafka at 127.0.0.1:{closed} (connection refused),",
        f"  Cassandra at 127.0.0.1 port {closed} (connection refused)",
    ]
    assert "`fluvial up`" in e.value.hint
    assert e.value.hint.endswith("check kafka.brokers, cassandra.contact_points")


def test_passwords_in_addresses_are_masked(opened: ExitStack) -> None:
    port = opened.enter_context(closed_port())
    registry = RegistrySettings(url=f"http://user:secret@127.0.0.1:{port}", username="u", password=SecretStr("other"))
    (found,) = unreachable(Settings(registry=registry), ["registry"])
    assert "secret" not in str(found)
    assert str(port) in str(found)
