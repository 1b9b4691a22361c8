"""Start fluvial's commands as forks of a process that has loaded their code, which saves seconds of CPU time for each.

They are real processes, which tests can signal and kill. Tests of the start itself use `subprocess`.
"""

import atexit
import contextlib
import json
import os
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Mapping, Sequence
from functools import cache
from pathlib import Path
from typing import BinaryIO

from support.programs import FLUVIAL

# Variables with these prefixes take effect while a process loads, which is too early for a fork.
_READ_WHILE_LOADING = ("PYTHON", "LD_", "NUMBA_", "FLUVIAL_CACHE_DIR", "XDG_", "TMPDIR", "TZ", "LC_", "LANG")


def _select_loading_variables(environment: Mapping[str, str]) -> dict[str, str]:
    return {name: value for name, value in environment.items() if name.startswith(_READ_WHILE_LOADING)}


class ForkServer:
    """A running `fork_server.py`."""

    #: Trials and benchmarks report memory and times of recovery, so only the suites use forks.
    is_enabled = False

    def __init__(self) -> None:
        self.loading_variables = _select_loading_variables(os.environ)
        self.requests, server_end = socket.socketpair()
        with server_end:
            program = Path(__file__).with_name("fork_server.py")
            self._process = subprocess.Popen([sys.executable, "-P", program], stdin=server_end)
        atexit.register(self._stop)

    def _stop(self) -> None:
        self.requests.close()
        self._process.wait()


_start_server = cache(ForkServer)


class ForkedProcess:
    """A forked command, with the methods of `subprocess.Popen` that control a process."""

    #: Of all that have ended. They are no children of this process, so the system does not add it up.
    total_cpu_seconds = 0.0

    def __init__(self, arguments: list[str], environment: Mapping[str, str], folder: Path, log: BinaryIO) -> None:
        self.args = arguments
        self.returncode: int | None = None
        connection, server_end = socket.socketpair()
        with connection, server_end:
            socket.send_fds(_start_server().requests, [b"."], [server_end.fileno(), log.fileno()])
            command = {"arguments": arguments, "environment": dict(environment), "folder": folder.absolute()}
            connection.sendall(f"{json.dumps(command, default=os.fspath)}\n".encode())
            self._reports = connection.makefile("rb")
        self.pid = int(self._reports.readline())
        self._watcher = threading.Thread(target=self._await_exit, daemon=True)
        self._watcher.start()

    def _await_exit(self) -> None:
        with self._reports:
            report = json.loads(self._reports.readline())
        ForkedProcess.total_cpu_seconds += report["cpu_seconds"]
        self.returncode = report["status"]

    def poll(self) -> int | None:
        return self.returncode

    def wait(self, timeout: float | None = None) -> int:
        self._watcher.join(timeout)
        if self.returncode is None:
            raise subprocess.TimeoutExpired(self.args, timeout)
        return self.returncode

    def send_signal(self, number: int) -> None:
        if self.returncode is None:
            with contextlib.suppress(ProcessLookupError):  # its report is on the way
                os.kill(self.pid, number)

    def terminate(self) -> None:
        self.send_signal(signal.SIGTERM)

    def kill(self) -> None:
        self.send_signal(signal.SIGKILL)


Process = ForkedProcess | subprocess.Popen


def pytest_runtest_logstart(location: tuple[str, int | None, str]) -> None:
    ForkServer.is_enabled = Path(location[0]).name.startswith("test_")


def start_process(
    command: Sequence[str | Path], environment: Mapping[str, str], folder: Path, log: BinaryIO
) -> Process:
    """Start any program with its output in a file; as a fork if that makes no difference.

    macOS's system libraries do not survive a fork.
    """
    can_fork = command[0] == FLUVIAL and sys.platform == "linux" and ForkServer.is_enabled
    if can_fork and _select_loading_variables(environment) == _start_server().loading_variables:
        return ForkedProcess(list(map(str, command)), environment, folder, log)
    return subprocess.Popen(command, env=environment, cwd=folder, stdout=log, stderr=log)
