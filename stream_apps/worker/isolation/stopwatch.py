"""Measures lap times: how long a view keeps its thread between two reports of progress, which is about one refresh.

Only what the view itself causes counts: the CPU time of its thread, and the waits of its Python functions. A cold cache and
a busy machine delay all views, and lanes would repeat shared work just when time is short.

A worker uses these times to move slow views to lanes. It can also interrupt a lap that takes too long, by ending the SQL
statement that the view is running.
"""

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from contextvars import ContextVar
from dataclasses import dataclass, field
from functools import cache
from typing import Any

from fluvial.base.diagnostics.function_waits import FunctionWaits, count_waits_in
from fluvial.base.transport.stall_clock import create_cpu_clock
from fluvial.settings import Clients

# A lap that takes more time is long.
LONG_LAP_SECONDS = 0.2


class StatementInterruptedError(Exception):
    """A statement of ``view`` was interrupted. All views that share this work raise the error."""

    def __init__(self, view: str) -> None:
        super().__init__(view)
        self.view = view


@dataclass(slots=True)
class _Lap:
    """A lap in progress: the readings of the clocks at its start, and the function that ends its running statement.

    Other threads can read ``watched_clock``. On some systems, it has the CPU time of the whole process.
    """

    view: str
    watched_clock: Callable[[], float]
    thread_seconds: float
    watched_seconds: float
    wall_seconds: float
    interrupt: Callable[[], None] | None = None
    is_overdue: bool = False
    is_suspended: bool = False
    waits: FunctionWaits = field(default_factory=FunctionWaits)


class Stopwatch:
    """Measures the laps of the views in one stage, and can interrupt them.

    Only `interrupt_after` and `cancel` may be called while the stage is processing records.

    Attributes:
        long_laps: the view and the seconds of each long lap, until the worker has judged and removed it.
        interrupted: for each interrupted view, the view whose statement was interrupted. They differ if views share work.
    """

    def __init__(self, clients: Clients) -> None:
        _ignore_compilation()
        self._clients = clients
        self.long_laps: list[tuple[str, float]] = []
        self.interrupted: dict[str, str] = {}
        self._compilations = 0
        self._lock = threading.Lock()
        self._is_cancelled = False
        # By thread, because a large batch runs views in two.
        self._laps: dict[int, _Lap] = {}

    @contextmanager
    def measuring(self, view: str) -> Iterator[None]:
        """Measure the calling thread, and let its statements be interrupted."""
        token = _running.set(self)
        self._start_lap(view)
        try:
            yield
            self.end_lap()
        finally:
            with self._lock:  # the clock of a thread that has ended must not be read
                del self._laps[threading.get_ident()]
            count_waits_in(None)
            _running.reset(token)

    @property
    def _lap(self) -> _Lap | None:
        return self._laps.get(threading.get_ident())

    def end_lap(self) -> None:
        """End a lap, and start the next."""
        if (lap := self._lap) is not None:
            seconds = self._start_lap(lap.view).thread_seconds - lap.thread_seconds + lap.waits.seconds
            if seconds > LONG_LAP_SECONDS:
                self.long_laps.append((lap.view, seconds))

    def note_compilation_start(self) -> None:
        """Interrupt nothing until the compilation ends."""
        with self._lock:
            self._compilations += 1

    def note_compilation_end(self) -> None:
        """Leave the compilation out of the lap."""
        self.restart_lap()
        with self._lock:
            self._compilations -= 1

    @property
    def _adjustable_lap(self) -> _Lap | None:
        # A simulated clock is random. Reading it for an adjustment would make a run depend on what is loaded or cached.
        lap = self._lap
        return None if lap is None or lap.is_suspended or not self._clients.measures_costs else lap

    def restart_lap(self) -> None:
        """Forget the time of the lap so far."""
        if (lap := self._adjustable_lap) is not None:
            self._start_lap(lap.view)

    @contextmanager
    def suspending(self) -> Iterator[None]:
        """Leave some work out of the lap."""
        if (lap := self._adjustable_lap) is None:
            yield
            return
        lap.is_suspended = True
        before = self._read_clocks(lap.view)
        try:
            yield
        finally:
            after = self._read_clocks(lap.view)
            with self._lock:
                lap.thread_seconds += after.thread_seconds - before.thread_seconds
                lap.watched_seconds += after.watched_seconds - before.watched_seconds
                lap.wall_seconds += after.wall_seconds - before.wall_seconds
                lap.is_suspended = False

    def _read_clocks(self, view: str) -> _Lap:
        clients = self._clients
        watched_clock = (clients.create_thread_clock or create_cpu_clock)()
        return _Lap(view, watched_clock, clients.view_clock(), watched_clock(), clients.clock())

    def _start_lap(self, view: str) -> _Lap:
        lap = self._read_clocks(view)
        if (previous := self._lap) is not None:  # a function in a statement may load a kernel
            lap.interrupt = previous.interrupt
        self._laps[threading.get_ident()] = lap
        count_waits_in(lap.waits if self._clients.measures_costs else None)
        return lap

    def interrupt_after(self, limit_seconds: float) -> None:
        """If a lap has exceeded a limit, make its running or next statement fail."""
        with self._lock:
            for lap in () if self._compilations else self._laps.copy().values():
                wall_seconds = self._clients.clock() - lap.wall_seconds
                cpu_seconds = min(lap.watched_clock() - lap.watched_seconds, wall_seconds)
                if not lap.is_suspended and cpu_seconds + lap.waits.seconds > limit_seconds:
                    lap.is_overdue = True
                    if lap.interrupt is not None:
                        lap.interrupt()

    def cancel(self) -> None:
        """Make all statements fail from now on. One that is just starting may need a second call."""
        with self._lock:
            self._is_cancelled = True
            for lap in self._laps.copy().values():
                if lap.interrupt is not None:
                    lap.interrupt()

    def set_interrupt(self, interrupt: Callable[[], None] | None) -> None:
        """Store the function that ends the statement which this thread is starting; None when that statement has ended.

        Raises:
            StatementInterruptedError: the lap has exceeded its limit, or the stopwatch is cancelled.
        """
        if (lap := self._lap) is None:
            return
        with self._lock:
            lap.interrupt = None
            if self._is_cancelled or lap.is_overdue:
                raise StatementInterruptedError(lap.view) from None
            lap.interrupt = interrupt


_running = ContextVar[Stopwatch | None]("stopwatch", default=None)


@contextmanager
def interruptible(interrupt: Callable[[], None]) -> Iterator[None]:
    """Wrap a statement, so that another thread can end it by calling ``interrupt``.

    Raises:
        StatementInterruptedError: it was interrupted. This replaces any result or error of the statement, which must not be
            mistaken for one that follows from the rows.
    """
    stopwatch = _running.get()
    if stopwatch is None:
        yield
        return
    stopwatch.set_interrupt(interrupt)
    try:
        yield
    finally:
        stopwatch.set_interrupt(None)


@contextmanager
def filling_cache() -> Iterator[None]:
    """Leave the block out of the running lap. It is for work that a warm cache would save, which must not make a view slow."""
    stopwatch = _running.get()
    with nullcontext() if stopwatch is None else stopwatch.suspending():
        yield


@cache
def _ignore_compilation() -> None:
    """Leave numba's compiling and loading of loops out of all laps. It happens once, in whichever view needs a loop first."""
    from numba.core import event  # slow to import

    class CompilationListener(event.Listener):  # type: ignore[misc]
        def on_start(self, _: Any) -> None:
            if (stopwatch := _running.get()) is not None:
                stopwatch.note_compilation_start()

        def on_end(self, _: Any) -> None:
            if (stopwatch := _running.get()) is not None:
                stopwatch.note_compilation_end()

    event.register("numba:compiler_lock", CompilationListener())
