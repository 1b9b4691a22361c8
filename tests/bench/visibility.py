"""The time from the gateway's acknowledgement of a reading until sensor_latest has it, in an otherwise idle deployment."""

import asyncio
import random
import time
from collections.abc import Awaitable, Callable
from functools import partial

import httpx
from bench import Bench, Result
from deployments import compile_kernels, sensor_deployment
from live import START_SECONDS, SensorRows
from live_traffic import key_of, percentile
from processes import MeasuredFailedError, Service

from fluvial.base.cassandra import connected
from fluvial.base.formats.durations import HOUR_MS, MINUTE_MS
from fluvial.operations.cluster.state import PortPicker
from fluvial.stream_apps.declare.topics import READINGS

WARM_UP_READINGS, READINGS_MEASURED = 10, 100
POLL_SECONDS = 0.005
# Random pauses keep the readings from being in step with the timers of the services.
LONGEST_PAUSE_SECONDS = 0.1


def measure_visibility(bench: Bench) -> Result:
    """Send single readings over HTTP."""
    ports = PortPicker()
    url = f"http://127.0.0.1:{ports.pick()}"
    options = {"auth": "none", "http_url": url, "grpc_target": f"127.0.0.1:{ports.pick()}"}
    with sensor_deployment(bench, "visibility", gateway=options) as deployment:
        compile_kernels(bench, deployment, "shipped")
        cassandra = deployment.settings.cassandra
        with (
            deployment.start("run") as services,
            deployment.start("gateway") as gateway,
            connected(cassandra, "read", keyspace=cassandra.keyspace) as session,
        ):
            probe = _Probe(url, SensorRows(session), (services, gateway))
            seconds = asyncio.run(probe.measure_all())
            cpu_seconds, peak_mb = services.cpu_seconds(), services.peak_mb()
    figures = {"median ms": 1000 * percentile(seconds, 50), "p99 ms": 1000 * percentile(seconds, 99)}
    return Result(
        "visibility", READINGS_MEASURED, sum(seconds), cpu_seconds, peak_mb, "one reading at a time", figures=figures
    )


class _Probe:
    def __init__(self, url: str, rows: SensorRows, services: tuple[Service, ...]) -> None:
        self._url, self._rows, self._services = url, rows, services
        self._start_ms = (time.time_ns() // 1_000_000 // HOUR_MS - 1) * HOUR_MS

    async def measure_all(self) -> list[float]:
        """Return, for each reading, the seconds until sensor_latest has it."""
        all_series, pauses = range(0, 4 * (WARM_UP_READINGS + READINGS_MEASURED), 4), random.Random(1)
        later_ms, seconds = self._start_ms + 2 * MINUTE_MS, []
        async with httpx.AsyncClient(base_url=self._url, timeout=START_SECONDS) as http:
            await self._wait_for(partial(_is_alive, http))
            for series in all_series:
                await self._publish(http, series, self._start_ms)
            for series in all_series:
                await self._wait_for(partial(self._has_latest, series, self._start_ms))
            for series in all_series:
                await asyncio.sleep(pauses.uniform(0, LONGEST_PAUSE_SECONDS))
                await self._publish(http, series, later_ms)
                seconds.append(await self._wait_for(partial(self._has_latest, series, later_ms)))
        return seconds[WARM_UP_READINGS:]

    async def _publish(self, http: httpx.AsyncClient, series: int, time_ms: int) -> None:
        sensor, metric = key_of(series)
        reading = {"sensor_id": sensor, "site": "bench", "metric": metric, "event_time": time_ms, "value": 20.0}
        response = await http.post(f"/v1/topics/{READINGS.name}/events", json=[reading])
        if not response.is_success or response.json()["accepted"] != 1:
            raise MeasuredFailedError(f"the gateway has refused a reading: {response.text}")

    async def _has_latest(self, series: int, time_ms: int) -> bool:
        return await self._rows.latest_ms(series) == time_ms

    async def _wait_for(self, condition: Callable[[], Awaitable[bool]]) -> float:
        """Return the seconds until a condition holds."""
        started = time.monotonic()
        while not await condition():
            for service in self._services:
                service.require_running()
            waited = time.monotonic() - started
            if waited > START_SECONDS:
                raise MeasuredFailedError(f"no answer or no row after {waited:.0f} s; see {self._services[0].log}")
            await asyncio.sleep(max(POLL_SECONDS, waited / 50))
        return time.monotonic() - started


async def _is_alive(http: httpx.AsyncClient) -> bool:
    try:
        return (await http.get("/healthz")).is_success
    except httpx.TransportError:
        return False
