"""The token server of a secured local cluster; `fluvial.operations.cluster.tokens` is its program."""

import sys
from dataclasses import dataclass

from fluvial.operations.cluster.security import HOST, Security
from fluvial.operations.cluster.servers.base import Launch, require_listening


@dataclass(frozen=True)
class TokenServer:
    """The token server of a secured cluster."""

    port: int
    security: Security
    ready_seconds: float = 60
    name: str = "tokens"

    @property
    def url(self) -> str:
        """The token endpoint."""
        return f"https://{HOST}:{self.port}/token"

    def prepare(self) -> None:
        """Do nothing: `Security` has all of its files."""

    def launch(self) -> Launch:
        """Return its command line."""
        return Launch(
            (sys.executable, "-m", "fluvial.operations.cluster.tokens", str(self.security.folder), str(self.port))
        )

    def check(self) -> None:
        """Connect."""
        require_listening(HOST, self.port)
