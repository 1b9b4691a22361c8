"""Docker or Podman, through the command line that they have in common.

CONTAINER_ENGINE names the program. BASE_IMAGE replaces the base of the Dockerfile, and is the base of the stand-ins.
"""

import io
import json
import os
import shutil
import subprocess
import tarfile
import time
import uuid
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from support.waiting import until

ROOT = Path(__file__).parents[2]
IMAGE = "localhost/fluvial-test:latest"
DEFAULT_BASE_IMAGE = "docker.io/library/python:3.14-slim"
START_SECONDS = 300


@dataclass(frozen=True)
class Container:
    """A container that has been started; ``started`` is in monotonic seconds."""

    engine: "Engine"
    name: str
    started: float

    def state(self) -> dict[str, Any]:
        return json.loads(self.engine.call("inspect", "--format", "{{json .State}}", self.name))

    def logs(self) -> str:
        done = subprocess.run([self.engine.program, "logs", self.name], capture_output=True, text=True, check=False)
        return done.stdout + done.stderr

    def execute(self, *command: str) -> str:
        return self.engine.call("exec", self.name, *command)

    def wait(self) -> int:
        """Wait for its end, and return the exit code."""
        return int(self.engine.call("wait", self.name))

    def stop(self, grace_seconds: int) -> int:
        """Send its stop signal, and SIGKILL after the grace period. Return the exit code."""
        self.engine.call("stop", "-t", str(grace_seconds), self.name)
        return self.wait()

    def wait_until(self, check: Any, what: str) -> None:
        """Wait for a condition, and fail with the logs as soon as the container has ended."""
        next_inspection = 0.0

        def is_met() -> bool:
            nonlocal next_inspection
            if time.monotonic() > next_inspection:  # costs much more than a check
                assert self.state()["Running"], f"{self.name} has ended:\n{self.logs()}"
                next_inspection = time.monotonic() + 5
            return bool(check())

        until(is_met, START_SECONDS, f"{self.name} {what}")

    def compiled_files(self) -> list[str]:
        """Return the machine code that its processes have compiled and stored."""
        return self.execute("find", "/home/fluvial", "/tmp", "-name", "*.nbc").split()


class Engine:
    """Runs containers, and removes them and their volumes in `close`."""

    def __init__(self) -> None:
        names = [name] if (name := os.environ.get("CONTAINER_ENGINE")) else ["docker", "podman"]
        working = (
            name
            for name in names
            if shutil.which(name) and subprocess.run([name, "info"], capture_output=True, check=False).returncode == 0
        )
        self.program = next(working, "")
        assert self.program, f"no container engine answers: `{' info` and `'.join(names)} info` failed"
        self.is_podman = "podman" in self.call("--version").lower()
        self.base_image = os.environ.get("BASE_IMAGE") or DEFAULT_BASE_IMAGE
        self._cleanup = ExitStack()

    def call(self, *arguments: str, stdin: bytes = b"") -> str:
        """Run a command of the engine, and return its output."""
        done = subprocess.run([self.program, *arguments], input=stdin, capture_output=True, check=False)
        assert done.returncode == 0, f"{self.program} {arguments[0]}:\n{done.stdout.decode()}{done.stderr.decode()}"
        return done.stdout.decode()

    def build(self, dockerfile: Path, context: Path, tag: str, *options: str) -> None:
        """Build an image on the base image."""
        base = f"BASE_IMAGE={self.base_image}"
        self.call(
            "build", "--network=host", "--build-arg", base, "-f", str(dockerfile), "-t", tag, *options, str(context)
        )

    def start(self, name: str, options: Sequence[str], variables: Mapping[str, str], *command: str) -> Container:
        """Start a container. ``command`` begins with the image."""
        name = _unique(name)
        self._cleanup.callback(subprocess.run, [self.program, "rm", "-fv", name], capture_output=True, check=False)
        environment = [f"--env={variable}={value}" for variable, value in variables.items()]
        started = time.monotonic()
        self.call("run", "--detach", "--name", name, *options, *environment, *command)
        return Container(self, name, started)

    def no_implicit_volumes(self) -> list[str]:
        """Return the options without which a read-only container would have writable folders that no one has asked for."""
        return ["--read-only-tmpfs=false"] if self.is_podman else []

    def new_volume(self) -> str:
        """Return the name of a volume, which its first container creates."""
        volume = _unique("volume")
        self._cleanup.callback(subprocess.run, [self.program, "volume", "rm", volume], capture_output=True, check=False)
        return volume

    def empty_volume(self) -> str:
        """Return a new volume that all users can write to, like an emptyDir. A tmpfs would get the mode of the image's folder."""
        volume = self.new_volume()
        options = "--rm", "--network=none", "--user=0", f"--volume={volume}:/mnt", "--entrypoint=chmod"
        self.call("run", *options, IMAGE, "777", "/mnt")
        return volume

    def volume(self, files: Mapping[str, bytes], mode: int, group: int) -> str:
        """Return a new volume with files of root, linked as Kubernetes does for Secrets and ConfigMaps."""
        archive = io.BytesIO()
        with tarfile.open(fileobj=archive, mode="w") as tar:
            for name, content in files.items():
                file, link = tarfile.TarInfo(f"..data/{name}"), tarfile.TarInfo(name)
                file.size, file.mode, file.gid = len(content), mode, group
                link.type, link.linkname = tarfile.SYMTYPE, file.name
                tar.addfile(file, io.BytesIO(content))
                tar.addfile(link)
        volume = self.new_volume()
        options = "--rm", "-i", "--network=none", "--user=0", f"--volume={volume}:/mnt", "--entrypoint=tar"
        self.call("run", *options, IMAGE, "-xC", "/mnt", stdin=archive.getvalue())
        return volume

    @contextmanager
    def docker_socket(self, folder: Path) -> Iterator[dict[str, str]]:
        """Yield the variables with which Docker's clients reach this engine."""
        if not self.is_podman:
            yield {}
            return
        socket = folder / "podman.sock"
        service = subprocess.Popen([self.program, "system", "service", "--time=0", f"unix://{socket}"])
        try:
            until(socket.exists, 60, "Podman's socket exists")
            yield {"DOCKER_HOST": f"unix://{socket}"}
        finally:
            service.terminate()
            service.wait()

    def close(self) -> None:
        self._cleanup.close()


def compose_program() -> list[str]:
    """Return the command of Compose 2 or later; empty if it is not installed."""
    for command in (["docker", "compose"], ["docker-compose"]):
        if shutil.which(command[0]):
            done = subprocess.run([*command, "version", "--short"], capture_output=True, text=True, check=False)
            if done.returncode == 0 and not done.stdout.startswith("1."):
                return command
    return []


def _unique(name: str) -> str:
    return f"fluvial-test-{name}-{uuid.uuid4().hex[:6]}"
