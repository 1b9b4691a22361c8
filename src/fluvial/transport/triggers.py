"""Background work of a service that starts when there is something to do, instead of at the next tick of a timer."""

import asyncio
from collections.abc import Awaitable, Callable


class Trigger:
    """Calls ``work`` at once after `fire`, and then pauses, so that frequent causes share a call.

    Register `serve` as a task of the app, and call `fire` in the app's event loop.
    """

    def __init__(self, work: Callable[[], Awaitable[object]], pause_seconds: float) -> None:
        self._work = work
        self._pause_seconds = pause_seconds
        self._fired = asyncio.Event()

    def fire(self) -> None:
        """Ask for a call that begins after now."""
        self._fired.set()

    async def serve(self) -> None:
        """Make the calls until cancelled, or until one raises an exception."""
        while True:
            await self._fired.wait()
            self._fired.clear()
            await self._work()
            await asyncio.sleep(self._pause_seconds)
