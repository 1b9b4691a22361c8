"""OAuth tokens from a token endpoint: requests, reuse, rotated secrets, and errors."""

import base64
import json
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from threading import Thread
from urllib.parse import parse_qs

import pytest

from fluvial.base.formats.avro.schema import RegistryUnavailableError
from fluvial.base.transport.connection import AccessToken, TokenSource, client_credentials
from fluvial.base.transport.registry import Registry
from fluvial.errors import SettingsError, TransportError
from fluvial.settings import KafkaSettings, RegistrySettings


class Endpoint(HTTPServer):
    """A token endpoint for the client "fluvial"; as a registry, it records the Authorization headers."""

    secret = "first"
    lifetime = 3600

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Answer)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.scopes: list[str] = []
        self.headers: list[dict[str, str]] = []


class Answer(BaseHTTPRequestHandler):
    server: Endpoint

    def do_POST(self) -> None:
        form = parse_qs(self.rfile.read(int(self.headers["Content-Length"])).decode())
        assert form["grant_type"] == ["client_credentials"]
        login = base64.b64decode(self.headers["Authorization"].removeprefix("Basic ")).decode()
        if login != f"fluvial:{self.server.secret}":
            return self.answer(401, {"error": "invalid_client", "error_description": "wrong secret"})
        self.server.scopes += form.get("scope", [])
        token = f"{self.server.secret}-{len(self.server.scopes)}"
        return self.answer(200, {"access_token": token, "token_type": "Bearer", "expires_in": self.server.lifetime})

    def do_GET(self) -> None:
        self.server.headers.append(dict(self.headers))
        self.answer(200, ["iot.readings-value"])

    def answer(self, status: int, body: object) -> None:
        self.send_response(status)
        self.end_headers()
        self.wfile.write(json.dumps(body).encode())

    def log_message(self, *_: object) -> None:
        """Do not write to stderr."""


@pytest.fixture
def endpoint() -> Iterator[Endpoint]:
    with Endpoint() as server:
        Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield server
        server.shutdown()


def test_secret_is_read_again_for_every_token(endpoint: Endpoint, tmp_path: Path) -> None:
    file = tmp_path / "secret"
    file.write_text("first\n")
    endpoint.lifetime = 0
    kafka = KafkaSettings(
        oauth_token_url=endpoint.url, oauth_client_id="fluvial", oauth_client_secret_file=file, oauth_scope="kafka"
    )
    source = client_credentials(kafka, "kafka")
    assert source.token().text == "first-1"
    endpoint.secret = "second"
    with pytest.raises(TransportError, match=rf"no token from {endpoint.url}: HTTP status 401, wrong secret"):
        source.token()
    file.write_text("second\n")
    assert source.token().text == "second-2"
    assert endpoint.scopes == ["kafka", "kafka"]


def test_token_is_replaced_before_clients_request_a_new_one() -> None:
    now, requests = 1000.0, []

    def request() -> AccessToken:
        requests.append(now)
        return AccessToken(str(len(requests)), now + 100)

    source = TokenSource(request, clock=lambda: now)
    assert (source.token().text, source.token().text) == ("1", "1")
    now = 1074.0
    assert source.token().text == "1"
    now = 1080.0  # librdkafka: after 80 % of the lifetime
    assert source.token().text == "2"


def test_registry_receives_tokens(endpoint: Endpoint) -> None:
    settings = RegistrySettings(
        url=endpoint.url, oauth_token_url=endpoint.url, oauth_client_id="fluvial", oauth_client_secret="first",  # type: ignore[arg-type]
        oauth_scope="registry", logical_cluster="lsrc-1", identity_pool="pool-1",
    )  # fmt: skip
    with Registry(settings) as registry:
        assert registry.subjects() == registry.subjects() == ["iot.readings-value"]
    assert endpoint.scopes == ["registry"]
    sent = {name.lower(): value for name, value in endpoint.headers[-1].items()}
    assert sent["authorization"] == "Bearer first-1"
    assert (sent["target-sr-cluster"], sent["confluent-identity-pool-id"]) == ("lsrc-1", "pool-1")


def test_registry_reads_token_and_password_files_again(endpoint: Endpoint, tmp_path: Path) -> None:
    file = tmp_path / "secret"
    for settings, kind in (
        (RegistrySettings(url=endpoint.url, bearer_token_file=file), "Bearer {}"),
        (RegistrySettings(url=endpoint.url, username="u", password_file=file), "Basic {}"),
    ):
        file.write_text("old\n")
        with Registry(settings) as registry:
            registry.subjects()
            file.write_text("new\n")
            registry.subjects()
        secrets = (
            ("old", "new")
            if "Bearer" in kind
            else (base64.b64encode(f"u:{s}".encode()).decode() for s in ("old", "new"))
        )
        sent = [{n.lower(): v for n, v in h.items()}["authorization"] for h in endpoint.headers[-2:]]
        assert sent == [kind.format(s) for s in secrets]


def test_registry_without_a_token_is_unavailable(endpoint: Endpoint) -> None:
    settings = RegistrySettings(
        url=endpoint.url, oauth_token_url=endpoint.url, oauth_client_id="fluvial", oauth_client_secret="wrong"  # type: ignore[arg-type]
    )  # fmt: skip
    with Registry(settings, retries=0) as registry, pytest.raises(RegistryUnavailableError, match="wrong secret"):
        registry.subjects()


def test_two_ways_to_log_in_are_rejected() -> None:
    with pytest.raises(SettingsError, match=r"registry.username and registry.bearer_token are set"):
        Registry(RegistrySettings(username="u", bearer_token="t"))  # type: ignore[arg-type]
