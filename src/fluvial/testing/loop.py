"""An asyncio event loop with virtual time, and simulated processes that can be killed or paused between any two steps.

`Simulation` runs the services on it unchanged. Tasks and callbacks inherit a context variable that identifies their process.
Killing a process drops its callbacks, so no ``finally`` block runs, as with SIGKILL. Pausing it delays them until it is resumed,
as with SIGSTOP. There is one thread, and simultaneous callbacks run in the order of scheduling, so runs are deterministic.

tests/contract/test_asyncio_internals.py verifies the private parts of asyncio that are used here.
"""

import asyncio
import contextvars
import heapq
from collections.abc import AsyncGenerator, Callable, Coroutine
from typing import Any

_PROCESS: contextvars.ContextVar["Process | None"] = contextvars.ContextVar("process", default=None)
#: Context for callbacks of servers, networks and timers. Killing or pausing a process does not affect them.
NO_PROCESS = contextvars.copy_context()


class Trace:
    """The log of a simulation. Each line begins with its virtual time."""

    def __init__(self) -> None:
        self.lines: list[str] = []
        self.clock: Callable[[], float] = lambda: 0.0

    def note(self, text: str) -> None:
        """Add a line."""
        self.lines.append(f"{self.clock():9.3f}  {text}")


class StuckError(Exception):
    """No callback is left, or too many have run."""


class ProcessKilled(BaseException):
    """Ends the current step of a process that was killed during it."""


class Process:
    """A simulated operating-system process. Its tasks and callbacks run in its context."""

    def __init__(self, loop: "VirtualLoop", name: str) -> None:
        self.loop = loop
        self.name = name
        self.alive = True
        self.paused = False
        self.was_paused = False
        self.delayed: list[asyncio.Handle] = []
        self.ended: asyncio.Future[BaseException | None] = loop.create_future()
        self.context = contextvars.copy_context()
        self.context.run(_PROCESS.set, self)

    def start(self, main: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """Run the main coroutine. The process ends with it."""
        task = self.loop.create_task(main(), context=self.context)
        task.add_done_callback(self._main_ended, context=NO_PROCESS)

    def kill(self, error: BaseException | None = None) -> None:
        """End the process. Its remaining callbacks never run."""
        if self.alive:
            self.alive = False
            self.delayed.clear()
            self.ended.set_result(error)

    def pause(self) -> None:
        """Delay all callbacks until `resume`."""
        self.paused = self.was_paused = True

    def resume(self) -> None:
        """Run the delayed callbacks."""
        self.paused = False
        self.loop.requeue(self.delayed)
        self.delayed = []

    def _main_ended(self, task: "asyncio.Task[None]") -> None:
        if self.alive:
            self.kill(asyncio.CancelledError() if task.cancelled() else task.exception())


def current_process() -> Process | None:
    """Return the process whose code is running, or None."""
    return _PROCESS.get()


class VirtualLoop(asyncio.BaseEventLoop):
    """Event loop whose time advances only when no callback is ready, to the next scheduled one."""

    def __init__(self, trace: Trace, max_steps: int) -> None:
        super().__init__()
        self.trace = trace
        trace.clock = self.time
        self._now = 0.0
        self._steps = 0
        self._max_steps = max_steps
        #: Exceptions of callbacks. Any of them is a bug.
        self.crashes: list[str] = []
        self._tasks: list[asyncio.Task[Any]] = []
        self.executor_seconds: Callable[[], float] = lambda: 0.001
        self.set_task_factory(self._make_task)
        self.set_exception_handler(self._record_crash)

    def time(self) -> float:
        """Return the virtual time in seconds since the start."""
        return self._now

    def requeue(self, handles: list[asyncio.Handle]) -> None:
        """Run callbacks after the ones that are ready now."""
        self._ready.extend(handles)  # type: ignore[attr-defined]

    def call_soon_threadsafe(self, callback: Any, *args: Any, context: Any = None) -> asyncio.Handle:  # type: ignore[override]
        """Call `call_soon`: there is only one thread."""
        return self.call_soon(callback, *args, context=context)

    def run_in_executor(self, executor: Any, func: Any, *args: Any) -> "asyncio.Future[Any]":  # type: ignore[override]
        """Run the function after a short delay, as one step of the caller's process."""
        future = self.create_future()

        def call() -> None:
            if future.cancelled():
                return
            try:
                future.set_result(func(*args))
            except Exception as e:  # noqa: BLE001 -- its caller gets it
                future.set_exception(e)

        self.call_later(self.executor_seconds(), call)
        return future

    def shut_down(self) -> None:
        """Close the remaining coroutines and the loop."""
        # A coroutine may start tasks while it is closed. They have to join the list, so that they are closed too.
        outer_loop = asyncio._get_running_loop()
        asyncio._set_running_loop(self)
        try:
            for task in self._tasks:
                if not task.done():
                    task._log_destroy_pending = False  # type: ignore[attr-defined]
                    self._close_coroutine(task.get_coro())
        finally:
            asyncio._set_running_loop(outer_loop)
        self._tasks.clear()
        self.close()

    def _check_closed(self) -> None:
        """Accept late callbacks. What an asynchronous generator awaits is only closed when it is collected."""

    def _asyncgen_finalizer_hook(self, agen: AsyncGenerator[Any]) -> None:
        """Call ``aclose`` only when the callback runs. If its process is killed before, Python would warn of that call."""
        self._asyncgens.discard(agen)  # type: ignore[attr-defined]
        if not self.is_closed():
            self.call_soon(lambda: self.create_task(agen.aclose()))

    def _close_coroutine(self, coroutine: Any) -> None:
        # `close` raises RuntimeError when a `finally` block awaits something.
        for _ in range(100):
            try:
                coroutine.close()
            except RuntimeError:
                continue
            except BaseException:  # noqa: BLE001 -- nobody waits for it
                return
            return

    def _make_task(self, loop: Any, coro: Any, **options: Any) -> "asyncio.Task[Any]":
        task = asyncio.Task(coro, loop=loop, **options)
        self._tasks.append(task)
        return task

    def _record_crash(self, loop: Any, context: dict[str, Any]) -> None:
        # Ignore exceptions that were "never retrieved": the time of their report depends on garbage collection.
        if "handle" in context and not isinstance(context.get("exception"), ProcessKilled):
            self.crashes.append(f"{context.get('message')}: {context.get('exception')!r}")

    def _run_once(self) -> None:
        """Run the ready callbacks, or else advance the time to the next scheduled one. It replaces asyncio's wait for I/O."""
        ready, scheduled = self._ready, self._scheduled  # type: ignore[attr-defined]
        if not ready and not self._stopping:  # type: ignore[attr-defined]
            while scheduled and scheduled[0]._cancelled:
                heapq.heappop(scheduled)._scheduled = False
            if not scheduled:
                raise StuckError("no callback is ready or scheduled")
            handle = heapq.heappop(scheduled)
            handle._scheduled = False
            self._now = max(self._now, handle._when)
            ready.append(handle)
        for _ in range(len(ready)):
            handle = ready.popleft()
            if handle._cancelled:
                continue
            process = handle._context.get(_PROCESS)
            if process is not None:
                if not process.alive:
                    continue
                if process.paused:
                    process.delayed.append(handle)
                    continue
            self._steps += 1
            handle._run()
        if self._steps > self._max_steps:
            raise StuckError(f"still running after {self._steps} steps, at {self._now:.1f} s")

    def _process_events(self, event_list: Any) -> None:
        raise AssertionError("the simulation has no I/O")

    def _write_to_self(self) -> None:
        pass
