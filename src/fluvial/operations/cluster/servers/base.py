"""What all servers of a local cluster share: how one is configured, started and checked."""

import socket
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Protocol

JVM_OPTIONS = (
    # A server without memory must exit instead of continuing in a broken state.
    "-XX:+ExitOnOutOfMemoryError",
    # The C2 compiler starts at ten times the default thresholds: a third less CPU time until ready, and hot code is still
    # compiled.
    "-XX:Tier4InvocationThreshold=50000",
    "-XX:Tier4MinInvocationThreshold=6000",
    "-XX:Tier4CompileThreshold=150000",
    "-XX:Tier4BackEdgeThreshold=400000",
    "-Djava.awt.headless=true",
)


class NotReadyError(Exception):
    """The server is not ready yet; the message says what is missing."""


@dataclass(frozen=True)
class Launch:
    """A command line, and additional environment variables. ``program`` names the archive of its Java classes."""

    argv: tuple[str, ...]
    env: Mapping[str, str] = field(default_factory=dict)
    program: str = ""


class Server(Protocol):
    """One server process: how to configure, start and check it."""

    @property
    def name(self) -> str:
        """``kafka-1``, ``cassandra-2``, ``registry``."""
        ...

    @property
    def ready_seconds(self) -> float:
        """How long a start may take on a slow, busy machine."""
        ...

    def prepare(self) -> None:
        """Write the configuration files, and format the storage if it is new."""
        ...

    def launch(self) -> Launch:
        """Return the command to run."""
        ...

    def check(self) -> None:
        """Use the server like a client.

        Raises:
            NotReadyError: it is not ready yet.
        """
        ...


def require_listening(host: str, port: int) -> None:
    """Open and close a connection.

    Raises:
        NotReadyError: the connection was refused.
    """
    try:
        socket.create_connection((host, port), timeout=1).close()
    except OSError as e:
        raise NotReadyError(f"{host}:{port} does not accept connections: {e.strerror or e}") from None


def write_files(folder: Path, files: Mapping[str, str]) -> None:
    """Write configuration files."""
    folder.mkdir(parents=True, exist_ok=True)
    for name, text in files.items():
        (folder / name).write_text(text)
