"""The site of the lifecycle test in the simulation. Services run all the time, and commands get their arguments as typed."""

import asyncio
import socket
import traceback
from collections import ChainMap, defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import chdir, contextmanager, nullcontext
from dataclasses import replace
from datetime import UTC, datetime
from functools import cache, partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any
from unittest import mock

import typer

from fluvial.base.diagnostics.progress import ProgressUpdate
from fluvial.base.results.layout import ROW_ID
from fluvial.base.transport.messages import PlainRecord
from fluvial.base.transport.transactions import TransactionalPublisher
from fluvial.cli import build_app
from fluvial.cli.console import print_error, progress
from fluvial.cli.preloading import preload_parser
from fluvial.deployment.changes.declarations import load_service_catalog
from fluvial.deployment.snapshots.schema_ids import record_schemas
from fluvial.errors import FluvialError
from fluvial.operations.audit.views.reference import Row
from fluvial.operations.backups.restore import open_own_storage
from fluvial.serving.sandbox_start import starting_sandbox_early
from fluvial.serving.sql import connect
from fluvial.settings import merge_settings
from fluvial.stream_apps.checkpoints.table_lists import ListedTable, read_list
from fluvial.stream_apps.declare.declaration import SqlSource
from fluvial.stream_apps.plan.applied_loading import load_proposed_catalog
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.views.scheduling import cache_tasks, expiry_pacing
from fluvial.stream_apps.views.storage import segments
from fluvial.testing import simulation
from fluvial.testing.cassandra import ReplicaConditions
from fluvial.testing.kafka import NetworkConditions, PartitionLog
from fluvial.testing.loop import NO_PROCESS, Process, ProcessKilled, current_process
from fluvial.testing.memory import Deployment
from fluvial.testing.simulation import CHECKPOINTS, SEGMENTS, Plan
from support.expiring import START_MS
from support.lifecycle.running import ROUTED_TASKS, SequenceRun, declare_first
from support.lifecycle.simulated_clients import BlockingRunner, SimulatedTransactions, UnsandboxedDatabase
from support.lifecycle.sites import SQL_FILE, TABLES, Kill, LifecycleError, Outcome, read_intended_sql
from support.settings import configured
from support.simulated import blocking
from support.simulated.command_line import CommandLineDeployment
from support.simulated.deployments import plan_sql
from support.simulated.sql_deployments import ViolationError
from support.simulated.stored_tables import _draw_plan

TRAFFIC_SECONDS = 5.0
READING_SECONDS = 0.25
# A run costs about as much as it lasts, and every epoch takes several fetches.
FETCH_WAIT_SECONDS = (0.05, 0.3)
COMPACTION_SECONDS = 5.0
FAULT_SECONDS_PER_STEP = 20.0
MAX_OVERLAP_SECONDS = 4.0


def simulate(run: SequenceRun) -> tuple[str | None, list[str]]:
    """Return what has gone wrong, if anything, and the log."""
    with TemporaryDirectory() as folder, chdir(folder):
        site = SimulatedSite(run, Path(folder))
        site.run()
    return site.find_failure(), site.trace.lines


def _choose_plan(run: SequenceRun) -> Plan:
    if "faults" in run.sequence.traits:
        plan = _draw_plan(run.seed, FAULT_SECONDS_PER_STEP * (len(run.sequence.steps) + 1))
        network = replace(plan.network_conditions, latency=NetworkConditions().latency)
        return replace(plan, fetch_wait=FETCH_WAIT_SECONDS, network_conditions=network)
    return replace(
        _draw_plan(run.seed, 1.0),
        faults=(),
        failpoint_probability=0.0,
        static_members=False,
        checkpoint_seconds=10.0,
        rows_per_batch=100,
        network_conditions=NetworkConditions(),
        replica_conditions=ReplicaConditions(),
    )


@cache
def _declare_file(sql: str) -> Deployment:
    return Deployment(plan_sql(SqlSource(SQL_FILE, sql, is_file=True)))


@cache
def _build_command_line() -> Any:
    return typer.main.get_command(build_app())


class SimulatedSite(CommandLineDeployment):
    """A `Site`. The steps run in a greenlet, so its methods can block."""

    def __init__(self, run: SequenceRun, folder: Path) -> None:
        self.folder = folder
        self.start_time = datetime.fromtimestamp(START_MS / 1_000, UTC)
        self.parallelism = ROUTED_TASKS if "routed" in run.sequence.traits else None
        self._sequence_run = run
        self._outputs = defaultdict[Process | None, str](str)
        self._failpoints_left: dict[Process, int] = {}
        self._last_report = ""
        (folder / SQL_FILE).write_text(declare_first(run.sequence).write_sql())
        (folder / "backup").mkdir()
        super().__init__(_choose_plan(run), _declare_file(read_intended_sql(folder)).catalog, START_MS)
        self.settings = configured(self.settings, worker={"declarations": SQL_FILE})

    def run(self) -> None:
        service_count = 2 if "faults" in self._sequence_run.sequence.traits else 1
        with (
            mock.patch.multiple(simulation, WORKERS=service_count, SINKS=service_count),
            mock.patch.object(asyncio, "Runner", BlockingRunner),
            mock.patch.object(socket, "create_connection", side_effect=LifecycleError("a real server was contacted")),
            mock.patch.object(cache_tasks, "gc"),  # it would collect the garbage of all simulated processes
        ):
            super().run()

    async def operate(self) -> None:
        if "files" in self._sequence_run.sequence.traits:
            self._patch.setattr(segments, "MOST_BYTES_IN_MEMORY", 0)
            self._patch.setattr("fluvial.stream_apps.checkpoints.segments.MOVED_BYTES", 1)
        await self.run_with_lease("init", self._finish_init)
        try:
            await blocking.run_blocking(partial(self._sequence_run.take_steps, self))
        except LifecycleError as error:
            raise ViolationError(error) from None

    def end_faults(self) -> None:
        super().end_faults()
        self.fetching.wait = FETCH_WAIT_SECONDS

    async def read_tables(self) -> None:
        """Compact the checkpoints instead, or commands would spend most of their time on former ones."""
        while True:
            ends = {place: end for place, end in self._list_ends().items() if place.topic in (CHECKPOINTS, SEGMENTS)}
            topic_ids = dict(self.brokers.topic_ids)
            await asyncio.sleep(COMPACTION_SECONDS)
            for place, end in ends.items():
                if self.brokers.topic_ids.get(place.topic) == topic_ids[place.topic]:
                    self.brokers.expire(*place, end)

    def find_failure(self) -> str | None:
        return next(iter(self._list_failures()), None)

    def _finish_init(self) -> None:
        record_schemas(self.settings, self.catalog)

    def _list_replacements(self) -> dict[Any, Any]:
        replacements = super()._list_replacements()
        del replacements[load_proposed_catalog]  # there is a real file
        return replacements | {
            merge_settings: lambda *_: self.settings,
            progress: lambda: nullcontext(self._report),
            preload_parser: lambda: None,
            starting_sandbox_early: nullcontext,
            connect: UnsandboxedDatabase,
            TransactionalPublisher: partial(SimulatedTransactions, self.brokers),
        }

    def _load_file(self) -> None:
        self._install(_declare_file(read_intended_sql(self.folder)))

    def _load_for_service(self) -> Catalog:
        return load_service_catalog(self.settings)

    def _new_app(self, *arguments: Any, **options: Any) -> Any:
        app = super()._new_app(*arguments, **options)
        app.topic_ids = ChainMap(app.topic_ids, self.brokers.topic_ids)  # a real one also learns those of new topics
        return app

    # --- commands

    def note(self, text: str) -> None:
        self.trace.note(text)

    def run_fluvial(self, arguments: Sequence[str], kill: Kill | None, send_traffic: Callable[[], None]) -> Outcome:
        self._load_file()
        process = Process(self.loop, f"{arguments[0]}#{len(self.processes)}")
        self.processes.append(process)
        self.note(f"{process.name}: $ fluvial {' '.join(arguments)}")
        process.start(partial(self._call_command_line, process, arguments))
        if kill and kill.failpoints:
            self._failpoints_left[process] = kill.failpoints
        elif kill:
            self.loop.call_later(kill.seconds, process.kill, context=NO_PROCESS)
        pause_seconds = self.rng.uniform(0, 1)
        while not blocking.wait_for(asyncio.wait([process.ended], timeout=pause_seconds))[0]:
            send_traffic()
            pause_seconds = self.rng.expovariate(1 / TRAFFIC_SECONDS)
        error = process.ended.result()
        self.note(f"{process.name} ends with {error!r}")
        if error is not None and not isinstance(error, SystemExit):
            raise LifecycleError(f"{process.name} crashes: {''.join(traceback.format_exception(error))}")
        return Outcome(error and error.code, self._outputs[process])

    async def _call_command_line(self, process: Process, arguments: Sequence[str]) -> None:
        def call() -> int:
            try:
                return _build_command_line().main(list(arguments), "fluvial", standalone_mode=False) or 0
            except FluvialError as error:
                print_error(error.message, error.hint)
                return 1

        process.kill(SystemExit(await blocking.run_blocking(call)))

    def overlap(self, first: Callable[[], None], second: Callable[[], None]) -> None:
        async def run_both() -> None:
            running = asyncio.create_task(blocking.run_blocking(first))
            await asyncio.sleep(self.rng.uniform(0, MAX_OVERLAP_SECONDS))
            await asyncio.gather(running, blocking.run_blocking(second))

        blocking.wait_for(run_both())

    def _print(self, line: str = "", *, nl: bool = True, **_: Any) -> None:
        self._outputs[current_process()] += f"{line}\n" if nl else line
        self.note(f"> {line}")

    def _report(self, step: ProgressUpdate) -> None:
        if (line := f"{step.subject}: {step.message}") != self._last_report:
            self._last_report = line
            self.note(f"~ {line}")

    def _reach_failpoint(self, name: str) -> None:
        process = current_process()
        # These are reached for each partition, and would use up any count.
        if process in self._failpoints_left and not name.startswith("checkpoint."):
            self._failpoints_left[process] -= 1
            if not self._failpoints_left[process]:
                self.note(f"{process.name} is killed at {name}")
                process.kill()
                raise ProcessKilled(name)
        super()._reach_failpoint(name)

    # --- records and rows

    def has_topic(self, table: str) -> bool:
        return table in self.brokers.topic_ids

    def append(self, table: str, key: bytes, value: bytes) -> None:
        self.kafka.append(table, self.kafka.partition_of(table, key), [PlainRecord(-1, 0, key, value)])

    def read_rows(self, view: str) -> list[Row]:
        return self.stored_views.read(next(one for one in self.catalog.views if one.name == view))

    @contextmanager
    def watch_keys(self, observe: Callable[[Mapping[str, Sequence[object]]], None]) -> Iterator[None]:
        async def keep_observing() -> None:
            while True:
                await asyncio.sleep(READING_SECONDS)
                observe(self._read_keys())

        observe(self._read_keys())
        watching = asyncio.create_task(keep_observing())
        try:
            yield
        finally:
            watching.cancel()
        observe(self._read_keys())

    def _read_keys(self) -> dict[str, list[object]]:
        """Unlike a query, this repairs no replica. A primary key ends with the partition and the id."""
        cassandra = self.cassandra
        views = (name for name, table in cassandra.tables.items() if ROW_ID in table.columns)
        return {
            view: [key[:-2] for key in cassandra.live(cassandra.merged(view, cassandra.replicas))] for view in views
        }

    def wait_for_views(self, find_differences: Callable[[], Iterable[str]]) -> None:
        self._load_file()
        blocking.wait_for(self._wait_until_none(find_differences))
        self._has_lost_system = False

    def wait_for_servers(self) -> None:
        replicas = self.cassandra.replicas
        blocking.wait_for(self._wait_until_none(lambda: ["a node is down" for one in replicas if not one.up]))

    def wait_until_stored(self) -> None:
        blocking.wait_for(self._wait_until_none(self.list_unrouted))
        tables = self.deployment.catalog.tables.values()
        ends = {
            (table.name, partition): log.records[-1].offset + 1
            for table in tables
            for partition, log in enumerate(self.kafka.topics[table.task_topic])
            if log.records
        }

        def find_unlisted() -> Iterator[str]:
            offsets = {(one.name, one.partition): one.component["next_offset"] for one in self._read_lists()}
            return (f"the list of {place} is behind" for place, end in ends.items() if offsets.get(place, 0) < end)

        blocking.wait_for(self._wait_for_checkpoints(()))
        blocking.wait_for(self._wait_until_none(find_unlisted))

    def expire_events(self) -> None:
        def find_unexpired() -> Iterator[str]:
            horizons = [
                one.component["history"].get("horizon_ms") for one in self._read_lists() if one.name == "orders"
            ]
            if len(horizons) < self.count_tasks() or not all(horizons):
                yield "events have not expired"

        self._patch.setattr(expiry_pacing, "IMPORT_PAUSE_MS", 0)
        blocking.wait_for(self._wait_until_none(lambda: [*find_unexpired(), *self._find_unsaved()]))
        self.wait_until_stored()

    def _read_lists(self) -> list[ListedTable]:
        storage = open_own_storage(self.settings)
        return [table for folder in storage.list_table_folders() if (table := read_list(storage, folder))]

    def delete_records(self) -> None:
        kept_topics = {
            topic: {"retention.ms": "-1"} for topic in self.brokers.configs if topic.endswith(".dead-letter")
        }
        with mock.patch.dict(self.brokers.configs, kept_topics):
            if self._may_start.is_set():
                blocking.wait_for(self._delete_processed_records())
            else:
                for place, end in self._list_ends().items():
                    self.brokers.expire(*place, end, self._list_topics_of_events())

    def _append_ticks(self) -> None:
        """Do nothing: there is traffic."""

    # --- services and servers

    def stop_services(self) -> None:
        blocking.wait_for(self._stop_services())

    def start_services(self) -> None:
        blocking.wait_for(self._start_services())

    def restart(self, kinds: Collection[str]) -> None:
        for service in self.services:
            if service.kind in kinds and service.process is not None:
                service.process.kill()

    def count_tasks(self) -> int:
        return self.division.tasks or len(self.kafka.topics["orders"])

    def set_parallelism(self, tasks: int) -> None:
        self.settings = configured(self.settings, worker={"parallelism": tasks})

    def add_partitions(self) -> None:
        self._has_lost_system = True  # workers without routers stop
        for table in TABLES:
            self.kafka.topics[table].append(PartitionLog())
            for group in self._groups.values():
                group.partitions[table] = len(self.kafka.topics[table])

    def empty(self, systems: Collection[str]) -> None:
        self._empty(systems)
