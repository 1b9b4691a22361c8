"""A whole application, ``buildings.sql``: what it stores, and which costs grow with its history. DuckDB checks all rows."""

import asyncio
import shutil
import statistics
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import ExitStack, suppress
from datetime import UTC, datetime
from functools import partial
from itertools import count
from pathlib import Path
from typing import Any

import duckdb
import processes
import pyarrow as pa
import pyarrow.parquet as pq
from bench import Bench, Result
from buildings_input import DEVICES, INTERVAL_US, PROBE, draw_probes, draw_readings, list_devices
from buildings_live import EVENTS_PER_SECOND, SECONDS, LiveTraffic
from buildings_variants import declare_variants
from deployments import Deployment, change_settings, compile_kernels, new_deployment
from stored_bytes import measure_checkpoints

from fluvial import Fluvial
from fluvial.formats.avro.registry import Registry
from fluvial.library.events import encode_table_rows
from fluvial.serving.freshness import wait_for_views
from fluvial.stream_apps.loading import load_catalog
from fluvial.stream_apps.views.audit.reference import compare_rows, list_rows
from fluvial.transport.publisher import Publisher

DECLARATIONS = Path(__file__).with_name("buildings.sql")
ROWS_PER_FILE = 500_000
DISK_SAMPLE_SECONDS = 1.0
QUERY_RUNS = 7
WORKERS = 3
# With those of the file, these are 100.
ADDED_VIEWS = 88
LATE_EVENTS = 1_000
EVENTS_PER_DAY = DEVICES * 86_400_000_000 // INTERVAL_US
# 50 million events get 500 MB.
EVENTS_PER_CACHE_MB = 100_000


class _Application:
    """A deployment, and a Parquet copy of all that was published to it. Its history will end now, with ``events`` readings."""

    def __init__(self, deployment: Deployment, folder: Path, events: int) -> None:
        self.deployment = deployment
        self.readings = 0
        self.peak_disk_bytes = 0
        self.duckdb_seconds = 0.0
        self._probes = 0
        self._folder = folder
        self._cache = Path(deployment.settings.worker.view_cache_dir)
        self._catalog = load_catalog(deployment.settings)
        self._file_numbers = count()
        self._end_us = int(time.time()) * 1_000_000
        self._start_us = self._end_us - events // DEVICES * INTERVAL_US

    def publish(self, table: str, rows: pa.Table) -> None:
        """Publish rows, and wait until Kafka has them."""
        self._keep_copy(table, rows)
        settings = self.deployment.settings
        topic = self._catalog.tables[table].topic
        records = self._prepare_encoder(table)(rows)

        async def publish() -> None:
            async with Publisher(settings.kafka) as publisher:
                await publisher.publish(topic, records.keys, records.values)

        asyncio.run(publish())

    def _keep_copy(self, table: str, rows: pa.Table) -> None:
        pq.write_table(rows, self._folder / f"{table}-{next(self._file_numbers)}.parquet")

    def _prepare_encoder(self, table: str) -> Callable[[pa.Table], Any]:
        topic = self._catalog.tables[table].topic
        schema = self._catalog.schema_of(topic)
        with Registry(self.deployment.settings.registry) as registry:
            schema_id = registry.schema_id(f"{topic}-value", schema)
        return lambda rows: encode_table_rows(rows, schema, schema_id)

    def publish_devices(self) -> None:
        """Publish all devices, and the first reading of the probe."""
        self.publish("devices", list_devices())
        self.publish("devices", pa.table({"device": [PROBE], "building": [PROBE], "max_celsius": [25.0]}))
        self.publish("readings", self._draw_probes(1))

    def _draw_probes(self, number: int) -> pa.Table:
        first = self._probes + 1
        self._probes += number
        return draw_probes(range(first, first + number), self._end_us)

    def measure_live(self) -> dict[str, float]:
        """Return the delays and the CPU load while the next readings arrive."""
        readings = draw_readings(range(self.readings, self.readings + SECONDS * EVENTS_PER_SECOND), self._start_us)
        self.readings += len(readings)
        probes = self._draw_probes(1 + SECONDS)
        self._keep_copy("readings", pa.concat_tables([readings, probes]))
        return LiveTraffic(self.deployment, self._catalog, self._prepare_encoder("readings")).measure(readings, probes)

    def publish_until(self, end: int) -> None:
        """Publish the next readings, until there are so many."""
        for first in range(self.readings, end, ROWS_PER_FILE):
            self.publish("readings", draw_readings(range(first, min(first + ROWS_PER_FILE, end)), self._start_us))
        self.readings = end

    def publish_late(self) -> None:
        """Publish readings between those of the first day, and repetitions of these."""
        end = min(self.readings, EVENTS_PER_DAY)
        rows = draw_readings(range(0, end, end // LATE_EVENTS + 1), self._start_us + INTERVAL_US // 2)
        self.publish("readings", pa.concat_tables([rows, rows]))

    def catch_up(self) -> processes.Usage:
        """Process the log in a new process, and watch the size of its cache."""
        with ThreadPoolExecutor(1) as pool:
            run = pool.submit(self.deployment.run, "run", "--until-caught-up")
            while wait([run], DISK_SAMPLE_SECONDS).not_done:
                with suppress(FileNotFoundError):  # evicted meanwhile
                    size = sum(path.stat().st_size for path in self._cache.rglob("*"))
                    self.peak_disk_bytes = max(self.peak_disk_bytes, size)
            return run.result()

    def measure_costs(self) -> dict[str, float]:
        """Return the seconds of a takeover without a disk, which finds one new reading, and those of a query."""
        shutil.rmtree(self._cache)
        self._cache.mkdir()
        self.publish_until(self.readings + 1)
        takeover = self.catch_up()
        return {
            "seconds until a takeover reads the log": takeover.start_seconds,
            "seconds until it has updated all views and ended": takeover.seconds,
            "seconds for the SELECT of one device and hour": statistics.median(asyncio.run(self._time_queries())),
        }

    async def _time_queries(self) -> list[float]:
        start = f"TIMESTAMPTZ '{datetime.fromtimestamp(self._start_us / 1e6, UTC).isoformat()}'"
        hour = f"event_time >= {start} AND event_time < {start} + INTERVAL 1 HOUR"
        seconds = []
        async with Fluvial(settings=self.deployment.settings) as app:
            for number in range(QUERY_RUNS):
                began = time.perf_counter()
                rows = await app.sql(f"FROM readings WHERE device = 'device-{100 + number:04}' AND {hour}")
                seconds.append(time.perf_counter() - began)
                if len(rows) != min(360, self.readings // DEVICES):
                    raise processes.MeasuredFailedError(f"the SELECT has returned {len(rows)} rows")
        return seconds

    async def check(self) -> int:
        """Return the number of rows of all views, or raise `MeasuredFailedError` if one differs from DuckDB's."""
        row_count = 0
        with duckdb.connect(config={"memory_limit": "8GB", "temp_directory": str(self._folder / "spill")}) as database:
            database.execute("SET TimeZone = 'UTC'")
            began = time.perf_counter()
            for table in self._catalog.tables:
                files = str(self._folder / f"{table}-*.parquet")
                database.execute(f"CREATE TABLE {table} AS SELECT DISTINCT * FROM read_parquet(?)", [files])
            for view in self._catalog.views:
                database.execute(f"CREATE TABLE {view.name} AS {view.declared.select}")
            self.duckdb_seconds = time.perf_counter() - began
            async with Fluvial(settings=self.deployment.settings) as app:
                for view in self._catalog.views:
                    expected = database.table(view.name).to_arrow_table()
                    stored = await app.sql(f"FROM {view.name}", max_read=self.readings)
                    if difference := compare_rows(list_rows(expected), list_rows(stored.select(expected.schema.names))):
                        raise processes.MeasuredFailedError(f"{view.name} differs from SQL: {difference}")
                    row_count += len(expected)
        return row_count


def measure_application(bench: Bench) -> Result:
    """With the default settings."""
    return _measure(bench, bench.sizes.view_records // 2, {}, _run)


def measure_small_cache(bench: Bench) -> Result:
    """With ten times the events, and a cache of ten bytes for each."""
    events = 5 * bench.sizes.view_records
    return _measure(bench, events, {"view_disk_mb": events // EVENTS_PER_CACHE_MB}, _run)


def measure_kills(bench: Bench) -> Result:
    """With three workers, which are killed in turn while events arrive."""
    return _measure(bench, WORKERS * SECONDS * EVENTS_PER_SECOND, {}, _run_with_kills)


def measure_many_views(bench: Bench) -> Result:
    """With 100 different views, under live traffic."""
    return _measure(bench, 10 * DEVICES, {}, _run_live, ADDED_VIEWS)


def _run_live(application: _Application, events: int) -> Result:
    application.publish_devices()
    application.publish_until(events)
    backfill = application.catch_up()
    figures = application.measure_live()
    application.catch_up()
    check = f"all {asyncio.run(application.check()):,} rows equal SQL"
    return Result("", events, backfill.seconds, backfill.cpu_seconds, backfill.peak_mb, check, figures=figures)


def _run_with_kills(application: _Application, events: int) -> Result:
    deployment = application.deployment
    catalog = load_catalog(deployment.settings)
    # Commands add the prefix when they load the settings.
    sink_group = deployment.settings.kafka.id(deployment.settings.sink.group)
    settings = change_settings(deployment.settings, {"sink": {"group": sink_group}})
    wait_for_all = partial(wait_for_views, settings, catalog, [view.name for view in catalog.views], 120)
    application.publish_devices()
    with ExitStack() as services:
        services.enter_context(deployment.start("sink"))
        workers = [services.enter_context(deployment.start("worker")) for _ in range(WORKERS)]
        wait_for_all()
        began = time.monotonic()
        for second in range(WORKERS * SECONDS):
            time.sleep(max(began + second - time.monotonic(), 0))
            application.publish_until(application.readings + EVENTS_PER_SECOND)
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


def _measure(
    bench: Bench, events: int, limits: dict[str, int], run: Callable[[_Application, int], Result], added_views: int = 0
) -> Result:
    with tempfile.TemporaryDirectory(dir=bench.build) as name:
        folder = Path(name)
        for part in ("cache", "storage"):
            (folder / part).mkdir()
        declarations = folder / DECLARATIONS.name
        declarations.write_text(DECLARATIONS.read_text() + declare_variants(added_views))
        worker = {
            "declarations": str(declarations),
            "shipped": False,
            "view_cache_dir": str(folder / "cache"),
            **limits,
        }
        with new_deployment(bench, "buildings", worker=worker, storage={"url": str(folder / "storage")}) as deployment:
            compile_kernels(bench, deployment, "views")
            return run(_Application(deployment, folder, events), events)


def _run(application: _Application, events: int) -> Result:
    application.publish_devices()
    figures = {}
    backfills = []
    for history in (events // 10, events):
        application.publish_until(history)
        backfills.append(application.catch_up())
        costs = application.measure_costs() | application.measure_live()
        figures |= {f"{name}, after {history:,} events": value for name, value in costs.items()}
    application.publish_late()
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
