"""A service that restarts for a change does so even if one of its threads is slow to end, or its watch fails."""

import asyncio
import threading
from unittest.mock import AsyncMock

from fluvial.services import lifecycle
from fluvial.settings import Settings


def test_slow_thread_does_not_turn_a_restart_into_an_exit(monkeypatch):
    endings = []
    has_ended = threading.Event()

    def end(how):
        endings.append(how)
        has_ended.set()

    async def serve():
        asyncio.get_running_loop().run_in_executor(None, has_ended.wait, 60)
        with lifecycle.stop_on_signal() as stop:
            await stop.wait()

    monkeypatch.setattr(lifecycle, "EXIT_SECONDS", 0.01)
    monkeypatch.setattr(lifecycle, "_execute_again", lambda: end("restart"))
    monkeypatch.setattr(lifecycle, "_exit_at_once", lambda: end("exit"))
    lifecycle.run_service(Settings(), serve(), AsyncMock(return_value="the deployment has changed"))
    assert endings[0] == "restart"


def test_failed_watch_restarts_the_service(monkeypatch, caplog):
    restarts = []

    async def serve():
        with lifecycle.stop_on_signal() as stop:
            await asyncio.wait_for(stop.wait(), 30)

    monkeypatch.setattr(lifecycle, "_execute_again", lambda: restarts.append(True))
    lifecycle.run_service(Settings(), serve(), AsyncMock(side_effect=ValueError("a newer format")))
    assert restarts == [True]
    assert "a newer format" in caplog.text
