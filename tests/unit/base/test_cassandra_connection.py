"""Connections to Cassandra: certificates, credentials, protocol versions and bundles, on sockets of this process."""

import datetime
import json
import socket
import ssl
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext, suppress
from pathlib import Path
from threading import Thread
from unittest.mock import Mock
from zipfile import ZipFile

import pytest
from cassandra.connection import ConnectionBusy, ConnectionShutdown
from cassandra.pool import NoConnectionsAvailable
from cassandra.protocol import OverloadedErrorMessage
from cassandra.query import named_tuple_factory
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from fluvial.base.cassandra import (
    CassandraError,
    _auth,
    connect,
    connected,
    name_rows,
    prepare_cached,
    require_answer,
    unsupported_service,
)
from fluvial.deployment.monitoring.servers import unreachable
from fluvial.errors import SinkError
from fluvial.serving.api.reader import SelectSession, reading_settings
from fluvial.settings import ApiSettings, CassandraSettings, Settings
from fluvial.sinks.tables import require_expiry
from fluvial.stream_apps.declare.tables import Table
from support.cql_nodes import HOSTS, cql_nodes
from support.gateway_endpoints import Authority
from support.waiting import until


@contextmanager
def node(handle: ssl.SSLContext | None, seen: list[object]) -> Iterator[CassandraSettings]:
    """Accept connections. Record the result of each TLS handshake, or the protocol version of each first request."""
    server = socket.create_server(("127.0.0.1", 0))

    def serve() -> None:
        while True:
            try:
                client, _ = server.accept()
            except OSError:
                return
            with client, suppress(OSError):
                client.settimeout(5)
                if handle is not None:
                    try:
                        with handle.wrap_socket(client, server_side=True) as encrypted:
                            encrypted.recv(1)
                        seen.append("accepted")
                    except OSError:
                        seen.append("rejected")
                    continue
                version = client.recv(4096)[0]
                seen.append(version)
                text = b"Invalid or unsupported protocol version (5); the lowest supported version is 3 and the greatest is 4"
                body = (10).to_bytes(4, "big") + len(text).to_bytes(2, "big") + text
                client.sendall(bytes([0x84, 0, 0, 0, 0]) + len(body).to_bytes(4, "big") + body)

    thread = Thread(target=serve, daemon=True)
    thread.start()
    try:
        yield CassandraSettings(contact_points="127.0.0.1", port=server.getsockname()[1])
    finally:
        server.shutdown(socket.SHUT_RDWR)
        server.close()
        thread.join(10)


@pytest.fixture
def authority(tmp_path: Path) -> Authority:
    return Authority(tmp_path)


@pytest.fixture
def tls(authority: Authority, tmp_path: Path) -> ssl.SSLContext:
    """Return the context of a node whose certificate has only a DNS name, and which requires client certificates."""
    key = ec.generate_private_key(ec.SECP256R1())
    now = datetime.datetime.now(datetime.UTC)
    certificate = (
        x509.CertificateBuilder()
        .subject_name(x509.Name([]))
        .issuer_name(authority.certificate.subject)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - datetime.timedelta(days=1))
        .not_valid_after(now + datetime.timedelta(days=1))
        .add_extension(x509.SubjectAlternativeName([x509.DNSName("cassandra.example")]), critical=True)
        .add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(authority.key.public_key()), critical=False)
        .sign(authority.key, hashes.SHA256())
    )
    pem, plain = serialization.Encoding.PEM, serialization.NoEncryption()
    file = tmp_path / "node.pem"
    file.write_bytes(key.private_bytes(pem, serialization.PrivateFormat.PKCS8, plain) + certificate.public_bytes(pem))
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH, cafile=str(authority.ca))
    context.verify_mode = ssl.CERT_REQUIRED
    context.load_cert_chain(file)
    return context


@pytest.mark.parametrize(
    ("changes", "result"),
    [
        ({}, "rejected"),
        ({"ssl_server_name": "cassandra.example"}, "accepted"),
        ({"ssl_server_name": "other.example"}, "rejected"),
        ({"ssl_verify": "chain"}, "accepted"),
        ({"ssl_verify": "chain", "ssl_certificate_location": None, "ssl_key_location": None}, "rejected"),
    ],
)
@pytest.mark.slow
def test_certificates_of_nodes_and_clients(
    authority: Authority, tls: ssl.SSLContext, changes: dict[str, str], result: str
) -> None:
    seen: list[object] = []
    certificate, key = authority.signed("client")
    ours = {
        "ssl_ca_location": str(authority.ca),
        "ssl_certificate_location": str(certificate),
        "ssl_key_location": str(key),
    }
    with node(tls, seen) as settings, pytest.raises(CassandraError, match="cannot connect"):
        connect(settings.model_copy(update=ours | changes), "read")
    assert set(seen) == {result}


def test_protocol_version_is_negotiated() -> None:
    seen: list[object] = []
    with node(None, seen) as settings, pytest.raises(CassandraError):
        connect(settings, "read")
    assert seen[:2] == [5, 4]


@pytest.mark.parametrize(
    ("contact_points", "supported"),
    [
        ("cassandra.us-east-1.amazonaws.com", False),
        ("cassandra-fips.us-east-1.api.aws", False),
        ("cassandra.cn-north-1.amazonaws.com.cn", False),
        ("plant.cassandra.cosmos.azure.com", False),
        ("ec2-1-2-3-4.compute.amazonaws.com, 127.0.0.1", True),
    ],
)
def test_unsupported_services_are_recognised_by_their_addresses(contact_points: str, supported: bool) -> None:
    assert (unsupported_service(contact_points) is None) is supported
    if not supported:
        [found] = unreachable(Settings(cassandra=CassandraSettings(contact_points=contact_points)), ["cassandra"])
        assert found.reason == unsupported_service(contact_points)


def test_reads_continue_at_another_node_if_one_hangs() -> None:
    with cql_nodes() as nodes, connected(nodes.settings, "read") as session:
        # The driver returns a session as soon as it has connected to either node.
        until(lambda: len(session.get_pools()) == len(HOSTS), 60)
        nodes.hanging = {HOSTS[0]}
        statement = prepare_cached(session, "SELECT value FROM k.t")
        for read in (
            lambda: session.execute(statement),
            lambda: SelectSession(session).execute("SELECT value FROM k.u"),
        ):
            # The driver starts with another node each time.
            assert {read().one().value for _ in range(2)} == {HOSTS[1]}
        assert {host for host, _ in nodes.received} == set(HOSTS)


@pytest.mark.parametrize(
    ("release", "mode", "year"), [("4.1.9", "", 2038), ("5.0.9", "CASSANDRA_4", 2038), ("5.0.9", "NONE", 2106)]
)
def test_retention_beyond_the_last_expiry_date_is_reported(release: str, mode: str, year: int) -> None:
    def kept(years: int) -> list[Table]:
        return [Table("kept", ("id",)), Table("readings", ("id",), retention_days=365 * years)]

    now = int(datetime.datetime(2028, 3, 1, tzinfo=datetime.UTC).timestamp() * 1000)
    with cql_nodes() as nodes:
        nodes.release, nodes.answers = release, {"system_views": mode}
        with connected(nodes.settings, "write") as session:
            require_expiry(session, kept(9), now)
            expected = (
                pytest.raises(SinkError, match="readings are kept for 3,650 days") if year == 2038 else nullcontext()
            )
            with expected:
                require_expiry(session, kept(10), now)


def test_password_file_is_read_for_every_connection(tmp_path: Path) -> None:
    file = tmp_path / "password"
    file.write_text("old\n")
    login = _auth(CassandraSettings(username="sink", password_file=file))
    assert login is not None
    assert login.new_authenticator("a").initial_response() == b"\0sink\0old"
    file.write_text("new\n")
    assert login.new_authenticator("a").initial_response() == b"\0sink\0new"


def test_api_role_has_its_own_password(tmp_path: Path) -> None:
    shared = CassandraSettings(username="sink", password_file=tmp_path / "password")
    api = ApiSettings(cassandra_username="reader", cassandra_password="r")  # type: ignore[arg-type]
    assert reading_settings(shared, api).secret("password") == "r"
    file = tmp_path / "reader"
    file.write_text("f")
    in_file = ApiSettings(cassandra_username="reader", cassandra_password_file=file)
    assert reading_settings(shared, in_file).secret("password") == "f"


def test_unusable_bundles_are_reported(tmp_path: Path) -> None:
    bundle = tmp_path / "secure-connect.zip"
    settings = CassandraSettings(secure_connect_bundle=bundle)
    with pytest.raises(CassandraError, match=rf"secure_connect_bundle {bundle} does not exist"):
        connect(settings, "read")
    bundle.write_text("not a zip file")
    (found,) = unreachable(Settings(cassandra=settings), ["cassandra"])
    assert (found.reason, found.settings) == (
        f"{bundle}: it is not a secure connect bundle",
        "cassandra.secure_connect_bundle",
    )


def test_address_in_a_bundle_is_checked(tmp_path: Path) -> None:
    bundle = tmp_path / "secure-connect.zip"
    with socket.create_server(("127.0.0.1", 0)) as server:
        with ZipFile(bundle, "w") as archive:
            archive.writestr("config.json", json.dumps({"host": "127.0.0.1", "port": server.getsockname()[1]}))
        settings = Settings(cassandra=CassandraSettings(secure_connect_bundle=bundle))
        assert unreachable(settings, ["cassandra"]) == []
    (found,) = unreachable(settings, ["cassandra"])
    assert found.reason == "connection refused"


@pytest.mark.parametrize(
    "error",
    [
        ConnectionShutdown("Connection reset by peer"),
        ConnectionBusy(),
        NoConnectionsAvailable(),
        OverloadedErrorMessage(0x1001, "too many requests", None),
    ],
)
def test_node_that_dies_or_is_overloaded_during_a_request_is_an_expected_failure(error: Exception) -> None:
    with pytest.raises(CassandraError):
        require_answer(Mock(execute=Mock(side_effect=error)))


@pytest.mark.parametrize("names", [["key", "value"], ["[applied]", "system.max(value)"], ["class", "class"]])
def test_rows_have_the_names_of_the_driver_and_share_their_class(names: list[str]) -> None:
    [expected] = named_tuple_factory(names, [(1, None)])
    [first], [second] = (name_rows(names, [(1, None)]) for _ in range(2))
    assert first._asdict() == expected._asdict()
    assert type(first) is type(second)
