"""Simulated resizes under traffic, while events expire. Beside the faults of the seed, each one has faults of its own."""

import asyncio
import random
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import nullcontext, suppress
from dataclasses import replace
from functools import partial
from typing import Any

import pytest
import typer

from fluvial.base.diagnostics.progress import ProgressUpdate
from fluvial.base.transport.deployment import read_deployment
from fluvial.base.transport.messages import PlainRecord
from fluvial.cli import change, erase
from fluvial.cli.console import progress
from fluvial.cli.settings import settings_for
from fluvial.deployment.stores import watch
from fluvial.errors import FluvialError
from fluvial.operations.apply.resize.replaced_tasks import ReplacedTasks
from fluvial.stream_apps.plan.applied_loading import load_proposed_catalog
from fluvial.stream_apps.views.runtime.table_operator import TableOperator
from fluvial.stream_apps.views.scheduling import expiry_pacing
from fluvial.testing.kafka import PartitionLog
from fluvial.testing.loop import NO_PROCESS, ProcessKilled, current_process
from fluvial.testing.simulation import WORKERS_GROUP, Fault, Plan
from support.expiring import START_MS
from support.resized_shop import ERASED_CUSTOMER, Fields, ResizedShop, find_differences, write_sql
from support.settings import configured
from support.simulated.sql_deployments import STORAGE_URL, SqlDeployment, ViolationError
from support.simulated.stored_tables import _draw_plan
from support.simulated.view_operations import declare

STEPS = ("resize", "kill and finish", "kill and undo", "add partitions", "erase", "apply twice")
SQL = write_sql(retention="12 minutes")
# The first orders expire half a minute after the start.
FIRST_AGE_MS = 700_000
FAULT_SECONDS_PER_STEP = 50
MAX_TASKS = 4


def draw_resizes(seed: int) -> "Resizes":
    """Consecutive seeds begin with each step in turn."""
    rng = random.Random(f"steps {seed}")
    first_step = STEPS[seed % len(STEPS)]
    steps = [first_step, rng.choice([step for step in STEPS if step != first_step])]
    return Resizes(seed, steps, rng.choice([1, 2, 3]), rng.choice([STORAGE_URL, STORAGE_URL, None]))


def _draw_mild_plan(seed: int, duration: float) -> Plan:
    """With the usual delays and losses of the network, no resize would reach its seals before the faults end."""
    plan = _draw_plan(seed, duration)
    network = plan.network_conditions
    network = replace(
        network,
        latency=(0.002, min(network.latency[1], 0.25)),
        delivery_lost=network.delivery_lost / 10,
        delivery_unanswered=network.delivery_unanswered / 10,
    )
    return replace(plan, network_conditions=network, checkpoint_seconds=10.0, max_fetch_records=60, rows_per_batch=100)


class Resizes(SqlDeployment):
    """Takes some of `STEPS` in turn. ``occurrences`` counts what has really happened."""

    records_per_seal = 16

    def __init__(self, seed: int, steps: Sequence[str], partitions: int, storage_url: str | None = STORAGE_URL) -> None:
        plan = _draw_mild_plan(seed, FAULT_SECONDS_PER_STEP * len(steps))
        super().__init__(plan, declare(SQL).catalog, START_MS, storage_url)
        for topic in self.deployment.plans:
            self.brokers.create(topic, partitions, self.brokers.configs[topic])
        self.trace.note(f"{steps} from {partitions} partitions, with the storage {storage_url}")
        self._steps = steps
        self._choices = random.Random(f"choices {seed}")
        self._shop = ResizedShop(seed, partitions)
        self._sending = asyncio.Lock()
        self._last_report = ""
        # What happens when a resize next reaches a failpoint.
        self._actions: dict[str, Callable[[], Any]] = {}
        self.occurrences = Counter[str]()

    def run(self) -> None:
        seal = ReplacedTasks.seal

        async def seal_amid_traffic(*arguments: Any) -> None:
            burst = self._send_burst(self.records_per_seal, self.kafka.conditions.latency[1] / 4)
            self.loop.create_task(burst, context=NO_PROCESS.copy())
            await asyncio.sleep(self.kafka.conditions.latency[1])
            await seal(*arguments)

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(watch, "CHECK_SECONDS", 120.0)  # no store is lost here, and these checks are expensive
            patch.setattr(ReplacedTasks, "seal", seal_amid_traffic)
            patch.setattr(expiry_pacing, "IMPORT_PAUSE_MS", 0)
            for name in ("echo", "secho"):
                patch.setattr(typer, name, lambda line="", **_: self.trace.note(f"> {line}"))
            super().run()

    async def operate(self) -> None:
        await self._publish(self._shop.draw_first_records(START_MS - FIRST_AGE_MS))
        have_alerts_begun = partial(self._shop.have_alerts_begun, self.catalog, self._read_topic)
        await self._wait_until_none(lambda: [] if have_alerts_begun() else ["no alerts"])
        traffic = asyncio.create_task(self._send_traffic())
        await self._delete_processed_records()
        for step in self._steps:
            await asyncio.sleep(self._choices.uniform(0, 10))
            self.trace.note(f"step: {step}")
            await getattr(self, f"_{step.replace(' ', '_')}")()
        await self._send_burst(15, 0.5)
        traffic.cancel()
        await self._wait_until_none(partial(self._find_differences, self._shop.compute_final_rows()))

    def find_violations(self) -> list[str]:
        """Return what is wrong after the run."""
        violations = self._list_failures() or self._find_differences(self._shop.compute_final_rows())
        return [*violations, *self._shop.check_published(self.catalog, self._read_topic)]

    # --- steps

    async def _resize(self) -> None:
        tasks = self._choose_tasks()
        await self._apply()
        assert self._count_tasks() == tasks

    async def _kill_and_finish(self) -> None:
        self._kill_apply_after("resize.after-commit")
        await self._resize()

    async def _kill_and_undo(self) -> None:
        tasks = self._count_tasks()
        self._choose_tasks()
        self._kill_apply_after("resize.after-seals", partial(self._set_parallelism, tasks))
        await self._apply()
        assert self._count_tasks() == tasks

    async def _apply_twice(self) -> None:
        """The second run begins while the first one copies or switches."""

        async def interfere() -> None:
            if self._choices.random() < 0.5:
                await asyncio.sleep(self._choices.uniform(0, 20))
            else:
                await is_sealed.wait()
                await asyncio.sleep(self._choices.uniform(0, 6))
            await self._attempt("second apply", partial(change.apply, yes=True))

        is_sealed = asyncio.Event()
        self._actions["resize.after-seals"] = is_sealed.set
        await asyncio.gather(self._resize(), interfere())
        await self._run("apply", partial(change.apply, yes=True))

    async def _add_partitions(self) -> None:
        count = self._shop.partition_counts[-1] + self._choices.choice([1, 2])
        for table in self.catalog.tables.values():
            logs = self.kafka.topics[table.topic]
            logs += [PartitionLog() for _ in range(count - len(logs))]
            self.group(WORKERS_GROUP).partitions[table.topic] = count
        self._shop.partition_counts.append(count)
        await self._send_burst(10, 0.2)
        self._inject_fault_soon()
        await asyncio.sleep(self._choices.uniform(0, 8))
        if not self.division.is_routed:
            await self._apply()
            assert self.division.is_routed

    async def _erase(self) -> None:
        """The erasure begins during a resize. If it is refused, it is repeated afterwards."""

        async def interfere() -> None:
            await asyncio.sleep(self._choices.uniform(0, 30))
            await self._attempt("erase", command)

        command = partial(erase.erase, key=f"customer={ERASED_CUSTOMER}", yes=True)
        self._shop.is_erased = True
        await asyncio.gather(self._resize(), interfere())
        if not self.occurrences["erase has succeeded"]:
            await self._run("erase", command)

    # --- the operator

    def _count_tasks(self) -> int:
        return self.division.tasks or self._shop.partition_counts[0]

    def _choose_tasks(self) -> int:
        tasks = self._choices.choice([count for count in range(1, MAX_TASKS + 1) if count != self._count_tasks()])
        self._set_parallelism(tasks)
        return tasks

    def _set_parallelism(self, tasks: int) -> None:
        self.settings = configured(self.settings, worker={"parallelism": tasks})

    async def _apply(self) -> None:
        former_tasks = self._count_tasks()
        self._inject_fault_soon()
        await self._run("apply", partial(change.apply, yes=True))
        self.occurrences["up"] += self._count_tasks() > former_tasks
        self.occurrences["down"] += self._count_tasks() < former_tasks

    async def _run(self, name: str, command: Callable[[], Any]) -> None:
        """Repeat a command until it succeeds."""

        def run() -> None:
            try:
                command()
            except typer.Exit:
                raise FluvialError("the command is unfinished") from None

        await self.run_command(name, run)
        if failures := self._list_failures():
            raise ViolationError(failures[0])

    async def _attempt(self, name: str, command: Callable[[], Any]) -> None:
        def attempt() -> None:
            with suppress(FluvialError, typer.Exit):
                command()
                self.occurrences[f"{name} has succeeded"] += 1

        await self._run(name, attempt)

    def _report(self, step: ProgressUpdate) -> None:
        if (line := f"{step.subject}: {step.message}") != self._last_report:
            self._last_report = line
            self.trace.note(line)

    def _list_replacements(self) -> dict[Any, Any]:
        return super()._list_replacements() | {
            settings_for: lambda *_: self.settings,
            load_proposed_catalog: lambda *_: self.catalog,
            progress: lambda: nullcontext(self._report),
        }

    # --- faults

    def _reach_failpoint(self, name: str) -> None:
        if name.startswith("resize."):
            self.trace.note(name)
            self.occurrences["expired"] += self._has_expired_events()
            if self._choices.random() < 0.3:
                self.loop.call_soon(self._inject_fault, context=NO_PROCESS)
            self._actions.pop(name, lambda: None)()
        super()._reach_failpoint(name)

    def _kill_apply_after(self, failpoint: str, then: Callable[[], None] = lambda: None) -> None:
        def kill() -> None:
            then()
            if self._choices.random() < 0.5:
                self.loop.call_later(self._choices.expovariate(1), current_process().kill, context=NO_PROCESS)
                return
            self.occurrences["killed while sealed"] += read_deployment(self.settings).is_sealed
            current_process().kill()
            raise ProcessKilled(failpoint)

        self._actions[failpoint] = kill

    def _inject_fault_soon(self) -> None:
        self.loop.call_later(self._choices.uniform(0, 15), self._inject_fault, context=NO_PROCESS)

    def _inject_fault(self) -> None:
        workers = [one.name for one in self.services if one.kind == "worker" and one.should_run and one.process]
        kind = self._choices.choice(["kill", "pause", "pause"])
        fault = Fault(self.loop.time(), kind, self._choices.choice(workers), self._choices.choice([2.0, 15.0, 30.0]))
        self.trace.note(f"fault: {fault}")
        self.occurrences[kind] += 1
        self._inject(fault)

    def is_justified(self, error: FluvialError) -> bool:
        has_grown = len(self._shop.partition_counts) > 1 and "partitions now" in error.message
        return has_grown or super().is_justified(error)

    # --- traffic and checks

    async def _send_traffic(self) -> None:
        while True:
            await asyncio.sleep(self.rng.expovariate(1 / 8))
            await self._send_burst(3, 0.1)

    async def _send_burst(self, count: int, pause_seconds: float) -> None:
        for _ in range(count):
            await asyncio.sleep(self.rng.uniform(0, pause_seconds))
            await self._publish(self._shop.draw_records(self.kafka.now_ms))

    async def _publish(self, records: Iterable[tuple[str, Fields]]) -> None:
        for table, fields in records:
            async with self._sending:
                await asyncio.sleep(self.rng.uniform(0.002, 0.01))
            message = self._encode(table, fields)
            record = PlainRecord(-1, 0, message.key, message.value)
            self.kafka.append(table, self._shop.choose_partition(message.key, len(self.kafka.topics[table])), [record])
            self._shop.note_arrival(table, fields, self.kafka.now_ms)

    def _append_ticks(self) -> None:
        """Do nothing: there is traffic."""

    async def read_tables(self) -> None:
        """Do nothing: all versions are checked in the end."""

    def _has_expired_events(self) -> bool:
        stages = [stage for _, worker in self._workers for stage in worker.stages.values()]
        tables = [operator.table for stage in stages for operator in stage.operators_of(TableOperator)]
        return any(table.history.horizon_ms > START_MS - FIRST_AGE_MS for table in tables)

    def _read_topic(self, topic: str) -> list[PlainRecord]:
        return [*self.expired_records[topic], *(record for log in self.kafka.topics[topic] for record in log.records)]

    def _find_differences(self, expected: dict[str, list[Any]]) -> Iterator[str]:
        stored = {view.name: self.stored_views.read(view) for view in self.catalog.views}
        return find_differences(expected, stored)
