"""Measured processes: they print ``at N`` after N events, and their resource usage is then read from /proc.

Wall time, CPU time and memory are measured here, in the same way for all processes and languages.
"""

import os
import queue
import subprocess
import threading
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import IO

import psutil
from spans import Sample, Span, span_of

STALL_SECONDS = 60.0
END_SECONDS = 10.0
# Workers and Flink jobs log this when they start to read their topic.
READING = b": reading ["
POLL_SECONDS, MEMORY_POLL_SECONDS = 0.05, 1.0
type Child = "subprocess.Popen[bytes]"
type Lines = "queue.SimpleQueue[tuple[int, str | None]]"
TICKS_PER_SECOND = os.sysconf("SC_CLK_TCK")


class MeasuredFailedError(Exception):
    """A measured process exited early or made no progress; the message quotes its log."""


@dataclass(frozen=True, slots=True)
class CatchUp:
    """One or more processes that read a topic to its end.

    The first ``warm_up`` of the ``events`` are not counted.
    """

    commands: tuple[tuple[str, ...], ...]
    warm_up: int
    events: int


@dataclass(frozen=True, slots=True)
class Run:
    """The result of a run: without the warm-up, and from the first event on; ``peak_mb`` is the sum of its processes."""

    span: Span
    whole: Span
    peak_mb: float


@dataclass(frozen=True, slots=True)
class Usage:
    """The wall time and CPU time of a command, and the peak memory of its processes in the order of their start.

    ``start_seconds`` is the part of the time before it logged `READING`; 0 if it never did.
    """

    seconds: float
    cpu_seconds: float
    peaks_mb: tuple[float, ...]
    start_seconds: float

    def figures(self, events: int) -> dict[str, float]:
        """Return the measurements by name, for a command that has read so many events."""
        return {
            "wall seconds": self.seconds,
            "of these, until it starts to read": self.start_seconds,
            "events/s from then on": events / (self.seconds - self.start_seconds),
            "CPU seconds": self.cpu_seconds,
            **{f"peak MB of process {number}": peak for number, peak in enumerate(self.peaks_mb, 1)},
        }

    @property
    def peak_mb(self) -> float:
        """The sum of the peaks."""
        return sum(self.peaks_mb)


@dataclass(frozen=True, slots=True)
class Service:
    """A running command, and the file that it logs to."""

    child: Child
    log: Path

    def cpu_seconds(self) -> float:
        """Return the CPU time of its running processes."""
        return sum(cpu_seconds(pid) for pid in _family(self.child.pid))

    def peak_mb(self) -> float:
        """Return the sum of the peak memory of its running processes."""
        return sum(peak_mb(pid) for pid in _family(self.child.pid))

    def require_running(self) -> None:
        """Raise `MeasuredFailedError` if the command has ended."""
        if self.child.poll() is not None:
            raise MeasuredFailedError(f"a service exited with status {self.child.returncode}: {quote_log(self.log)}")


def cpu_seconds(pid: int) -> float:
    """Return the user and system time that a process and its threads have used."""
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / TICKS_PER_SECOND


def stolen_seconds() -> float:
    """Return the steal time of a virtual machine. A run with much of it measures the neighbours."""
    return float(psutil.cpu_times().steal)


def peak_mb(pid: int | str) -> float:
    """Return the peak resident memory of a process in MB (10⁶ bytes)."""
    return _status_mb(pid, "VmHWM:")


def resident_mb(pid: int) -> float:
    """Return the resident memory of a process in MB."""
    return _status_mb(pid, "VmRSS:")


def _status_mb(pid: int | str, field: str) -> float:
    for line in Path(f"/proc/{pid}/status").read_text().splitlines():
        if line.startswith(field):
            return int(line.split()[1]) * 1024 / 1e6
    return 0.0


def run(catch_up: CatchUp, log: Path, environment: Mapping[str, str]) -> Run:
    """Run the processes until they have processed all events, stop them, and return the measurements.

    Raises:
        MeasuredFailedError: a process exited early, or there was no progress for a minute.
        TooShortError: there were too few events to calculate a rate.
    """
    lines: Lines = queue.SimpleQueue()
    with log.open("wb") as errors:
        children = [_start(command, log.parent, errors, environment) for command in catch_up.commands]
        try:
            for i, child in enumerate(children):
                threading.Thread(target=_read, args=(i, child, lines), daemon=True).start()
            samples = _follow(children, lines, catch_up.events, log)
            peak = sum(peak_mb(c.pid) for c in children)
            return Run(span_of(samples, catch_up.warm_up, catch_up.events), span_of(samples, 1, catch_up.events), peak)
        finally:
            for child in children:
                _end(child)


def call(command: Sequence[str], log: Path, environment: Mapping[str, str]) -> str:
    """Run a process that measures itself; return the last line of its standard output.

    Raises:
        MeasuredFailedError: it failed or printed nothing.
    """
    with log.open("wb") as errors:
        child = _start(command, log.parent, errors, environment)
        try:
            out, _ = child.communicate()
        finally:
            _end(child)
    lines = out.decode().splitlines()
    if child.returncode != 0 or not lines:
        raise MeasuredFailedError(f"{command[1]} exited with status {child.returncode}: {quote_log(log)}")
    return lines[-1]


@contextmanager
def serve(command: Sequence[str], log: Path, environment: Mapping[str, str] | None = None) -> Iterator[Service]:
    """Run a command during a ``with`` block. ``environment`` is complete; None is that of this process."""
    with log.open("ab") as output:
        child = subprocess.Popen(
            command, stdin=subprocess.DEVNULL, stdout=output, stderr=output, cwd=log.parent, env=environment
        )
    try:
        yield Service(child, log)
    finally:
        _end(child)


def measure(
    command: Sequence[str], log: Path, environment: Mapping[str, str] | None = None, exit_code: int = 0
) -> Usage:
    """Run a command to its end, as `serve` does.

    Raises:
        MeasuredFailedError: it failed.
    """
    started, polled_at, peaks = time.perf_counter(), 0.0, dict[int, float]()
    log_size, start_seconds = log.stat().st_size if log.exists() else 0, 0.0
    with serve(command, log, environment) as service:
        child = service.child
        while not (ended := os.wait4(child.pid, os.WNOHANG))[0]:
            if not start_seconds and READING in log.read_bytes()[log_size:]:
                start_seconds = time.perf_counter() - started
            if time.perf_counter() - polled_at >= MEMORY_POLL_SECONDS:
                polled_at = time.perf_counter()
                for pid in _family(child.pid):
                    with suppress(OSError):  # it has just ended
                        peaks[pid] = max(peaks.get(pid, 0.0), peak_mb(pid))
            time.sleep(POLL_SECONDS)
        seconds, (_, status, resources) = time.perf_counter() - started, ended
        child.returncode = os.waitstatus_to_exitcode(status)
    if child.returncode != exit_code:
        raise MeasuredFailedError(f"{Path(command[0]).name} exited with status {child.returncode}: {quote_log(log)}")
    return Usage(seconds, resources.ru_utime + resources.ru_stime, tuple(peaks.values()), start_seconds)


def _family(pid: int) -> list[int]:
    """Return a process and its descendants."""
    return [pid, *(child.pid for child in psutil.Process(pid).children(recursive=True))]


def _start(command: Sequence[str], folder: Path, errors: IO[bytes], environment: Mapping[str, str]) -> Child:
    env = {**os.environ, **environment}
    return subprocess.Popen(
        command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=errors, cwd=folder, env=env
    )


def _read(i: int, child: Child, lines: Lines) -> None:
    assert child.stdout is not None
    for line in child.stdout:
        lines.put((i, line.decode(errors="replace").strip()))
    lines.put((i, None))


def _follow(children: Sequence[Child], lines: Lines, events: int, log: Path) -> list[Sample]:
    handled: list[int | None] = [None] * len(children)
    samples: list[Sample] = []
    while True:
        try:
            i, line = lines.get(timeout=STALL_SECONDS)
        except queue.Empty:
            problem = f"no progress for {STALL_SECONDS:.0f} s after {handled} events"
            raise MeasuredFailedError(f"{problem}: {quote_log(log)}") from None
        if line is None:
            raise MeasuredFailedError(f"process {i + 1} exited after {handled[i]} of {events} events: {quote_log(log)}")
        if not line.startswith("at "):
            continue
        handled[i] = int(line[3:])
        samples.append(Sample(time.perf_counter(), tuple(handled), tuple(cpu_seconds(c.pid) for c in children)))
        if (samples[-1].total or 0) >= events:
            return samples


def _end(child: Child) -> None:
    if child.poll() is None:
        child.terminate()
        try:
            child.wait(END_SECONDS)
        except subprocess.TimeoutExpired:
            child.kill()
            child.wait()


def quote_log(log: Path) -> str:
    """Return the name of a log and its last lines, for an error message."""
    lines = log.read_text(errors="replace").splitlines()[-12:]
    return "\n    ".join([f"see {log}", *lines])
