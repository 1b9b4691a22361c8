"""What a process knows if it is one of several that ``--processes`` or ``--serve`` has started.

The process that has started it is its supervisor. An environment variable has its number and the number of processes, and its
standard input is a socket to the supervisor. Both are kept when the process restarts itself by executing its command again.
"""

import os
import signal
import threading
from contextlib import suppress
from typing import NamedTuple

SHARE_VARIABLE = "FLUVIAL_PROCESS_SHARE"
_SUPERVISOR_SOCKET = 0


class ProcessShare(NamedTuple):
    """The number of a process, from 0, and how many processes share the limits of one worker."""

    number: int = 0
    processes: int = 1

    def encode(self) -> str:
        """Return the value of `SHARE_VARIABLE`."""
        return f"{self.number}/{self.processes}"


def read_process_share() -> ProcessShare:
    """Return the `ProcessShare` of this process."""
    text = os.environ.get(SHARE_VARIABLE)
    return ProcessShare(*map(int, text.split("/"))) if text else ProcessShare()


def is_supervised() -> bool:
    """Return whether a supervisor has started this process."""
    return bool(os.environ.get(SHARE_VARIABLE))


def announce_port(port: int) -> None:
    """Tell the supervisor, if there is one, where this process serves its health and metrics; 0 for nowhere."""
    if is_supervised():
        with suppress(OSError):  # the supervisor was killed
            os.write(_SUPERVISOR_SOCKET, b"%d\n" % port)


def stop_with_supervisor() -> None:
    """Let this process stop as after SIGTERM when its supervisor is gone, if it has one."""
    if is_supervised():
        threading.Thread(target=_await_supervisor, name="fluvial-supervisor", daemon=True).start()


def _await_supervisor() -> None:
    with suppress(OSError):
        os.read(_SUPERVISOR_SOCKET, 1)  # it never writes
    os.kill(os.getpid(), signal.SIGTERM)
