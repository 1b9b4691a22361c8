"""MinIO, a real S3 server, on a free loopback port. It can be killed and started again with its data."""

import shutil
import socket
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import httpx
import pytest

from support.object_store import NOWHERE
from support.waiting import until

USER = "test"
PASSWORD = "test-password"


class Minio:
    """``url`` is a folder in its bucket, and ``environment`` that of its clients."""

    url = "s3://bucket/fluvial"

    def __init__(self, program: str, folder: Path) -> None:
        self._program = program
        self._folder = folder
        (folder / "data" / "bucket").mkdir(parents=True)
        with socket.socket() as free:
            free.bind(("127.0.0.1", 0))
            self._address = f"127.0.0.1:{free.getsockname()[1]}"
        self.environment = {
            "AWS_ACCESS_KEY_ID": USER,
            "AWS_SECRET_ACCESS_KEY": PASSWORD,
            "AWS_REGION": "us-east-1",
            "AWS_ENDPOINT": f"http://{self._address}",
            "AWS_ALLOW_HTTP": "true",
            "AWS_EC2_METADATA_DISABLED": "true",
            "AWS_METADATA_ENDPOINT": NOWHERE,
            "NO_PROXY": "127.0.0.1",
        }

    def start(self) -> None:
        environment = {
            "HOME": str(self._folder),
            "MINIO_ROOT_USER": USER,
            "MINIO_ROOT_PASSWORD": PASSWORD,
            "MINIO_BROWSER": "off",
            "MINIO_UPDATE": "off",  # or it would look for a newer version
        }
        command = [self._program, "server", "--quiet", "--address", self._address, str(self._folder / "data")]
        self._process = subprocess.Popen(command, env=environment, stdout=subprocess.DEVNULL)
        until(self._is_ready, 120, "MinIO is ready")

    def kill(self) -> None:
        self._process.kill()
        self._process.wait()

    def _is_ready(self) -> bool:
        assert self._process.poll() is None
        try:
            return httpx.get(f"http://{self._address}/minio/health/cluster", trust_env=False).is_success
        except httpx.TransportError:
            return False


@contextmanager
def minio_server(folder: Path) -> Iterator[Minio]:
    """Run the server, or skip the test."""
    pytest.importorskip("obstore")
    server = Minio(shutil.which("minio") or pytest.skip("minio is not installed"), folder)
    try:
        server.start()
        yield server
    finally:
        server.kill()
