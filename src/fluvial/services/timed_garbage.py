"""Garbage collection on a timer, for a service such as the gateway, in which thousands of requests wait at the same time.

Each request has about a hundred objects. By default, Python would check them all several times, which takes longer than the
request. A higher threshold alone is not enough, because a few objects in a reference cycle can keep a large body in memory.
"""

import asyncio
import gc
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from itertools import count

from fluvial.services.lifecycle import owns_process

THRESHOLD = 100_000
YOUNG_SECONDS = 0.5
# Only one in this many collections is a full one, which checks the objects of all open connections.
FULL_EVERY = 60


@asynccontextmanager
async def collect_garbage_by_time() -> AsyncIterator[None]:
    """Take over the collections during a block, unless the process belongs to a user's program."""
    if not owns_process():
        yield
        return
    thresholds = gc.get_threshold()
    gc.freeze()  # the imported modules
    gc.set_threshold(THRESHOLD)
    collecting = asyncio.create_task(_collect())
    try:
        yield
    finally:
        collecting.cancel()
        gc.set_threshold(*thresholds)


async def _collect() -> None:
    for number in count(1):
        await asyncio.sleep(YOUNG_SECONDS)
        gc.collect(1 if number % FULL_EVERY else 2)
