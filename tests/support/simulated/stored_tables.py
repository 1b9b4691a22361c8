"""Simulated runs of several random views, whose history is only in the stored tables.

Before each step, Kafka deletes all processed records. During it, further records arrive, which repeat, replace and precede
earlier ones. After it, views and tables must equal DuckDB over everything that was ever sent.
"""

import asyncio
import itertools
import random
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import replace
from datetime import timedelta

import pyarrow as pa

from fluvial.base.formats.avro.schema import read_datum
from fluvial.base.transport.deployment import read_deployment
from fluvial.operations.apply.changes import PlanOptions
from fluvial.operations.audit.views.reference import Row, compare_rows, list_rows
from fluvial.stream_apps.checkpoints.removal import SWEEP_SECONDS
from fluvial.stream_apps.declare.sql.definitions import View
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.views.planned import PlannedView
from fluvial.stream_apps.views.deployment.table_reader import StoredTableReader
from fluvial.stream_apps.views.runtime.view_operator import ViewOperator
from fluvial.testing.memory import Deployment
from fluvial.testing.simulation import Fault, Plan, Service, draw_plan
from fluvial.testing.view_checks import check_versions
from support import dataflows
from support.dataflows import START, TABLES, random_records, rows_by_sql
from support.random_views import Grammar
from support.simulated.sql_deployments import (
    STORAGE_URL,
    SURVEY_SECONDS,
    SqlDeployment,
    ViolationError,
    plan_with_tables,
)

STEPS = ("add view", "change view", "interrupt store", "replace worker")
# Of each table, without repetitions.
RECORDS_PER_STEP = 10
TRAFFIC_SECONDS = 30
# About how long a step takes.
STEP_SECONDS = 80
# Longer than a session, so that the group goes on without the worker.
PAUSE_SECONDS = 30
OUTAGE_SECONDS = 45
# The grammar hardly ever draws a view that is computed by kernels.
COMPILED_SELECT = """
SELECT meter AS k, date_trunc('hour', t) AS t, count(*) AS n, max(power) AS x FROM readings GROUP BY ALL
"""
# Each is repartitioned, and read by a view that is added later.
RUNNING_SELECTS = {
    "sites": "SELECT site, count(*) AS n FROM readings GROUP BY site",
    "sizes": "SELECT n % 3 AS size, max(n) AS n FROM sites GROUP BY ALL",
}


def _draw_plan(seed: int, duration: float) -> Plan:
    """Return a plan whose faults are spread over all steps. With slower servers, the first step would outlast them."""
    plan = draw_plan(seed)
    stretch = duration / plan.duration
    return replace(
        plan,
        duration=duration,
        # Damage to the only checkpoint needs `fluvial apply`. It is a step of `OperatedViews`.
        faults=tuple(replace(fault, at=stretch * fault.at) for fault in plan.faults if fault.kind != "bit flip"),
        replica_conditions=replace(plan.replica_conditions, slow=0.0, lost=0.0, hot=0.0),
        fetch_wait=(0.5, 2.5),
        max_fetch_records=max(plan.max_fetch_records, 15),
        checkpoint_seconds=max(plan.checkpoint_seconds, 7.0),
        failpoint_probability=plan.failpoint_probability / (2 * stretch),
    )


class RandomViews(SqlDeployment):
    """Takes some of `STEPS` in turn, beside the faults of its plan. ``occurrences`` counts what has really happened."""

    def __init__(self, seed: int, steps: Sequence[str], storage_url: str | None = STORAGE_URL) -> None:
        self._steps = steps
        self._choices = random.Random(f"choices {seed}")
        self._view_numbers = itertools.count()
        # Each view comes after those that it reads.
        self._views = {name: self._draw_view(name) for name in ("first", "second")}
        self._records = random_records(self._choices, RECORDS_PER_STEP * (len(steps) + 2))
        self._sent_count = 0
        self.occurrences = Counter[str]()
        plan = _draw_plan(seed, STEP_SECONDS * (len(steps) + 1))
        super().__init__(plan, self._declare(), int((START + timedelta(days=1)).timestamp() * 1000), storage_url)

    def _draw_view(self, name: str) -> list[View]:
        grammar = Grammar(self._choices.random(), prefix=f"input{next(self._view_numbers)}_")
        select = grammar.draw_query(depth=1)  # with tiny thresholds, nested joins take minutes
        return [*itertools.starmap(View, grammar.earlier.items()), View(name, select)]

    def _declare(self) -> Catalog:
        views = itertools.chain.from_iterable(self._views.values())
        return plan_with_tables({view.name: view.select for view in views})

    async def operate(self) -> None:
        await asyncio.gather(self._send_records(), self._send_records())
        await self._require_equal_views()
        for step in self._steps:
            await self._delete_processed_records()
            self.trace.note(f"step: {step}")
            await asyncio.gather(getattr(self, f"_{step.replace(' ', '_')}")(), self._send_records())
            await self._require_equal_views()
        await self._delete_processed_records()
        self.occurrences["expired events"] = sum(bool(record.value) for record in self.expired_records["readings"])
        await self._wait_until_none(self._find_forks)
        if self.settings.storage.url:
            await asyncio.sleep(SURVEY_SECONDS + 2 * SWEEP_SECONDS)  # until the workers have decided about every file
            await self._wait_until_none(self._find_wrong_files, poll_seconds=15)
        await self.run_command("select", self._require_equal_tables)
        self.occurrences["failed requests"] = self.store.failures.total()
        self.occurrences["removed files"] = self.store.successes["remove"]
        self.occurrences["downloads after eviction"] = self.store.repeated_downloads

    async def read_tables(self) -> None:
        """Do nothing: `_require_equal_views` checks the versions."""

    async def _send_records(self) -> None:
        begin = self._sent_count
        self._sent_count += len(self._records["readings"]) // (len(self._steps) + 2)
        # Few bursts, because each causes a refresh of all views.
        times = [self.loop.time() + self._choices.uniform(0, TRAFFIC_SECONDS) for _ in range(3)]
        messages = [
            replace(self._encode(table, row), at=self._choices.choice(times))
            for table, rows in self._records.items()
            for row in rows[begin : self._sent_count]
        ]
        await asyncio.gather(*(self._send([message]) for message in messages))

    # --- steps

    async def _add_view(self) -> None:
        name = f"added{len(self._views)}"
        self._views[name] = [View(f"{name}_hours", COMPILED_SELECT), *self._draw_view(name)]
        await self._apply()

    async def _change_view(self) -> None:
        name = self._choices.choice(["first", "second"])
        self._views[name] = self._draw_view(name)
        await self._apply()

    async def _interrupt_store(self) -> None:
        """Also kill a worker meanwhile, whose successor has none of the files."""
        self.store.interrupt(OUTAGE_SECONDS)
        await asyncio.sleep(self._choices.uniform(0, TRAFFIC_SECONDS / 3))
        self._inject(Fault(self.loop.time(), "kill", (await self._choose_worker()).name, 2.0))
        await asyncio.sleep(OUTAGE_SECONDS)

    async def _replace_worker(self) -> None:
        await asyncio.sleep(self._choices.uniform(0, TRAFFIC_SECONDS / 2))
        service = await self._choose_worker()
        zombie = service.process
        self._inject(Fault(self.loop.time(), "replace", service.name, PAUSE_SECONDS))
        await asyncio.sleep(PAUSE_SECONDS - 0.001)
        self.occurrences["zombies"] += zombie.alive
        await asyncio.sleep(PAUSE_SECONDS / 2)
        zombie.kill()

    async def _choose_worker(self) -> Service:
        def list_owners() -> list[Service]:
            processes = [process for process, worker in self._workers if process.alive and worker.stages]
            return [service for service in self.services if service.process in processes and service.should_run]

        await self._wait_until_none(lambda: [] if list_owners() else ["no worker has partitions"])
        return self._choices.choice(list_owners())

    async def _apply(self) -> None:
        await asyncio.sleep(self._choices.uniform(0, TRAFFIC_SECONDS / 3))
        self._install(Deployment(self._declare()))
        await self._run_apply(PlanOptions(drop_removed=True))

    # --- checks

    def _compute_rows(self, view: PlannedView) -> list[Row]:
        return rows_by_sql(view, {table: rows[: self._sent_count] for table, rows in self._records.items()})

    async def _require_equal_views(self) -> None:
        expected = {view.name: self._compute_rows(view) for view in self.catalog.views}
        await self._wait_until_none(lambda: self._find_differences(expected))
        for view in self.catalog.views:
            for conflict in check_versions(view, self._read_results(view)):
                raise ViolationError(conflict)
        self.trace.note(f"all views equal SQL: { {name: len(rows) for name, rows in expected.items()} }")

    def _find_differences(self, expected: dict[str, list[Row]]) -> Iterator[str]:
        for view in self.catalog.views:
            stored = self.stored_views.read(view)
            if difference := compare_rows(expected[view.name], stored):
                yield f"{view.name} differs from SQL: {difference}, for {view.declared.select}"

    def _read_results(self, view: PlannedView) -> Iterator[tuple]:
        """Yield each record that the current generation of a view has ever published, with its fields."""
        generation = read_deployment(self.settings).generation(view.name)
        logs = self.kafka.topics[view.result_topic]
        for record in itertools.chain(self.expired_records[view.result_topic], *(log.records for log in logs)):
            fields = read_datum(record.value, self.registry.by_id(int.from_bytes(record.value[1:5], "big")))
            if fields["generation"] == generation:
                yield record, fields

    def _find_forks(self) -> Iterator[str]:
        for worker in (worker for process, worker in self._workers if process.alive):
            for tp, stage in worker.stages.items():
                for operator in stage.operators_of(ViewOperator):
                    if operator.table is not None and not operator.shares:
                        yield f"{operator.name} keeps its own copy of {tp.topic}[{tp.partition}]"

    def _require_equal_tables(self) -> None:
        for name, table in TABLES.items():
            columns = [column.name for column in table.columns]
            with StoredTableReader(self.settings, self.catalog, name) as reader:
                parts = [rows for partition in reader.read().values() for rows in partition.table.scan()]
            expected = self._compute_rows(dataflows.plan(f"SELECT * FROM {name}"))
            if difference := compare_rows(expected, list_rows(pa.concat_tables(parts).select(columns))):
                raise ViolationError(f"table {name} differs from SQL: {difference}")

    def find_violations(self) -> list[str]:
        """Return what is wrong after the run."""
        expected = {view.name: self._compute_rows(view) for view in self.catalog.views}
        return self._list_failures() or list(self._find_differences(expected))


class AddedReaders(RandomViews):
    """Its further steps add and rebuild readers of running views. After each, every plan must run once in a partition."""

    def _draw_view(self, name: str) -> list[View]:
        return list(itertools.starmap(View, RUNNING_SELECTS.items())) if name == "first" else []

    async def _add_reader(self) -> None:
        self._views["readers"] = [
            View("pairs", "SELECT site, size FROM sites JOIN sizes USING (n)"),
            View("total", "SELECT count(*) AS n FROM pairs"),
        ]
        await asyncio.gather(self._apply(), self._kill_worker())

    async def _rebuild_reader(self) -> None:
        await asyncio.gather(self._run_apply(PlanOptions(rebuild=("sizes",))), self._kill_worker())

    async def _kill_worker(self) -> None:
        await asyncio.sleep(self._choices.uniform(0, TRAFFIC_SECONDS))
        self._inject(Fault(self.loop.time(), "kill", (await self._choose_worker()).name, 2.0))

    async def _require_equal_views(self) -> None:
        await super()._require_equal_views()
        await self._wait_until_none(self._find_copies)

    def _find_copies(self) -> Iterator[str]:
        for worker in (worker for process, worker in self._workers if process.alive):
            for tp, stage in worker.stages.items():
                runners = {runner for operator in stage.operators_of(ViewOperator) for runner in operator.runners}
                for name, count in Counter(runner.view.name for runner in runners).items():
                    if count > 1:
                        yield f"{name} runs {count} times in {tp.topic}[{tp.partition}]"
