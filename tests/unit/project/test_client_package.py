"""``fluvial-client``: a small wheel of the client alone, which sends events without any other package."""

import asyncio
import json
import shutil
import subprocess
import sys
from asyncio.subprocess import PIPE
from pathlib import Path
from zipfile import ZipFile

import pytest

import fluvial
from support.gateway_endpoints import endpoints
from support.gateway_ingest import reading

ROOT = Path(__file__).parents[3]
BUILD = "import sys; from setuptools import build_meta; build_meta.build_wheel(sys.argv[1])"
SEND = """
import json, sys
from fluvial.client import Client

with Client(sys.argv[1], key="all", topic="iot.readings", buffer=sys.argv[2], batch_seconds=0.01) as client:
    client.send(*json.load(sys.stdin))
    assert client.flush(60), client.last_problem
print(sys.modules[Client.__module__].__file__)
"""


@pytest.fixture(scope="module")
def wheel(tmp_path_factory: pytest.TempPathFactory) -> Path:
    source, built = tmp_path_factory.mktemp("source") / "client", tmp_path_factory.mktemp("built")
    shutil.copytree(ROOT / "client", source)
    subprocess.run([sys.executable, "-c", BUILD, built], cwd=source, check=True, capture_output=True)
    return next(built.glob("*.whl"))


def pythons() -> list[str]:
    """Return this interpreter, and the oldest supported one if it is installed."""
    command = ["sh", "-c", "python3.9 -c 'import sys; print(sys.executable)'"]
    return [sys.executable, *subprocess.run(command, capture_output=True, text=True, check=False).stdout.split()]


def test_wheel_is_small_and_shares_no_file_with_fluvial(wheel: Path) -> None:
    assert wheel.name == f"fluvial_client-{fluvial.__version__}-py3-none-any.whl"
    assert wheel.stat().st_size < 200_000
    with ZipFile(wheel) as packed:
        files = [name for name in packed.namelist() if ".dist-info/" not in name]
        metadata = packed.read(f"fluvial_client-{fluvial.__version__}.dist-info/METADATA").decode()
        licence = packed.read(f"fluvial_client-{fluvial.__version__}.dist-info/licenses/LICENSE")
    assert licence == (ROOT / "LICENSE").read_bytes()
    assert {"fluvial_client/py.typed", "fluvial/client/py.typed"} <= set(files)
    assert "Requires-Dist" not in metadata
    assert len(files) > 5
    assert [name for name in files if (ROOT / "src" / name).exists()] == []


async def test_client_sends_events_alone_and_together_with_fluvial(wheel: Path, tmp_path: Path) -> None:
    alone, together = tmp_path / "alone", tmp_path / "together"
    for site in (alone, together):
        with ZipFile(wheel) as packed:
            packed.extractall(site)
    for name in ("__init__.py", "errors.py", "paths.py", "version.py"):
        shutil.copy(ROOT / "src" / "fluvial" / name, together / "fluvial")
    shutil.copytree(ROOT / "src" / "fluvial" / "client", together / "fluvial" / "client", dirs_exist_ok=True)
    runs = [
        *((python, alone, "fluvial_client/client") for python in pythons()),
        (sys.executable, together, "fluvial/client"),
    ]
    async with endpoints() as served:
        for n, (python, site, home) in enumerate(runs):
            # All use one buffer, so that its format is the same. -S: without installed packages.
            process = await asyncio.create_subprocess_exec(
                python, "-S", "-c", SEND, f"http://127.0.0.1:{served.http[1]}", str(tmp_path / "buffer.db"),
                stdin=PIPE, stdout=PIPE, stderr=PIPE, env={"PYTHONPATH": str(site)},
            )  # fmt: skip
            output, errors = await asyncio.wait_for(process.communicate(json.dumps([reading()]).encode()), 60)
            assert output.decode() == f"{site}/{home}/clients.py\n", errors.decode()
            assert len(served.publisher.records) == n + 1
