"""A simulated shop whose orders expire, and whose views are compared with SQL over all orders that were ever sent."""

import asyncio
import random
from dataclasses import replace

from fluvial.operations.audit.views.reference import compare_rows
from support.expiring import START_MS
from support.simulated.polled_rows import compute_expected
from support.simulated.sql_deployments import STORAGE_URL, SqlDeployment
from support.simulated.stored_tables import _draw_plan
from support.simulated.view_operations import declare

RETENTION_SECONDS = 300
STEP_SECONDS = 50
CUSTOMERS = ("anna", "boris", "chloe", "dario")
TABLES = f"""
CREATE TABLE customers (customer VARCHAR PRIMARY KEY, region VARCHAR NOT NULL);
CREATE TABLE orders (id BIGINT NOT NULL, customer VARCHAR NOT NULL, shop INT, placed TIMESTAMPTZ NOT NULL, cents BIGINT)
WITH (key = 'customer', time = 'placed', identity = 'id', retention = '{RETENTION_SECONDS} seconds');
"""


def declare_views(selects, options):
    return "".join(
        f"CREATE MATERIALIZED VIEW {name} {options.get(name, '')} AS {select};" for name, select in selects.items()
    )


class ExpiringShop(SqlDeployment):
    """It has no faults. ``selects`` has the plain SQL of each view."""

    def __init__(self, seed, sql, selects, storage_url=STORAGE_URL):
        plan = replace(_draw_plan(seed, 1), faults=(), failpoint_probability=0)
        super().__init__(plan, declare(sql).catalog, START_MS, storage_url)
        self._choices = random.Random(seed)
        self._selects = selects
        self._orders = []
        self._customers = {}
        self._may_serve = asyncio.Event()
        self._may_serve.set()

    async def read_tables(self):
        """Do nothing: rows go back to older versions here."""

    async def _serve(self, service, build_apps):
        await self._may_serve.wait()
        await super()._serve(service, build_apps)

    async def _send_traffic(self):
        await self._wait_until_none(lambda: [] if self._may_serve.is_set() else ["the services are stopped"])
        for _ in range(3):
            await asyncio.gather(self._order(self._choices.randrange(60)), self._move(self._choices.choice(CUSTOMERS)))
            await asyncio.sleep(self._choices.uniform(0, 6))

    async def _order(self, age_seconds):
        order = {
            "id": len(self._orders),
            "customer": self._choices.choice(CUSTOMERS),
            "shop": self._choices.randrange(2),
            "placed": self.kafka.now_ms - 1_000 * age_seconds,
            "cents": self._choices.randint(1, 1_000),
        }
        self._orders.append(order)
        await self._send([self._encode("orders", order)])

    async def _move(self, name):
        self._customers[name] = {"customer": name, "region": self._choices.choice(["north", "south", "west"])}
        await self._send([self._encode("customers", self._customers[name])])

    async def _stop_services(self):
        await self._wait_until_none(self._find_differences)
        await self._wait_for_checkpoints(())
        self._may_serve.clear()
        for service in self.services:
            service.process.kill()
        await self._wait_until_none(lambda: [member for group in self._groups.values() for member in group.members])

    def _find_differences(self):
        orders = "WITH orders AS (SELECT * REPLACE (epoch_ms(placed)::TIMESTAMPTZ AS placed) FROM sent)"
        for view in self.catalog.views:
            rows = compute_expected(
                f"{orders} {self._selects[view.name]}", sent=self._orders, customers=list(self._customers.values())
            )
            stored = self.stored_views.read(view)
            if difference := compare_rows(rows, stored):
                yield f"{view.name} differs from SQL: {difference}"
            if view.declared.alert and len(rows) != self._count_firing_alerts():
                yield f"{view.name} has other alerts than rows"

    def _count_firing_alerts(self):
        alerts = self.cassandra.read("alerts", self.cassandra.replicas).values()
        return sum(cells["state"].value == b"firing" for cells in alerts)
