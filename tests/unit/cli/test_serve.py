"""What `fluvial run --serve` decides and prints. tests/integration/test_first_commands.py runs it."""

import asyncio
import json
import socket
import subprocess

import pytest

from fluvial import Declaration
from fluvial.base.web.keys import digest_key
from fluvial.cli.first_event import describe_access
from fluvial.errors import SettingsError
from fluvial.producers.gateway.auth import authenticator
from fluvial.services import local_serving
from fluvial.services.local_serving import LocalAccess, choose_access, serve_locally
from fluvial.services.processes import ProcessError
from fluvial.settings.loading import settings_from
from fluvial.stream_apps.plan.graph import Catalog
from support.live_pages import find_curl

ACCESS = LocalAccess("http://127.0.0.1:1", "127.0.0.1:2", "http://127.0.0.1:3", "flv_secret")
EXTERNAL = "CREATE TABLE copied (k VARCHAR PRIMARY KEY) WITH (external = 'other');"


def describe(sql, settings=None):
    catalog = Catalog([Declaration.from_sql(sql)] if sql else [])
    return describe_access(settings_from(settings or {}), catalog, ACCESS)


def test_default_ports_in_use_are_replaced_by_different_ones(monkeypatch):
    monkeypatch.setattr(local_serving, "is_free", lambda port, _: port not in (8070, 8080))
    access = choose_access(settings_from({}))
    assert (access.gateway_url, access.api_url) == ("http://127.0.0.1:8072", "http://127.0.0.1:8081")
    assert access.grpc_target == "127.0.0.1:8071"


def test_configured_port_in_use_is_an_error():
    with socket.create_server(("127.0.0.1", 0)) as server, pytest.raises(SettingsError, match=r"api\.url .* is in use"):
        choose_access(settings_from({"api.url": f"http://127.0.0.1:{server.getsockname()[1]}"}))


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("gateway.http_url", "http://0.0.0.0:8070"),
        ("gateway.grpc_target", "[::]:8071"),
        ("api.url", "http://127.0.0.1:port"),
        ("api.mysql_url", "mysql://0.0.0.0:3306"),
        ("api.tls_cert", "cert.pem"),
    ],
)
def test_settings_for_other_machines_are_refused(name, value):
    with pytest.raises(SettingsError, match=name):
        choose_access(settings_from({name: value}))


def test_key_works_only_in_its_own_gateway(tmp_path):
    settings = settings_from({"gateway.keys_file": tmp_path / "keys.json"})
    key, other_key = (choose_access(settings).key for _ in range(2))
    authenticate = authenticator(settings.gateway, digest_key(key))
    assert authenticate(f"Bearer {key}").may_publish("any")
    assert authenticate(f"Bearer {other_key}") is None
    assert authenticator(settings.gateway)(f"Bearer {key}") is None
    assert list(tmp_path.iterdir()) == []
    assert choose_access(settings_from({"gateway.auth": "none"})).key is None


def test_failure_of_one_service_stops_the_others_and_is_named(monkeypatch):
    commands = []

    def build_command(arguments):
        commands.append(" ".join(arguments))
        return ["sh", "-c", "exit 3" if arguments[0] == "api" else "read never"]

    async def wait_for_ever(url):
        await asyncio.Event().wait()

    monkeypatch.setattr(local_serving, "build_command", build_command)
    monkeypatch.setattr(local_serving, "_wait_until_ready", wait_for_ever)
    with pytest.raises(ProcessError, match="`fluvial api` has ended with exit code 3"):
        serve_locally(settings_from({}), ["run"], ACCESS, pytest.fail)
    assert len(commands) == 3
    assert ACCESS.key not in "".join(commands)


def test_shell_passes_the_event_unchanged_and_adds_the_time():
    printed = describe(
        """CREATE TABLE other (k VARCHAR);
        CREATE TABLE notes (t TIMESTAMPTZ NOT NULL, label ENUM('it''s $HOME `id` "x"')) WITH (time = 't');
        CREATE MATERIALIZED VIEW labels AS SELECT label, count(*) AS n FROM notes GROUP BY ALL;"""
    )
    script = f"curl() {{ printf '%s\\n' \"$@\"; }}; date() {{ echo NOW; }}\n{find_curl(printed)}"
    arguments = subprocess.run(["sh", "-c", script], capture_output=True, text=True, check=True).stdout.splitlines()
    assert {"http://127.0.0.1:1/v1/topics/notes/events", "Authorization: Bearer flv_secret"} <= set(arguments)
    assert json.loads(arguments[-1]) == [{"t": "NOW", "label": 'it\'s $HOME `id` "x"'}]
    assert "http://127.0.0.1:3/?view=views&table=labels" in printed


@pytest.mark.parametrize(
    ("sql", "reason"),
    [
        ("", "No table is declared"),
        (EXTERNAL, "take no events"),
        ("CREATE TABLE t (a VARCHAR NOT NULL CHECK (md5(a) = 'x'));", "There is no example"),
    ],
)
def test_missing_example_is_explained(sql, reason):
    printed = describe(sql, {"api.auth": "keys"})
    assert reason in printed
    assert "fluvial keys add NAME --read all-views" in printed
    assert "curl" not in printed
