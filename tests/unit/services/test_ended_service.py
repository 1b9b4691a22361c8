"""The process of a service that has ended must exit, so that its supervisor restarts it."""

import subprocess
import sys

PROGRAM = """
import asyncio, contextlib
from fluvial.services import lifecycle
from fluvial.settings import Settings

async def survive():
    while True:
        with contextlib.suppress(asyncio.CancelledError):
            await asyncio.Event().wait()

async def service():
    task = asyncio.create_task(survive())
    await asyncio.sleep(0)
    raise OSError

lifecycle.EXIT_SECONDS = 0.1
lifecycle.run_service(Settings(), service())
"""


def test_process_exits_although_a_task_ignores_its_cancellation():
    ended = subprocess.run([sys.executable, "-c", PROGRAM], capture_output=True, text=True, timeout=60, check=False)
    assert ended.returncode == 1
    assert "some of its tasks are still running" in ended.stderr
