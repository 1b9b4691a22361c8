"""Views with ``now()``: how soon a due row is in Cassandra, and what an epoch costs in which nothing is due."""

import asyncio
import resource
import statistics
import tempfile
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

import numpy as np
import pyarrow as pa
from bench import Bench, Result
from deployments import compile_kernels, new_deployment
from processes import MeasuredFailedError, Service

from fluvial import Declaration, Fluvial
from fluvial.base.cassandra import connected
from fluvial.base.formats.durations import HOUR_MS, MINUTE_MS
from fluvial.settings import Settings
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.views.nodes.clock_filtering import LOOK_AHEAD_MS
from fluvial.testing.memory import Deployment
from support.memory_workers import MemoryWorker

DECLARATIONS = """
CREATE TABLE beats (device BIGINT NOT NULL, t TIMESTAMPTZ NOT NULL) WITH (key = 'device', time = 't');
CREATE MATERIALIZED VIEW offline AS
SELECT device, max(t) AS seen FROM beats GROUP BY device HAVING seen < now() - INTERVAL 1 HOUR;
"""
MEDIAN_DELAY = "median seconds from the due time to the row"
IDLE_RATIO = "CPU time of an idle epoch, with ten times the rows ÷ without"
# The usual ``--view-records`` give 100,000 devices.
RECORDS_PER_DEVICE = 100
PROBES = 30
# No multiple of a timer's interval.
PROBE_INTERVAL_MS = 1_130
SETTLING_MS = 5_000
POLL_SECONDS = 0.03
PATIENCE_SECONDS = 300
IDLE_EPOCHS = 40


def measure_due_rows(bench: Bench) -> Result:
    """Let all devices go offline, evenly over an hour, and watch some of them. No event arrives meanwhile."""
    devices = bench.sizes.view_records // RECORDS_PER_DEVICE
    with tempfile.TemporaryDirectory(dir=bench.build) as folder:
        path = Path(folder) / "views.sql"
        path.write_text(DECLARATIONS)
        with new_deployment(bench, "clock", worker={"declarations": str(path), "shipped": False}) as deployment:
            compile_kernels(bench, deployment, "views")
            due_ms = int(1000 * time.time()) + np.arange(devices) * HOUR_MS // devices
            asyncio.run(_publish(deployment.settings, _make_beats(due_ms - HOUR_MS)))
            cassandra = deployment.settings.cassandra
            with (
                deployment.start("run") as service,
                connected(cassandra, "read", keyspace=cassandra.keyspace) as session,
            ):
                select = session.prepare("SELECT device FROM offline WHERE device = ?")
                return _watch(service, due_ms, lambda device: bool(session.execute(select, [device]).one()))


def _make_beats(times_ms: np.ndarray) -> pa.Table:
    return pa.table({"device": np.arange(len(times_ms)), "t": pa.array(times_ms, pa.timestamp("ms", "UTC"))})


async def _publish(settings: Settings, beats: pa.Table) -> None:
    async with Fluvial(settings=settings) as app:
        await app.publish(settings.kafka.topic("beats"), beats)


def _watch(service: Service, due_ms: np.ndarray, is_offline: Callable[[int], bool]) -> Result:
    _wait_for(service, partial(is_offline, 0))
    began = time.time()
    cpu_before = service.cpu_seconds()
    probes = np.unique(due_ms.searchsorted(1000 * began + SETTLING_MS + PROBE_INTERVAL_MS * np.arange(PROBES)))
    delays = []
    for device in probes.tolist():
        _wait_for(service, partial(is_offline, device))
        delays.append(time.time() - int(due_ms[device]) / 1000)
    if min(delays) < 0:
        raise MeasuredFailedError("a device was offline before its time")
    figures = {MEDIAN_DELAY: statistics.median(delays), "least": min(delays), "greatest": max(delays)}
    cpu_seconds = service.cpu_seconds() - cpu_before
    note = f"{len(due_ms):,} devices"
    return Result("", len(delays), time.time() - began, cpu_seconds, service.peak_mb(), note, figures=figures)


def _wait_for(service: Service, condition: Callable[[], bool]) -> None:
    deadline = time.monotonic() + PATIENCE_SECONDS
    while not condition():
        service.require_running()
        if time.monotonic() > deadline:
            raise MeasuredFailedError(f"a device is not offline after {PATIENCE_SECONDS} s; see {service.log}")
        time.sleep(POLL_SECONDS)


def measure_idle_epochs(bench: Bench) -> Result:
    """Give two workers in memory epochs in turns. One has ten times the devices of the other."""
    devices = bench.sizes.view_records // RECORDS_PER_DEVICE
    workers = [_fill_worker(devices), _fill_worker(10 * devices)]
    began = time.monotonic()
    seconds = np.array([list(map(_run_idle_epoch, workers)) for _ in range(IDLE_EPOCHS)])
    small_ms, large_ms = (1000 * np.median(seconds, axis=0)).tolist()
    figures = {
        f"CPU ms with {devices:,} rows": small_ms,
        f"CPU ms with {10 * devices:,} rows": large_ms,
        IDLE_RATIO: large_ms / small_ms,
    }
    peak_mb = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1024
    return Result("", seconds.size, time.monotonic() - began, float(seconds.sum()), peak_mb, figures=figures)


def _fill_worker(devices: int) -> MemoryWorker:
    worker = MemoryWorker(Deployment(Catalog([Declaration.from_sql(DECLARATIONS)])))
    ages_ms = np.random.default_rng(1).integers(0, 10 * MINUTE_MS, devices)
    # With rows on both sides of the bound, the statistics of a file alone do not show that none is due.
    ages_ms[:30] += HOUR_MS
    worker.publish_events("beats", _make_beats(worker.now_ms - ages_ms))
    worker.run()
    return worker


def _run_idle_epoch(worker: MemoryWorker) -> float:
    """Return the CPU seconds of the epoch that a view asks for when it has seen no due row ahead."""
    worker.now_ms += LOOK_AHEAD_MS[-1]
    began = time.process_time()
    worker.run()
    return time.process_time() - began
