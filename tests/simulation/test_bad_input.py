"""A flood of bad records pauses only its table, through any fault, and passing it loses no good record."""

import asyncio
from dataclasses import replace

import pytest

from fluvial.base.formats.avro.schema import read_datum
from fluvial.base.formats.columnar.columns import spans_from_strings
from fluvial.base.transport.commit_notes import read_notes
from fluvial.base.transport.messages import PlainRecord
from fluvial.base.transport.partitioner import partition_for
from fluvial.base.transport.passed_ranges import PassedRange, store_passed_ranges
from fluvial.operations.apply.changes import PlanOptions
from fluvial.testing.inputs import encode_rows
from fluvial.testing.memory import Deployment
from fluvial.testing.simulation import PARTITIONS, Fault
from support.seeds import mark_as_trials
from support.settings import configured
from support.simulated.expiring_shop import CUSTOMERS, TABLES, ExpiringShop, declare_views
from support.simulated.stored_tables import _draw_plan
from support.simulated.view_operations import declare

FIXED_SEEDS = (1,)
SEED_COST = 30
MAX_RUN = 8
SELECTS = {
    "shops": "SELECT shop, date_trunc('minute', placed) AS at, sum(cents) AS cents FROM orders GROUP BY ALL",
    "regions": "SELECT region, count(*) AS customers FROM customers GROUP BY region",
}
ADDED_SELECTS = {"initials": "SELECT region[1] AS initial, count(*) AS customers FROM customers GROUP BY ALL"}
UNCHECKED = declare(TABLES).catalog
LOST_SCHEMA_ID = 999


class FloodedShop(ExpiringShop):
    """``flooded`` is a topic that only the view shops needs."""

    def __init__(self, seed, flooded, parallelism, tables=TABLES):
        self.parallelism = parallelism
        super().__init__(seed, tables + declare_views(SELECTS, {}), SELECTS | ADDED_SELECTS)
        faulty = _draw_plan(seed, 200)
        self.plan = replace(self.plan, faults=faulty.faults, duration=faulty.duration)
        self.settings = configured(self.settings, worker={"dead_letter_run": MAX_RUN})
        self._flooded = flooded
        self.bad_count = 0

    async def operate(self):
        await self._send_traffic()
        await self._wait_until_none(self._find_differences)
        self._flood()
        await self._wait_until_none(lambda: [] if self.list_pauses() else ["nothing is paused"])
        await self._go_on_without_shops()

        for service in self.services:
            self._inject(Fault(self.loop.time(), "kill", service.name, 2.0))
        await self._go_on_without_shops()
        self._install(Deployment(declare(TABLES + declare_views(SELECTS | ADDED_SELECTS, {})).catalog))
        await self._run_apply(PlanOptions())
        await self._go_on_without_shops()
        assert self.list_pauses()

        ends = [log.end for log in self.kafka.topics[self._flooded]]
        passed = [PassedRange(self._flooded, ends, self.kafka.now_ms)]
        await self.run_command("pass", lambda: store_passed_ranges(self.settings.kafka, passed))
        await self._send_traffic()
        await self._wait_until_none(self._find_differences)
        await self._wait_until_none(self.list_pauses)

        await self._run_apply(PlanOptions(rebuild=("orders", "shops")))
        await self._send_traffic()
        await self._wait_until_none(self._find_differences)

    def _flood(self):
        for partition in range(len(self.kafka.topics[self._flooded])):
            records = [PlainRecord(-1, self.kafka.now_ms, b"anna", b"{}", ()) for _ in range(3 * MAX_RUN)]
            self.kafka.append(self._flooded, partition, records)
            self.bad_count += len(records)

    async def _go_on_without_shops(self):
        await self._send_traffic()
        await asyncio.sleep(20)
        await self._wait_until_none(lambda: [one for one in self._find_differences() if not one.startswith("shops")])

    def list_pauses(self):
        notes = [read_notes(text) for group in self._groups.values() for text in group.notes.values()]
        return [one.bad_range.problem for one in notes if one.bad_range]

    def list_dead_letters(self):
        records = [record for log in self.kafka.topics[f"{self._flooded}.dead-letter"] for record in log.records]
        letters = [read_datum(one.value, self.registry.by_id(int.from_bytes(one.value[1:5]))) for one in records]
        return {(letter["partition"], letter["offset"]) for letter in letters}


@pytest.mark.parametrize(
    ("flooded", "parallelism"), [("fluvial.shops", None), *mark_as_trials(("orders", None), ("orders", PARTITIONS + 1))]
)
def test_only_the_readers_of_bad_records_wait(seed, flooded, parallelism):
    shop = FloodedShop(seed, flooded, parallelism)
    shop.run()
    print(shop.plan, shop.stuck, *shop.list_pauses(), *shop.trace.lines, sep="\n")
    assert shop._list_failures() == []
    assert len(shop.list_dead_letters()) == shop.bad_count


class MistakenShop(FloodedShop):
    """Its orders are right, but a check or the registry refuses them at first."""

    def __init__(self, seed, mistake, parallelism):
        check = ", CHECK (cents < 2000))\nWITH" if mistake == "check" else ")\nWITH"
        super().__init__(seed, "orders", parallelism, TABLES.replace(")\nWITH", check))
        self._mistake = mistake
        self._orders_by_place = {}
        self._is_schema_known = False
        find_schema = self.registry.by_id
        self.registry.by_id = lambda schema_id: (
            self.catalog.schema_of("orders")
            if schema_id == LOST_SCHEMA_ID and self._is_schema_known
            else find_schema(schema_id)
        )

    async def operate(self):
        await self._send_traffic()
        await self._wait_until_none(self._find_differences)
        self._flood()
        await self._wait_until_none(lambda: [] if self.list_pauses() else ["nothing is paused"])
        await self._go_on_without_shops()
        # A first fetch of one or two records is no reason to look ahead. These would need a redrive.
        early_letters = self.list_dead_letters()
        assert len(early_letters) < PARTITIONS * MAX_RUN
        if self._mistake == "schema":
            for place in early_letters:
                self._orders_by_place[place]["cents"] = 0
        self._is_schema_known = True
        if self._mistake == "check":
            self._install(Deployment(declare(TABLES + declare_views(SELECTS, {})).catalog))
            await self._run_apply(PlanOptions())
        elif self._mistake == "schema and keys":
            await self._wait_until_none(lambda: [] if "Misrouted" in str(self.list_pauses()) else ["no new advice"])
            await self._run_apply(PlanOptions(rebuild=("orders",)))
        await self._send_traffic()
        await self._wait_until_none(self._find_differences)
        await self._wait_until_none(self.list_pauses)

    def _flood(self):
        for number in range(100 * len(CUSTOMERS)):
            customer = CUSTOMERS[number % len(CUSTOMERS)]
            order = {
                "id": 10_000 + number,
                "customer": customer,
                "shop": 0,
                "placed": self.kafka.now_ms,
                "cents": 5_000,
            }
            self._orders.append(order)
            schema = UNCHECKED.schema_of("orders")
            schema_id = self.registry.register("orders-value", schema) if self._mistake == "check" else LOST_SCHEMA_ID
            [record] = encode_rows([order], "orders", schema, schema_id)
            [partition] = partition_for(spans_from_strings([record.key]), PARTITIONS)
            key = None if self._mistake == "schema and keys" else record.key
            self.kafka.append("orders", int(partition), [PlainRecord(-1, self.kafka.now_ms, key, record.value, ())])
            self._orders_by_place[partition, self.kafka.topics["orders"][partition].records[-1].offset] = order


@pytest.mark.parametrize(
    ("mistake", "parallelism"),
    [("check", None), ("schema and keys", 3), *mark_as_trials(("check", 3), ("schema", None), ("schema", 3))],
)
def test_a_corrected_cause_loses_nothing(seed, mistake, parallelism):
    shop = MistakenShop(seed, mistake, parallelism)
    shop.run()
    print(shop.plan, shop.stuck, *shop.list_pauses(), *shop.trace.lines, sep="\n")
    assert shop._list_failures() == []
