"""A service reports why it has ended."""

import asyncio
from types import SimpleNamespace

import pytest

from fluvial.errors import FluvialError
from fluvial.services.lifecycle import run_apps


class CrashingApp:
    """It has failed, and raises its error once it has stopped."""

    conf = SimpleNamespace(id="worker")
    failure = FluvialError("cannot compute the view")

    def __init__(self):
        self._stopped = asyncio.Event()

    async def run(self):
        await self._stopped.wait()
        raise self.failure

    async def stop(self):
        self._stopped.set()


async def test_the_crash_of_an_app_is_reported_instead_of_its_consequence():
    async def flush():
        raise RuntimeError("cannot schedule new futures after shutdown")

    with pytest.raises(FluvialError, match="cannot compute the view"):
        await run_apps([CrashingApp()], flush())
