"""Starts and stops child processes that outlive their parent, and quotes the relevant lines of their logs.

The local cluster runs its servers in this way. A process is identified by pid and start time, so a reused pid is never signalled.
"""

import os
import re
import signal
import subprocess
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from fluvial.processes import ProcessId, identify

POLL_SECONDS = 0.05

QUOTED_LINES = 12
MAX_LINE = 240
_TROUBLE = re.compile(
    r"\b(ERROR|FATAL|SEVERE)\b|(^|\s|\.)\w*(Exception|Error)\b|^Error: |^Caused by|# .*fatal", re.ASCII
)
_FRAME = re.compile(r"^\s+(at |\.\.\. \d+ more|~\[)")


def spawn(argv: Sequence[str], env: Mapping[str, str], log: Path) -> ProcessId:
    """Start a program in its own session, and append its output to ``log``."""
    log.parent.mkdir(parents=True, exist_ok=True)
    # Not `os.posix_spawn`: in builds of Python for old C libraries, such as conda's, it cannot start a session.
    with log.open("ab") as output:
        child = subprocess.Popen(  # noqa: S603
            argv, env=env, stdin=subprocess.DEVNULL, stdout=output, stderr=output, start_new_session=True
        )
    child.returncode = 0  # so that `Popen` neither warns about the child nor reaps it; `is_alive` does that
    return identify(child.pid) or ProcessId(child.pid, "")


def is_alive(process: ProcessId) -> bool:
    """Return whether this process exists, also if it is paused; reaps it if it is an ended child."""
    running = identify(process.pid)
    # Reap after the check. In the other order, a child that ends between the two steps remains a zombie.
    if running is None:
        with suppress(ChildProcessError):
            os.waitpid(process.pid, os.WNOHANG)
    return running == process


def send_signal(process: ProcessId, number: signal.Signals) -> bool:
    """Send a signal to this process; return False if it has ended."""
    if not is_alive(process):
        return False
    try:
        os.kill(process.pid, number)
    except ProcessLookupError:
        return False
    return True


def terminate(processes: Sequence[ProcessId], grace_seconds: float) -> list[ProcessId]:
    """Stop all processes: SIGTERM (and SIGCONT, for paused ones), then SIGKILL after ``grace_seconds``.

    Returns those that needed SIGKILL.
    """
    for p in processes:
        send_signal(p, signal.SIGTERM)
        send_signal(p, signal.SIGCONT)
    stubborn = wait_gone(processes, grace_seconds)
    for p in stubborn:
        send_signal(p, signal.SIGKILL)
    wait_gone(stubborn, grace_seconds)
    return stubborn


def wait_gone(processes: Sequence[ProcessId], timeout_seconds: float) -> list[ProcessId]:
    """Wait until all processes have ended; return those that are still running after the timeout."""
    deadline = time.monotonic() + timeout_seconds
    left = [p for p in processes if is_alive(p)]
    while left and time.monotonic() < deadline:
        time.sleep(POLL_SECONDS)
        left = [p for p in left if is_alive(p)]
    return left


def memory_mb(process: ProcessId) -> float | None:
    """Return the resident memory in MiB, None if unknown."""
    import psutil  # only here, because most commands import this module

    try:
        return float(psutil.Process(process.pid).memory_info().rss) / 2**20
    except psutil.Error:
        return None


def relevant_lines(text: str, limit: int = QUOTED_LINES) -> list[str]:
    """Return at most ``limit`` lines: the last ones with errors, or else the last ones; never stack frames."""
    lines = [line[:MAX_LINE].rstrip() for line in text.splitlines() if line.strip() and not _FRAME.match(line)]
    trouble = [line for line in lines if _TROUBLE.search(line)]
    return (trouble or lines)[-limit:]


def quote_log(log: Path) -> str:
    """Return the relevant lines of a log, indented, for an error message; empty if there are none."""
    try:
        text = log.read_text(errors="replace")
    except OSError:
        return ""
    return "".join(f"\n    {line}" for line in relevant_lines(text))


def rotate_log(log: Path) -> None:
    """Rename the log of the previous run to ``<name>.1``."""
    if log.exists():
        log.replace(log.with_name(log.name + ".1"))
