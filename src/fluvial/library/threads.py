"""Runs a service in a thread with its own event loop, for the class `Fluvial` inside another program.

Services block while they start and compile, and leave tasks of Faust behind. With a loop of their own, neither reaches the
program, and a program that blocks its loop does not make the worker miss its heartbeats.
"""

import asyncio
import threading
from collections.abc import Callable, Coroutine
from concurrent.futures import Future
from contextlib import suppress
from typing import Any


async def run_in_own_loop[T](start: Callable[[], Coroutine[Any, Any, T]], name: str) -> T:
    """Run the coroutine that ``start`` creates in a new thread called ``name``, and return its result.

    If the caller is cancelled, cancel the coroutine and wait until it has ended.

    Raises:
        Exception: whatever the coroutine raises, also if it fails while it stops.
    """
    stop: Future[None] = Future()
    outcome: Future[T | None] = Future()

    async def run_until_stopped() -> T | None:
        service = asyncio.create_task(start())
        ends: list[asyncio.Future[Any]] = [service, asyncio.wrap_future(stop)]
        await asyncio.wait(ends, return_when=asyncio.FIRST_COMPLETED)
        service.cancel()
        await asyncio.wait([service])
        return None if service.cancelled() and stop.done() else service.result()

    def run_loop() -> None:
        try:
            outcome.set_result(asyncio.run(run_until_stopped()))
        except BaseException as e:  # noqa: BLE001 — raised in the caller's task
            outcome.set_exception(e)

    threading.Thread(target=run_loop, name=name).start()
    ended: asyncio.Future[Any] = asyncio.wrap_future(outcome)
    try:
        await asyncio.wait([ended])
    except asyncio.CancelledError:
        stop.set_result(None)
        while not ended.done():
            with suppress(asyncio.CancelledError):  # a second one must not leave the service running
                await asyncio.wait([ended])
        ended.result()
        raise
    result: T = ended.result()
    return result
