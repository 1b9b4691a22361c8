"""Runs the copier's asyncio tasks together, and cancels them reliably."""

import asyncio
from collections.abc import Coroutine, Sequence
from typing import Any

# Client libraries can swallow a cancellation, so it is repeated. This is longer than closing a connection takes.
REPEAT_SECONDS = 5.0


async def first_of(*coroutines: Coroutine[Any, Any, object]) -> None:
    """Run coroutines until one ends, and raise its error. The others are cancelled, and have ended when this returns."""
    tasks = [asyncio.create_task(coroutine) for coroutine in coroutines]
    try:
        done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    finally:
        await cancel_all(tasks)
    for task in done:
        task.result()


async def cancel_all(tasks: Sequence[asyncio.Task[Any]]) -> None:
    """Cancel tasks, and wait until they have ended. Their errors are ignored."""
    repetition: asyncio.TimerHandle | None = None

    def cancel() -> None:
        nonlocal repetition
        for task in tasks:
            task.cancel()
        repetition = asyncio.get_running_loop().call_later(REPEAT_SECONDS, cancel)

    cancel()
    try:
        await asyncio.gather(*tasks, return_exceptions=True)
    finally:
        assert repetition is not None
        repetition.cancel()
