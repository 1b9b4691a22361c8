"""A deployment of an application: its input, its commands, and the check of all rows against DuckDB."""

import asyncio
import shutil
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from itertools import count
from pathlib import Path
from typing import Any

import load
import processes
import pyarrow as pa
import pyarrow.parquet as pq
from application_history import ROWS_PER_FILE, HistoryFiles, draw_batches, list_filled, name_file, split_evenly
from application_input import ApplicationInput, History, RowsByTable
from application_live import BATCHES_PER_SECOND, EVENTS_PER_SECOND, LiveRun, LiveTraffic, Probes, Traffic, open_counters
from application_rows import compute_views
from bench import Bench, change_settings
from buildings_input import BuildingsInput
from deployments import Deployment, compile_kernels, new_deployment
from expected_rows import query

from fluvial import Fluvial
from fluvial.base.transport.publisher import Publisher
from fluvial.base.transport.registry import Registry
from fluvial.library.events import encode_table_rows
from fluvial.operations.audit.views.reference import RowDifference, compare_rows, list_rows
from fluvial.settings import Settings
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.loading import load_catalog

DISK_SAMPLE_SECONDS = 1.0
STEP_SECONDS = 0.5
# The check reads views of millions of rows.
CHECK_LIMITS = {"timeout_seconds": 3_600.0, "memory_mb": 8_192}
# Returns a function that makes the keys and values of records from the rows of a table.
PrepareEncoder = Callable[[Settings, Catalog, str], Callable[[pa.Table], Any]]


class Application:
    """A deployment, and a Parquet copy of all that was published to it."""

    def __init__(self, deployment: Deployment, folder: Path, setup: "Setup", history: History) -> None:
        self.input = setup.input
        self._encoder = setup.encoder
        self.history = history
        self.deployment = deployment
        self.events = 0
        self.peak_disk_bytes = 0
        #: Of the last `compute_expected`.
        self.duckdb_seconds = 0.0
        self._probes = 0
        self._folder = folder
        self._cache = Path(deployment.settings.worker.view_cache_dir)
        self.catalog = load_catalog(deployment.settings)
        self._file_numbers = count()

    def publish(self, table: str, rows: pa.Table) -> None:
        """Publish rows, and wait until Kafka has them."""
        self._keep_copy(table, rows)
        self._send(table, rows)

    def _send(self, table: str, rows: pa.Table) -> None:
        send_rows(self.deployment.settings, self.catalog, table, rows, self._encoder)

    def _keep_copy(self, table: str, rows: pa.Table) -> None:
        pq.write_table(rows, self._name_next_file(table), compression=self.input.compression)

    def _name_next_file(self, table: str) -> Path:
        return self._folder / name_file(table, next(self._file_numbers))

    def _prepare_encoder(self, table: str) -> Callable[[pa.Table], Any]:
        return self._encoder(self.deployment.settings, self.catalog, table)

    def publish_initial_rows(self) -> None:
        """Publish all that precedes the events, and the first probe."""
        for table, rows in list_filled([self.input.list_initial_rows(), self.input.list_probe_matches(self.history)]):
            self.publish(table, rows)
        self.publish(self.input.event_table, self._draw_probes(1).rows)

    def _draw_probes(self, number: int) -> Probes:
        counts = range(self._probes + 1, self._probes + 1 + number)
        self._probes += number
        return Probes(self.input.event_table, self.input.draw_probes(counts, self.history), counts)

    def _draw_until(self, end: int, batch_events: int) -> Iterator[RowsByTable]:
        yield from draw_batches(self.input, self.history, range(self.events, end), batch_events)
        self.events = end

    def run_live(self, traffic: Traffic) -> LiveRun:
        """Return the delays and the CPU load of a new process while the next events arrive."""
        live_traffic = self.prepare_traffic(traffic)
        with (
            open_counters(self.deployment, self.catalog, self.input.counters) as counters,
            self.deployment.start("run") as service,
        ):
            return live_traffic.measure(service, counters)

    def prepare_traffic(self, traffic: Traffic) -> LiveTraffic:
        """Draw the next events. From now on, `check` expects them."""
        events = traffic.seconds * traffic.events_per_second
        [rows_by_table] = self._draw_until(self.events + events, events)
        probes = self._draw_probes(1 + traffic.seconds)
        self._keep_copy(probes.table, probes.rows)
        for table, rows in rows_by_table.items():
            self._keep_copy(table, rows)
        encoders = {table: self._prepare_encoder(table) for table in rows_by_table}
        batches = list(split_evenly(rows_by_table, traffic.seconds * BATCHES_PER_SECOND))
        return LiveTraffic(self.deployment, self.catalog, encoders, probes, traffic, batches)

    async def send_traffic(self, should_stop: Callable[[], bool]) -> None:
        """Publish the usual traffic, with a probe in each step, for as long as some other work takes."""
        encoders = {table: self._prepare_encoder(table) for table in self.catalog.tables}
        step_events = round(EVENTS_PER_SECOND * STEP_SECONDS)
        due_at = time.monotonic()
        async with Publisher(self.deployment.settings.kafka) as publisher:
            while not should_stop():
                probes = self._draw_probes(1)
                batches = [*self._draw_until(self.events + step_events, step_events), {probes.table: probes.rows}]
                for table, rows in list_filled(batches):
                    self._keep_copy(table, rows)
                    records = encoders[table](rows.combine_chunks())
                    await publisher.publish(self.catalog.tables[table].topic, records.keys, records.values)
                due_at += STEP_SECONDS
                await asyncio.sleep(due_at - time.monotonic())

    def publish_until(self, end: int) -> None:
        """Publish the next events, until there are so many."""
        for table, rows in list_filled(self._draw_until(end, ROWS_PER_FILE)):
            self.publish(table, rows)

    def provide_history(self, files: HistoryFiles) -> None:
        """Publish the rows of each table, unless an earlier run has left these in Kafka."""
        kafka = self.deployment.settings.kafka
        kept_tables = {name for name, table in self.catalog.tables.items() if load.records_in(kafka, table.topic)}
        for table, path in files.files:
            self._name_next_file(table).hardlink_to(path)
            if table not in kept_tables:
                self._send(table, pq.read_table(path).combine_chunks())
        self.events = files.history.events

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

    def compute_expected(self) -> RowsByTable:
        """Return DuckDB's rows of each view."""
        run = compute_views(self.catalog, self._folder)
        self.duckdb_seconds = run.seconds
        return run.rows

    async def check(self, expected_rows: RowsByTable | None = None) -> int:
        """Return the number of rows of all views, or raise `MeasuredFailedError` if one differs from DuckDB's."""
        expected_rows = expected_rows or self.compute_expected()
        async with Fluvial(settings=change_settings(self.deployment.settings, {"sql": CHECK_LIMITS})) as app:
            for name, expected in expected_rows.items():
                stored = await app.sql(f"FROM {name}", max_read=self.events)
                if difference := compare_tables(expected, stored):
                    raise processes.MeasuredFailedError(f"{name} differs from SQL: {difference}")
        return sum(map(len, expected_rows.values()))


def prepare_encoder(settings: Settings, catalog: Catalog, table: str) -> Callable[[pa.Table], Any]:
    """Return a function that makes records of a table's rows."""
    topic = catalog.tables[table].topic
    schema = catalog.schema_of(topic)
    with Registry(settings.registry) as registry:
        schema_id = registry.schema_id(f"{topic}-value", schema)
    return lambda rows: encode_table_rows(rows, schema, schema_id)


def send_rows(
    settings: Settings, catalog: Catalog, table: str, rows: pa.Table, encoder: PrepareEncoder = prepare_encoder
) -> None:
    """Publish rows of a table, and wait until Kafka has them."""
    records = encoder(settings, catalog, table)(rows)

    async def publish() -> None:
        async with Publisher(settings.kafka) as publisher:
            await publisher.publish(catalog.tables[table].topic, records.keys, records.values)

    asyncio.run(publish())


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
        files: the history, which is published at once. Without them, the topics are empty, and the history ends now.
        is_kept: the rows of these files stay in Kafka for the next run.
        worker: further settings of this section.
        partitions: those of each topic, unless they are the default.
        kafka: further settings of this section.
    """

    events: int
    declarations: str | None = None
    files: HistoryFiles | None = None
    is_kept: bool = False
    worker: Mapping[str, object] = field(default_factory=dict)
    partitions: int | None = None
    kafka: Mapping[str, object] = field(default_factory=dict)
    input: ApplicationInput = field(default_factory=BuildingsInput)
    encoder: PrepareEncoder = prepare_encoder


def _name_deployment(setup: Setup) -> str:
    """Deployments with the same name have the same topics."""
    if setup.files is None:
        return setup.input.declarations.stem
    name = f"{setup.files.name}-{setup.events}-{setup.partitions or 'default'}"
    return name if setup.is_kept else f"{name}-live"


@contextmanager
def open_application(bench: Bench, setup: Setup) -> Iterator[Application]:
    """Yield an application whose code is compiled, and delete it afterwards."""
    source = setup.input
    name = source.declarations.stem
    kept_files = setup.files if setup.is_kept else None
    with tempfile.TemporaryDirectory(dir=bench.build) as folder_name:
        folder = Path(folder_name)
        for part in ("cache", "storage"):
            (folder / part).mkdir()
        declarations = folder / source.declarations.name
        declarations.write_text(setup.declarations or source.declarations.read_text())
        worker = {"declarations": str(declarations), "shipped": False, "view_cache_dir": str(folder / "cache")}
        with new_deployment(
            bench,
            _name_deployment(setup),
            kept_inputs=kept_files.row_counts if kept_files else None,
            worker={**worker, **setup.worker},
            kafka={**setup.kafka, **({"topic_partitions": f"*={setup.partitions}"} if setup.partitions else {})},
            storage={"url": str(folder / "storage")},
        ) as deployment:
            compile_kernels(bench, deployment, name)
            history = setup.files.history if setup.files else History(setup.events, int(time.time()))
            application = Application(deployment, folder, setup, history)
            if setup.files:
                application.provide_history(setup.files)
            yield application
