"""Run blocking code, such as a command, in a simulated process.

The code runs in a greenlet. Wherever it would block, it gives way to the virtual loop, so services and faults go on meanwhile,
and the process can be killed there. Blocking calls elsewhere, as in `asyncio.to_thread`, take no virtual time, except for
`sleep_in_any_thread` under `run_in_thread`. Requests to Kafka must not: threads make them while they hold real locks.
"""

import asyncio
import contextvars
import time
from collections.abc import Callable, Coroutine
from typing import Any

import greenlet

from fluvial.testing.kafka import SimulatedKafka
from fluvial.testing.loop import VirtualLoop


class _BlockingCall(greenlet.greenlet):
    pass


class _Thread(greenlet.greenlet):
    pass


async def run_blocking(function: Callable[[], Any]) -> Any:
    """Call a function that may use `wait_for` and `sleep`, and return its result."""
    call = _BlockingCall(function)
    # Its coroutines are awaited in this task, and must see the context variables that it sets, as under `asyncio.run`.
    call.gr_context = greenlet.getcurrent().gr_context
    try:
        request = call.switch()
        while not call.dead:
            try:
                result = await request
            except Exception as error:
                request = call.throw(type(error), error, error.__traceback__)
            else:
                request = call.switch(result)
        return request
    finally:
        # The simulation has ended. Left to the garbage collector, the function's clean-up would use real clients.
        while not call.dead:
            if asyncio.iscoroutine(request := call.throw()):
                request.close()


def wait_for(coroutine: Coroutine[Any, Any, Any]) -> Any:
    """Replace `asyncio.run`."""
    call = greenlet.getcurrent()
    if isinstance(call, _Thread):
        task = asyncio.ensure_future(coroutine)
        while not task.done():
            sleep_in_any_thread(0.1)
        return task.result()
    assert isinstance(call, _BlockingCall), "only a simulated command or thread can run an event loop"
    return call.parent.switch(coroutine)


def sleep(seconds: float) -> None:
    """Let time pass in the main thread of a command."""
    if isinstance(greenlet.getcurrent(), _BlockingCall):
        wait_for(asyncio.sleep(seconds))


def run_in_thread(loop: VirtualLoop, executor: Any, function: Callable[..., Any], *arguments: Any) -> asyncio.Future:
    """Replace `run_in_executor`. Like a real thread, the function goes on if it is cancelled after its start."""
    future = loop.create_future()
    thread = _Thread(lambda: function(*arguments))
    thread.gr_context = contextvars.copy_context()
    loop.call_later(loop.executor_seconds(), lambda: future.cancelled() or _resume(thread, future))
    return future


def _resume(thread: _Thread, future: asyncio.Future) -> None:
    try:
        result = thread.switch()
    except Exception as error:
        if not future.cancelled():
            future.set_exception(error)
        return
    if not thread.dead:
        future.get_loop().call_later(result, _resume, thread, future)
    elif not future.cancelled():
        future.set_result(result)


def sleep_in_any_thread(seconds: float) -> None:
    """Replace `time.sleep`."""
    if isinstance(thread := greenlet.getcurrent(), _Thread):
        thread.parent.switch(seconds)
    else:
        sleep(seconds)


class VirtualTime:
    """Replaces the module `time`."""

    sleep = staticmethod(sleep_in_any_thread)
    perf_counter = staticmethod(time.perf_counter)  # only for metrics

    def __init__(self, kafka: SimulatedKafka) -> None:
        self._kafka = kafka

    def monotonic(self) -> float:
        return self._kafka.loop.time()

    def thread_time(self) -> float:
        return 0.0  # computation takes no time

    def time(self) -> float:
        return self._kafka.now_ms / 1000

    def time_ns(self) -> int:
        return self._kafka.now_ms * 1_000_000
