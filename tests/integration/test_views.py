"""Views through worker, sink and Cassandra."""

import asyncio
import json
import os
import sys
from contextlib import closing
from datetime import UTC, datetime, timedelta

import pytest

from fluvial import Fluvial
from fluvial.deployment.monitoring.observer import DeploymentObserver
from fluvial.stream_apps.plan.views.database import open_database
from support.metrics_port import free_port, scrape, undocumented_metrics
from support.settings import configured
from support.view_deployments import deployed_views
from support.view_values import VALUES
from support.waiting import until

pytestmark = pytest.mark.integration

NOON = datetime(2024, 3, 30, 12, tzinfo=UTC)
# The successor of a killed process need not wait for its session to time out.
STATIC_MEMBERS = {"FLUVIAL_WORKER__INSTANCE_ID": "only", "FLUVIAL_SINK__INSTANCE_ID": "only"}
SALES = """
CREATE TABLE sales (shop VARCHAR NOT NULL, event_time TIMESTAMPTZ NOT NULL, item VARCHAR, pieces BIGINT)
WITH (key = 'shop', time = 'event_time', identity = 'shop, event_time');
"""
BEST_ITEMS = """
CREATE MATERIALIZED VIEW best AS
SELECT item, event_time::DATE AS month, count(*), sum(pieces) * 0.05 AS generation FROM sales GROUP BY ALL
ORDER BY generation DESC LIMIT 2;
"""


def sale(shop: str, second: int, item: str | None, pieces: int) -> dict:
    return {"shop": shop, "event_time": NOON + timedelta(seconds=second), "item": item, "pieces": pieces}


def test_a_view_follows_its_select_through_repartitions_and_a_restart(cluster_settings, tmp_path):
    with deployed_views(cluster_settings, tmp_path, SALES + BEST_ITEMS) as views:
        views.publish("sales", [sale("a", 5, None, 7), sale("b", 5, "tea", 4), sale("d", 5, "", 3)] * 2)
        views.catch_up()
        assert views.differences() == {}

        views.publish("sales", [sale("a", 1, "", 2), sale("d", 1, None, 1)])
        views.catch_up()
        assert views.differences() == {}
        assert set(views.read("best")["item"].to_pylist()) == {None, ""}

        [cost] = json.loads(views.commands.run("status", "--format", "json", code=None).out)["view_costs"]
        assert cost["steps"]["1"]["changed_rows"] == 5  # of both runs and both partitions
        assert cost["total"]["state_bytes"] > 0
        explained = views.commands.run("explain", "best", "--analyze").out
        assert f"{cost['total']['cpu_seconds']:,.2f}" in explained.partition("whole view")[2].splitlines()[0]


@pytest.mark.extended
def test_values_of_all_types_and_any_key_reach_cassandra(cluster_settings, tmp_path):
    columns = [
        f"[{', '.join(f'({value})::{sql_type}' for value in values)}][pieces] AS c{number}"
        for number, (sql_type, values) in enumerate(VALUES.items())
    ]
    select = f"SELECT DISTINCT {', '.join(columns)} FROM sales"
    sql = f"""{SALES}
    CREATE MATERIALIZED VIEW as_keys AS {select};
    CREATE MATERIALIZED VIEW as_cells AS {select.replace("DISTINCT", "")};
    CREATE MATERIALIZED VIEW by_text AS SELECT c0, count(*) FROM as_cells GROUP BY ALL;
    CREATE MATERIALIZED VIEW by_time AS SELECT c1, c13 AS day, count(*) FROM as_cells GROUP BY ALL;"""
    database = open_database(1 << 28)
    with deployed_views(cluster_settings, tmp_path, sql) as views:
        views.publish("sales", [sale(shop, pieces, "tea", pieces) for shop in "ad" for pieces in range(1, 7)])
        views.catch_up()
        for view in views.catalog.views:
            # As texts, because Python lacks some of these times.
            stored, expected = (
                database.from_arrow(rows).select("COLUMNS(*)::VARCHAR").order("ALL").fetchall()
                for rows in (views.read(view.name), views.reference.compute(view.name))
            )
            assert stored == expected, view.name


@pytest.mark.trial
def test_commands_work_with_only_views(cluster_settings, tmp_path):
    sql = f"""{SALES}
    CREATE MATERIALIZED VIEW total AS SELECT count(*) AS sales, max(pieces) AS most FROM sales;
    CREATE MATERIALIZED VIEW small AS SELECT shop, item, sum(pieces)::TINYINT AS pieces FROM sales GROUP BY ALL;"""

    async def query_small_sales() -> list[dict]:
        async with Fluvial(settings=views.settings) as app:
            return (await app.query("small", ("a", "tea"))).to_pylist()

    with deployed_views(cluster_settings, tmp_path, sql) as views:
        run = views.commands.run
        topic = views.catalog.tables["sales"].topic
        views.catch_up("--only", "total")
        assert views.read("total").to_pylist() == [{"sales": 0, "most": None}]

        views.publish("sales", [sale("a", 1, "tea", 1), sale("a", 2, "rice", 300), sale("a", 3, "salt", 400)])
        views.catch_up()
        assert views.differences("total") == {}
        assert views.read("small")["item"].to_pylist() == ["tea"]
        assert "ExpressionError" in run("dead-letters", "list").out
        for options in ((), ("--unchecked",)):
            redrive = run("dead-letters", "redrive", topic, "--dry-run", *options, code=None)
            assert "2 open dead letters: 0 can be sent again" in redrive.out + redrive.err
        assert asyncio.run(query_small_sales()) == [{"shop": "a", "item": "tea", "pieces": 1}]
        assert "0 errors" in run("doctor").out
        assert "0 created" in run("init").out
        assert "fluvial.total" in run("status", "--all", code=None).out
        with closing(DeploymentObserver(views.settings, views.catalog)) as observer:
            ledger = until(lambda: observer.observe().ledger, 60)
        assert {(line.name, line.adds_up) for line in ledger} == {("total", True), ("small", True)}


@pytest.mark.trial
def test_live_views_survive_a_kill(cluster_settings, tmp_path):
    sql = """CREATE MATERIALIZED VIEW heating AS SELECT heated, median(celsius) AS typical FROM rooms GROUP BY ALL;"""
    readings = [
        {"room": f"room{n % 3}", "event_time": NOON + timedelta(seconds=n), "celsius": n / 2, "heated": n % 2 == 0}
        for n in range(40)
    ]

    async def count_by_minute() -> list[dict]:
        static = configured(views.settings, worker={"instance_id": "only"}, sink={"instance_id": "only"})
        async with Fluvial(settings=static) as app:
            await app.catch_up()
            return (await app.sql("SELECT sum(n)::INT AS n FROM room_minute")).to_pylist()

    (tmp_path / "home.py").write_text("from support.rooms import ROOMS as DECLARATION")
    with deployed_views(cluster_settings, tmp_path, sql, str(tmp_path / "home.py")) as views:
        path = os.pathsep.join(sys.path)
        for part in (readings[:20], readings[20:]):
            port = free_port()
            with views.commands.started("run", "--http-port", str(port), PYTHONPATH=path, **STATIC_MEMBERS) as process:
                views.publish("rooms", part)
                until(lambda: process.poll() is not None or not views.differences(), 180)
                assert views.differences() == {}
                until(lambda port=port: scrape(port).value("fluvial_view_lag_seconds", view="heating") == 0, 60)
                metrics = scrape(port)
                assert metrics.value("fluvial_view_changes_total", view="heating", change="added") >= 2
                assert metrics.value("fluvial_view_cpu_seconds_total", view="heating") > 0
                assert metrics.value("fluvial_view_cache_bytes", view="heating") > 0
                assert metrics.value("fluvial_view_failures_total") == 0
                assert not undocumented_metrics(one for one in metrics.samples if "_view_" in one.name)
        assert asyncio.run(count_by_minute()) == [{"n": 40}]


SAVED = """
CREATE MATERIALIZED VIEW minutes AS
SELECT shop, window_start, window_end, sum(price(pieces)) AS total FROM tumble(bulk, event_time, INTERVAL 1 MINUTE) GROUP BY ALL;
CREATE MATERIALIZED VIEW items AS SELECT shop, list(item) AS items, list(pieces) AS pieces FROM bulk GROUP BY ALL;
CREATE VIEW past (shop, total) AS SELECT shop, sum(total) FROM minutes WHERE window_end < now() GROUP BY ALL;
CREATE VIEW bulk AS FROM sales WHERE pieces > 1;
CREATE MACRO price(pieces, each := 10) AS pieces * each;
"""


@pytest.mark.trial
def test_running_services_follow_edits_of_macros_and_saved_queries(cluster_settings, tmp_path):
    def read_past() -> list | None:
        return client.post("/v1/sql", json={"sql": "FROM past"}).json().get("rows")

    with deployed_views(cluster_settings, tmp_path, SALES + SAVED) as views:
        run = views.commands.run
        views.publish("sales", [sale("a", 1, "tea", 2), sale("a", 2, "salt", 1), sale("a", 70, "rice", 3)])
        views.catch_up()
        assert views.differences() == {}
        assert views.read("items").to_pylist() == [{"shop": "a", "items": ["rice", "tea"], "pieces": [3, 2]}]

        with views.commands.started("run") as process, views.serving_api() as client:
            assert read_past() == [["a", 50]]
            edited = SALES + SAVED.replace("each := 10", "each := 7")
            (tmp_path / "views.sql").write_text(edited)
            applied = run("apply", "--yes").out
            assert "the SELECT of macro price has changed" in applied
            assert "rebuild items" not in applied
            assert run("sql", "SELECT total, price(1) FROM past", "--format", "csv").out.splitlines()[1] == "35,7"

            (tmp_path / "views.sql").write_text(edited.replace("sum(total)", "-sum(total)"))
            assert "No changes" in run("plan").out
            until(lambda: read_past() == [["a", -35]], 60)
            assert "No problems found" in run("audit", "--recompute").out
            assert process.poll() is None
