"""Starts the process of a sandbox, with a memory limit.

`fluvial.serving.sql.sandbox` talks to that process. This module imports little, so that a command can start the process before it
loads its own libraries.
"""

import os
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from multiprocessing.connection import Connection
from pathlib import Path
from typing import NamedTuple

MAX_THREADS = 4
_PROGRAM = Path(__file__).with_name("sql") / "sandbox_process.py"
_INHERITED = ("LD_LIBRARY_PATH", "DYLD_LIBRARY_PATH", "PYTHONHOME", "PYTHONDONTWRITEBYTECODE")


class StartedSandbox(NamedTuple):
    """A process that has got no message yet, and the connection to it."""

    process: "subprocess.Popen[bytes]"
    connection: Connection


# The processes that `starting_sandbox_early` has started and nobody has taken yet, by their memory limit in MB.
_early_sandboxes: dict[int, StartedSandbox] = {}


@contextmanager
def starting_sandbox_early(memory_mb: int) -> Iterator[None]:
    """Start the first sandbox of a block now, so that both processes load their libraries at the same time."""
    _early_sandboxes[memory_mb] = start_sandbox(memory_mb)
    try:
        yield
    finally:
        if unused := _early_sandboxes.pop(memory_mb, None):
            unused.process.kill()
            unused.process.wait()
            unused.connection.close()


def start_sandbox(memory_mb: int) -> StartedSandbox:
    """Return the process that was started early, or else start one. It does not wait until the process is ready."""
    if early := _early_sandboxes.pop(memory_mb, None):
        return early
    ours, theirs = socket.socketpair()
    environment = {name: os.environ[name] for name in _INHERITED if name in os.environ} | {
        "PYTHONPATH": os.pathsep.join(filter(os.path.isabs, sys.path)),
        # Arrow's and OpenBLAS's defaults reserve memory that would count against the limit.
        "ARROW_DEFAULT_MEMORY_POOL": "system",
        "OPENBLAS_NUM_THREADS": "1",
    }
    threads = min(os.cpu_count() or 1, MAX_THREADS)
    arguments = (theirs.fileno(), os.getpid(), memory_mb << 20, threads)
    with theirs:
        process = subprocess.Popen(  # noqa: S603 (our own program)
            [sys.executable, "-P", str(_PROGRAM), *map(str, arguments)],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            env=environment,
            pass_fds=(theirs.fileno(),),
            start_new_session=True,  # Ctrl-C is for the parent
        )
    return StartedSandbox(process, Connection(ours.detach()))
