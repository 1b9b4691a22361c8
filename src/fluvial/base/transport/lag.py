"""Watches the partitions of a worker or sink: `Watchdog` stops the service at a stall, `GroupMetrics` reports lag and readiness.

A partition is stalled if records are waiting in it, and its position has not moved for ``stall_seconds``. Overload is no stall: a
restart would only repeat work. So a partition may wait for as long as other delayed work advances. Faust's own detector compares
epoch time with a monotonic clock and never fires.
"""

import asyncio
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from typing import Any

from confluent_kafka import KafkaException
from confluent_kafka.admin import AdminClient
from faust.exceptions import ConsumerNotStarted
from faust.types import TP
from mode import Service

from fluvial.base.diagnostics import metrics
from fluvial.base.diagnostics.metrics import MetricFamily
from fluvial.base.diagnostics.running_code import describe_long_calls, format_thread_stacks, hanging_call_listeners
from fluvial.base.transport.admin import admin_client
from fluvial.base.transport.stall_clock import StallClock
from fluvial.errors import TransportError

PROBE_SECONDS = 2.0
# The response of a broker is used for this time, because probes are frequent and have several sources.
CACHE_SECONDS = 2.0
# A partition that has been stalled for this share of stall_seconds makes its process not ready.
STALLED_SHARE = 0.5
CHECKS_PER_STALL = 8
STARTING = "it is starting or stopping"


@dataclass(frozen=True, slots=True)
class PartitionStatus:
    """The status of a partition: the finished position, and the end of the readable records (None: not known yet)."""

    position: int
    end: int | None
    paused: bool


@dataclass(frozen=True, slots=True)
class PartitionProgress:
    """The last position of a partition, and the second (of a monotonic clock) since when it has been there.

    ``end`` was the end of the partition at that second. ``has_stood`` says that a later check has found records waiting, and the
    position unchanged.
    """

    position: int
    since: float
    end: int = 0
    has_stood: bool = False


def find_stalled(
    before: Mapping[TP, PartitionProgress], readings: Mapping[TP, PartitionStatus], now: float, stall_seconds: float
) -> tuple[dict[TP, PartitionProgress], list[TP]]:
    """Return the progress of every partition and those that are stalled.

    Stalled: records have been waiting, and the position has not changed, for ``stall_seconds``. The time restarts for a
    partition that is paused, has caught up, is new, or whose end is unknown.
    """
    after: dict[TP, PartitionProgress] = {}
    stalled: list[TP] = []
    for tp, reading in readings.items():
        known = before.get(tp)
        waiting = reading.end is not None and reading.position < reading.end and not reading.paused
        if known is None or known.position != reading.position or not waiting:
            after[tp] = PartitionProgress(reading.position, now, reading.end or 0)
            continue
        after[tp] = replace(known, has_stood=True)
        if now - known.since >= stall_seconds:
            stalled.append(tp)
    return after, sorted(stalled)


def list_advancing_topics(before: Mapping[TP, PartitionProgress], readings: Mapping[TP, PartitionStatus]) -> set[str]:
    """Return the topics in which delayed work has advanced. Partitions that keep up must not hide the stall of another."""
    topics = set()
    for tp in before.keys() & readings.keys():
        position = readings[tp].position
        is_delayed = before[tp].has_stood or position < before[tp].end
        if is_delayed and position > before[tp].position:
            topics.add(tp.topic)
    return topics


class Watchdog(Service):  # type: ignore[misc]
    """Checks all assigned partitions several times per ``stall_seconds``, and stops the app if one is stalled."""

    def __init__(self, app: Any, stall_seconds: float, **kwargs: Any) -> None:
        self.app = app
        self.stall_seconds = stall_seconds
        super().__init__(**kwargs)

    @Service.task
    async def _watch(self) -> None:
        progress: dict[TP, PartitionProgress] = {}
        interval = self.stall_seconds / CHECKS_PER_STALL
        clock = StallClock()
        now = 0.0
        while not self.should_stop:
            await self.sleep(interval)
            now += clock.count(interval)
            consumer = self.app.consumer
            if self.app.rebalancing or self.app.is_waiting or not consumer.flow_active:
                progress = {}
                continue
            readings = await consumer.partition_status()
            # All topics share the threads and the connections, so each may have to wait for any other.
            if self.app.advancing_topics or list_advancing_topics(progress, readings):
                progress = {tp: replace(known, since=now) for tp, known in progress.items()}
            self.app.advancing_topics.clear()
            progress, stalled = find_stalled(progress, readings, now, self.stall_seconds)
            self.app.standing_seconds = max((now - p.since for p in progress.values()), default=0.0)
            if stalled and not self.should_stop:
                await self.app.fail_stop(explain(stalled, readings, consumer, self.app, self.stall_seconds))


def explain(
    stalled: Iterable[TP], readings: Mapping[TP, PartitionStatus], consumer: Any, app: Any, stall_seconds: float
) -> TransportError:
    """Return an error with the stalled partitions, and log what the agents and threads are doing."""
    app.log.error(
        "Partitions are stalled, with %d unacknowledged batches. Agents are working on %s:\n%s\n%s",
        sum(len(prefix) for prefix in consumer.prefixes.values()),
        ", ".join(str(message) for message in consumer.in_progress) or "nothing",
        app.agents.human_tracebacks(),
        format_thread_stacks(),
    )
    where = ", ".join(f"{tp.topic}[{tp.partition}] at {readings[tp].position} of {readings[tp].end}" for tp in stalled)
    problem = f"no progress for {stall_seconds:.0f} s on {where}"
    hint = (
        "start the service again, which repeats the unfinished work. If it recurs, check the servers with `fluvial status`, "
        "or raise worker.stall_seconds"
    )
    return build_stall_error(problem, stall_seconds, hint)


def build_stall_error(problem: str, stall_seconds: float, hint: str) -> TransportError:
    """Return the error that stops a service whose work does not end.

    If calls of users' functions hang, the error names them and has its own hint. `hanging_call_listeners` then get it too.
    """
    if calls := describe_long_calls(STALLED_SHARE * stall_seconds):
        error = TransportError(
            f"{problem}: {'; '.join(calls)}",
            hint="correct the function and run `fluvial apply`; the log shows the line at which it is. "
            "Raise worker.stall_seconds if it needs so much time",
        )
        for notify in hanging_call_listeners:
            notify(error)
        return error
    return TransportError(problem, hint=hint)


class GroupMetrics:
    """The metrics of one app. Updated per batch, read in other threads."""

    def __init__(self, app: Any, wall: Callable[[], float] = time.time) -> None:
        self._app = app
        self._wall = wall
        self._newest: dict[TP, float] = {}
        self._known: dict[TP, PartitionStatus] = {}
        self._admin: AdminClient | None = None
        self._reached: tuple[float, str | None] = (float("-inf"), None)
        self._probing = threading.Lock()

    def handled(self, topic: str, partition: int, newest_ms: int) -> None:
        """Record the log's timestamp (epoch ms) of the last record of a processed batch."""
        self._newest[TP(topic, partition)] = newest_ms / 1000

    def partition_status(self) -> Iterator[MetricFamily]:
        """Return lag, ends and assignments of the partitions of this process."""
        group = str(self._app.conf.id)
        positions = self._positions()
        lags: dict[tuple[str, ...], float] = {}
        seconds: dict[tuple[str, ...], float] = {}
        ends: dict[tuple[str, ...], float] = {}
        for tp, at in positions.items():
            place = (tp.topic, str(tp.partition))
            if at.end is None:
                continue
            lags[(group, *place)] = float(max(0, at.end - at.position))
            ends[place] = float(at.end)
            if at.position >= at.end:
                seconds[(group, *place)] = 0.0
            elif tp in self._newest:
                seconds[(group, *place)] = max(0.0, self._wall() - self._newest[tp])
        yield MetricFamily(metrics.GROUP_LAG, lags)
        yield MetricFamily(metrics.GROUP_LAG_SECONDS, seconds)
        yield MetricFamily(metrics.LATEST_OFFSET, ends)
        yield MetricFamily(metrics.ASSIGNED, {(group,): float(len(positions))})
        yield MetricFamily(metrics.REBALANCES, {(group,): float(self._app.assignments)})

    def not_ready_reason(self) -> str | None:
        """Return why this member is not ready; None if it is."""
        app = self._app
        if app.failure is not None:
            return f"it is failing: {app.failure}"
        consumer = self._consumer()
        if consumer is None:
            return STARTING
        try:
            assigned = consumer.assignment()
        except ConsumerNotStarted:
            return STARTING
        if app.rebalancing or not (assigned or consumer.is_standby):
            return "it has no partitions: the group is rebalancing"
        if app.is_waiting:
            return "it is waiting for an unavailable server, which the log names"
        if app.standing_seconds > STALLED_SHARE * app.stall_seconds:
            return f"a partition with waiting records has made no progress for {app.standing_seconds:.0f} s"
        return self._unreachable(min(assigned).topic if assigned else min(app.list_subscribed_topics()))

    def _unreachable(self, topic: str) -> str | None:
        with self._probing:
            checked_at, reason = self._reached
            if time.monotonic() - checked_at < CACHE_SECONDS:
                return reason
            if self._admin is None:
                self._admin = admin_client(self._app.kafka, {"log_level": 0})
            try:
                self._admin.list_topics(topic, timeout=PROBE_SECONDS)
                reason = None
            except KafkaException as e:
                reason = f"Kafka does not answer: {e.args[0].str()}"
            self._reached = (time.monotonic(), reason)
            return reason

    def _consumer(self) -> Any | None:
        """Return the consumer, or None while the app is starting or stopping.

        Until there is one, don't read the app's properties `consumer` and `loop`: they would create their value in this
        thread, and the starting app would use that instead of its own.
        """
        app = self._app
        return app._consumer if app.started and not app.should_stop else None

    def _positions(self) -> dict[TP, PartitionStatus]:
        """Return the status of the partitions; the last known one if the brokers respond slowly."""
        consumer = self._consumer()
        if consumer is None:
            return {}
        future = asyncio.run_coroutine_threadsafe(consumer.partition_status(), self._app.loop)
        try:
            statuses: dict[TP, PartitionStatus] = future.result(PROBE_SECONDS)
        except Exception:  # noqa: BLE001 — /readyz reports the cause
            future.cancel()
            return self._known
        self._known = statuses
        return statuses
