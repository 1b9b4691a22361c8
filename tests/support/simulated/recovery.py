"""Simulated mistakes and losses, under traffic, after events have expired and Kafka has deleted their records.

The operator runs the functions of the command line, and the first attempt of each restore is killed. Supervisors start the
services too early. Afterwards, each view must equal DuckDB over the acknowledged orders, less those whose loss was announced.
"""

import asyncio
import random
import re
from collections.abc import Iterator, Sequence
from functools import partial
from typing import Any
from unittest import mock

import pytest

from fluvial.base.formats.durations import DAY_MS
from fluvial.cli import change, erase, storage
from fluvial.deployment.snapshots.schema_ids import record_schemas
from fluvial.errors import FluvialError
from fluvial.operations.audit.views.reference import compare_rows
from fluvial.operations.backups.protected_writes import protect_write
from fluvial.operations.backups.restore import open_own_storage
from fluvial.operations.erase.deletion import EventDeletion
from fluvial.stream_apps.checkpoints.opening import remove_unused_files
from fluvial.stream_apps.checkpoints.table_lists import read_list
from fluvial.stream_apps.views.scheduling import expiry_pacing
from fluvial.testing.loop import NO_PROCESS, current_process
from support.deletions import select_events
from support.expiring import START_MS
from support.settings import configured
from support.simulated.command_line import CommandLineDeployment
from support.simulated.polled_rows import compute_expected
from support.simulated.stored_tables import _draw_plan
from support.simulated.view_operations import declare

TABLE = """
CREATE TABLE orders (id BIGINT NOT NULL, customer VARCHAR NOT NULL, placed TIMESTAMPTZ NOT NULL, cents BIGINT)
WITH (key = 'customer', time = 'placed', identity = 'id', retention = '10 days');
"""
SELECTS = {
    # It has frozen rows.
    "daily": "SELECT customer, placed::DATE AS day, median(cents) AS middle, count(*) AS n FROM orders GROUP BY ALL",
    # It has frozen totals, and a shuffle.
    "totals": "SELECT cents % 3 AS kind, count(*) AS n, max(cents) AS most FROM orders GROUP BY ALL",
}
VIEWS = {name: f"CREATE MATERIALIZED VIEW {name} AS {select};" for name, select in SELECTS.items()}
SQL = TABLE + "".join(VIEWS.values())
MISTAKES = {
    "check": SQL.replace("cents BIGINT)", "cents BIGINT CHECK (cents < 300))"),
    "retention": SQL.replace("10 days", "1 day"),
    "dropped column": SQL.replace("median(cents) AS middle, ", ""),
    "dropped view": SQL.replace(VIEWS["daily"], ""),
}
BACKUP = "/backup"
CUSTOMERS = ("anna", "boris", "chloe")
ERASED_CUSTOMER = "dario"
OLD_DAYS = (15, 20, 30)
RECENT_DAYS = (0, 1, 2, 3)
UNSTORED_LOSS = "any lost records that it had not stored yet"


class Recovery(CommandLineDeployment):
    """Takes steps, each of which is the name of a method and its arguments. Random faults last for ``fault_seconds``."""

    def __init__(self, seed: int, steps: Sequence[tuple[str, ...]], fault_seconds: float = 30) -> None:
        super().__init__(_draw_plan(seed, fault_seconds), declare(SQL).catalog, START_MS)
        self._steps = steps
        self._choices = random.Random(seed)
        self._orders: list[dict[str, Any]] = []
        self._traffic = asyncio.Lock()
        self.killed_restores = 0
        self._max_kill_seconds = 15.0

    async def operate(self) -> None:
        await self._send_orders(20, OLD_DAYS + RECENT_DAYS)
        await self._require_equal_views()
        self._patch.setattr(expiry_pacing, "IMPORT_PAUSE_MS", 0)
        await self._wait_until_none(self._find_unstored)
        await self._run(partial(record_schemas, self.settings, self.catalog))  # as `fluvial init` does
        await self._delete_processed_records()
        assert self.expired_records["orders"]
        traffic = asyncio.create_task(self._send_traffic())
        for name, *arguments in self._steps:
            self.trace.note(f"step: {name} {arguments}")
            await getattr(self, name)(*arguments)
            await self._send_orders(3)
            await self._require_equal_views()
            self._has_lost_system = False
        async with self._traffic:
            traffic.cancel()

    def find_violations(self) -> list[str]:
        """Return what is wrong after the run."""
        return self._list_failures() or list(self._find_differences())

    # --- mistakes

    async def undo_edit(self, mistake: str) -> None:
        self._install(declare(MISTAKES[mistake]))
        output = await self._run(partial(change.apply, incomplete=True, drop_removed=True, yes=True))
        await self._send_orders(3)
        if mistake == "retention":
            horizons = self._list_horizons
            await self._wait_until_none(lambda: ["no expiry"] if min(horizons()) < START_MS - 2 * DAY_MS else [])
        await self._undo(output)

    async def undo_deletion(self) -> None:
        def delete() -> None:
            deletion = EventDeletion(self.settings, self.catalog, "orders")
            self._print(protect_write(self.settings, "orders", "DELETE", deletion.statement).note)
            deletion.run(lambda tables, _: select_events(tables, "true"))

        output = await self._run(delete)
        await self._send([self._encode("orders", self._orders[-1] | {"cents": 0})])  # it counts until the undo
        output = await self._undo(output)
        assert "take back the DELETE" in output

    async def rebuild_table(self) -> None:
        """The log still has what the mistakes have written."""
        await self._run(partial(change.apply, rebuild=["orders"], yes=True))

    async def _undo(self, output: str) -> str:
        await self._wait_for_checkpoints(())
        await self._run(lambda: asyncio.run(remove_unused_files(self.settings)))
        self._install(declare(SQL))
        return await self._restore(snapshot=re.search(r"--snapshot (\S+)", output)[1])

    # --- losses

    async def lose(self, *systems: str) -> None:
        loses_both_copies = {"kafka", "storage"} <= set(systems)
        if not loses_both_copies:
            await self._run(partial(storage.backup, BACKUP))
            await self._send_orders(3)
        async with self._traffic:
            await self._wait_until_none(self._find_unstored)
            if loses_both_copies:
                await self._run(partial(storage.backup, BACKUP))
            await self._stop_services()
            await self._send_orders(2)
            if "kafka" in systems:
                del self._orders[-2:]
            self._empty(systems)
            await self._start_services()
        output = await self._restore(BACKUP)
        assert (UNSTORED_LOSS in output) == ("kafka" in systems)

    async def set_kafka_back(self, command: str, tasks: str = "") -> None:
        """Also to before an erasure, and a resize to some tasks. The marks of the sinks do not show the loss."""
        async with self._traffic:
            await self._send_orders(2, customers=[ERASED_CUSTOMER])
            await self._wait_until_none(self._find_unstored)
            logs = [(log, list(log.records), log.end) for topic in self.kafka.topics.values() for log in topic]
            commits = [(group, dict(group.committed)) for group in self._groups.values()]
            topics = dict(self.kafka.topics)
            topic_ids = dict(self.brokers.topic_ids)
            if tasks:
                self.settings = configured(self.settings, worker={"parallelism": int(tasks)})
                await self._run(partial(change.apply, yes=True))
            await self._erase()
            await self._send_orders(3)
            await self._wait_until_none(self._find_unstored)
            await self._stop_services()
            for topic in sorted(self.brokers.topic_ids.keys() - topic_ids.keys()):
                self.brokers.delete(topic)
            self.kafka.topics.update(topics)
            self.brokers.topic_ids.update(topic_ids)
            for log, records, end in logs:
                log.records, log.end = records, end
            for group, committed in commits:
                group.committed = committed
            for replica in self.cassandra.replicas:
                replica.rows["store_marks"].clear()
            await self._send_orders(3)
            await self._start_services()
        assert any("refuses to start: Kafka was set back" in line for line in self.trace.lines)
        # No snapshot can be taken in this state, and frozen rows lose what has changed since they were saved.
        if command == "restore":
            await self._restore(accept_data_loss=True)
        else:
            await self._run(partial(change.apply, yes=True, accept_data_loss=True))

    async def restore_backup_from_before_erasure(self) -> None:
        """Kafka repeats the erasure. Without Kafka and the storage, Cassandra still knows of it."""

        def restore_refused() -> None:
            with pytest.raises(FluvialError, match="older than the erasure"):
                storage.restore("/older", yes=True)

        await self._send_orders(2, customers=[ERASED_CUSTOMER])
        await self._require_equal_views()
        await self._run(partial(storage.backup, "/older"))
        await self._erase()
        await self._stop_services()
        self._empty(["storage"])
        await self._start_services()
        await self._restore("/older")
        await self._require_equal_views()
        async with self._traffic:
            await self._wait_until_none(self._find_unstored)
            await self._run(partial(storage.backup, BACKUP))
            await self._stop_services()
            self._empty(["kafka", "storage"])
            await self._start_services()
        await self._run(restore_refused)
        await self._restore(BACKUP)

    async def set_storage_back(self) -> None:
        """Its saved rows have a customer whose erasure has left the result topics."""
        async with self._traffic:
            await self._send_orders(2, customers=[ERASED_CUSTOMER])
            await self._require_stored_views()
            former_files = dict(self.store.files)
            await self._erase()
            await self._delete_processed_records()
            await self._stop_services()
            self.store.files = former_files
            await self._start_services()
        assert "older than an erasure" in await self._restore()

    async def _require_stored_views(self) -> None:
        await self._wait_until_none(lambda: [*self._find_differences(), *self._find_unstored()])

    async def _erase(self) -> None:
        await self._run(partial(erase.erase, key=f"customer={ERASED_CUSTOMER}", yes=True))
        self._orders = [order for order in self._orders if order["customer"] != ERASED_CUSTOMER]

    # --- the operator

    async def _restore(self, source: str | None = None, snapshot: str | None = None, **options: bool) -> str:
        attempts = []

        def restore() -> None:
            if not attempts:
                seconds = self._choices.uniform(0, self._max_kill_seconds)
                self.loop.call_later(seconds, current_process().kill, context=NO_PROCESS)
            attempts.append(current_process())
            storage.restore(source, snapshot, yes=True, **options)

        output = await self._run(restore)
        self.killed_restores += len(attempts) > 1
        if not self.killed_restores:  # it has ended before its kill
            self._max_kill_seconds /= 5
        return output

    # --- traffic and checks

    async def _send_traffic(self) -> None:
        while True:
            await asyncio.sleep(self.rng.expovariate(1 / 15))
            async with self._traffic:
                if "orders" in self.brokers.topic_ids and self.registry.has_subject("orders-value"):
                    await self._send_orders(1)

    async def _send_orders(
        self, count: int, ages: Sequence[int] = RECENT_DAYS, customers: Sequence[str] = CUSTOMERS
    ) -> None:
        orders = [
            {
                "id": self._choices.getrandbits(60),
                "customer": self._choices.choice(customers),
                "placed": START_MS - self._choices.choice(ages) * DAY_MS,
                "cents": self._choices.randint(1, 1_000),
            }
            for _ in range(count)
        ]
        with mock.patch.object(self, "catalog", declare(SQL).catalog):  # producers keep the right schema
            messages = [self._encode("orders", order) for order in orders]
        await asyncio.gather(*(self._send([message]) for message in messages))
        self._orders += orders

    async def _require_equal_views(self) -> None:
        async with self._traffic:
            await self._wait_until_none(self._find_differences)

    def _find_differences(self) -> Iterator[str]:
        orders = "WITH orders AS (SELECT * REPLACE (epoch_ms(placed) AS placed) FROM sent)"
        for view in self.catalog.views:
            rows = compute_expected(f"{orders} {SELECTS[view.name]}", sent=self._orders)
            stored = self.stored_views.read(view)
            if difference := compare_rows(rows, stored):
                yield f"{view.name} differs from SQL: {difference}"

    def _read_lists(self) -> list[dict[str, Any]]:
        own = open_own_storage(self.settings)
        return [table.component for folder in own.list_table_folders() if (table := read_list(own, folder))]

    def _list_horizons(self) -> list[int]:
        return [component["history"].get("horizon_ms", 0) for component in self._read_lists()]

    def _find_unstored(self) -> Iterator[str]:
        count = sum(order["placed"] >= START_MS - max(RECENT_DAYS) * DAY_MS for order in self._orders)
        if sum(component["rows"] for component in self._read_lists()) != count:
            yield "the lists are behind"
        yield from self._find_unsaved()
