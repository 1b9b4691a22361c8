"""``--processes``: a supervisor lets several processes of one command look like a single service.

The supervisor starts the processes, forwards signals to them, and stops all if one fails. Each process reports the port of its
health checks and metrics over a socket, so that one server can merge them. ``fluvial run --serve`` uses the supervisor too.

The supervisor divides no work: each process is an ordinary member of the consumer groups, and restarts itself when a change of
the deployment requires that.
"""

import asyncio
import logging
import os
import signal
import socket
import sys
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, closing, suppress
from functools import partial
from pathlib import Path
from typing import NamedTuple

from fluvial.base.process_share import SHARE_VARIABLE, ProcessShare, announce_port
from fluvial.base.transport.admin import KafkaAdmin
from fluvial.base.transport.deployment import read_deployment
from fluvial.deployment.monitoring.merged_health import MergedMonitoringServer
from fluvial.errors import FluvialError, SettingsError
from fluvial.services.lifecycle import SIGNALS, handling_signal
from fluvial.settings import Settings
from fluvial.settings.services import MIN_VIEW_MEMORY_MB
from fluvial.stream_apps.plan.graph import Catalog

log = logging.getLogger(__name__)

# A process that hangs must not keep a service from ending, and so from being restarted.
STOP_SECONDS = 180.0
BOUNDED_OPTION = "--until-caught-up"


class ProcessError(FluvialError):
    """One of the processes has failed. The others have stopped."""


class ChildProcess(NamedTuple):
    """What a supervisor starts. Messages call it by its ``name``, and its ``variables`` are added to the environment."""

    name: str
    command: Sequence[str]
    variables: Mapping[str, str]


def run_processes(settings: Settings, catalog: Catalog, arguments: Sequence[str], processes: int) -> bool:
    """Run a command of fluvial in several processes. Return False if a signal has stopped them.

    A bounded run only does the bulk of its work here, and the caller must then run it alone: a process that has caught up
    cannot see whether another has left rows unpublished. That run also reports the errors that persist.

    Raises:
        SettingsError: the memory limit is too low for so many.
        MonitoringError: the port is in use.
        ProcessError: one of them has failed, other than in a bounded run.
    """
    if catalog.select_tables(settings.worker.pipelines):
        require_memory(settings, processes)
        _warn_of_few_tasks(settings, catalog, processes)
    command = build_command(arguments)
    shares = [ProcessShare(number, processes) for number in range(processes)]
    supervisor = Supervisor(
        [ChildProcess(f"process {share.number}", command, choose_variables(settings, share)) for share in shares]
    )
    with ExitStack() as stack:
        if settings.watch.port is not None:
            server = stack.enter_context(closing(MergedMonitoringServer(settings.watch, supervisor.ports)))
            announce_port(server.port)
        asyncio.run(supervisor.run())
    if not supervisor.is_bounded:
        supervisor.raise_failure()
    return not supervisor.is_interrupted


def build_command(arguments: Sequence[str]) -> list[str]:
    """Return the command line that runs this installation of fluvial."""
    # With -m alone, files in the working directory could hide installed modules.
    python_options = [] if str(Path.cwd()) in sys.path else ["-P"]
    return [sys.executable, *python_options, "-m", "fluvial", *arguments]


def require_memory(settings: Settings, processes: int) -> None:
    """Raise a `SettingsError` unless each process gets the memory that a refresh needs."""
    memory_mb = settings.worker.view_memory_mb
    if memory_mb < processes * MIN_VIEW_MEMORY_MB:
        raise SettingsError(
            f"{processes} processes cannot share worker.view_memory_mb = {memory_mb}: each needs {MIN_VIEW_MEMORY_MB} MB",
            hint=f"set it to at least {processes * MIN_VIEW_MEMORY_MB} for all workers, "
            f"or use --processes {memory_mb // MIN_VIEW_MEMORY_MB}",
        )


def _warn_of_few_tasks(settings: Settings, catalog: Catalog, processes: int) -> None:
    tables = catalog.with_division(read_deployment(settings).division).select_tables(settings.worker.pipelines)
    counts = KafkaAdmin.connect(settings.kafka).find_partition_counts([table.task_topic for table in tables])
    if (tasks := max(counts.values(), default=processes)) < processes:
        log.warning(
            "the parallelism of views is %d, too low for %d processes: raise worker.parallelism and run `fluvial apply`",
            tasks,
            processes,
        )


def choose_variables(settings: Settings, share: ProcessShare) -> dict[str, str]:
    """Return the environment variables for the settings that must differ between the processes."""
    variables = {SHARE_VARIABLE: share.encode()}
    if settings.watch.port is not None:
        variables |= {"FLUVIAL_WATCH__HOST": "127.0.0.1", "FLUVIAL_WATCH__PORT": "0"}
    for prefix, section in (("FLUVIAL_WORKER", settings.worker), ("FLUVIAL_SINK", settings.sink)):
        instance_id = section.instance_id or ""
        # Process 0 keeps the configured id, and so gets the partitions that this id had before. The others append a dot and their
        # number, because a hyphen could give the name of another pod.
        if share.number and instance_id not in ("", "auto"):
            instance_id += f".{share.number}"
        variables[f"{prefix}__INSTANCE_ID"] = instance_id
        if section.web_port is not None:
            variables[f"{prefix}__WEB_PORT"] = str(section.web_port + share.number)
    return variables


class Supervisor:
    """Runs child processes. When one ends, it stops the others, unless that process has finished a bounded run.

    Attributes:
        ports: the port at which each process serves its health and metrics; 0 if unknown.
        failure: a description of the first process that has ended unexpectedly, or None.
        is_interrupted: whether the supervisor has received a signal.
    """

    def __init__(self, children: Sequence[ChildProcess]) -> None:
        self._children = children
        self._processes: list[asyncio.subprocess.Process] = []
        self._stop_signal: signal.Signals | None = None
        self.is_bounded = BOUNDED_OPTION in children[0].command
        self.ports = [0] * len(children)
        self.failure: str | None = None
        self.is_interrupted = False

    async def run(self) -> None:
        """Return when all processes have ended."""
        with ExitStack() as stack:
            for number in (*SIGNALS, signal.SIGUSR1):
                stack.enter_context(handling_signal(number, partial(self._on_signal, number)))
            await asyncio.gather(*map(self._run_process, range(len(self._children))))

    def raise_failure(self) -> None:
        """Raise a `ProcessError` if a process has failed."""
        if self.failure:
            raise ProcessError(self.failure, hint="see the log above, and start the command again")

    async def _run_process(self, number: int) -> None:
        child = self._children[number]
        own_end, other_end = socket.socketpair()
        with own_end:
            with other_end:
                # In a session of its own, it gets no Ctrl-C from the terminal.
                process = await asyncio.create_subprocess_exec(
                    *child.command,
                    stdin=other_end.fileno(),
                    env={**os.environ, **child.variables},
                    start_new_session=True,
                )
            self._processes.append(process)
            log.info("%s has the id %d", child.name, process.pid)
            if self._stop_signal is not None:
                _send_signal([process], self._stop_signal)
            reader, writer = await asyncio.open_connection(sock=own_end)
            reading = asyncio.create_task(self._read_ports(number, reader))
            self._on_exit(number, await process.wait())
            reading.cancel()
            writer.close()
            await writer.wait_closed()

    async def _read_ports(self, number: int, reader: asyncio.StreamReader) -> None:
        async for line in reader:
            self.ports[number] = int(line)

    def _on_exit(self, number: int, code: int) -> None:
        self.ports[number] = 0
        # A process that is still starting has no handler for the signal.
        has_obeyed = self._stop_signal is not None and (self.is_bounded or -code == self._stop_signal)
        if code and not has_obeyed and self.failure is None:
            cause = f"was killed by signal {-code}" if code < 0 else f"has ended with exit code {code}"
            self.failure = f"{self._children[number].name} {cause}"
            log.error("%s: %s", self.failure, "continuing in one process" if self.is_bounded else "stopping the others")
        if code or not self.is_bounded:
            self._stop(signal.SIGTERM)

    def _on_signal(self, number: signal.Signals) -> None:
        if self.is_interrupted:
            _send_signal(self._processes, signal.SIGKILL)
        self.is_interrupted = True
        self._stop(signal.SIGTERM if number == signal.SIGINT else number)

    def _stop(self, number: signal.Signals) -> None:
        if self._stop_signal is None:
            self._stop_signal = number
            _send_signal(self._processes, number)
            asyncio.get_running_loop().call_later(STOP_SECONDS, _send_signal, self._processes, signal.SIGKILL)


def _send_signal(processes: Sequence[asyncio.subprocess.Process], number: signal.Signals) -> None:
    for process in processes:
        if process.returncode is None:
            # `send_signal` would first poll the process, and could so take its exit code from the event loop.
            with suppress(ProcessLookupError):
                os.kill(process.pid, number)
