"""The threads in which a worker processes batches. Small batches take turns, with each other and with the event loop.

A small batch spends most of its time in Python, in thousands of short calls that release the interpreter's lock. Two threads
would pass that lock back and forth at each call, which takes longer than working one after the other. So a small batch waits for
its turn in `taking_turn`, and runs with `run_alone`. Large batches use `run`, and run in parallel.
"""

import asyncio
import concurrent.futures
import time
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from functools import cache
from typing import Any

from fluvial.base.transport.fetch import FetchedBatch
from fluvial.base.transport.stall_clock import MeasuredPool
from fluvial.stream_apps.worker.context import WorkerContext

SMALL_BATCH_BYTES = 64 << 10
# A batch whose turn takes longer has real work to do, or waits for a file. The next batch then runs beside it.
MAX_TURN_SECONDS = 2.0
# The limit is higher if there are so many views that their fixed costs alone could reach it.
SECONDS_PER_VIEW = 0.1
# How long `run_alone` blocks the event loop at most.
MAX_BLOCKING_SECONDS = 0.2
# After a batch, the event loop has this share of the batch's time for itself.
LOOP_SHARE = 0.1


def are_small_and_live(context: WorkerContext, batches: Sequence[FetchedBatch]) -> bool:
    """Return whether batches are small, and the worker follows live records, so that they are little work.

    In a bounded run, which stops at the end of the log, batches of marks are small too, but each stands for much work.
    """
    return context.is_live and sum(batch.size_bytes for batch in batches) < SMALL_BATCH_BYTES


class BatchThreads(AbstractAsyncContextManager["BatchThreads"]):
    """Runs the work on stages outside the event loop. As an async context manager, it ends its threads."""

    def __init__(self) -> None:
        self._lock = asyncio.Lock()
        self.pool = MeasuredPool(2, "fluvial-stage")
        # Each thread has its own prepared statements, so this one thread runs as many of the small batches as possible.
        self.own_thread = MeasuredPool(1, "fluvial-turns")
        self._running = 0
        self._rest_seconds = 0.0

    async def __aexit__(self, *_: object) -> None:
        # At its exit, Python would wait for a stuck thread for ever. So the event loop's default executor waits for the pools:
        # a service waits for that executor only for a limited time.
        for pool in (self.pool, self.own_thread):
            asyncio.get_running_loop().run_in_executor(None, pool.shutdown)

    async def run[Result](self, call: Callable[..., Result], *args: Any) -> Result:
        """Return the result of a call in any thread of the pool."""
        return await asyncio.get_running_loop().run_in_executor(self.pool, call, *args)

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

    async def run_alone[Result](self, work: Callable[[], Result]) -> Result:
        """Run a function in a thread, and block the event loop unless it takes long."""
        began = time.monotonic()
        future = (self.pool if self._running else self.own_thread).submit(work)
        concurrent.futures.wait([future], MAX_BLOCKING_SECONDS)
        self._rest_seconds = LOOP_SHARE * min(time.monotonic() - began, MAX_BLOCKING_SECONDS)
        if future.done():
            return future.result()
        self._running += 1
        try:
            return await asyncio.wrap_future(future)
        finally:
            self._running -= 1
