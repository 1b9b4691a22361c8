"""Simulated runs in which an operator changes, leaves out and rolls back views, while Kafka deletes what they have processed.

After each step, every view must equal DuckDB over the shop's own record. The stored tables have all orders, so
`apply` must never refuse, and no view may lack any.
"""

import asyncio
import random
from collections.abc import Collection, Iterator, Sequence
from dataclasses import replace
from functools import cache
from operator import itemgetter

from faust.types import TP

from fluvial.base.diagnostics.progress import no_report
from fluvial.base.transport.admin import KafkaAdmin
from fluvial.base.transport.gaps import MissingOffsetsError
from fluvial.deployment.provision.topics import ensure_topics, topic_specs
from fluvial.errors import FluvialError
from fluvial.operations.apply.changes import PlanOptions
from fluvial.operations.audit.views.reference import compare_rows
from fluvial.operations.erase import Erasure
from fluvial.operations.erase.deletion import EventDeletion
from fluvial.operations.erase.waiting import wait_for_views
from fluvial.stream_apps.checkpoints.opening import open_checkpoints
from fluvial.stream_apps.declare.declaration import SqlSource
from fluvial.stream_apps.views.deployment.deployed_plans import read_deployed_catalog, record_digests
from fluvial.testing.cassandra import python_value
from fluvial.testing.memory import Deployment
from fluvial.testing.simulation import CHECKPOINTS, PARTITIONS
from support.deletions import select_events
from support.settings import configured
from support.simulated.deployments import plan_sql
from support.simulated.long_plans import START_MS, draw_long_plan
from support.simulated.shop import LABELS, TRAVELLERS, UPSTREAM, VIEWS, VISITED_REGIONS, Row, Shop, SqlFile, write_sql
from support.simulated.sql_deployments import SqlDeployment, ViolationError

STEPS = (
    "add",
    "change",
    "drop",
    "erase",
    "leave out",
    "leave out and expire",
    "leave out and erase",
    "roll back",
    "roll back and apply",
    "damage",
    "roll back and erase",
    "drop and undo",
)
ORDERS_PER_BURST = 15
# How long workers run in an unusual way: enough for a start and two checkpoints.
EPISODE_SECONDS = 40


def draw_steps(seed: int) -> list[str]:
    """Return the steps of a run. Consecutive seeds end with each kind in turn, after Kafka has deleted records."""
    rng = random.Random(f"steps {seed}")
    last_step = STEPS[seed % len(STEPS)]
    steps = [*rng.sample([step for step in STEPS if step != last_step], 2), "expire"]
    rng.shuffle(steps)
    return [*steps, last_step]


@cache
def declare(sql: str) -> Deployment:
    return Deployment(plan_sql(SqlSource("<sql>", sql)))


class OperatedViews(SqlDeployment):
    """Takes steps in turn: some of `STEPS`, those of deletions, and "expire", in which Kafka deletes what was processed."""

    def __init__(self, seed: int, steps: Sequence[str]) -> None:
        self._steps = steps
        self._choices = random.Random(f"choices {seed}")
        self._shop = Shop(random.Random(f"shop {seed}"))
        self._file: SqlFile = dict.fromkeys(VIEWS, 0)
        if "add" in steps:
            self._file = self._draw_smaller_file()
        self._older_files = [self._draw_smaller_file()]
        plan = draw_long_plan(seed)
        # Damage is a step here, so that the model knows of it.
        plan = replace(plan, faults=tuple(fault for fault in plan.faults if fault.kind != "bit flip"))
        super().__init__(plan, declare(write_sql(self._file)).catalog, START_MS)
        self._traffic = asyncio.Lock()
        # The views that may need records which Kafka has deleted, and those of which a worker has said so.
        self._stranded_views: set[str] = set()
        self._held_views: set[str] = set()
        # By view and row. None while a command may lower them.
        self._highest_cents: dict[tuple[str, object], int] | None = {}
        self._shrunk_rows: dict[str, str] = {}

    async def operate(self) -> None:
        await asyncio.gather(*map(self._send_customer, self._shop.customer_names))
        await self._send_orders()
        await self._require_equal_views()
        traffic = asyncio.create_task(self._send_traffic())
        for step in self._steps:
            await asyncio.sleep(self._choices.uniform(0, 10))
            self.trace.note(f"step: {step}")
            await getattr(self, f"_{step.replace(' ', '_')}")()
            await self._require_equal_views()
        async with self._traffic:
            traffic.cancel()
        # A lost state only shows when further orders arrive, or old ones are repeated.
        await self._send([self._encode("orders", order) for order in self._shop.list_largest_orders()])
        await asyncio.gather(*map(self._send_customer, self._shop.readmit_customers()))
        await self._send_orders()
        await self._require_equal_views()

    # --- traffic

    async def _send_traffic(self) -> None:
        while True:
            await asyncio.sleep(self.rng.expovariate(1 / 6))
            async with self._traffic:
                name = self.rng.choice(self._shop.customer_names)
                is_moving = name in TRAVELLERS and self.rng.random() < 0.4
                await (self._send_customer(name) if is_moving else self._send_order())

    async def _send_orders(self) -> None:
        await asyncio.gather(*(self._send_order() for _ in range(ORDERS_PER_BURST)))

    async def _send_order(self) -> None:
        order = self._shop.draw_order(self.kafka.now_ms)
        await self._send([self._encode("orders", order)])

    async def _send_customer(self, name: str) -> None:
        await self._send([self._encode("customers", self._shop.draw_customer(name))])

    # --- steps

    async def _add(self) -> None:
        name = self._choices.choice([name for name in VIEWS if name not in self._file])
        await self._apply({UPSTREAM.get(name, name): 0, **self._file, name: self._choices.randrange(2)})

    async def _change(self) -> None:
        name = self._choices.choice(list(self._file))
        await self._apply({**self._file, name: 1 - self._file[name]})

    async def _drop(self) -> None:
        await self._apply(self._draw_smaller_file())

    async def _drop_and_undo(self) -> None:
        file = self._file
        await self._apply(self._draw_smaller_file(), PlanOptions())
        await asyncio.sleep(self._choices.uniform(0, EPISODE_SECONDS))
        await self._apply(file)

    async def _erase(self, absent_views: Collection[str] = ()) -> None:
        def erase() -> None:
            erasure = Erasure(self.settings, self.catalog, "customer", name)
            erasure.find()
            self._wait_for_confirmation()
            erasure.erase()
            wait_for_views(self.settings, self.catalog, erasure.awaited_steps, no_report)
            erasure.finish()
            erasure.remove_replaced_files()

        name = self._choices.choice(self._shop.customer_names)
        async with self._traffic:
            self._shop.erase(name)
        self._highest_cents = None
        await self.run_command("erase", erase)
        for table in sorted(VIEWS.keys() & (self.cassandra.tables.keys() - absent_views)):
            if any(row.get("customer") == name for row in self._read_rows(table)):
                raise ViolationError(f"{table} has rows of {name} after the erasure")

    def _wait_for_confirmation(self) -> None:
        """Is called in `fluvial erase` between its search and the deletion, and may block."""

    async def _delete(self) -> None:
        def delete() -> None:
            EventDeletion(self.settings, self.catalog, "orders").run(lambda tables, _: select_events(tables, condition))

        remainder = self._choices.randrange(3)
        async with self._traffic:
            condition = f"id % 3 = {remainder} AND id < {self._shop.draw_order_id()}"
            corrected = self._shop.take_back(remainder)
        self._highest_cents = None
        await self.run_command("delete", delete)
        await self._send([self._encode("orders", order) for order in corrected])

    async def _leave_out_and_delete(self) -> None:
        self._restart_with_fewer_views()
        await self._delete()
        await asyncio.sleep(EPISODE_SECONDS)
        self._restart(self._file)

    async def _rebuild_table(self) -> None:
        await self._run_apply(PlanOptions(rebuild=("orders",)))

    async def _expire(self, absent_views: Collection[str] = ()) -> None:
        await self._delete_processed_records(absent_views)
        self._stranded_views.update(absent_views)
        assert any(record.value for record in self.expired_records["orders"])

    async def _leave_out(self) -> None:
        self._restart_with_fewer_views()
        await asyncio.sleep(EPISODE_SECONDS)
        self._restart(self._file)

    async def _leave_out_and_expire(self) -> None:
        absent_views = self._restart_with_fewer_views()
        await asyncio.sleep(EPISODE_SECONDS)
        await self._expire(absent_views)
        self._restart(self._file)
        await self._recover()

    async def _leave_out_and_erase(self) -> None:
        await self._erase(self._restart_with_fewer_views())
        self._restart(self._file)

    async def _roll_back(self) -> None:
        self._restart(self._draw_older_file())
        await asyncio.sleep(EPISODE_SECONDS)
        self._restart(self._file)

    async def _roll_back_and_apply(self) -> None:
        file = self._draw_older_file()
        self._restart(file)
        await asyncio.sleep(self._choices.uniform(0, EPISODE_SECONDS))
        await self._apply(file)

    async def _roll_back_and_erase(self) -> None:
        file = self._draw_smaller_file()
        self._restart(file)
        await asyncio.sleep(self._choices.uniform(0, EPISODE_SECONDS))
        await self._erase(self._file.keys() - file.keys())
        self._restart(self._file)

    async def _damage(self) -> None:
        """Flip a bit in every chunk of the checkpoints of a partition of the orders, and kill the workers."""
        log = self._choices.choice(self.kafka.topics[CHECKPOINTS])

        def list_chunks() -> list[int]:
            keys = {index: record.key for index, record in enumerate(log.records) if record.value}
            return [
                index for index, key in keys.items() if key.startswith(b"orders|") and key.split(b"|")[-1].isdigit()
            ]

        await self._wait_until_none(lambda: [] if list_chunks() else ["there is no checkpoint"])
        for process, _ in self._workers:
            process.kill()
        for index in list_chunks():
            value = log.records[index].value
            log.records[index] = log.records[index]._replace(value=bytes([value[0] ^ 1]) + value[1:])
        if self.expired_records["orders"]:
            self._stranded_views.update(self._file)
            await self._recover()

    # --- the operator

    def _draw_smaller_file(self) -> SqlFile:
        needed = {UPSTREAM.get(name) for name in self._file}
        dropped = self._choices.choice([name for name in self._file if name not in needed])
        return {name: variant for name, variant in self._file.items() if name != dropped}

    def _draw_older_file(self) -> SqlFile:
        return next(file for file in reversed(self._older_files) if file != self._file)

    def _restart_with_fewer_views(self) -> list[str]:
        """Return the views that are left out."""
        absent_views = self._choices.sample(list(self._file), self._choices.randrange(1, len(self._file)))
        self._restart(self._file, ",".join(name for name in self._file if name not in absent_views))
        return absent_views

    def _restart(self, file: SqlFile, names: str = "") -> None:
        """Stop workers and sinks. They start again with this file and this value of `--only`."""
        self.trace.note(f"restart with {file} {names}")
        self._install(declare(write_sql(file)))
        self.settings = configured(self.settings, worker={"pipelines": names})
        for service in self.services:
            if service.app is not None and not service.app.stopping.is_set():
                service.app.stopping.set()
            elif service.kind != "gateway" and service.process is not None:
                service.process.kill()  # it idles, or would go on with fewer views of the former file

    async def _apply(self, file: SqlFile, options: PlanOptions | None = None) -> None:
        self.trace.note(f"declared: {file}")
        self._install(declare(write_sql(file)))
        await self._run_apply(options or PlanOptions(drop_removed=self._choices.random() < 0.5))
        self._older_files.append(self._file)
        self._file = file

    async def _recover(self) -> None:
        """Wait until each view either goes on or is held back with an error, and follow the advice of that error."""
        await self._wait_for_checkpoints(self._held_views)
        await asyncio.gather(asyncio.sleep(EPISODE_SECONDS / 2), self._send_orders())
        await self._run_apply(PlanOptions(rebuild=tuple(sorted(self._held_views))))
        self._stranded_views.clear()
        self._held_views.clear()

    # --- checks

    def is_justified(self, error: FluvialError) -> bool:
        if not isinstance(error, MissingOffsetsError):
            return super().is_justified(error)
        self._held_views.update(error.readers)
        return bool(error.readers) and self._stranded_views.issuperset(error.readers)

    async def read_tables(self) -> None:
        """Note the rows whose cents shrink, as they do if a view starts again from a shortened log."""
        while True:
            await asyncio.sleep(2)
            for view in self._file if self._highest_cents is not None else ():
                self._compare_with_highest(view)

    def _compare_with_highest(self, view: str) -> None:
        rows = sorted(self._read_rows(view), key=lambda row: row["cents"])
        for label, cents in {row[LABELS[view]]: row["cents"] for row in rows}.items():
            highest = self._highest_cents.get((view, label), 0)
            if cents < highest and label not in VISITED_REGIONS:
                message = (
                    f"{view} has lost history at {self.loop.time():.0f} s: {label} had {highest} cents, now {cents}"
                )
                self._shrunk_rows.setdefault(view, message)
            self._highest_cents[view, label] = max(cents, highest)

    async def _require_equal_views(self) -> None:
        async with self._traffic:
            expected = self._compute_views()
            await self._wait_until_none(lambda: self._find_differences(expected))
        self._highest_cents = self._highest_cents or {}
        self.trace.note("all views equal SQL")

    def _find_unprocessed(self, ends: dict[TP, int], absent_views: Collection[str]) -> Iterator[str]:
        """Also wait for the lists, from which a damaged table continues. They follow much sooner than any retention ends."""
        yield from super()._find_unprocessed(ends, absent_views)
        checkpoints = open_checkpoints(self.settings)
        for partition in range(PARTITIONS) if "damage" in self._steps else ():
            listed = checkpoints.load_listed_table("orders", partition, self.brokers.topic_ids["orders"])
            if listed is None or listed.component["next_offset"] < ends[TP("orders", partition)]:
                yield f"the list of orders[{partition}] is behind"

    def _compute_views(self) -> dict[str, list[Row]]:
        return {view: self._shop.compute_rows(self._file, view) for view in self._file}

    def _find_differences(self, expected: dict[str, list[Row]]) -> Iterator[str]:
        for view in self.catalog.views:
            select_columns = itemgetter(*(column.name for column in view.columns))
            stored = [tuple(row.get(column.name) for column in view.columns) for row in self._read_rows(view.name)]
            if difference := compare_rows(map(select_columns, expected[view.name]), stored):
                yield f"{view.name} differs from SQL: {difference}"

    def _read_rows(self, table: str) -> list[Row]:
        """Read from all replicas, also those that are down."""
        types = self.cassandra.tables[table].columns
        rows = self.cassandra.read(table, self.cassandra.replicas).values()
        return [{name: python_value(cell.value, types[name]) for name, cell in cells.items()} for cells in rows]

    def _begin_rebuild(self) -> None:
        self._highest_cents = None

    def _list_failures(self) -> list[str]:
        return [*self._shrunk_rows.values(), *super()._list_failures()]

    def find_violations(self) -> list[str]:
        """Return what is wrong after the run."""
        return self._list_failures() or list(self._find_differences(self._compute_views()))


class UpgradedViews(OperatedViews):
    """Its views begin with the plans of 0.3. A further step is "rebuild one"."""

    def __init__(self, seed: int, steps: Sequence[str]) -> None:
        super().__init__(seed, steps)
        self.deployment = Deployment(self.catalog.original)
        settings = self.settings
        with self._simulated_clients():
            ensure_topics(
                KafkaAdmin.connect(settings.kafka).client,
                topic_specs(self.catalog.original, settings.kafka, settings.worker.group),
            )
            for topic in self.catalog.original.topics:
                self.registry.register(topic.subject, dict(topic.schema))
            record_digests(settings, self.catalog.original.views)

    async def _rebuild_one(self) -> None:
        await self._apply(self._file, PlanOptions(rebuild=("by_region",)))
        self.deployment = Deployment(read_deployed_catalog(self.settings, self.catalog))
