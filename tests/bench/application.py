"""A deployment of an application: its input, its commands, and the check of all rows against DuckDB."""

import asyncio
import shutil
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from itertools import chain, count
from pathlib import Path
from typing import Any

import duckdb
import load
import processes
import pyarrow as pa
import pyarrow.parquet as pq
from application_input import ApplicationInput, History, RowsByTable
from application_live import BATCHES_PER_SECOND, EVENTS_PER_SECOND, LiveRun, LiveTraffic, Probes, Traffic
from bench import Bench, change_settings
from buildings_input import BuildingsInput
from deployments import Deployment, compile_kernels, new_deployment
from expected_rows import query

from fluvial import Fluvial
from fluvial.formats.avro.registry import Registry
from fluvial.library.events import encode_table_rows
from fluvial.stream_apps.loading import load_catalog
from fluvial.stream_apps.views.audit.reference import RowDifference, compare_rows, list_rows
from fluvial.transport.publisher import Publisher

ROWS_PER_FILE = 500_000
DISK_SAMPLE_SECONDS = 1.0
STEP_SECONDS = 0.5
# 2026-06-01.
KEPT_END_SECONDS = 1_780_272_000
# The check reads views of millions of rows.
CHECK_LIMITS = {"timeout_seconds": 3_600.0, "memory_mb": 8_192}
LOADING = "loading"


class Application:
    """A deployment, and a Parquet copy of all that was published to it."""

    def __init__(self, deployment: Deployment, folder: Path, source: ApplicationInput, history: History) -> None:
        self.input = source
        self.history = history
        self.deployment = deployment
        self.events = 0
        self.peak_disk_bytes = 0
        #: For each view of the last `compute_expected`, and under `LOADING` for the tables.
        self.duckdb_seconds: dict[str, float] = {}
        self._probes = 0
        self._folder = folder
        self._cache = Path(deployment.settings.worker.view_cache_dir)
        self.catalog = load_catalog(deployment.settings)
        self._file_numbers = count()

    def publish(self, table: str, rows: pa.Table) -> None:
        """Publish rows, and wait until Kafka has them."""
        self._keep_copy(table, rows)
        settings = self.deployment.settings
        topic = self.catalog.tables[table].topic
        records = self._prepare_encoder(table)(rows)

        async def publish() -> None:
            async with Publisher(settings.kafka) as publisher:
                await publisher.publish(topic, records.keys, records.values)

        asyncio.run(publish())

    def _keep_copy(self, table: str, rows: pa.Table) -> None:
        pq.write_table(
            rows, self._folder / f"{table}-{next(self._file_numbers):06}.parquet", compression=self.input.compression
        )

    def _prepare_encoder(self, table: str) -> Callable[[pa.Table], Any]:
        topic = self.catalog.tables[table].topic
        schema = self.catalog.schema_of(topic)
        with Registry(self.deployment.settings.registry) as registry:
            schema_id = registry.schema_id(f"{topic}-value", schema)
        return lambda rows: encode_table_rows(rows, schema, schema_id)

    def publish_initial_rows(self) -> None:
        """Publish all that precedes the events, and the first probe."""
        for table, rows in _list_filled([self.input.list_initial_rows(), self.input.list_probe_matches(self.history)]):
            self.publish(table, rows)
        self.publish(self.input.event_table, self._draw_probes(1).rows)

    def _draw_probes(self, number: int) -> Probes:
        counts = range(self._probes + 1, self._probes + 1 + number)
        self._probes += number
        return Probes(self.input.event_table, self.input.draw_probes(counts, self.history), counts, self.input.counters)

    def _draw_until(self, end: int, batch_events: int) -> Iterator[RowsByTable]:
        for first in range(self.events, end, batch_events):
            yield self.input.draw_events(range(first, min(first + batch_events, end)), self.history)
        self.events = end

    def run_live(self, traffic: Traffic) -> LiveRun:
        """Return the delays and the CPU load of a new process while the next events arrive."""
        end = self.events + traffic.seconds * traffic.events_per_second
        batches = list(self._draw_until(end, traffic.events_per_second // BATCHES_PER_SECOND))
        probes = self._draw_probes(1 + traffic.seconds)
        self._keep_copy(probes.table, probes.rows)
        for table in batches[0]:
            self._keep_copy(table, pa.concat_tables(batch[table] for batch in batches))
        encoders = {table: self._prepare_encoder(table) for table in batches[0]}
        return LiveTraffic(self.deployment, self.catalog, encoders, probes).measure(traffic, batches)

    async def send_traffic(self, should_stop: Callable[[], bool]) -> None:
        """Publish the usual traffic, with a probe in each step, for as long as some other work takes."""
        encoders = {table: self._prepare_encoder(table) for table in self.catalog.tables}
        step_events = round(EVENTS_PER_SECOND * STEP_SECONDS)
        due_at = time.monotonic()
        async with Publisher(self.deployment.settings.kafka) as publisher:
            while not should_stop():
                probes = self._draw_probes(1)
                batches = [*self._draw_until(self.events + step_events, step_events), {probes.table: probes.rows}]
                for table, rows in _list_filled(batches):
                    self._keep_copy(table, rows)
                    records = encoders[table](rows.combine_chunks())
                    await publisher.publish(self.catalog.tables[table].topic, records.keys, records.values)
                due_at += STEP_SECONDS
                await asyncio.sleep(due_at - time.monotonic())

    def publish_until(self, end: int) -> None:
        """Publish the next events, until there are so many."""
        for table, rows in _list_filled(self._draw_until(end, ROWS_PER_FILE)):
            self.publish(table, rows)

    def provide_history(self, events: int) -> None:
        """Publish the initial rows and so many events, unless an earlier run has left these in Kafka."""
        topic = self.catalog.tables[self.input.event_table].topic
        provide = self._keep_copy if load.records_in(self.deployment.settings.kafka, topic) else self.publish
        for table, rows in _list_filled(
            chain([self.input.list_initial_rows()], self._draw_until(events, ROWS_PER_FILE))
        ):
            provide(table, rows)

    def add_view(self, statement: str) -> None:
        """Add a view to the declarations, without applying them."""
        with Path(self.deployment.settings.worker.declarations).open("a") as file:
            file.write(statement)
        self.catalog = load_catalog(self.deployment.settings)

    def catch_up(self) -> processes.Usage:
        """Process the log in a new process, and watch the size of its cache."""
        with ThreadPoolExecutor(1) as pool:
            run = pool.submit(self.deployment.run, "run", "--until-caught-up")
            while wait([run], DISK_SAMPLE_SECONDS).not_done:
                with suppress(FileNotFoundError):  # evicted meanwhile
                    size = sum(path.stat().st_size for path in self._cache.rglob("*"))
                    self.peak_disk_bytes = max(self.peak_disk_bytes, size)
            return run.result()

    def clear_cache(self) -> None:
        """Let the next worker start without a disk."""
        shutil.rmtree(self._cache)
        self._cache.mkdir()

    def measure_input(self) -> int:
        """Return the bytes of all published rows as Parquet."""
        return sum(path.stat().st_size for path in self._folder.glob("*.parquet"))

    def measure_storage(self) -> int:
        """Return the bytes in the storage, with the files that await their removal."""
        return sum(path.stat().st_size for path in (self._folder / "storage").rglob("*") if path.is_file())

    def compute_expected(self) -> dict[str, pa.Table]:
        """Return DuckDB's rows of each view."""
        with duckdb.connect(config={"memory_limit": "8GB", "temp_directory": str(self._folder / "spill")}) as database:
            database.execute("SET TimeZone = 'UTC'")
            began = time.perf_counter()
            for table, declared in self.catalog.tables.items():
                files = str(self._folder / f"{table}-*.parquet")
                database.execute(f"CREATE TABLE {table} AS {_select_current_rows(declared.primary_key)}", [files])
            self.duckdb_seconds = {LOADING: time.perf_counter() - began}
            for view in self.catalog.views:
                began = time.perf_counter()
                database.execute(f"CREATE TABLE {view.name} AS {view.declared.select}")
                self.duckdb_seconds[view.name] = time.perf_counter() - began
            return {view.name: database.table(view.name).to_arrow_table() for view in self.catalog.views}

    def time_over_files(self, select: str) -> float:
        """Return the seconds in which DuckDB computes a query of the events straight from Parquet."""
        with duckdb.connect() as database:
            database.execute("SET TimeZone = 'UTC'")
            table = self.input.event_table
            database.read_parquet(str(self._folder / f"{table}-*.parquet")).create_view(table)
            began = time.perf_counter()
            database.execute(f"CREATE TABLE result AS {select}")
            return time.perf_counter() - began

    async def check(self) -> int:
        """Return the number of rows of all views, or raise `MeasuredFailedError` if one differs from DuckDB's."""
        expected_rows = self.compute_expected()
        async with Fluvial(settings=change_settings(self.deployment.settings, {"sql": CHECK_LIMITS})) as app:
            for name, expected in expected_rows.items():
                stored = await app.sql(f"FROM {name}", max_read=self.events)
                if difference := compare_tables(expected, stored):
                    raise processes.MeasuredFailedError(f"{name} differs from SQL: {difference}")
        return sum(map(len, expected_rows.values()))


def _list_filled(batches: Iterable[RowsByTable]) -> Iterator[tuple[str, pa.Table]]:
    return ((table, rows) for batch in batches for table, rows in batch.items() if len(rows))


def _select_current_rows(primary_key: tuple[str, ...]) -> str:
    if not primary_key:
        return "SELECT DISTINCT * FROM read_parquet(?)"
    versions = f"PARTITION BY {', '.join(primary_key)} ORDER BY filename DESC, file_row_number DESC"
    return f"FROM read_parquet(?) QUALIFY row_number() OVER ({versions}) = 1"


def compare_tables(expected: pa.Table, stored: pa.Table) -> RowDifference:
    """Like `compare_rows`. DuckDB first removes the identical rows, because millions of tuples would not fit into memory."""
    stored = stored.select(expected.schema.names)
    missing = query("FROM expected EXCEPT ALL FROM stored", expected=expected, stored=stored)
    unexpected = query("FROM stored EXCEPT ALL FROM expected", expected=expected, stored=stored)
    return compare_rows(list_rows(missing), list_rows(unexpected))


@dataclass(frozen=True, slots=True)
class Setup:
    """An application, as far as it differs from ``buildings.sql`` with the default settings.

    Attributes:
        declarations: replace those of the input.
        is_kept: its history has a fixed end, and stays in Kafka for the next run. Any other ends now.
        worker: further settings of this section.
        partitions: those of each topic, unless they are the default.
        kafka: further settings of this section.
    """

    events: int
    declarations: str | None = None
    is_kept: bool = False
    worker: Mapping[str, object] = field(default_factory=dict)
    partitions: int | None = None
    kafka: Mapping[str, object] = field(default_factory=dict)
    input: ApplicationInput = field(default_factory=BuildingsInput)


@contextmanager
def open_application(bench: Bench, setup: Setup) -> Iterator[Application]:
    """Yield an application whose code is compiled, and delete it afterwards."""
    source = setup.input
    name = source.declarations.stem
    sizes = {table: len(rows) for table, rows in source.list_initial_rows().items()} | {
        source.event_table: setup.events
    }
    with tempfile.TemporaryDirectory(dir=bench.build) as folder_name:
        folder = Path(folder_name)
        for part in ("cache", "storage"):
            (folder / part).mkdir()
        declarations = folder / source.declarations.name
        declarations.write_text(setup.declarations or source.declarations.read_text())
        worker = {"declarations": str(declarations), "shipped": False, "view_cache_dir": str(folder / "cache")}
        with new_deployment(
            bench,
            f"{name}-{setup.events}-{setup.partitions or 'default'}" if setup.is_kept else name,
            kept_inputs=sizes if setup.is_kept else None,
            worker={**worker, **setup.worker},
            kafka={**setup.kafka, **({"topic_partitions": f"*={setup.partitions}"} if setup.partitions else {})},
            storage={"url": str(folder / "storage")},
        ) as deployment:
            compile_kernels(bench, deployment, name)
            history = History(setup.events, KEPT_END_SECONDS if setup.is_kept else int(time.time()))
            yield Application(deployment, folder, source, history)
