"""Under traffic, a view with an endless statement and one without memory leave the others live, and lose nothing."""

import asyncio
import json
import threading
from contextlib import asynccontextmanager
from datetime import UTC, datetime

import duckdb
import pytest

from fluvial import Fluvial
from fluvial.deployment.monitoring.paused_views import find_paused_views
from fluvial.stream_apps.checkpoints.reading import read_newest_manifests
from fluvial.stream_apps.views.storage.workspace import Workspace
from fluvial.stream_apps.worker.isolation import suspended as frozen
from support.view_deployments import DEFAULT_PARTITIONS, deployed_views
from support.waiting import until

pytestmark = [pytest.mark.integration, pytest.mark.extended]

NOON = datetime(2024, 3, 30, 12, tzinfo=UTC)
DECLARATIONS = """
CREATE TABLE orders (id BIGINT NOT NULL, t TIMESTAMPTZ NOT NULL) WITH (key = 'id', time = 't', identity = 'id');
CREATE MATERIALIZED VIEW sizes AS SELECT id % 3 AS size, count(*) AS orders FROM orders GROUP BY ALL;
CREATE MATERIALIZED VIEW slow AS SELECT size, atan(orders) AS angle FROM sizes;
CREATE MATERIALIZED VIEW total AS SELECT sum(orders)::BIGINT AS orders FROM sizes;
CREATE MATERIALIZED VIEW roots AS SELECT id, cbrt(id) AS root FROM orders;
CREATE MATERIALIZED VIEW largest AS SELECT max(root) AS root FROM roots;
"""
ENDLESS = "SELECT sum(hash(range)) FROM range(100_000_000_000_000)"


@asynccontextmanager
async def sending_orders(views, acknowledged):
    stopped = threading.Event()

    def send():
        while not stopped.wait(1):
            views.publish("orders", [{"id": len(acknowledged), "t": NOON}])
            acknowledged.append(len(acknowledged))

    sending = asyncio.create_task(asyncio.to_thread(send))
    try:
        yield
    finally:
        stopped.set()
        await sending


@pytest.mark.trial
def test_slow_and_failing_views_hold_back_only_their_readers(cluster_settings, tmp_path, monkeypatch):
    run = Workspace._run_within_memory
    faults = set()
    is_in_lane = threading.Event()
    is_stopping = threading.Event()
    acknowledged = []

    def run_with_faults(workspace, query, *arguments):
        if "cbrt" in query and "memory" in faults:
            raise duckdb.OutOfMemoryException("no memory")
        if "atan" in query and "time" in faults:
            if threading.current_thread().name.startswith("fluvial-lane"):
                is_in_lane.set()
                is_stopping.wait(300)  # saves CPU time
            workspace.run(ENDLESS, [], {})
        return run(workspace, query, *arguments)

    async def require_fresh(app, statement):
        least = len(acknowledged)
        assert ((await app.sql(statement, wait=180))[0][0].as_py() or 0) >= least

    async def run_with_faults_under_traffic(views):
        async with Fluvial(settings=views.settings) as app, app.running(), sending_orders(views, acknowledged):
            try:
                await require_fresh(app, "FROM total")
                faults.update(["memory", "time"])
                await asyncio.to_thread(
                    until, lambda: is_in_lane.is_set() and find_paused_views(read_newest_manifests(views.settings)), 180
                )
                await require_fresh(app, "FROM total")
                status = await asyncio.to_thread(views.commands.run, "status", "--format", "json", code=None)
                reasons = {paused["view"]: paused["reason"] for paused in json.loads(status.out)["paused_views"]}
                assert reasons.keys() == {"roots", "largest"}
                assert "worker.view_memory_mb" in reasons["roots"]
                faults.remove("memory")
                await require_fresh(app, "SELECT count(*) FROM roots, largest")
            finally:
                is_stopping.set()

    async def catch_up_live(views):
        async with Fluvial(settings=views.settings) as app, app.running():
            await app.sql("SELECT count(*) FROM sizes, slow, total, roots, largest", wait=180)

    monkeypatch.setattr(Workspace, "_run_within_memory", run_with_faults)
    monkeypatch.setattr(frozen, "MAX_RETRY_SECONDS", 4.0)
    with deployed_views(cluster_settings, tmp_path, DECLARATIONS, partitions=DEFAULT_PARTITIONS) as views:
        asyncio.run(run_with_faults_under_traffic(views))
        until(lambda: not any(thread.name.startswith("fluvial-lane") for thread in threading.enumerate()), 60)
        faults.clear()
        asyncio.run(catch_up_live(views))
        assert views.differences() == {}
        assert not find_paused_views(read_newest_manifests(views.settings))
