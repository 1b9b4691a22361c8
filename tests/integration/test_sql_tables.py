"""Changing tables from files, statements, other producers and external topics, through to Cassandra."""

import json
from datetime import UTC, datetime
from decimal import Decimal
from uuid import uuid4

import pytest
from confluent_kafka import Producer
from confluent_kafka.admin import AdminClient, NewTopic

from fluvial.base.transport.connection import bootstrap_servers
from support.view_deployments import deployed_views

pytestmark = [pytest.mark.integration, pytest.mark.extended]

SQL = """
CREATE TABLE lines ("order" BIGINT, item VARCHAR, price DECIMAL(30, 2) NOT NULL, PRIMARY KEY ("order", item));
CREATE TABLE items (item VARCHAR PRIMARY KEY, revision DATE NOT NULL, tags VARCHAR[])
WITH (version = 'revision', external = '{source}');
CREATE TABLE scans (item VARCHAR, scanned TIMESTAMPTZ, weight DECIMAL(5, 2)) WITH (time = 'scanned', identity = 'item, scanned');
CREATE MATERIALIZED VIEW by_tag AS
SELECT tag, sum(price) AS total FROM lines JOIN items USING (item), unnest(tags) AS u(tag) GROUP BY ALL;
CREATE MATERIALIZED VIEW last_scan AS SELECT item, max(scanned) AS newest, sum(weight) AS total FROM scans GROUP BY ALL;
"""
FILES = {
    "lines": "order,item,price\n1,tea,5\n1,tea,12345678901234567890.01\n2,tea,7\n3,rum,9\n4,tea,\n",
    "scans": "item,scanned,weight\n" + "tea,2024-03-01T00:00:00.000002Z,1.28\ntea,2024-03-01T00:00:00.000001Z,-1\n" * 2,
}


def test_imports_copies_and_tombstones_reach_the_views(cluster_settings, tmp_path):
    source = f"items-{uuid4()}"
    config = {"bootstrap.servers": ",".join(bootstrap_servers(cluster_settings.kafka))}
    admin = AdminClient(config)
    admin.create_topics([NewTopic(source, 1)])[source].result()
    producer = Producer(config | {"partitioner": "murmur2"})
    for item, revision, tags in (
        ("tea", "2999-01-01", ["hot"]),
        ("tea", "2024-01-01", []),
        ("rum", "2024-01-01", ["hot"]),
    ):
        producer.produce(source, json.dumps({"item": item, "revision": revision, "tags": tags}), item)
    producer.produce(source, None, "rum")
    with deployed_views(cluster_settings, tmp_path, SQL.format(source=source)) as views:
        for table, text in FILES.items():
            (tmp_path / "rows.csv").write_text(text)
            views.commands.run("import", table, str(tmp_path / "rows.csv"), code=3 if table == "lines" else 0)
        producer.produce(views.catalog.tables["lines"].topic, None, '[2,"tea"]')
        assert producer.flush(60) == 0
        views.catch_up()
        assert views.read("by_tag").to_pylist() == [{"tag": "hot", "total": Decimal("12345678901234567890.01")}]
        newest = datetime(2024, 3, 1, microsecond=2, tzinfo=UTC)
        assert views.read("last_scan").to_pylist() == [{"item": "tea", "newest": newest, "total": Decimal("0.28")}]

        script = """
        INSERT INTO lines SELECT 5, item, total FROM last_scan;
        DELETE FROM lines WHERE price > 100;
        SELECT 'orders=' || string_agg("order", ',' ORDER BY "order") FROM lines;
        """
        printed = views.commands.run("sql", script).out.splitlines()
        assert printed[:2] == ["1 row inserted into lines", "1 row deleted from lines"]
        assert printed[-1].strip() == "orders=3,5"
        views.catch_up()
        assert views.read("by_tag").to_pylist() == [{"tag": "hot", "total": Decimal("0.28")}]
    admin.delete_topics([source])[source].result()
