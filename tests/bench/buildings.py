"""A whole application, ``buildings.sql``: what it stores, and which costs grow with its history. DuckDB checks all rows."""

import asyncio
import statistics
import time
from contextlib import ExitStack
from dataclasses import replace
from datetime import UTC, datetime
from functools import partial

import processes
import pyarrow as pa
from application import Application, Setup, open_application
from application_live import EVENTS_PER_SECOND, SECONDS, Traffic
from bench import Bench, Result
from buildings_input import DEVICES, INTERVAL_US, BuildingsInput
from buildings_variants import declare_variants
from deployments import change_settings
from stored_bytes import measure_checkpoints

from fluvial import Fluvial
from fluvial.serving.freshness import wait_for_views
from fluvial.stream_apps.plan.loading import load_catalog

INPUT = BuildingsInput()
QUERY_RUNS = 7
LATE_EVENTS = 1_000
EVENTS_PER_DAY = DEVICES * 86_400_000_000 // INTERVAL_US
WORKERS = 3
# With those of the file, these are 100.
ADDED_VIEWS = 88
LIVE_HISTORY = 10 * DEVICES
VIEW_KEYWORDS = "CREATE MATERIALIZED VIEW"


def measure_application(bench: Bench) -> Result:
    """With the default settings."""
    events = bench.sizes.view_records // 2
    with open_application(bench, Setup(events)) as application:
        return _run_in_steps(application, events)


def measure_kills(bench: Bench) -> Result:
    """With three workers, which share four partitions, and are killed in turn while events arrive."""
    events = WORKERS * SECONDS * EVENTS_PER_SECOND
    with open_application(bench, Setup(events, partitions=4)) as application:
        return _run_with_kills(application, events)


def measure_live(events_per_second: int, bench: Bench) -> Result:
    """After a short history."""
    return _run_live(bench, Setup(LIVE_HISTORY), events_per_second)


def measure_four_partitions(bench: Bench) -> Result:
    """The same with four partitions in each topic, which shows how much of the cost is that of partitions."""
    return _run_live(bench, Setup(LIVE_HISTORY, partitions=4))


def measure_one_view(bench: Bench) -> Result:
    """With only the first view."""
    tables, first_view, *_ = INPUT.declarations.read_text().split(VIEW_KEYWORDS)
    return _run_live(bench, Setup(LIVE_HISTORY, tables + VIEW_KEYWORDS + first_view))


def measure_many_views(bench: Bench) -> Result:
    """With 100 different views."""
    return _run_live(bench, Setup(LIVE_HISTORY, INPUT.declarations.read_text() + declare_variants(ADDED_VIEWS)))


def _run_live(bench: Bench, setup: Setup, events_per_second: int = EVENTS_PER_SECOND) -> Result:
    # Above the devices' own rate, the readings would otherwise run ahead of the clock.
    with open_application(bench, replace(setup, events=setup.events + SECONDS * events_per_second)) as application:
        application.publish_initial_rows()
        application.publish_until(setup.events)
        backfill = application.catch_up()
        figures = application.run_live(Traffic(events_per_second)).summarize()
        application.catch_up()
        check = f"all {asyncio.run(application.check()):,} rows equal SQL"
    return Result("", setup.events, backfill.seconds, backfill.cpu_seconds, backfill.peak_mb, check, figures=figures)


def _run_with_kills(application: Application, events: int) -> Result:
    deployment = application.deployment
    catalog = load_catalog(deployment.settings)
    # Commands add the prefix when they load the settings.
    sink_group = deployment.settings.kafka.id(deployment.settings.sink.group)
    settings = change_settings(deployment.settings, {"sink": {"group": sink_group}})
    wait_for_all = partial(wait_for_views, settings, catalog, [view.name for view in catalog.views], 120)
    application.publish_initial_rows()
    with ExitStack() as services:
        services.enter_context(deployment.start("sink"))
        workers = [services.enter_context(deployment.start("worker")) for _ in range(WORKERS)]
        wait_for_all()
        began = time.monotonic()
        for second in range(WORKERS * SECONDS):
            time.sleep(max(began + second - time.monotonic(), 0))
            application.publish_until(application.events + EVENTS_PER_SECOND)
            if second % SECONDS == SECONDS // 2:
                workers.pop(0).child.kill()
                workers.append(services.enter_context(deployment.start("worker")))
        sent_at = time.monotonic()
        wait_for_all()
        ended = time.monotonic()
        row_count = asyncio.run(application.check())
        return Result(
            "",
            events,
            ended - began,
            sum(worker.cpu_seconds() for worker in workers),
            max(worker.peak_mb() for worker in workers),
            f"all {row_count:,} rows equal SQL",
            figures={"seconds from the last event until a reader's wait for all views ends": ended - sent_at},
        )


def _run_in_steps(application: Application, events: int) -> Result:
    application.publish_initial_rows()
    figures = {}
    backfills = []
    for history in (events // 10, events):
        application.publish_until(history)
        backfills.append(application.catch_up())
        costs = _measure_costs(application) | application.run_live(Traffic()).summarize()
        figures |= {f"{name}, after {history:,} events": value for name, value in costs.items()}
    _publish_late(application)
    late = application.catch_up()
    figures["seconds for late events of the first day"] = late.seconds
    figures["peak bytes per event on the worker's disk"] = application.peak_disk_bytes / events
    durable_bytes = measure_checkpoints(application.deployment.settings)
    figures["durable bytes per event"] = durable_bytes.total() / events
    figures |= {f"of these, {name}": size / events for name, size in durable_bytes.most_common(6)}
    row_count = asyncio.run(application.check())
    figures["seconds in which DuckDB computes all views"] = application.duckdb_seconds
    return Result(
        "",
        events,
        sum(run.seconds for run in backfills),
        sum(run.cpu_seconds for run in backfills),
        max(run.peak_mb for run in (*backfills, late)),
        f"all {row_count:,} rows equal SQL",
        figures=figures,
    )


def _publish_late(application: Application) -> None:
    """Publish readings between those of the first day, and repetitions of these."""
    end = min(application.events, EVENTS_PER_DAY)
    start_us = INPUT.find_start_us(application.history)
    rows = INPUT.draw_readings(range(0, end, end // LATE_EVENTS + 1), start_us + INTERVAL_US // 2)
    application.publish("readings", pa.concat_tables([rows, rows]))


def _measure_costs(application: Application) -> dict[str, float]:
    """Return the seconds of a takeover without a disk, which finds one new reading, and those of a query."""
    application.clear_cache()
    application.publish_until(application.events + 1)
    takeover = application.catch_up()
    return {
        "seconds until a takeover reads the log": takeover.start_seconds,
        "seconds until it has updated all views and ended": takeover.seconds,
        "seconds for the SELECT of one device and hour": statistics.median(asyncio.run(_time_queries(application))),
    }


async def _time_queries(application: Application) -> list[float]:
    start_us = INPUT.find_start_us(application.history)
    start = f"TIMESTAMPTZ '{datetime.fromtimestamp(start_us / 1e6, UTC).isoformat()}'"
    hour = f"event_time >= {start} AND event_time < {start} + INTERVAL 1 HOUR"
    seconds = []
    async with Fluvial(settings=application.deployment.settings) as app:
        for number in range(QUERY_RUNS):
            began = time.perf_counter()
            rows = await app.sql(f"FROM readings WHERE device = 'device-{100 + number:04}' AND {hour}")
            seconds.append(time.perf_counter() - began)
            if len(rows) != min(360, application.events // DEVICES):
                raise processes.MeasuredFailedError(f"the SELECT has returned {len(rows)} rows")
    return seconds
