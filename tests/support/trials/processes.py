"""Starts and monitors the processes of a fault trial, and restarts them after they were killed."""

import json
import os
import signal
import subprocess
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from fluvial.base.diagnostics.failpoints import VARIABLE
from support.forked import Process, start_process

STOP_SECONDS = 120.0
STARTED = "---- started"
_WITHOUT_START_IN_LOG = ("ticker", "gateway", "api")  # earlier releases have a ticker
PAGE = os.sysconf("SC_PAGE_SIZE")


@dataclass
class ManagedProcess:
    """A process that may be started several times under the same name.

    ``may_exit``: it may exit by itself, and is not restarted then. ``finishes``: it exits with status 0 when it is done.
    """

    name: str
    command: Sequence[str | Path]
    environment: Mapping[str, str]
    process: Process | None = None
    kill_expected: bool = False
    exited_at: float | None = None
    stopped: bool = False
    may_exit: bool = False
    finishes: bool = False
    exits: int = 0


@dataclass
class Processes:
    """All processes by name. ``on_killed`` is called after an expected SIGKILL; other exits are ``violations``.

    ``excuses`` is asked about each of those first.
    """

    folder: Path
    on_killed: Callable[[ManagedProcess], None]
    excuses: Callable[[ManagedProcess], bool] = lambda _: False
    violations: list[str] = field(default_factory=list)
    by_name: dict[str, ManagedProcess] = field(default_factory=dict)
    peak_mb: dict[str, float] = field(default_factory=dict)
    _lock: threading.RLock = field(default_factory=threading.RLock)

    def add(self, name: str, command: Sequence[str | Path], environment: Mapping[str, str]) -> None:
        """Add a process without starting it."""
        with self._lock:
            self.by_name[name] = ManagedProcess(name, command, environment)

    def start(self, name: str, failpoints: str = "") -> None:
        """Start a process; the failpoints apply only until it exits."""
        with self._lock:
            m = self.by_name[name]
            assert m.process is None or m.process.poll() is not None, f"{name} is already running"
            environment = {**m.environment, **({VARIABLE: failpoints} if failpoints else {})}
            with (self.folder / f"{name}.log").open("ab") as log:
                log.write(f"{STARTED}, {failpoints or 'no failpoints'}\n".encode())
                log.flush()
                m.process = start_process(m.command, environment, self.folder, log)
            m.kill_expected = bool(failpoints) and "=kill" in failpoints
            m.stopped, m.may_exit, m.exited_at = False, False, None

    def send(self, name: str, number: signal.Signals) -> None:
        """Send a signal if the process is running; an exit after SIGKILL is no violation."""
        with self._lock:
            m = self.by_name[name]
            if m.process is None or m.process.poll() is not None:
                return
            if number is signal.SIGKILL:
                m.kill_expected = True
            m.process.send_signal(number)

    def is_running(self, name: str) -> bool:
        """Return whether the process exists, also when it is paused."""
        process = self.by_name[name].process
        return process is not None and process.poll() is None

    def is_serving(self, name: str) -> bool:
        """Return whether a running service has loaded its declarations."""
        return self.is_running(name) and self._has_started(name)

    def stop(self, name: str, number: signal.Signals = signal.SIGTERM) -> None:
        """Stop a process and wait until it has exited; any failure but a planned kill is a violation."""
        with self._lock:
            m = self.by_name[name]
            m.stopped = True
            process = m.process
        if process is None or process.poll() is not None:
            return
        # While a process is still importing, it has no signal handler and would exit with another status.
        deadline = time.monotonic() + STOP_SECONDS
        while process.poll() is None and not self._has_started(name) and time.monotonic() < deadline:
            time.sleep(0.1)
        process.send_signal(number)
        process.send_signal(signal.SIGCONT)
        try:
            status = process.wait(STOP_SECONDS)
        except subprocess.TimeoutExpired:
            process.kill()
            process.wait()
            self.violations.append(f"I6: {name} did not stop within {STOP_SECONDS:.0f} s of {number.name}")
            return
        if status == -signal.SIGKILL and m.kill_expected:  # its last work has reached the failpoint
            self.on_killed(m)
        elif status != 0 and not self.excuses(m):
            self.violations.append(
                f"I6: {name} exited with status {status} after {number.name}: {self.last_log_lines(name)}"
            )

    def kill_for_good(self, name: str) -> None:
        """Kill a process and wait until it has exited. It is not restarted."""
        with self._lock:
            self.by_name[name].stopped = True
            self.send(name, signal.SIGKILL)
            self.by_name[name].process.wait()

    def check(self, restart_seconds: float) -> None:
        """Measure memory, report exited processes, and restart those that exited at least ``restart_seconds`` ago."""
        with self._lock:
            for m in self.by_name.values():
                if m.process is None or m.stopped:
                    continue
                status = m.process.poll()
                if status is None:
                    self._measure(m)
                elif m.exited_at is None:
                    m.exited_at = time.monotonic()
                    m.exits += 1
                    if m.may_exit or (m.finishes and status == 0):
                        m.stopped = True
                        continue
                    if status == -signal.SIGKILL and m.kill_expected:
                        self.on_killed(m)
                    elif not self.excuses(m):
                        self.violations.append(
                            f"I6: {m.name} exited unexpectedly with status {status}: {self.last_log_lines(m.name)}"
                        )
                if m.exited_at is not None and time.monotonic() - m.exited_at >= restart_seconds:
                    self.start(m.name)

    def read_last_log(self, name: str) -> str:
        """Return what a process has logged since its last start."""
        return (self.folder / f"{name}.log").read_text(errors="replace").rpartition(STARTED)[2]

    def last_log_lines(self, name: str) -> str:
        """Return the messages of the last five lines of a log."""
        lines = (self.folder / f"{name}.log").read_text(errors="replace").splitlines()
        return " | ".join(_log_message(line) for line in lines[-5:])

    def close(self) -> None:
        """Kill all running processes."""
        for m in self.by_name.values():
            m.stopped = True
            if m.process is not None and m.process.poll() is None:
                m.process.kill()
            if m.process is not None:
                m.process.wait()

    def _has_started(self, name: str) -> bool:
        if name in _WITHOUT_START_IN_LOG and (process := self.by_name[name].process):
            caught_signals = Path(f"/proc/{process.pid}/status").read_text().partition("SigCgt:")[2].split()[0]
            return bool(int(caught_signals, 16) >> (signal.SIGTERM - 1) & 1)
        return "starting " in self.read_last_log(name).rpartition(": restarting")[2]

    def _measure(self, m: ManagedProcess) -> None:
        assert m.process is not None
        try:
            pages = int(Path(f"/proc/{m.process.pid}/statm").read_text().split()[1])
        except OSError, ValueError, IndexError:
            return
        self.peak_mb[m.name] = max(self.peak_mb.get(m.name, 0.0), pages * PAGE / 2**20)


def _log_message(line: str) -> str:
    """Return the message of a log line, without time and logger."""
    try:
        return str(json.loads(line)["event"])[:200]
    except ValueError, KeyError, TypeError:
        return line.strip()[:200]
