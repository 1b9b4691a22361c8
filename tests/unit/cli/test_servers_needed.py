"""Commands without their servers print one message that names the missing servers, and exit with 1."""

import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest
import typer
from typer.core import TyperGroup

from fluvial.cli import EXIT_CODES, NEEDS, build_app, commands, main
from fluvial.deployment.monitoring import servers
from fluvial.deployment.monitoring.servers import ADDRESSES, SERVER_NAMES, Server
from support.unreachable import cassandra_port, closed_port, http_port, kafka_port, silent_port

pytestmark = pytest.mark.slow

GROUP = typer.main.get_command(build_app())
assert isinstance(GROUP, TyperGroup)
COMMANDS = dict(commands(GROUP))
# Required arguments of each command, and options with which it needs the most servers.
ARGUMENTS = {
    "archive": ["iot.readings", "--to", "archive", "--decoded"],
    "audit": ["--recompute"],
    "compare": ["room_day"],
    "dead-letters discard": ["--reason", "known"],
    "dead-letters show": ["iot.readings", "0:0"],
    "feed": ["wikimedia"],
    "import": ["iot.readings", "events.csv"],
    "infer": ["orders"],
    "plot": ["sensor_minute"],
    "query": ["sensor_minute"],
    "simulate": ["sensors"],
    "storage backup": ["backup"],
    "storage restore": ["."],
}
VARIABLES = {
    "kafka": ("FLUVIAL_KAFKA__BROKERS", "127.0.0.1:{}"),
    "registry": ("FLUVIAL_REGISTRY__URL", "http://127.0.0.1:{}"),
    "cassandra": ("FLUVIAL_CASSANDRA__PORT", "{}"),
}
ANSWERING = {"kafka": kafka_port, "registry": http_port, "cassandra": cassandra_port}


def needed(name: str, *options: str) -> tuple[Server, ...]:
    """Return the servers that a command needs with some options."""
    needs = NEEDS[name]
    given = dict.fromkeys(("decoded", "recompute", "dry_run"), False) | {"topic": "orders", "sample": None}
    return needs(given | {o.strip("-").replace("-", "_"): True for o in options}) if callable(needs) else needs


NEEDING = {n: found for n in COMMANDS if n in NEEDS and (found := needed(n, *ARGUMENTS.get(n, [])))}


@pytest.fixture
def servers_answer() -> None:
    """Override the fixture that disables the check."""


@pytest.fixture(scope="module")
def ports() -> Iterator[dict[str, int]]:
    """Return a port that refuses connections, and one per server that answers."""
    with ExitStack() as stack:
        yield {name: stack.enter_context(kind()) for name, kind in {"closed": closed_port, **ANSWERING}.items()}


def environment(ports: dict[str, int], *missing: str) -> dict[str, str]:
    """Return variables with the addresses of the servers, and with the closed port for missing ones."""
    found = {v: text.format(ports["closed" if s in missing else s]) for s, (v, text) in VARIABLES.items()}
    return {**found, "FLUVIAL_CLUSTER_DIR": "none"}


def failed(arguments: list[str]) -> int | str | None:
    with pytest.raises(SystemExit) as e:
        main(arguments)
    return e.value.code


def test_servers_of_every_command_are_listed() -> None:
    assert sorted(NEEDS) == sorted(COMMANDS)


@pytest.mark.extended
@pytest.mark.parametrize("name", sorted(NEEDING))
def test_command_without_servers_names_what_is_missing(
    name: str,
    ports: dict[str, int],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capfd: pytest.CaptureFixture[str],
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(servers, "KAFKA_STEP_SECONDS", 0.05)
    (tmp_path / "events.csv").touch()
    # All servers missing, then one at a time.
    for missing in (NEEDING[name], *((server,) for server in NEEDING[name])):
        for variable, value in environment(ports, *missing).items():
            monkeypatch.setenv(variable, value)
        assert failed([*name.split(), *ARGUMENTS.get(name, [])]) == EXIT_CODES.get(name, 1)
        shown = capfd.readouterr()
        assert shown.out == ""
        *lines, hint = shown.err.splitlines()
        assert len(lines) == len(missing)
        assert lines[0].startswith("Error: cannot reach ")
        for server, line in zip(missing, lines, strict=True):
            assert SERVER_NAMES[server] in line
            assert str(ports["closed"]) in line
            assert ADDRESSES[server] in hint
        assert hint.startswith("  Try: `fluvial up` ")


@pytest.mark.parametrize("name", ["status", "doctor"])
def test_status_and_doctor_report_all_missing_servers(
    name: str, ports: dict[str, int], monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    for variable, value in environment(ports, *SERVER_NAMES).items():
        monkeypatch.setenv(variable, value)
    assert failed([name]) == 1
    shown = capfd.readouterr()
    assert shown.out.count("connection refused") == len(SERVER_NAMES)
    assert "fluvial up" in shown.out + shown.err
    assert "Traceback" not in shown.out + shown.err


def test_app_for_faust_command_line_checks_its_servers(ports: dict[str, int], monkeypatch: pytest.MonkeyPatch) -> None:
    from fluvial.services.worker import worker_app

    for variable, value in environment(ports, "kafka").items():
        monkeypatch.setenv(variable, value)
    with pytest.raises(servers.UnreachableError, match="cannot reach Kafka"):
        worker_app()


def test_required_servers_depend_on_options() -> None:
    assert needed("import", "--dry-run") == ()
    assert needed("archive") == ("kafka",)
    assert needed("audit") == ("kafka", "registry")
    assert needed("infer") == ("kafka",)


@pytest.mark.extended
@pytest.mark.parametrize(("kind", "command"), [(closed_port, "run"), (silent_port, "init")])
def test_process_prints_only_the_message(kind: Any, command: str, tmp_path: Path) -> None:
    with kind() as port:
        variables = environment(dict.fromkeys(["closed", *SERVER_NAMES], port))
        done = subprocess.run(
            [sys.executable, "-m", "fluvial", command], env=os.environ | variables, cwd=tmp_path,
            capture_output=True, text=True, check=False,
        )  # fmt: skip
    assert (done.returncode, done.stdout) == (1, "")
    lines = done.stderr.splitlines()
    assert [str(port) in line for line in lines] == [True, True, True, False]
