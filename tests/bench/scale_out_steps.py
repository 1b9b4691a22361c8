"""The measurements of `scale_out.py`: a backfill by running workers, and a resize under traffic."""

import asyncio
import signal
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace

from application import Application
from application_live import POLL_SECONDS, open_counters
from bench import change_settings
from processes import MeasuredFailedError, Service

from fluvial.base.transport.admin import KafkaAdmin
from fluvial.serving.freshness import FreshnessObserver

# Suspended services must stay in their groups while the events are published.
SESSION_SECONDS = 60
PATIENCE_SECONDS = 1_800
REPORT_SECONDS = 30
# The observer shares the cores with the measured processes.
OBSERVE_SECONDS = 0.3
# A resize is watched for so long after its views have continued, because cold caches can cause a second pause.
AFTERMATH_SECONDS = 5


@dataclass(frozen=True, slots=True)
class Backfill:
    """The wall time of a backfill, and the CPU time of its processes."""

    seconds: float
    worker_seconds: Sequence[float]
    sink_seconds: float


@dataclass(frozen=True, slots=True)
class Resize:
    """How long `apply` took to reach some tasks, and the longest pause of a view."""

    tasks: int
    seconds: float
    pause_seconds: float


def measure_backfill(application: Application, worker_count: int) -> Backfill:
    """Let started workers find the whole history in the log."""
    deployment = application.deployment
    application.publish_initial_rows()
    with ExitStack() as stack:
        services = [stack.enter_context(deployment.start(name)) for name in ("sink", *["worker"] * worker_count)]
        admin = KafkaAdmin.connect(deployment.settings.kafka)

        def have_joined() -> bool:
            group = admin.describe_group(deployment.settings.worker.group)
            return group.state == "stable" and len(group.members) == worker_count

        _wait_until(have_joined, services)
        _wait_for_rows(application, services)
        with _suspended(services):
            application.publish_until(application.history.events)
            cpu_before = [service.cpu_seconds() for service in services]
        began = time.monotonic()
        _wait_for_rows(application, services)
        seconds = time.monotonic() - began
        sink, *workers = (service.cpu_seconds() - before for service, before in zip(services, cpu_before, strict=True))
        # One by one, each would hand its partitions to the rest.
        _send_signal(services, signal.SIGTERM)
        for service in services:
            service.child.wait(PATIENCE_SECONDS)
    return Backfill(seconds, workers, sink)


def measure_resizes(application: Application, task_counts: Sequence[int], processes: int) -> Iterator[Resize]:
    """Resize an application that has caught up, and yield the figures of each step."""
    stop = threading.Event()
    with (
        open_counters(application.deployment, application.catalog, application.input.counters) as counters,
        application.deployment.start("run", f"--processes={processes}") as service,
        ThreadPoolExecutor(2) as pool,
    ):
        traffic = pool.submit(asyncio.run, application.send_traffic(stop.is_set))
        try:
            _PauseWatch(counters, service).await_changes()
            for tasks in task_counts:
                settings = change_settings(application.deployment.settings, {"worker": {"parallelism": tasks}})
                application.deployment = replace(application.deployment, settings=settings)
                watch = _PauseWatch(counters, service)
                applying = pool.submit(application.deployment.run, "apply", "--yes")
                watch.watch_until(applying.done)
                seconds = applying.result().seconds
                watch.await_changes()
                yield Resize(tasks, seconds, watch.longest_seconds)
        finally:
            stop.set()
            traffic.result()
        _wait_for_rows(application, [service])


class _PauseWatch:
    """Finds the longest time for which the counter of any view stands still."""

    def __init__(self, counters: Mapping[str, Callable[[], float]], service: Service) -> None:
        self._counters = counters
        self._service = service
        self._counts = {view: read_count() for view, read_count in counters.items()}
        self._changed_at = dict.fromkeys(counters, time.monotonic())
        self.longest_seconds = 0.0

    def watch_until(self, is_done: Callable[[], bool]) -> None:
        def poll() -> bool:
            for view, read_count in self._counters.items():
                if (count := read_count()) < self._counts[view]:
                    raise MeasuredFailedError(f"{view} has gone back from {self._counts[view]} to {count} probes")
                self.longest_seconds = max(self.longest_seconds, time.monotonic() - self._changed_at[view])
                if count > self._counts[view]:
                    self._counts[view] = count
                    self._changed_at[view] = time.monotonic()
            return is_done()

        _wait_until(poll, [self._service])

    def await_changes(self) -> None:
        """Watch until all views have changed, and have done so again after `AFTERMATH_SECONDS`."""
        began = time.monotonic()
        self.watch_until(lambda: min(self._changed_at.values()) > began)
        ends = time.monotonic() + AFTERMATH_SECONDS
        self.watch_until(lambda: min(self._changed_at.values()) > ends)


def _wait_for_rows(application: Application, services: Sequence[Service]) -> None:
    views = application.catalog.views
    observer = FreshnessObserver(application.deployment.settings, application.catalog, views)
    reported_at = time.monotonic()

    def are_complete() -> bool:
        nonlocal reported_at
        observer.observe()
        stale_view = observer.find_stale([view.name for view in views], 0)
        if stale_view and time.monotonic() > reported_at + REPORT_SECONDS:
            reported_at = time.monotonic()
            print(f"  {stale_view} waits for {observer.describe(stale_view).waiting_for}", flush=True)
        return stale_view is None

    _wait_until(are_complete, services, OBSERVE_SECONDS)


def _wait_until(is_done: Callable[[], bool], services: Sequence[Service], poll_seconds: float = POLL_SECONDS) -> None:
    deadline = time.monotonic() + PATIENCE_SECONDS
    while not is_done():
        for service in services:
            service.require_running()
        if time.monotonic() > deadline:
            raise MeasuredFailedError(f"no end after {PATIENCE_SECONDS} s; see {services[0].log}")
        time.sleep(poll_seconds)


@contextmanager
def _suspended(services: Sequence[Service]) -> Iterator[None]:
    _send_signal(services, signal.SIGSTOP)
    try:
        yield
    finally:
        _send_signal(services, signal.SIGCONT)


def _send_signal(services: Sequence[Service], number: signal.Signals) -> None:
    for service in services:
        service.child.send_signal(number)
