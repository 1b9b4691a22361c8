"""Processes of this machine, and the ports on which they listen."""

import errno
import os
import shutil
import socket
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from fluvial.errors import ClusterError

_PROC = Path("/proc")
# The state of a socket in /proc/net/tcp.
_LISTENING = "0A"


@dataclass(frozen=True)
class ProcessId:
    """A process; the opaque ``started`` distinguishes it from later ones with the same pid, also after a reboot."""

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
    try:
        return not _is_group_listening(owner.pid, port)
    except PermissionError:  # as for a program with capabilities
        return False


def describe_listener(port: int) -> str:
    """Describe the process that listens on a port, for a message."""
    sockets = _list_listening_sockets(port)
    for pid in _list_pids() if sockets else ():
        with suppress(OSError):
            if not sockets.isdisjoint(_list_open_files(pid)):
                command = (_PROC / str(pid) / "comm").read_text().strip()
                return f"pid {pid} ({command})"
    return "another process"


def _is_group_listening(group: int, port: int) -> bool:
    """The whole group counts, because ``java`` can be a script that starts the JVM as its child."""
    if not (_PROC / "net" / "tcp").exists():
        return _ask_lsof(group, port)
    sockets = _list_listening_sockets(port)
    for pid in _list_pids():
        with suppress(ProcessLookupError, FileNotFoundError):
            if os.getpgid(pid) == group and not sockets.isdisjoint(_list_open_files(pid)):
                return True
    return False


def _ask_lsof(group: int, port: int) -> bool:
    """Return whether a process group listens on a port; True without lsof."""
    program = shutil.which("lsof") or shutil.which("/usr/sbin/lsof")
    if program is None:
        return True
    command = [program, "-nPt", "-a", "-g", str(group), f"-iTCP:{port}", "-sTCP:LISTEN"]
    return bool(subprocess.run(command, capture_output=True, check=False).stdout)  # noqa: S603 -- ints, and no shell


def _list_listening_sockets(port: int) -> set[str]:
    """Return their names among the open files of processes."""
    sockets = set()
    for table in filter(Path.exists, (_PROC / "net" / "tcp", _PROC / "net" / "tcp6")):
        for line in table.read_text().splitlines()[1:]:
            fields = line.split()
            address = fields[1]
            state = fields[3]
            inode = fields[9]
            if state == _LISTENING and address.endswith(f":{port:04X}"):
                sockets.add(f"socket:[{inode}]")
    return sockets


def _list_pids() -> list[int]:
    return [int(folder.name) for folder in _PROC.iterdir() if folder.name.isdigit()]


def _list_open_files(pid: int) -> Iterator[str]:
    for link in (_PROC / str(pid) / "fd").iterdir():
        with suppress(FileNotFoundError):  # it was just closed
            yield link.readlink().name
