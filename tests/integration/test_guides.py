"""The guides that continue the tutorial work as shown, each in a deployment with the tutorial's rows."""

import json
import os
import shlex
import shutil
from collections.abc import Iterator
from contextlib import chdir, contextmanager

import httpx
import pytest

from fluvial.operations.cluster import LocalCluster
from fluvial.settings import Settings
from support.commands import Commands, environment
from support.deployment import separate_deployment
from support.markdown import DOCS, Command, File, Section, find_file, list_blocks, printed_by, steps
from support.ports import PORTS
from support.programs import FLUVIAL
from support.waiting import until

pytestmark = [pytest.mark.extended, pytest.mark.integration]
needs_curl = pytest.mark.skipif(shutil.which("curl") is None, reason="the commands use curl")


@pytest.fixture
def settings(cluster_settings: Settings) -> Iterator[Settings]:
    with separate_deployment(cluster_settings, "guides") as separate:
        yield separate


@pytest.fixture
def commands(settings, tmp_path, monkeypatch) -> Commands:
    """Run the tutorial on the servers of the tests, and return commands for its folder."""
    monkeypatch.setattr(LocalCluster, "start", lambda cluster, _: cluster.directory.mkdir(exist_ok=True))
    monkeypatch.setattr(LocalCluster, "settings", settings)
    commands = Commands(environment(settings, PATH=f"{FLUVIAL.parent}{os.pathsep}{os.environ['PATH']}"), tmp_path)
    for step in steps(DOCS / "getting-started.md"):
        if isinstance(step, File) or step.line.startswith(("fluvial up", "fluvial import")):
            follow(step, commands)
    return commands


def follow(step: File | Command, commands: Commands) -> None:
    if isinstance(step, File):
        step.write(commands.folder)
    else:
        step.run(commands.folder, commands.environment)


@contextmanager
def serving(commands: Commands, *arguments: str) -> Iterator[str]:
    """Run a service with a free URL as its last argument, and yield that URL when it is ready."""
    url = f"http://127.0.0.1:{PORTS.pick()}"
    with commands.started(*arguments, url) as process:

        def is_ready() -> bool:
            assert process.poll() is None, f"see the log in {commands.folder}"
            try:
                return httpx.get(f"{url}/readyz").is_success
            except httpx.TransportError:
                return False

        until(is_ready, 300, f"the {arguments[0]} is ready")
        yield url


@needs_curl
def test_queries_print_the_documented_rows(commands: Commands) -> None:
    find_file(DOCS / "views.md", "meters.sql").write(commands.folder)
    requests = []
    for step in steps(DOCS / "results.md"):
        if isinstance(step, Command) and step.line.startswith("curl"):
            requests.append(step)
        else:
            follow(step, commands)
    assert (commands.folder / "day.png").read_bytes()[:4] == b"\x89PNG"

    assert requests
    add_key = list_blocks(Section(DOCS / "results.md", "Read over HTTP"), "console")[0].removeprefix("$ fluvial ")
    key = commands.run(*add_key.split()).out.strip()
    with serving(commands, "api", "--url") as url:
        for request in requests:
            request.run(commands.folder, {**commands.environment, "API": url, "KEY": key})


@needs_curl
def test_readings_of_devices_reach_the_table(commands: Commands, settings: Settings) -> None:
    page = DOCS / "ingest.md"
    for mqtt_message in steps(page):
        follow(mqtt_message, commands)

    http_section = Section(page, "Send events over HTTP")
    add_key = list_blocks(http_section, "console")[0].splitlines()[0].removeprefix("$ fluvial ")
    key = commands.run(*shlex.split(add_key), "--show-only-key").out.strip()
    grpc_target = f"127.0.0.1:{PORTS.pick()}"
    with serving(commands, "gateway", "--grpc", grpc_target, "--http") as url, chdir(commands.folder):

        def localize(example: str) -> str:
            example = example.replace("http://127.0.0.1:8070", url).replace("127.0.0.1:8071", grpc_target)
            return example.replace("readings-value", settings.kafka.topic("readings-value"))

        [curl], [response] = list_blocks(http_section, "bash"), list_blocks(http_section, "json")
        printed = printed_by(localize(curl), commands.folder, {**commands.environment, "KEY": key})
        assert json.loads(printed) == json.loads(response)
        [client_program] = list_blocks(Section(page, "Send from a device that goes offline"), "python")
        [grpc_program] = list_blocks(DOCS / "reference" / "gateway.md", "python")
        for program in (client_program, grpc_program):
            exec(localize(program), {"KEY": key, "REGISTRY_URL": settings.registry.url})

    sent = commands.run("sql", "SELECT minute(event_time) AS minute FROM readings WHERE power = 3.5 ORDER BY ALL")
    assert sent.out.split() == ["minute", "0", "15", "30"]


def test_library_and_agent_use_the_deployment_of_up(commands: Commands, settings: Settings) -> None:
    for step in steps(Section(DOCS / "python.md", "Run fluvial inside your program")):
        follow(step, commands)

    section = Section(DOCS / "reference" / "functions.md", "Faust agents")
    agent = list_blocks(section, "python")[-1].replace('app.topic("', f'app.topic("{settings.kafka.topic_prefix}')
    File("warn.py", agent).write(commands.folder)
    [line] = list_blocks(section, "console")
    program, *arguments = shlex.split(line.removeprefix("$ "))
    with commands.started(*arguments, program=FLUVIAL.with_name(program), PYTHONUNBUFFERED="1") as worker:
        [log] = commands.folder.glob("faust-*.log")
        until(lambda: "gym typically" in log.read_text() or worker.poll() is not None, 120, "the agent warns")
        assert "gym typically used 6.5" in log.read_text()
