"""Lets small batches take turns, with each other and with the event loop.

Their time is mostly Python's, in thousands of short calls that release the interpreter's lock. Two threads would pass that lock
back and forth at each of them, which takes longer than working one after the other.
"""

import asyncio
import concurrent.futures
import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from functools import cache
from typing import TypeVar

from fluvial.transport.stall_clock import MeasuredPool

_Result = TypeVar("_Result")

SMALL_BATCH_BYTES = 64 << 10
# A batch that takes longer has real work to do, or waits for a file. The next one then runs beside it.
MAX_TURN_SECONDS = 2.0
# The limit is higher if there are so many views that their fixed costs alone could reach it.
SECONDS_PER_VIEW = 0.1
MAX_BLOCKING_SECONDS = 0.2
# After a batch, the event loop has this share of the batch's time for itself.
LOOP_SHARE = 0.1


class Turns:
    """For use in the event loop."""

    def __init__(self, pool: concurrent.futures.Executor) -> None:
        self._lock = asyncio.Lock()
        self._pool = pool
        # Each thread has its own prepared statements, so one runs as many as possible.
        self.own_thread = MeasuredPool(1, "fluvial-turns")
        self._running = 0
        self._rest_seconds = 0.0

    @asynccontextmanager
    async def taking_turn(self, view_count: int) -> AsyncIterator[None]:
        """Wait until the earlier turns have ended, or have taken too long."""
        loop = asyncio.get_running_loop()
        await self._lock.acquire()
        release_once = cache(self._lock.release)
        limit = loop.call_later(max(MAX_TURN_SECONDS, SECONDS_PER_VIEW * view_count), release_once)
        try:
            yield
        finally:
            limit.cancel()
            loop.call_later(self._rest_seconds, release_once)

    async def run_alone(self, work: Callable[[], _Result]) -> _Result:
        """Run a function in a thread, and block the event loop unless it takes long."""
        began = time.monotonic()
        future = (self._pool if self._running else self.own_thread).submit(work)
        concurrent.futures.wait([future], MAX_BLOCKING_SECONDS)
        self._rest_seconds = LOOP_SHARE * min(time.monotonic() - began, MAX_BLOCKING_SECONDS)
        if future.done():
            return future.result()
        self._running += 1
        try:
            return await asyncio.wrap_future(future)
        finally:
            self._running -= 1
