"""Registers the background tasks of a worker or sink, so that their failures are logged instead of ending the service.

Such a "task" runs at intervals (a timer), or soon after it is requested (a trigger). Faust stops an app whose timer fails, so
each task runs in a guard: a `Housekeeping`, which catches, logs and remembers its errors. A task whose failure would make rows
wrong calls ``app.fail_stop`` itself.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Collection, Iterator
from typing import TYPE_CHECKING

from fluvial.base.diagnostics import metrics
from fluvial.base.diagnostics.housekeeping import Housekeeping, LastingFailure
from fluvial.base.diagnostics.metrics import MetricFamily
from fluvial.base.transport.triggers import Trigger

if TYPE_CHECKING:
    from fluvial.base.transport.app import BatchApp

log = logging.getLogger(__name__)

# After a failure, a timer with a longer interval does not wait for its next turn.
TIMER_RETRY_SECONDS = 60.0
TRIGGER_RETRY_SECONDS = 2.0

Work = Callable[[], Awaitable[object]]


class BackgroundTasks:
    """The background tasks of one app.

    The ``name`` of a task labels its metric. Its ``consequence`` says in log messages what a failure means for the user. Timers
    whose names are in ``omitted_names`` never run.
    """

    def __init__(self, app: "BatchApp", clock: Callable[[], float], omitted_names: Collection[str] = ()) -> None:
        self._omitted_names = omitted_names
        self._app = app
        self._clock = clock
        self._guards: dict[str, Housekeeping] = {}
        app.list_failures = self.list_failures

    def repeat(self, name: str, seconds: float, work: Work, consequence: str) -> None:
        """Run ``work`` every ``seconds``, unless the task is omitted."""
        if name in self._omitted_names:
            return
        housekeeping = self.add_guard(name, consequence)

        async def attempt() -> None:
            while True:
                with housekeeping.attempt():
                    await work()
                if seconds <= TIMER_RETRY_SECONDS or not housekeeping.has_failures:
                    return
                await asyncio.sleep(TIMER_RETRY_SECONDS)

        self._app.timer(seconds, name=f"fluvial.{name}")(attempt)

    def add_trigger(self, name: str, pause_seconds: float, work: Work, consequence: str) -> Trigger:
        """Return a trigger that runs ``work`` when it is fired, with a pause between runs. A failure fires it again."""
        housekeeping = self.add_guard(name, consequence)

        async def attempt() -> None:
            with housekeeping.attempt():
                await work()
            if housekeeping.has_failed_entirely:
                await asyncio.sleep(TRIGGER_RETRY_SECONDS)
                trigger.fire()

        trigger = Trigger(attempt, pause_seconds)
        self._app.task(trigger.serve)
        return trigger

    def add_guard(self, name: str, consequence: str) -> Housekeeping:
        """Register and return the guard of a task. A task with a schedule of its own calls this directly."""
        self._guards[name] = Housekeeping(log, consequence, self._clock)
        return self._guards[name]

    def list_failures(self) -> list[LastingFailure]:
        """Return the failures of all tasks that have been repeating for a while."""
        return [failure for guard in self._guards.values() for failure in guard.list_lasting_failures()]

    def collect(self) -> Iterator[MetricFamily]:
        """Yield the metric that says for how long each task has been failing."""
        group = str(self._app.conf.id)
        seconds = {
            (group, name, failure.subject): failure.seconds
            for name, guard in self._guards.items()
            for failure in guard.list_lasting_failures()
        }
        yield MetricFamily(metrics.TASK_FAILING, seconds)
