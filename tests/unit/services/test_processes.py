"""Several processes act as one service: they share its limits and its port, and end together."""

import asyncio
import signal
import socket
import subprocess
import sys
from contextlib import closing

import pytest

from fluvial.base.diagnostics.metrics import WORKER_TASK_LAG, MetricFamily, ServiceCollector
from fluvial.base.process_share import SHARE_VARIABLE, ProcessShare
from fluvial.deployment.monitoring.health import Heartbeat, MonitoringServer
from fluvial.deployment.monitoring.merged_health import MergedMonitoringServer
from fluvial.errors import SettingsError
from fluvial.services import processes
from fluvial.services.processes import BOUNDED_OPTION, ChildProcess, Supervisor, choose_variables, require_memory
from fluvial.settings import WatchSettings
from fluvial.settings.loading import settings_from
from fluvial.stream_apps.views.storage.workspace import open_workspace

SERVE = "echo 80 >&0; read never"


def supervise(*scripts, options=()):
    command = ["sh", "-c", 'eval "$SCRIPT"', *options]
    return Supervisor([ChildProcess(f"process {n}", command, {"SCRIPT": script}) for n, script in enumerate(scripts)])


async def run_and_signal(supervisor, *signals):
    running = asyncio.create_task(supervisor.run())
    while not all(supervisor.ports):  # noqa: ASYNC110 — there is no event
        await asyncio.sleep(0.005)
    for number in signals:
        signal.raise_signal(number)
    await running


@pytest.mark.parametrize(
    ("script", "failure"),
    [
        ("exit 3", "process 1 has ended with exit code 3"),
        ("kill -9 $$", "process 1 was killed by signal 9"),
        ("", None),
    ],
)
async def test_end_of_one_process_stops_the_others(script, failure):
    supervisor = supervise(SERVE, script)
    await supervisor.run()
    assert (supervisor.failure, supervisor.is_interrupted) == (failure, False)


async def test_bounded_run_waits_for_all_processes(tmp_path):
    await supervise("", f"sleep 0.1; touch '{tmp_path}/done'", options=[BOUNDED_OPTION]).run()
    assert (tmp_path / "done").exists()


@pytest.mark.parametrize(("number", "passed"), [(signal.SIGINT, "TERM"), (signal.SIGUSR1, "USR1")])
async def test_signals_reach_all_processes(number, passed, tmp_path):
    script = f"trap 'echo {passed} >> \"{tmp_path}/log\"; exit 0' {passed}; echo 80 >&0; while sleep 0.01; do :; done"
    supervisor = supervise(script, script)
    await run_and_signal(supervisor, number)
    assert (tmp_path / "log").read_text().split() == [passed] * 2
    assert (supervisor.failure, supervisor.is_interrupted) == (None, True)


@pytest.mark.parametrize(("signals", "seconds"), [(2, 3_600), (1, 0)])
async def test_hanging_process_is_killed_at_a_second_signal_or_after_some_time(signals, seconds, monkeypatch):
    monkeypatch.setattr(processes, "STOP_SECONDS", seconds)
    supervisor = supervise(f"trap '' TERM; {SERVE}")
    await run_and_signal(supervisor, *[signal.SIGTERM] * signals)
    assert supervisor.failure == "process 0 was killed by signal 9"


def test_process_stops_when_its_supervisor_is_gone(monkeypatch):
    monkeypatch.setenv(SHARE_VARIABLE, "1/2")
    program = "from fluvial.base.process_share import *; stop_with_supervisor(); announce_port(80); signal.pause()"
    own_end, other_end = socket.socketpair()
    with other_end, subprocess.Popen([sys.executable, "-c", program], stdin=other_end) as process, own_end:
        assert own_end.recv(10) == b"80\n"
    assert process.returncode == -signal.SIGTERM


def test_members_have_different_static_ids():
    settings = settings_from({"worker.instance_id": "pod-1"})
    variables = [choose_variables(settings, ProcessShare(number, 3)) for number in range(3)]
    assert [own["FLUVIAL_WORKER__INSTANCE_ID"] for own in variables] == ["pod-1", "pod-1.1", "pod-1.2"]
    assert {own["FLUVIAL_SINK__INSTANCE_ID"] for own in variables} == {"auto"}


def test_memory_is_divided_but_the_limit_of_groups_is_not(monkeypatch, tmp_path):
    settings = settings_from({})
    variables = choose_variables(settings, ProcessShare(1, 4))
    assert "FLUVIAL_WORKER__VIEW_MEMORY_MB" not in variables
    monkeypatch.setenv(SHARE_VARIABLE, variables[SHARE_VARIABLE])
    assert open_workspace.__wrapped__(str(tmp_path), 1024, 100).memory_bytes == 256 << 20
    require_memory(settings, 4)
    with pytest.raises(SettingsError, match="at least 1280 for all workers, or use --processes 4"):
        require_memory(settings, 5)


def test_one_port_has_the_health_and_the_metrics_of_all():
    any_port = WatchSettings(port=0)
    with (
        closing(MonitoringServer(any_port, "worker", lambda: None, Heartbeat(lambda: 0))) as ready,
        closing(MonitoringServer(any_port, "worker", lambda: "no Kafka", Heartbeat(lambda: 0))) as waiting,
        closing(MergedMonitoringServer(any_port, ports := [ready.port, waiting.port])) as merged,
    ):
        assert merged.respond("/healthz")[0] == 200
        assert b'"why": "process 1: no Kafka"' in merged.respond("/readyz")[2]
        for server, lag in ((ready, 3), (waiting, 4)):
            server.registry.register(ServiceCollector(lambda lag=lag: [MetricFamily(WORKER_TASK_LAG, {(): lag})]))
        text = merged.respond("/metrics")[2].decode()
        assert [line for line in text.splitlines() if line.startswith(WORKER_TASK_LAG.name)] == [
            "fluvial_worker_task_lag 7.0"
        ]
        assert text.count("# TYPE fluvial_ready gauge") == 1
        assert 'fluvial_ready{process="0",service="worker"} 1.0' in text
        assert 'fluvial_ready{process="1",service="worker"} 0.0' in text

        ports[1] = 0
        assert merged.respond("/healthz")[0] == 503
        assert b'fluvial_ready{process="1"} 0.0' in merged.respond("/metrics")[2]
