"""Live traffic of sensors: the delays of ``sensor_latest`` and of final rows, and Cassandra's writes. See `live_traffic`."""

import asyncio
import gc
import time
from collections.abc import Awaitable, Callable
from datetime import date, timedelta
from functools import partial
from typing import Any

import flink_jobs
import live_traffic as traffic
import load
import numpy as np
import processes
from backfill import warm_up_servers
from bench import Bench, Result
from deployments import Deployment, compile_kernels, sensor_deployment
from live_traffic import CLOSING_SLOT, SLOT_MS, SLOTS_PER_STEP, Step, percentile
from processes import MeasuredFailedError, Service

from fluvial.base.cassandra import connected
from fluvial.base.formats.avro.encoder import Encoder
from fluvial.base.formats.avro.schema import load_schema
from fluvial.base.formats.columnar.records import I64, Spans
from fluvial.base.formats.durations import DAY_MS, MINUTE_MS
from fluvial.base.transport.publisher import Publisher
from fluvial.base.transport.registry import Registry
from fluvial.stream_apps.declare.shipped import APPLICATIONS
from fluvial.stream_apps.declare.topics import READINGS

SAMPLED_SERIES = 300
SEND_EVERY_MS = 100
POLL_SECONDS = 0.25
# A row is read again after the longer of this time and this share of its wait. More polls would slow a slow system down further.
ROW_POLL_SECONDS = 0.05
ROW_POLL_SHARE = 0.15
PATIENCE_SECONDS = 60.0
# New series cause work only once, such as their rows in the catalogue. A step begins at least so long after them.
RECOVERY_MS = 20_000
# The slot whose readings are watched in sensor_latest.
WATCHED_SLOT = 2
MEDIAN = "median ms until a final row"
P99 = "p99 ms until a final row"
LATEST_MEDIAN = "median ms until sensor_latest"
LATEST_P99 = "p99 ms until sensor_latest"
WRITES = "writes in Cassandra"
START_SECONDS = 180.0
# Series that only show that the system has started; enough for all partitions.
PROBES = np.arange(64) * 4 + 36_000_000


def measure_fluvial(bench: Bench) -> Result:
    """`fluvial run`."""
    warm_up_servers(bench)
    with sensor_deployment(bench, "live") as deployment:
        compile_kernels(bench, deployment, "shipped")
        with deployment.start("run") as service:
            return _measure(bench, deployment, service)


def measure_flink(bench: Bench) -> Result:
    """Flink, with early rows and sensor_latest."""
    warm_up_servers(bench)
    with sensor_deployment(bench, "live") as deployment:
        flink_jobs.create_sensor_tables(deployment.settings)
        command = flink_jobs.sensors_command(bench, deployment.settings, "live", bench.sizes.flink_slots[-1])
        with processes.serve(command, deployment.log) as service:
            return _measure(bench, deployment, service)


class SensorRows:
    """Reads single rows of the shipped tables."""

    def __init__(self, session: Any) -> None:
        self._session = session
        self._minute = session.prepare(
            "SELECT final FROM sensor_minute WHERE sensor_id = ? AND metric = ? AND day = ? AND window_start = ?"
        )
        self._latest = session.prepare(
            "SELECT toUnixTimestamp(window_start) FROM sensor_latest WHERE sensor_id = ? AND metric = ?"
        )

    def count_writes(self) -> int:
        """Return how often the node has changed a partition of the keyspace."""
        tables = self._session.execute("SELECT keyspace_name, count FROM system_views.local_write_latency")
        return sum(count for keyspace, count in tables if keyspace == self._session.keyspace)

    async def is_final(self, series: int, start_ms: int) -> bool:
        """Return whether a minute of a series has its final row."""
        day = date(1970, 1, 1) + timedelta(days=start_ms // DAY_MS)
        return bool(await self._first_value(self._minute, (*traffic.key_of(series), day, start_ms)))

    async def latest_ms(self, series: int) -> int:
        """Return the time of a series in sensor_latest; 0 if it has no row."""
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
        self._step_start_ms = 0

    async def wait_for_start(self) -> None:
        """Return when readings in all partitions have become rows."""
        start_ms = (time.time_ns() // 1_000_000 // MINUTE_MS - 4) * MINUTE_MS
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
        by_moment = np.argsort(traffic.moments_ms(np.arange(series)), kind="stable")
        started = time.monotonic() + self._step_start_ms / 1000 - time.time()
        cpu_before = self._service.cpu_seconds()
        closed_ms = self._step_start_ms - traffic.STEP_OFFSET_MS - MINUTE_MS
        watched_ms = self._step_start_ms + WATCHED_SLOT * SLOT_MS
        finals = []
        latest = []
        for one, moment_ms in zip(sample.tolist(), traffic.moments_ms(sample).tolist(), strict=True):
            finals.append(
                self._wait(started + CLOSING_SLOT * SLOT_MS / 1000, partial(self._rows.is_final, one, closed_ms))
            )
            sent_at = started + (WATCHED_SLOT * SLOT_MS + _sent_ms(moment_ms)) / 1000
            latest.append(self._wait(sent_at, partial(self._has_latest, one, watched_ms)))
        watches = asyncio.gather(asyncio.gather(*finals), asyncio.gather(*latest))
        sender_delay = await self._send_step(by_moment, started)
        self._service.require_running()
        cpu_seconds = self._service.cpu_seconds() - cpu_before
        self._step_start_ms += MINUTE_MS
        return Step(*await watches, cpu_seconds, sender_delay)

    async def add_series(self, series: int) -> None:
        """Give each series a reading in the window that the first step closes, and wait for the start of that step."""
        earliest_ms = time.time_ns() // 1_000_000 + RECOVERY_MS
        self._step_start_ms = earliest_ms + (traffic.STEP_OFFSET_MS - earliest_ms) % MINUTE_MS
        await self._send(np.arange(series), self._step_start_ms - 3 * SLOT_MS)
        await self._publisher.flush()
        await asyncio.sleep(self._step_start_ms / 1000 - time.time())

    async def _send_step(self, by_moment: I64, started: float) -> float:
        """Return by how many seconds the sending of a reading was delayed at most."""
        delay = 0.0
        ends_ms = np.arange(SEND_EVERY_MS, SLOT_MS + 1, SEND_EVERY_MS)
        parts = np.split(by_moment, np.searchsorted(traffic.moments_ms(by_moment), ends_ms[:-1]))
        for slot in range(SLOTS_PER_STEP):
            for end_ms, series in zip(ends_ms.tolist(), parts, strict=True):
                await _sleep_until(due := started + (slot * SLOT_MS + end_ms) / 1000)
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

    async def _wait(self, since: float, has_arrived: Callable[[], Awaitable[bool]]) -> float:
        """Return the seconds from an instant until a row was read."""
        await _sleep_until(since)
        while (waited := time.monotonic() - since) < PATIENCE_SECONDS:
            await asyncio.sleep(max(ROW_POLL_SECONDS, ROW_POLL_SHARE * waited))
            if await has_arrived():
                return time.monotonic() - since
        raise MeasuredFailedError(f"no row after {PATIENCE_SECONDS:.0f} s; see {self._service.log}")

    async def _has_latest(self, series: int, time_ms: int) -> bool:
        return await self._rows.latest_ms(series) >= time_ms


def _sent_ms(moment_ms: int) -> int:
    return (moment_ms // SEND_EVERY_MS + 1) * SEND_EVERY_MS


async def _sleep_until(instant: float) -> None:
    await asyncio.sleep(max(instant - time.monotonic(), 0))


def _measure(bench: Bench, deployment: Deployment, service: Service) -> Result:
    cassandra = deployment.settings.cassandra
    with connected(cassandra, "read", keyspace=cassandra.keyspace) as session:
        steps, figures = asyncio.run(_run_steps(bench, deployment, service, SensorRows(session)))
    final_seconds = [seconds for step in steps for seconds in step.final_seconds]
    latest_seconds = [seconds for step in steps for seconds in step.latest_seconds]
    cpu_seconds = sum(step.cpu_seconds for step in steps)
    figures |= {
        "CPU seconds": cpu_seconds,
        MEDIAN: 1000 * percentile(final_seconds, 50),
        P99: 1000 * percentile(final_seconds, 99),
        "greatest delay of the sender in ms": 1000 * max(step.sender_delay for step in steps),
        LATEST_MEDIAN: 1000 * percentile(latest_seconds, 50),
        LATEST_P99: 1000 * percentile(latest_seconds, 99),
    }
    series = bench.sizes.live_series
    slots = len(steps) * SLOTS_PER_STEP
    note = f"{series:,} series, {len(final_seconds):,} rows watched"
    return Result("", series * slots, slots * SLOT_MS / 1000, cpu_seconds, service.peak_mb(), note, figures=figures)


async def _run_steps(
    bench: Bench, deployment: Deployment, service: Service, rows: SensorRows
) -> tuple[list[Step], dict[str, float]]:
    """Return the steps, and what the servers have used and written during them."""
    async with Publisher(deployment.settings.kafka) as publisher:
        devices = _Devices(deployment, service, publisher, rows)
        await devices.wait_for_start()
        await devices.add_series(bench.sizes.live_series)
        gc.freeze()  # a full collection in this process would delay the sender and the polls
        before = await asyncio.to_thread(_count_output, deployment, rows)
        with bench.server_usage() as servers:
            steps = [await devices.run_step(bench.sizes.live_series) for _ in range(bench.sizes.live_minutes)]
    return steps, servers | {name: count - before[name] for name, count in _count_output(deployment, rows).items()}


def _count_output(deployment: Deployment, rows: SensorRows) -> dict[str, int]:
    kafka = deployment.settings.kafka
    published = {
        f"{name}: rows published": load.records_in(kafka, kafka.topic(f"fluvial.{name}"))
        for name in APPLICATIONS["iot"]
    }
    return {WRITES: rows.count_writes(), **published}
