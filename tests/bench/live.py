"""Live traffic: the greatest number of series whose final rows are in Cassandra within five seconds.

The system runs once, and the number of series changes every minute: see `live_traffic`. Readings are sent in real time. Their
clock is behind by up to an hour, so that the first step can start at once, and no step ends an hour.
"""

import asyncio
import math
import time
from collections.abc import Callable
from datetime import date, timedelta
from typing import Any

import flink_jobs
import live_traffic as traffic
import numpy as np
import processes
from bench import Bench, Result
from deployments import Deployment, compile_kernels, new_deployment
from live_traffic import CLOSING_SLOT, LIMIT_SECONDS, SLOT_MS, SLOTS_PER_STEP, Step, percentile
from processes import MeasuredFailedError, Service

from fluvial.avro.encoder import Encoder
from fluvial.avro.registry import Registry
from fluvial.avro.schema import load_schema
from fluvial.cassandra import connected
from fluvial.columnar.records import I64, Spans
from fluvial.declare.durations import DAY_MS, HOUR_MS, MINUTE_MS
from fluvial.declare.topics import READINGS
from fluvial.transport.publisher import Publisher

SAMPLED_SERIES = 300
SEND_EVERY_MS = 100
POLL_SECONDS = 0.25
# When a row is read, after it could be final. More polls would slow down a system that is close to its limit. Rows that are too
# late are awaited too, so that the next step starts without a backlog.
POLLS_SECONDS = (0.25, 0.5, 1.0, 1.4, 2.0, 2.8, 3.8, LIMIT_SECONDS - 0.2, 7.0, 10.0, 15.0, 22.0, 30.0, 45.0, 60.0)
RECOVERY_SECONDS, RECOVERY_POLL_SECONDS = 40.0, 2.0
START_SECONDS = 180.0
# A backlog is over when the system and Cassandra take less than this share of a core.
IDLE_SHARE = 0.5
# Series that only show that the system has started; enough for all partitions.
PROBES = np.arange(64) * 4 + 36_000_000


def measure_fluvial(bench: Bench) -> Result:
    """`fluvial run`."""
    with new_deployment(bench, "live") as deployment:
        compile_kernels(bench, deployment, "shipped")
        with deployment.start("run") as service:
            return _search(bench, "live" + bench.release.suffix, deployment, service)


def measure_flink(bench: Bench) -> Result:
    """Flink, with early rows and sensor_latest."""
    with new_deployment(bench, "live") as deployment:
        command = flink_jobs.sensors_command(bench, deployment.settings, "live", bench.sizes.flink_slots[-1])
        with processes.serve(command, deployment.log) as service:
            return _search(bench, "flink-live", deployment, service)


class SensorRows:
    """Reads single rows of the shipped tables."""

    def __init__(self, session: Any) -> None:
        self._session = session
        self._minute = session.prepare(
            "SELECT final FROM sensor_minute WHERE sensor_id = ? AND metric = ? AND day = ? AND window_start = ?"
        )
        self._latest = None
        if "sensor_latest" in session.cluster.metadata.keyspaces[session.keyspace].tables:  # older releases lack it
            self._latest = session.prepare(
                "SELECT toUnixTimestamp(window_start) FROM sensor_latest WHERE sensor_id = ? AND metric = ?"
            )

    async def is_final(self, series: int, start_ms: int) -> bool:
        """Return whether a minute of a series has its final row."""
        day = date(1970, 1, 1) + timedelta(days=start_ms // DAY_MS)
        return bool(await self._first_value(self._minute, (*traffic.key_of(series), day, start_ms)))

    async def latest_ms(self, series: int) -> int:
        """Return the time of a series in sensor_latest; 0 if it has no row."""
        if self._latest is None:
            return 0
        return int(await self._first_value(self._latest, traffic.key_of(series)) or 0)

    async def _first_value(self, statement: Any, values: tuple[Any, ...]) -> Any:
        """Return None if there is no row, or if an overloaded node does not answer."""
        loop = asyncio.get_running_loop()
        answer: asyncio.Future[Any] = loop.create_future()

        def settle(value: Any) -> None:
            loop.call_soon_threadsafe(lambda: answer.done() or answer.set_result(value))

        self._session.execute_async(statement, values).add_callbacks(
            lambda rows: settle(rows[0][0] if rows else None), lambda _: settle(None)
        )
        return await answer


class _Devices:
    """Sends the readings of the steps, and watches their rows."""

    def __init__(self, deployment: Deployment, service: Service, publisher: Publisher, rows: SensorRows) -> None:
        self._service, self._publisher, self._rows = service, publisher, rows
        self._topic, schema = deployment.settings.kafka.topic(READINGS.name), load_schema(READINGS.event)
        with Registry(deployment.settings.registry) as registry:
            self._encoder = Encoder(schema, registry.schema_id(f"{self._topic}-value", schema))
        hour_ms = (time.time_ns() // 1_000_000 - 3 * MINUTE_MS) // HOUR_MS * HOUR_MS
        self._step_start_ms = hour_ms + 2 * MINUTE_MS + traffic.STEP_OFFSET_MS
        self._series = 0

    async def wait_for_start(self) -> None:
        """Return when readings in all partitions have become rows."""
        start_ms = self._step_start_ms - traffic.STEP_OFFSET_MS - 2 * MINUTE_MS
        for slot_start_ms in (start_ms, start_ms + 2 * MINUTE_MS):
            await self._send(PROBES, slot_start_ms)
        deadline = time.monotonic() + START_SECONDS
        for series in PROBES.tolist():
            while not await self._rows.is_final(series, start_ms):
                self._service.require_running()
                if time.monotonic() > deadline:
                    raise MeasuredFailedError(f"no rows after {START_SECONDS:.0f} s; see {self._service.log}")
                await asyncio.sleep(POLL_SECONDS)

    async def run_step(self, series: int) -> Step:
        """Send the readings of a minute, and wait for the rows of a sample."""
        sample = np.random.default_rng(series).choice(series, min(SAMPLED_SERIES, series), replace=False)
        moments = list(zip(sample.tolist(), traffic.moments_ms(sample).tolist(), strict=True))
        by_moment = np.argsort(traffic.moments_ms(np.arange(series)), kind="stable")
        started, cpu_before = time.monotonic(), self._service.cpu_seconds()
        finals = asyncio.gather(*(self._wait_for_final_row(one, moment, started) for one, moment in moments))
        latest = asyncio.gather(*(self._age_of_latest(one, moment, started) for one, moment in moments))
        sender_delay = await self._send_step(by_moment, started)
        self._service.require_running()
        cpu_seconds = self._service.cpu_seconds() - cpu_before
        step = Step(series, await finals, await latest, cpu_seconds, self._service.peak_mb(), sender_delay)
        self._step_start_ms, self._series = self._step_start_ms + MINUTE_MS, series
        return step

    async def add_series(self, series: int) -> bool:
        """Give each new series a reading in the window that the next step closes; return whether there are any."""
        await self._send(np.arange(self._series, series), self._step_start_ms - 3 * SLOT_MS)
        await self._publisher.flush()
        return series > self._series

    async def _send_step(self, by_moment: I64, started: float) -> float:
        """Return by how many seconds the sending of a closing reading was delayed at most."""
        delay = 0.0
        ends_ms = np.arange(SEND_EVERY_MS, SLOT_MS + 1, SEND_EVERY_MS)
        parts = np.split(by_moment, np.searchsorted(traffic.moments_ms(by_moment), ends_ms[:-1]))
        for slot in range(SLOTS_PER_STEP):
            for end_ms, series in zip(ends_ms.tolist(), parts, strict=True):
                await _sleep_until(due := started + (slot * SLOT_MS + end_ms) / 1000)
                if slot == CLOSING_SLOT:
                    delay = max(delay, time.monotonic() - due)
                await self._send(series, self._step_start_ms + slot * SLOT_MS)
        await self._publisher.flush()
        return delay

    async def _send(self, series: I64, slot_start_ms: int) -> None:
        if len(series):
            columns = traffic.readings(series, slot_start_ms)
            keys = columns["sensor_id"]
            assert isinstance(keys, Spans)
            await self._publisher.publish(self._topic, keys, self._encoder.encode(columns))

    async def _wait_for_final_row(self, series: int, moment_ms: int, started: float) -> float:
        """Return the seconds from the moment at which the closing reading is due to be sent, until the row was read."""
        due = started + (CLOSING_SLOT * SLOT_MS + _sent_ms(moment_ms)) / 1000
        window_start_ms = self._step_start_ms - traffic.STEP_OFFSET_MS - MINUTE_MS
        for waited in POLLS_SECONDS:
            if time.monotonic() < due + 1.5 * waited:  # otherwise, a later poll is due
                await _sleep_until(due + waited)
                if await self._rows.is_final(series, window_start_ms):
                    return time.monotonic() - due
        return math.inf

    async def _age_of_latest(self, series: int, moment_ms: int, started: float) -> float:
        """Return for how long sensor_latest has been outdated, just before the reading that closes the window."""
        asked_ms = CLOSING_SLOT * SLOT_MS + _sent_ms(moment_ms) - 1_000
        await _sleep_until(started + asked_ms / 1000)
        missing_ms = max(await self._rows.latest_ms(series) + SLOT_MS - self._step_start_ms, 0)
        return max(asked_ms - missing_ms, 0) / 1000


def _sent_ms(moment_ms: int) -> int:
    return (moment_ms // SEND_EVERY_MS + 1) * SEND_EVERY_MS


async def _sleep_until(instant: float) -> None:
    await asyncio.sleep(max(instant - time.monotonic(), 0))


def _search(bench: Bench, name: str, deployment: Deployment, service: Service) -> Result:
    first_series = bench.sizes.live_series.get(name, bench.sizes.live_series[""])
    cassandra = deployment.settings.cassandra
    with connected(cassandra, "read", keyspace=cassandra.keyspace) as session:
        steps = asyncio.run(_run_steps(bench, deployment, service, SensorRows(session), first_series))
    summary = ", ".join(f"{step.series:,} {percentile(step.final_seconds, 99):.1f} s" for step in steps)
    if not (passed := [step for step in steps if step.is_in_time]):
        raise MeasuredFailedError(f"no step was in time ({summary}); start with fewer --live-series")
    best = max(passed, key=lambda step: step.series)
    figures = {
        "series": best.series,
        "median ms until a final row": 1000 * percentile(best.final_seconds, 50),
        "p99 ms until a final row": 1000 * percentile(best.final_seconds, 99),
        "p99 seconds that sensor_latest is outdated": percentile(best.latest_seconds, 99),
    }
    if failed := [step.series for step in steps if not step.is_in_time]:
        figures["fewest series that were too late"] = min(failed)
    note = f"{'' if failed else 'at least '}{best.series:,} series; p99 of the steps: {summary}"
    events, seconds = best.series * SLOTS_PER_STEP, SLOTS_PER_STEP * SLOT_MS / 1000
    return Result(name, events, seconds, best.cpu_seconds, best.peak_mb, note, figures=figures)


async def _run_steps(
    bench: Bench, deployment: Deployment, service: Service, rows: SensorRows, series: int
) -> list[Step]:
    steps: list[Step] = []
    async with Publisher(deployment.settings.kafka) as publisher:
        devices = _Devices(deployment, service, publisher, rows)
        await devices.wait_for_start()
        for _ in range(bench.sizes.live_steps):
            # New series cause work only once, such as their rows in the catalogue.
            if await devices.add_series(series) or not steps[-1].is_in_time:
                await _wait_until_idle(bench, service)
            with bench.server_usage() as servers:
                steps.append(await devices.run_step(series))
            _report(steps[-1], servers, bench.echo)
            series = traffic.next_series(steps)
    return steps


async def _wait_until_idle(bench: Bench, service: Service) -> None:
    """Return when the system and Cassandra have worked off their backlog, or after a limit."""
    deadline = time.monotonic() + RECOVERY_SECONDS
    while time.monotonic() < deadline:
        before = service.cpu_seconds()
        with bench.server_usage() as servers:
            await asyncio.sleep(RECOVERY_POLL_SECONDS)
        if service.cpu_seconds() - before + servers["CPU seconds of Cassandra"] < IDLE_SHARE * RECOVERY_POLL_SECONDS:
            return


def _report(step: Step, servers: dict[str, float], echo: Callable[[str], None]) -> None:
    median, p99 = (percentile(step.final_seconds, percent) for percent in (50, 99))
    echo(
        f"  {step.series:,} series: {'in time' if step.is_in_time else 'TOO LATE'}, median {median:.1f} s, p99 {p99:.1f} s; "
        f"sensor_latest outdated for {percentile(step.latest_seconds, 99):.0f} s; CPU seconds {step.cpu_seconds:.0f}, "
        f"Kafka {servers['CPU seconds of Kafka']:.0f}, Cassandra {servers['CPU seconds of Cassandra']:.0f}, "
        f"withheld by the host {servers['CPU seconds that the host withheld']:.0f}; "
        f"{step.peak_mb:,.0f} MB; sender up to {step.sender_delay:.1f} s behind"
    )
