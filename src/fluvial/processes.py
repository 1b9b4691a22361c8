"""Identifies the processes of this machine, and finds out which of them listens on a port.

The local cluster of `fluvial up` uses this to recognise its own servers, even after their pids or ports were reused.
"""

import errno
import os
import socket
import subprocess
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from fluvial.errors import ClusterError

_PROC = Path("/proc")


@dataclass(frozen=True)
class ProcessId:
    """Identifies a process. The text ``started`` tells it from later ones with the same pid, also after a reboot."""

    pid: int
    started: str


def identify(pid: int) -> ProcessId | None:
    """Return the running process with this pid, or None."""
    started = _start_mark(pid)
    return None if started is None else ProcessId(pid, started)


def name_pid_namespace() -> str:
    """Return a text that is equal for processes which can `identify` each other; empty if the system does not tell."""
    with suppress(OSError):
        if (_PROC / "self").readlink().name == str(os.getpid()):  # or /proc is that of another namespace
            boot_id = (_PROC / "sys/kernel/random/boot_id").read_text().strip()
            return f"{socket.gethostname()} {boot_id} {(_PROC / 'self/ns/pid').readlink()}"
    return ""


def _start_mark(pid: int) -> str | None:
    """Return a text that distinguishes this process from later ones with its pid; None if it has ended."""
    if Path("/proc/self/stat").exists():
        try:
            fields = (Path("/proc") / str(pid) / "stat").read_text().rpartition(")")[2].split()
            boot = Path("/proc/sys/kernel/random/boot_id").read_text()[:8]
        except OSError:
            return None
        state, threads, started = fields[0], int(fields[17]), fields[19]
        # After a kill, the first thread can be a zombie while other threads still end and hold the ports.
        return None if state == "Z" and threads <= 1 else f"{boot}-{started}"
    command = ["/bin/ps", "-o", "state=,lstart=", "-p", str(pid)]
    shown = subprocess.run(command, capture_output=True, text=True, check=False)  # noqa: S603 -- an int, and no shell
    letters, _, started = shown.stdout.strip().partition(" ")
    return None if letters[:1] in ("", "Z") else started.strip()


def is_free(port: int, hosts: Sequence[str] = ("127.0.0.1",)) -> bool:
    """Return whether a server could listen on ``port`` at all ``hosts``.

    Raises:
        ClusterError: a host is not an address of this machine.
    """
    for host in hosts:
        with socket.socket() as s:
            s.setsockopt(
                socket.SOL_SOCKET, socket.SO_REUSEADDR, 1
            )  # like the servers, which can bind despite TIME_WAIT
            try:
                s.bind((host, port))
            except OSError as e:
                if e.errno == errno.EADDRNOTAVAIL:
                    raise ClusterError(
                        f"{host} is not an address of this machine", hint=f"on macOS: sudo ifconfig lo0 alias {host}"
                    ) from None
                return False
    return True


def is_used_by_another(host: str, port: int, owner: ProcessId | None) -> bool:
    """Return whether a port is in use, but not by ``owner`` or its process group. False if the system does not tell."""
    if is_free(port, [host]):
        return False
    if owner is None:
        return True
    import psutil  # only here, because every command imports this module

    try:
        # The whole group counts, because ``java`` can be a script that starts the JVM as its child.
        return not any(_is_listening(pid, port) for pid in psutil.pids() if _is_in_group(pid, owner.pid))
    except psutil.AccessDenied:  # as for a program with capabilities
        return False


def describe_listener(port: int) -> str:
    """Describe the process that listens on a port, for a message."""
    import psutil

    with suppress(psutil.Error):  # macOS only shows the sockets of all processes to root
        for connection in psutil.net_connections("tcp"):
            if connection.pid and connection.status == psutil.CONN_LISTEN and connection.laddr[1:] == (port,):
                return f"pid {connection.pid} ({psutil.Process(connection.pid).name()})"
    return "another process"


def _is_in_group(pid: int, group: int) -> bool:
    with suppress(OSError):
        return os.getpgid(pid) == group
    return False


def _is_listening(pid: int, port: int) -> bool:
    import psutil

    with suppress(psutil.NoSuchProcess):
        connections = psutil.Process(pid).net_connections("tcp")
        return any(one.status == psutil.CONN_LISTEN and one.laddr[1:] == (port,) for one in connections)
    return False
