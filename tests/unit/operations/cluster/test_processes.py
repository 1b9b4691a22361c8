import os
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from fluvial.operations.cluster.processes import (
    ProcessId,
    identify,
    is_alive,
    memory_mb,
    quote_log,
    relevant_lines,
    rotate_log,
    send_signal,
    spawn,
    terminate,
    wait_gone,
)
from support.waiting import until

SHELL = "/bin/sh"


@pytest.fixture
def started() -> Iterator[list[ProcessId]]:
    """Processes that are killed after the test."""
    processes: list[ProcessId] = []
    yield processes
    for p in processes:
        send_signal(p, signal.SIGKILL)
    assert wait_gone(processes, 60) == []


def test_process_has_its_own_session_and_log(
    tmp_path: Path, started: list[ProcessId], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delattr(os, "posix_spawn")  # some builds of Python cannot start a session with it
    log = tmp_path / "logs" / "x.log"
    process = spawn([SHELL, "-c", "echo out $GREETING; echo err >&2; exec sleep 60"], {"GREETING": "hello"}, log)
    started.append(process)
    until(lambda: log.read_text() == "out hello\nerr\n", 60)
    assert is_alive(process)
    assert os.getsid(process.pid) == process.pid
    assert memory_mb(process)


def test_ended_process_is_reaped(tmp_path: Path) -> None:
    process = spawn([SHELL, "-c", "exit 3"], {}, tmp_path / "log")
    assert wait_gone([process], 60) == []
    with pytest.raises(ProcessLookupError):
        os.kill(process.pid, 0)


def test_process_that_ends_during_the_check_is_reaped(
    tmp_path: Path, started: list[ProcessId], monkeypatch: pytest.MonkeyPatch
) -> None:
    process = spawn(["/bin/sleep", "60"], {}, tmp_path / "log")
    started.append(process)

    def end_and_identify(pid: int) -> ProcessId | None:
        os.kill(pid, signal.SIGKILL)
        until(lambda: identify(pid) is None, 60)
        return identify(pid)

    with monkeypatch.context() as patch:
        patch.setattr("fluvial.operations.cluster.processes.identify", end_and_identify)
        assert not is_alive(process)
    with pytest.raises(ProcessLookupError):
        os.kill(process.pid, 0)


def test_reused_pid_is_not_signalled(tmp_path: Path, started: list[ProcessId]) -> None:
    other = spawn([SHELL, "-c", "exec sleep 60"], {}, tmp_path / "log")
    started.append(other)
    stale = ProcessId(other.pid, "started at another time")
    assert not is_alive(stale)
    assert not send_signal(stale, signal.SIGKILL)
    assert terminate([stale], grace_seconds=1) == []
    assert is_alive(other)


def test_identify_returns_the_running_process() -> None:
    mine = identify(os.getpid())
    assert mine is not None
    assert is_alive(mine)
    assert identify(2**22 + 1) is None


def test_terminate_sends_sigterm_first(tmp_path: Path) -> None:
    log = tmp_path / "log"
    process = spawn([SHELL, "-c", "trap 'echo bye; exit' TERM; echo on; while :; do sleep 0.05; done"], {}, log)
    until(lambda: log.read_text() == "on\n", 60)
    assert terminate([process], grace_seconds=60) == []
    assert log.read_text() == "on\nbye\n"


def test_process_that_ignores_sigterm_is_killed(tmp_path: Path) -> None:
    log = tmp_path / "log"
    process = spawn([SHELL, "-c", "trap '' TERM; echo on; while :; do sleep 0.05; done"], {}, log)
    until(lambda: log.read_text() == "on\n", 60)
    assert terminate([process], grace_seconds=0.3) == [process]
    assert not is_alive(process)


def test_paused_process_is_alive_and_can_be_terminated(tmp_path: Path) -> None:
    process = spawn(["/bin/sleep", "60"], {}, tmp_path / "log")
    send_signal(process, signal.SIGSTOP)
    assert is_alive(process)
    assert terminate([process], grace_seconds=60) == []
    assert not is_alive(process)


def test_error_lines_are_quoted_without_stack_frames() -> None:
    log = "\n".join(
        [
            "10:00:00 INFO  starting",
            "10:00:01 ERROR Main: cannot bind",
            "java.net.BindException: Address already in use",
            "\tat java.base/sun.nio.ch.Net.bind0(Native Method)",
            "\t... 12 more",
            "Caused by: the other one",
            "10:00:02 INFO  shutting down",
        ]
    )
    assert relevant_lines(log) == [
        "10:00:01 ERROR Main: cannot bind",
        "java.net.BindException: Address already in use",
        "Caused by: the other one",
    ]


def test_last_lines_are_quoted_without_errors() -> None:
    assert relevant_lines("\n".join(f"line {i}" for i in range(50)), 2) == ["line 48", "line 49"]
    assert relevant_lines("") == []


def test_missing_log_has_no_quote(tmp_path: Path) -> None:
    assert quote_log(tmp_path / "none.log") == ""


def test_one_rotated_log_is_kept(tmp_path: Path) -> None:
    log = tmp_path / "a.log"
    for text in ("first", "second"):
        log.write_text(text)
        rotate_log(log)
    assert not log.exists()
    assert (tmp_path / "a.log.1").read_text() == "second"
