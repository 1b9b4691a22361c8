"""A wait for an external table includes its copier."""

import json

import httpx
import pytest

from support.browsing import served_api
from support.other_systems import source_topic
from support.view_deployments import deployed_views

pytestmark = pytest.mark.integration


def test_no_reader_that_waits_misses_a_record_of_the_source(cluster_settings, tmp_path):
    with source_topic(cluster_settings.kafka, 2) as source:
        sql = f"""
            CREATE TABLE Orders (id INT NOT NULL) WITH (external = '{source.name}', format = 'json');
            CREATE TABLE shops (id INT PRIMARY KEY);
            CREATE VIEW saved AS FROM orders;
            CREATE MATERIALIZED VIEW shop_ids AS FROM shops;"""
        with (
            deployed_views(cluster_settings, tmp_path, sql) as views,
            served_api(views.settings) as url,
            httpx.Client(base_url=url, timeout=120) as api,
        ):
            run = views.commands.run
            views.catch_up()
            producer = source.producer()
            producer.produce(source.name, json.dumps({"id": 1}), "1")
            assert producer.flush(60) == 0

            waiting = f"table orders is not up to date after 1 s: it waits for the copier of {source.name}"
            hurried = run("sql", "--wait", "--timeout", "0.001", "FROM orders", code=1)
            assert waiting.replace("1 s", "0.001 s", 1) in hurried.err
            for query in ("FROM saved", 'FROM "raw:orders" JOIN shops USING (id)'):
                assert waiting in api.post("/v1/sql", json={"sql": query, "wait": 1}).json()["detail"]
            assert api.post("/v1/sql", json={"sql": "FROM shops", "wait": 1}).is_success

            with views.commands.started("run"):
                query = "SELECT id FROM orders LEFT JOIN shop_ids USING (id)"
                assert run("sql", "--wait", "--timeout", "120", "--format", "json", query).out == '{"id": 1}\n'
                producer.produce(source.name, json.dumps({"id": 2}), "2")
                assert producer.flush(60) == 0
                assert len(api.post("/v1/sql", json={"sql": "FROM orders", "wait": 100}).json()["rows"]) == 2
