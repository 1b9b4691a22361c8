"""Views equal SQL after Cassandra is lost or set back, although their events have expired and Kafka has deleted their rows."""

import asyncio
import copy
import random
from dataclasses import replace

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from fluvial.base.diagnostics.progress import no_report
from fluvial.base.formats.durations import DAY_MS
from fluvial.base.transport.deployment import read_deployment
from fluvial.operations.apply.changes import PlanOptions
from fluvial.operations.audit.views.reference import compare_rows, list_rows
from fluvial.operations.erase.run import Erasure
from fluvial.operations.erase.waiting import wait_for_views
from fluvial.stream_apps.checkpoints.opening import open_checkpoints
from fluvial.stream_apps.views.saved import task
from fluvial.stream_apps.views.saved.folder import ViewFolder
from fluvial.stream_apps.views.saved.selection import list_views_with_horizon, read_manifests
from fluvial.stream_apps.views.scheduling import expiry_pacing as pacing
from fluvial.testing.view_checks import decode_rows
from support.expiring import START_MS
from support.simulated.sql_deployments import SqlDeployment
from support.simulated.stored_tables import _draw_plan
from support.simulated.view_operations import declare
from support.sql import query

pytestmark = pytest.mark.extended

FIXED_SEEDS = (1,)
SEED_COST = 200
FAULT_SECONDS = 500

TABLE = """
CREATE TABLE orders (id BIGINT NOT NULL, customer VARCHAR NOT NULL, placed TIMESTAMPTZ NOT NULL, cents BIGINT)
WITH (key = 'customer', time = 'placed', identity = 'id', retention = '10 days');
"""
SELECTS = {
    "daily": "SELECT customer, placed::DATE AS day, median(cents) AS middle, count(*) AS n FROM orders GROUP BY ALL",
    # Each order adds or deletes a row.
    "odd": "SELECT customer, count(*) AS n FROM orders GROUP BY ALL HAVING n % 2 = 1",
}


class LostCassandra(SqlDeployment):
    def __init__(self, seed):
        self._choices = random.Random(seed)
        self._customers = ["anna", "boris", "chloe", "dario"]
        self._orders = []
        self._selects = dict(SELECTS)
        self._options = {}
        super().__init__(_draw_plan(seed, FAULT_SECONDS), self._declare().catalog, START_MS)

    def _declare(self):
        views = (
            f"CREATE MATERIALIZED VIEW {name} {self._options.get(name, '')} AS {select};"
            for name, select in self._selects.items()
        )
        return declare("\n".join([TABLE, *views]))

    async def read_tables(self):
        """Do nothing: rows go back to older versions here."""

    async def operate(self):
        await self._send_orders(30, max_age_days=30)
        await self._wait_until_none(self._find_differences)
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(pacing, "IMPORT_PAUSE_MS", 0)
            await self._wait_until_none(lambda: SELECTS.keys() - list_views_with_horizon(read_manifests(self.settings)))
            await self._lose_rows([{} for _ in self.cassandra.replicas])

            self._selects["daily"] = SELECTS["daily"].replace("middle, count(*) AS n", "typical")
            self._options["daily"] = "WITH (renamed_from = {'typical': 'middle'})"
            await self._apply_under_traffic()
            assert read_deployment(self.settings).view_rebuild("daily").frozen_rows
            backup = [copy.deepcopy(replica.rows) for replica in self.cassandra.replicas]

            await self.run_command("erase", self._erase)
            self._customers.remove("boris")
            self._orders = [order for order in self._orders if order["customer"] != "boris"]
            assert self._list_saved_customers("daily") == set(self._customers)
            assert "boris" not in self._list_saved_customers("odd")
            await self._send_orders(12)
            await self._lose_rows(backup)

            del self._selects["daily"]
            await self._apply_under_traffic()
            assert not self._list_saved_customers("daily")

    async def _send_orders(self, count, max_age_days=3):
        messages = []
        for _ in range(count):
            order = {
                "id": self._choices.getrandbits(60),
                "customer": self._choices.choice(self._customers),
                "placed": START_MS - self._choices.randint(0, max_age_days) * DAY_MS,
                "cents": self._choices.randint(1, 1_000),
            }
            self._orders.append(order)
            at = self.loop.time() + self._choices.choice([0, 5, 15])
            messages.append(replace(self._encode("orders", order), at=at))
        await asyncio.gather(*(self._send([message]) for message in messages))

    async def _lose_rows(self, backup):
        await self._wait_until_none(self._find_differences)
        await self._wait_until_none(self._find_unsaved)
        await self._delete_processed_records()
        assert self.expired_records["fluvial.daily"]
        self.cassandra._tombstones.clear()
        for replica, former_rows in zip(self.cassandra.replicas, backup, strict=True):
            for table in (*self._selects, "store_marks"):
                replica.rows[table].clear()
                replica.rows[table].update(former_rows.get(table, {}))
        assert list(self._find_differences())
        await self._apply_under_traffic()

    async def _apply_under_traffic(self):
        self._install(self._declare())
        await asyncio.gather(self._run_apply(PlanOptions(drop_removed=True)), self._send_orders(4))
        await self._wait_until_none(self._find_differences)

    def _erase(self):
        erasure = Erasure(self.settings, self.catalog, "customer", "boris")
        erasure.find()
        erasure.erase()
        wait_for_views(self.settings, self.catalog, erasure.awaited_steps, no_report)
        erasure.finish()
        erasure.remove_replaced_files()

    def _list_saved_customers(self, view):
        paths = [path for path in self.store.files if f"/views/{view}/" in path and path.endswith(".parquet")]
        files = (pq.read_table(pa.BufferReader(self.store.files[path])) for path in paths)
        return {customer for file in files for customer in file["customer"].drop_null().to_pylist()}

    def _find_unsaved(self):
        for view in self.catalog.views:
            saved = ViewFolder(open_checkpoints(self.settings).storage, view.name).saved
            if saved is None or saved.next_offsets != tuple(log.end for log in self.kafka.topics[view.result_topic]):
                yield f"{view.name} is not saved"

    def _find_differences(self):
        orders = "WITH orders AS (SELECT * REPLACE (epoch_ms(placed) AS placed) FROM sent)"
        for view in self.catalog.views:
            rows = query(f"{orders} {self._selects[view.name]}", sent=self._orders)
            stored = decode_rows(view, self.cassandra.read(view.name, self.cassandra.replicas))
            if difference := compare_rows(list_rows(pa.Table.from_pylist(rows)), stored):
                yield f"{view.name} differs from SQL: {difference}"


@pytest.mark.trial
def test_rows_come_back_after_expiry_a_rebuild_and_an_erasure(seed, monkeypatch):
    monkeypatch.setattr(task, "SAVE_SECONDS", 15.0)
    deployment = LostCassandra(seed)
    deployment.run()
    print(*deployment.trace.lines, sep="\n")

    assert deployment._list_failures() == []
    assert [view.name for view in deployment.catalog.views] == ["odd"]
