"""`fluvial gateway` in its own process, on free ports."""

import signal
from pathlib import Path

import httpx

from fluvial.base.web.keys import KeyFile
from fluvial.settings import Settings
from support.commands import environment
from support.forked import Process, start_process
from support.ports import PORTS
from support.programs import FLUVIAL
from support.waiting import until


class GatewayProcess:
    """A gateway that can be stopped and started again at the same addresses."""

    def __init__(self, settings: Settings, folder: Path, **more: str) -> None:
        self.folder = folder
        self.http_url = f"http://127.0.0.1:{PORTS.pick()}"
        self.grpc_target = f"127.0.0.1:{PORTS.pick()}"
        self.keys = KeyFile(folder / "keys.json")
        gateway = {"http_url": self.http_url, "grpc_target": self.grpc_target, "keys_file": folder / "keys.json"}
        self.environment = environment(
            settings.model_copy(update={"gateway": settings.gateway.model_copy(update=gateway)}), **more
        )
        self.process: Process | None = None

    def start(self) -> None:
        """Start the process and wait until the gateway is ready."""
        with (self.folder / "gateway.log").open("ab") as log:
            self.process = start_process([FLUVIAL, "gateway"], self.environment, self.folder, log)

        def ready() -> bool:
            assert self.process is not None
            assert self.process.poll() is None, (self.folder / "gateway.log").read_text()
            return self.ready()

        until(ready, 300, "the gateway is ready")

    def ready(self) -> bool:
        """Return whether the readiness check succeeds."""
        try:
            return httpx.get(f"{self.http_url}/readyz", timeout=10).status_code == 200
        except httpx.HTTPError:
            return False

    def kill(self) -> None:
        """Stop the process with SIGKILL."""
        assert self.process is not None
        self.process.kill()
        self.process.wait(30)

    def terminate(self) -> int:
        """Stop the process with SIGTERM and return its exit code."""
        assert self.process is not None
        self.process.send_signal(signal.SIGTERM)
        return self.process.wait(120)

    def close(self) -> None:
        """Stop the process if it is running."""
        if self.process is not None and self.process.poll() is None:
            self.terminate()
