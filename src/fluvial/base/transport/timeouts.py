"""Time limits that leave out the time in which the process could not run."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

STEPS = 30


@asynccontextmanager
async def running_timeout(seconds: float) -> AsyncIterator[None]:
    """Like `asyncio.timeout`, but a suspension of the process or its event loop, however long, uses up only one of `STEPS`."""

    async def expire() -> None:
        for _ in range(STEPS):
            await asyncio.sleep(seconds / STEPS)
        timeout.reschedule(asyncio.get_running_loop().time())

    async with asyncio.timeout(None) as timeout:
        countdown = asyncio.create_task(expire())
        try:
            yield
        finally:
            countdown.cancel()
