"""How the backfill, the storage and the delays of an application grow with its keys."""

import asyncio
from dataclasses import replace

from application import Application, Setup, open_application
from application_live import EVENTS_PER_SECOND, LONGEST_DELAY, PEAK_MB, Traffic
from bench import Bench, Result, change_settings
from buildings_input import FLEET_READINGS_PER_DEVICE, BuildingsInput
from social_input import SocialInput
from stored_bytes import measure_needed_files

SMALL_CACHE_SHARE = 0.25
RESTART_SECONDS = 60
DUCKDB_SECONDS = "seconds in which DuckDB computes all views"
DELAY = "delay of the slowest view, ms"
RESTART_DELAY = "delay in the first minute after a restart, ms"
SMALL_CACHE_DELAY = "delay with a small cache, ms"
CPU_PER_EVENT = "CPU ms per live event"
BACKFILL_RATIO = "backfill ÷ DuckDB, time"
STORAGE_RATIO = "storage ÷ input as Parquet"


def measure_social(scale: float, bench: Bench) -> Result:
    """With a multiple of `Sizes.social_likes`. That size itself also runs with a small cache."""
    with open_application(bench, Setup(round(scale * bench.sizes.social_likes), input=SocialInput())) as application:
        result = _measure(bench, application)
        if scale == 1:
            result = replace(result, figures={**result.figures, **_measure_small_cache(bench, application)})
        return _check(application, result)


def measure_fleet(scale: float, bench: Bench) -> Result:
    """With a multiple of `Sizes.fleet_devices`, and always the same number of readings."""
    devices = bench.sizes.fleet_devices
    setup = Setup(FLEET_READINGS_PER_DEVICE * devices, input=BuildingsInput(max(round(scale * devices), 1)))
    with open_application(bench, setup) as application:
        return _check(application, _measure(bench, application))


def _measure(bench: Bench, application: Application) -> Result:
    events = application.history.events
    application.publish_initial_rows()
    application.publish_until(events)
    with bench.server_usage() as figures:
        backfill = application.catch_up()
    application.compute_expected()
    duckdb_seconds = application.duckdb_seconds
    figures |= {
        DUCKDB_SECONDS: duckdb_seconds,
        BACKFILL_RATIO: backfill.seconds / duckdb_seconds,
        "MB of the input as Parquet": application.measure_input() / 1e6,
        STORAGE_RATIO: application.measure_storage() / application.measure_input(),
        "peak MB on the worker's disk": application.peak_disk_bytes / 1e6,
    }
    live = application.run_live(Traffic(seconds=bench.sizes.traffic_seconds, idle_seconds=0))
    figures |= {
        "seconds from the restart until the first probe is visible": live.start_seconds,
        RESTART_DELAY: live.select(slice(RESTART_SECONDS)).slowest_median_ms,
        DELAY: live.second_half.slowest_median_ms,
        CPU_PER_EVENT: 1000 * live.second_half.busy_cores / EVENTS_PER_SECOND,
        LONGEST_DELAY: live.longest_delay_ms,
        PEAK_MB: live.peak_mb,
    }
    return Result("", events, backfill.seconds, backfill.cpu_seconds, backfill.peak_mb, figures=figures)


def _measure_small_cache(bench: Bench, application: Application) -> dict[str, float]:
    deployment = application.deployment
    cache_mb = max(int(SMALL_CACHE_SHARE * measure_needed_files(deployment.settings)) >> 20, 1)
    settings = change_settings(deployment.settings, {"worker": {"view_disk_mb": cache_mb}})
    application.deployment = replace(deployment, settings=settings)
    live = application.run_live(Traffic(seconds=bench.sizes.traffic_seconds, idle_seconds=0))
    return {"MB of the small cache": cache_mb, SMALL_CACHE_DELAY: live.second_half.slowest_median_ms}


def _check(application: Application, result: Result) -> Result:
    application.catch_up()
    return replace(result, note=f"all {asyncio.run(application.check()):,} rows equal SQL")
