"""Every kind of view goes through the background tasks of all services."""

import asyncio
from datetime import UTC, datetime

import duckdb
from confluent_kafka import Producer

from fluvial import Fluvial
from fluvial.base.transport.connection import librdkafka_config
from fluvial.deployment.monitoring.paused_views import find_paused_views
from fluvial.stream_apps.checkpoints.reading import read_newest_manifests
from fluvial.stream_apps.views.storage.workspace import Workspace
from support.metrics_port import free_port
from support.settings import configured
from support.task_watch import TaskWatch
from support.transport import fresh_topic
from support.view_deployments import DEFAULT_PARTITIONS, deployed_views
from support.waiting import until

SQL = """
CREATE TABLE shops (shop VARCHAR PRIMARY KEY, region VARCHAR);
CREATE TABLE sales (shop VARCHAR NOT NULL, sold TIMESTAMPTZ NOT NULL, cents BIGINT)
WITH (key = 'shop', time = 'sold', retention = '1 day');
CREATE TABLE visits (shop VARCHAR NOT NULL, n INTEGER) WITH (key = 'shop', external = '{source}', format = 'json');
CREATE MATERIALIZED VIEW constant AS SELECT 1 AS one;
CREATE MATERIALIZED VIEW over_constant AS SELECT sum(one) AS one FROM constant;
CREATE MATERIALIZED VIEW clock AS SELECT count(*) AS sales FROM sales WHERE sold > now() - INTERVAL 5 SECOND;
CREATE MATERIALIZED VIEW built_in AS SELECT count(*) AS readings FROM iot_readings;
CREATE MATERIALIZED VIEW copied AS SELECT sum(n) AS n FROM visits;
CREATE MATERIALIZED VIEW changing AS SELECT region, count(*) AS shops FROM shops GROUP BY ALL;
CREATE MATERIALIZED VIEW hours AS SELECT date_trunc('hour', sold) AS hour, sum(cents) AS cents FROM sales GROUP BY ALL;
CREATE MATERIALIZED VIEW recent WITH (retention = '2 hours') AS FROM hours;
CREATE MATERIALIZED VIEW frozen WITH (on_expiry = 'freeze') AS SELECT region, sold, cents FROM sales JOIN shops USING (shop);
CREATE MATERIALIZED VIEW typical WITH (on_expiry = 'keep') AS SELECT median(cents) AS cents FROM sales;
CREATE MATERIALIZED VIEW large WITH (alert = true) AS SELECT shop FROM sales WHERE cents > 5 GROUP BY shop;
CREATE MATERIALIZED VIEW failing AS SELECT cbrt(sum(cents)) AS root FROM sales;
CREATE MATERIALIZED VIEW left_out AS SELECT count(*) AS shops FROM shops;
"""


def publish(views, source):
    views.publish("shops", [{"shop": "north", "region": "coast"}])
    views.publish("sales", [{"shop": "north", "sold": datetime.now(UTC), "cents": 7}])
    producer = Producer(librdkafka_config(views.settings.kafka))
    producer.produce(source, b'{"shop": "north", "n": 1}')
    assert producer.flush(60) == 0


def test_no_task_fails_for_any_kind_of_view(cluster_settings, tmp_path, monkeypatch):
    run_statement = Workspace._run_within_memory

    def fail_for_one_view(workspace, query, *arguments):
        if "cbrt" in query:
            raise duckdb.OutOfMemoryException("no memory")
        return run_statement(workspace, query, *arguments)

    def operate(views):
        publish(views, source)
        until(lambda: find_paused_views(read_newest_manifests(views.settings)), 120)
        list_waiting_timers = watch.begin_round()
        until(lambda: not list_waiting_timers(), 120)
        with views.serving_api() as api:
            status = api.get("/v1/status").json()
            assert any(problem["text"].startswith("view failing is paused") for problem in status["problems"])
            assert status["inspection"]["open_dead_letters"] == {}
            assert "fluvial_view_complete_through_seconds" in api.get("/metrics").text
            assert api.post("/v1/sql", json={"sql": "FROM over_constant, clock", "wait": 60}).is_success

    async def run_services(views):
        names = ",".join(name for name in views.catalog.results if name != "left_out")
        async with Fluvial(settings=configured(views.settings, worker={"pipelines": names})) as app, app.running():
            await asyncio.to_thread(operate, views)

    api = {"url": f"http://127.0.0.1:{free_port()}"}
    cluster = configured(cluster_settings, storage={"url": str(tmp_path / "storage")}, api=api)
    with fresh_topic(cluster.kafka) as source:
        sql = SQL.format(source=source)
        with deployed_views(cluster, tmp_path, sql, partitions=DEFAULT_PARTITIONS) as views:
            publish(views, source)
            watch = TaskWatch(monkeypatch, max_seconds=2)
            views.catch_up()
            monkeypatch.setattr(Workspace, "_run_within_memory", fail_for_one_view)
            asyncio.run(run_services(views))
    assert watch.failures == []
    assert {"saved-rows", "snapshots", "trimming", "files", "stores", "cache", "marks"} <= set(+watch.runs)
