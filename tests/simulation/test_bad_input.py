"""A flood of bad records pauses only its table, through any fault, and passing it loses no good record."""

import asyncio
from dataclasses import replace

import pytest

from fluvial.formats.avro.schema import read_datum
from fluvial.operations.rebuild.changes import PlanOptions
from fluvial.testing.memory import Deployment
from fluvial.testing.simulation import PARTITIONS, Fault
from fluvial.transport.commit_notes import read_notes
from fluvial.transport.messages import PlainRecord
from fluvial.transport.passed_ranges import PassedRange, store_passed_ranges
from support.deployment import configured
from support.simulated.expiring_shop import TABLES, ExpiringShop, declare_views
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


class FloodedShop(ExpiringShop):
    """``flooded`` is a topic that only the view shops needs."""

    def __init__(self, seed, flooded, parallelism):
        self.parallelism = parallelism
        super().__init__(seed, TABLES + declare_views(SELECTS, {}), SELECTS | ADDED_SELECTS)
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

    def count_dead_letters(self):
        records = [record for log in self.kafka.topics[f"{self._flooded}.dead-letter"] for record in log.records]
        letters = [read_datum(one.value, self.registry.by_id(int.from_bytes(one.value[1:5]))) for one in records]
        return len({(letter["partition"], letter["offset"]) for letter in letters})


@pytest.mark.parametrize(
    ("flooded", "parallelism"), [("orders", None), ("orders", PARTITIONS + 1), ("fluvial.shops", None)]
)
def test_only_the_readers_of_bad_records_wait(seed, flooded, parallelism):
    shop = FloodedShop(seed, flooded, parallelism)
    shop.run()
    print(shop.plan, *shop.trace.lines, sep="\n")
    assert shop._list_failures() == []
    assert shop.count_dead_letters() == shop.bad_count
