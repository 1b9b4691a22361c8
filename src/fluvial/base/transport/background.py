"""The timers and triggers of a worker or sink. All are registered here, because Faust stops an app whose timer fails.

Work whose failure makes rows wrong calls ``app.fail_stop`` itself.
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
    """Runs the tasks of one app as `Housekeeping`. Metrics have a task's name, and messages its consequence."""

    def __init__(self, app: "BatchApp", clock: Callable[[], float], omitted_names: Collection[str] = ()) -> None:
        self._omitted_names = omitted_names
        self._app = app
        self._clock = clock
        self._guards: dict[str, Housekeeping] = {}
        app.list_failures = self.list_failures

    def repeat(self, name: str, seconds: float, work: Work, consequence: str) -> None:
        """Do some work at intervals, unless the task is omitted."""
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
        """Return a trigger for some work. It fires again after a failure."""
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
        """Return the guard of a task that has a schedule of its own."""
        self._guards[name] = Housekeeping(log, consequence, self._clock)
        return self._guards[name]

    def list_failures(self) -> list[LastingFailure]:
        """Return the lasting failures of all tasks."""
        return [failure for guard in self._guards.values() for failure in guard.list_lasting_failures()]

    def collect(self) -> Iterator[MetricFamily]:
        """Return the metric."""
        group = str(self._app.conf.id)
        seconds = {
            (group, name, failure.subject): failure.seconds
            for name, guard in self._guards.items()
            for failure in guard.list_lasting_failures()
        }
        yield MetricFamily(metrics.TASK_FAILING, seconds)
