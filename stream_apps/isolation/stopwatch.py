"""Measures how long a view keeps its thread between two reports of progress, which is about one refresh: a *lap*."""

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from functools import cache
from typing import TYPE_CHECKING, Any, NamedTuple

if TYPE_CHECKING:
    from fluvial.transport.clients import Clients

# A lap with more CPU time is long.
LONG_LAP_SECONDS = 0.2


class StepInterruptedError(Exception):
    """A statement of ``view`` was interrupted. All views that share this work raise the error."""

    def __init__(self, view: str) -> None:
        super().__init__(view)
        self.view = view


class _Lap(NamedTuple):
    """The readings of the clocks at its start."""

    view: str
    thread_seconds: float
    process_seconds: float
    wall_seconds: float


class Stopwatch:
    """That of one stage. Only `interrupt_after` and `cancel` may be called while the stage is processing records.

    Attributes:
        long_laps: their views and CPU seconds, until the owner of the stage takes them.
        interrupted: for each interrupted view, the one whose statement it was.
    """

    def __init__(self, clients: "Clients") -> None:
        _ignore_compilation()
        self._clients = clients
        self.long_laps: list[tuple[str, float]] = []
        self.interrupted: dict[str, str] = {}
        self.compilations = 0
        self._lock = threading.Lock()
        self._lap: _Lap | None = None
        self._overdue_lap: _Lap | None = None
        self._is_cancelled = False
        self._interrupt: Callable[[], None] | None = None

    @contextmanager
    def measuring(self, view: str) -> Iterator[None]:
        """Measure the calling thread, and let its statements be interrupted."""
        token = _running.set(self)
        self._start_lap(view)
        try:
            yield
            self.end_lap()
        finally:
            self._lap = None
            _running.reset(token)

    def end_lap(self) -> None:
        """End a lap, and start the next."""
        if (lap := self._lap) is not None:
            seconds = self._start_lap(lap.view).thread_seconds - lap.thread_seconds
            if seconds > LONG_LAP_SECONDS:
                self.long_laps.append((lap.view, seconds))

    def restart_lap(self) -> None:
        """Forget the time of the lap so far."""
        # A simulated clock is random. Reading it here would make a run depend on which kernels are loaded.
        if self._lap is not None and not self._clients.is_simulated:
            self._start_lap(self._lap.view)

    def _start_lap(self, view: str) -> _Lap:
        clients = self._clients
        self._lap = _Lap(view, clients.view_clock(), clients.process_clock(), clients.clock())
        return self._lap

    def interrupt_after(self, limit_seconds: float) -> None:
        """If the lap has exceeded a limit, make its running or next statement fail."""
        with self._lock:
            lap = self._lap
            if lap is None or self.compilations:
                return
            # Not every system tells the CPU time of another thread. It is at most each of these.
            process_seconds = self._clients.process_clock() - lap.process_seconds
            wall_seconds = self._clients.clock() - lap.wall_seconds
            if min(process_seconds, wall_seconds) > limit_seconds:
                self._overdue_lap = lap
                if self._interrupt is not None:
                    self._interrupt()

    def cancel(self) -> None:
        """Make all statements fail from now on. One that is just starting may need a second call."""
        with self._lock:
            self._is_cancelled = True
            if self._interrupt is not None:
                self._interrupt()

    def set_interrupt(self, interrupt: Callable[[], None] | None) -> None:
        """Note the start or end of a statement, or raise `StepInterruptedError`."""
        with self._lock:
            self._interrupt = None
            if self._lap is not None and (self._is_cancelled or self._lap is self._overdue_lap):
                raise StepInterruptedError(self._lap.view) from None
            self._interrupt = interrupt


_running = ContextVar[Stopwatch | None]("stopwatch", default=None)


@contextmanager
def interruptible(interrupt: Callable[[], None]) -> Iterator[None]:
    """Run a statement that another thread can end with a function.

    Raises:
        StepInterruptedError: in place of any result or error, which must not pass for one that follows from the rows.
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


@cache
def _ignore_compilation() -> None:
    """Compiling or loading a kernel happens once, in whichever view needs it first."""
    from numba.core import event  # slow to import

    class CompilationListener(event.Listener):  # type: ignore[misc]
        def on_start(self, _: Any) -> None:
            if (stopwatch := _running.get()) is not None:
                stopwatch.compilations += 1

        def on_end(self, _: Any) -> None:
            if (stopwatch := _running.get()) is not None:
                stopwatch.restart_lap()
                stopwatch.compilations -= 1

    event.register("numba:compiler_lock", CompilationListener())
