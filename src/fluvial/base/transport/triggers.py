"""Background work of a service that starts when there is something to do, instead of at the next tick of a timer."""

import asyncio
from collections.abc import Awaitable, Callable

BRIEF_PAUSE_SHARE = 0.1


class Trigger:
    """Calls ``work`` at once after `fire`, and then pauses, so that frequent causes share a call.

    Register `serve` as a task of the app, and call `fire` in the app's event loop.
    After a quiet time, up to ``burst`` calls have only a brief pause (a token bucket).
    """

    def __init__(self, work: Callable[[], Awaitable[object]], pause_seconds: float, burst: int = 0) -> None:
        self._work = work
        self._pause_seconds = pause_seconds
        self.burst = burst
        self._fired = asyncio.Event()

    def fire(self) -> None:
        """Ask for a call that begins after now."""
        self._fired.set()

    async def serve(self) -> None:
        """Make the calls until cancelled, or until one raises an exception."""
        clock = asyncio.get_running_loop().time
        credit_seconds = max_credit_seconds = self.burst * self._pause_seconds
        while True:
            idle_since = clock()
            await self._fired.wait()
            credit_seconds = min(credit_seconds + clock() - idle_since, max_credit_seconds)
            self._fired.clear()
            await self._work()
            skipped_seconds = min(credit_seconds, (1 - BRIEF_PAUSE_SHARE) * self._pause_seconds)
            credit_seconds -= skipped_seconds
            await asyncio.sleep(self._pause_seconds - skipped_seconds)
