"""Readers of views see only what was true, and can wait for what they have sent."""

import asyncio
import json
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from datetime import UTC, datetime
from itertools import count
from threading import Event

import duckdb
import pytest

from fluvial import Fluvial
from fluvial.errors import StaleViewError
from fluvial.stream_apps.log.bounds import read_logs
from fluvial.stream_apps.views.storage.workspace import Workspace
from support.ports import PORTS
from support.settings import configured
from support.view_deployments import deployed_views

pytestmark = [pytest.mark.integration, pytest.mark.extended]

NOON = datetime(2024, 3, 30, 12, tzinfo=UTC)
HEADER = "Fluvial-Complete-Through"
DECLARATIONS = """
CREATE TABLE payments (id BIGINT PRIMARY KEY);
CREATE TABLE orders (id BIGINT NOT NULL, t TIMESTAMPTZ NOT NULL) WITH (key = 'id', time = 't', identity = 'id');
CREATE MATERIALIZED VIEW unpaid WITH (alert = true) AS SELECT id FROM orders ANTI JOIN payments USING (id);
CREATE MATERIALIZED VIEW total AS SELECT count(*) AS orders FROM orders;
CREATE MATERIALIZED VIEW roots AS SELECT id, cbrt(id) AS root FROM orders;
"""


@pytest.fixture(scope="module")
def views(cluster_settings, tmp_path_factory):
    settings = configured(cluster_settings, api={"url": f"http://127.0.0.1:{PORTS.pick()}"})
    with deployed_views(settings, tmp_path_factory.mktemp("freshness"), DECLARATIONS) as views:
        views.order_ids = count(1)
        yield views


def send_order(views):
    """Return its id, which is the number of orders."""
    number = next(views.order_ids)
    views.publish("payments", [{"id": number}])
    views.publish("orders", [{"id": number, "t": NOON}])
    return number


def test_view_without_memory_pauses_alone_and_resumes(views, monkeypatch):
    run = Workspace._run_within_memory

    def run_without_memory(workspace, query, *arguments):
        if "cbrt" in query:
            raise duckdb.OutOfMemoryException("no memory")
        return run(workspace, query, *arguments)

    async def wait_for_roots():
        async with Fluvial(settings=views.settings) as app:
            await app.query("roots", 1, wait=1)

    orders = send_order(views)
    with monkeypatch.context() as patched:
        patched.setattr(Workspace, "_run_within_memory", run_without_memory)
        assert "cannot compute view roots" in views.commands.run("run", "--until-caught-up", code=1).err
    assert views.commands.run("query", "total", "--wait", "--format", "csv").out.split()[1:] == [str(orders)]
    with pytest.raises(StaleViewError, match="roots is not up to date after 1 s"):
        asyncio.run(wait_for_roots())
    status = json.loads(views.commands.run("status", "--format", "json", code=None).out)["freshness"]
    waiting = {one["view"]: one["waiting_for"] for one in status if not one["complete_through"]}
    assert waiting == {"roots": f"a worker that runs it in {views.catalog.tables['orders'].task_topic}[0]"}

    views.catch_up()
    counted = views.commands.run(
        "sql", "SELECT count(*) FROM roots JOIN orders USING (id)", "--wait", "--format", "csv"
    )
    assert counted.out.split()[1:] == [str(orders)]
    assert views.differences() == {}


def test_readers_get_their_writes_and_no_false_row_under_traffic_and_a_kill(views):
    acknowledged = [send_order(views)]
    stopped = Event()

    def keep_ordering():
        while not stopped.wait(0.5):
            acknowledged.append(send_order(views))

    with views.serving_api() as api, ThreadPoolExecutor(1) as pool, ExitStack() as stack:
        refusal = api.get("/v1/query?table=total&wait=1")
        assert (refusal.status_code, refusal.json()["where"]) == (503, "wait")
        assert api.get("/v1/query?table=alerts&wait=1").status_code == 400
        stack.callback(stopped.set)
        traffic = pool.submit(keep_ordering)
        for _ in range(2):
            with views.commands.started("run", FLUVIAL_WORKER__INSTANCE_ID="only", FLUVIAL_SINK__INSTANCE_ID="only"):
                least = acknowledged[-1]
                assert api.get("/v1/query?table=total&wait=300", timeout=330).json()["rows"][0]["orders"] >= least
                least = acknowledged[-1]
                asked_at = datetime.now(UTC)
                statement = "SELECT count(*) FROM roots ANTI JOIN unpaid USING (id)"
                answer = api.post("/v1/sql", json={"sql": statement, "wait": 300}, timeout=330)
                assert answer.json()["rows"][0][0] >= least
                assert asked_at <= datetime.fromisoformat(answer.headers[HEADER]) <= datetime.now(UTC)
        stopped.set()
        traffic.result()
        assert HEADER in api.get("/v1/query?table=total&format=csv").headers
    [unpaid] = views.catalog.select_views("unpaid")
    assert not any(read_logs(views.settings, [unpaid.result_topic])[unpaid.result_topic].end_offsets)
