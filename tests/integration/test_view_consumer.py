"""The plain consumer of examples/ keeps a copy that equals its view."""

import json
import runpy
import sqlite3
from contextlib import closing
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from pathlib import Path

import pytest
from confluent_kafka import Consumer, TopicPartition
from confluent_kafka.schema_registry import SchemaRegistryClient

from fluvial.base.formats.duckdb_connections import connect_duckdb
from fluvial.base.transport.connection import bootstrap_servers
from support.view_deployments import deployed_views

pytestmark = [pytest.mark.integration, pytest.mark.extended]

EXAMPLE = Path(__file__).parents[2] / "examples/copy_view.py"
NOON = datetime(2026, 3, 1, 12, 0, 0, 1, UTC)
SQL = """
CREATE TABLE orders (id BIGINT PRIMARY KEY, shop VARCHAR, placed TIMESTAMPTZ, price DECIMAL(30, 2));
CREATE MATERIALIZED VIEW totals AS SELECT shop, sum(price) AS "sum of prices", max(placed) AS newest FROM orders GROUP BY shop;
CREATE MATERIALIZED VIEW latest WITH (key = 'shop', order = 'placed DESC', bucket = 'none') AS FROM orders;
CREATE MATERIALIZED VIEW dearest AS SELECT id, price FROM orders ORDER BY price DESC, id LIMIT 2;
CREATE MATERIALIZED VIEW ranking WITH (order = 'price DESC, id') AS
SELECT id, price FROM orders ORDER BY price DESC, id LIMIT 2;
"""
NAMES = ("totals", "latest", "dearest", "ranking")


def order(number, shop, days, price, is_deleted=False):
    placed = None if days is None else NOON + timedelta(days=days)
    return {"id": number, "shop": shop, "placed": placed, "price": Decimal(price), "__deleted": is_deleted}


def read_records(brokers, topic):
    with closing(Consumer({"bootstrap.servers": brokers, "group.id": topic, "enable.auto.commit": False})) as consumer:
        partitions = [TopicPartition(topic, number, 0) for number in range(2)]
        count = sum(consumer.get_watermark_offsets(partition, 60)[1] for partition in partitions)
        consumer.assign(partitions)
        return consumer.consume(count, 60)


def test_the_copy_follows_changes_repetitions_edits_rebuilds_and_a_lost_start(cluster_settings, tmp_path):
    assert "import fluvial" not in EXAMPLE.read_text()
    assert "from fluvial" not in EXAMPLE.read_text()
    example = runpy.run_path(str(EXAMPLE))
    brokers = ",".join(bootstrap_servers(cluster_settings.kafka))

    def update_copy(name, *options):
        example["main"]([brokers, views.settings.registry.url, topics[name], str(tmp_path / name), "--once", *options])

    def repeat_records(name, records):
        with (
            SchemaRegistryClient({"url": views.settings.registry.url}) as registry,
            closing(sqlite3.connect(tmp_path / name)) as database,
        ):
            copy = example["ViewCopy"](None, registry, topics[name], database)
            for record in records:
                copy.apply(record)
            database.commit()

    def assert_copy_equals_view(name):
        update_copy(name)
        with closing(sqlite3.connect(tmp_path / name)) as copy:
            rows = [json.loads(data) for (data,) in copy.execute("SELECT data FROM rows")]
        stored = views.read(name)
        [view] = views.catalog.select_views(name)
        casts = ", ".join(f"?::{column.type}::VARCHAR" for column in view.columns)
        with closing(connect_duckdb()) as database:
            actual = [database.execute(f"SELECT {casts}", list(row.values())).fetchall()[0] for row in rows]
            expected = database.from_arrow(stored).project("COLUMNS(*)::VARCHAR").fetchall()
        assert expected
        assert all(list(row) == stored.column_names for row in rows)
        assert sorted(actual, key=repr) == sorted(expected, key=repr)

    with deployed_views(cluster_settings, tmp_path, SQL) as views:
        topics = {view.name: view.result_topic for view in views.catalog.views}
        dear = "12345678901234567890.01"
        views.publish(
            "orders", [order(1, "a", 0, dear), order(2, "a", 1, 20), order(3, None, None, 9), order(4, "b", 2, 5)]
        )
        views.catch_up()
        first_records = {name: read_records(brokers, topics[name]) for name in NAMES}
        assert_copy_equals_view("totals")

        # A row moves within its key, one leaves with its group, and a new one takes a place among the dearest.
        views.publish("orders", [order(1, "a", 40, 1), order(4, "b", 2, 5, is_deleted=True), order(5, "", 3, dear)])
        views.catch_up()
        assert views.differences() == {}
        for name in NAMES:
            update_copy(name)
            repeat_records(name, first_records[name])
            assert_copy_equals_view(name)

        # Each of these edits changes one row, so the copy must keep the others.
        for condition in ("id <> 2", "id <> 3"):
            record_count = len(read_records(brokers, topics["totals"]))
            edited_sql = SQL.replace("FROM orders GROUP BY", f"FROM orders WHERE id <> 2 AND {condition} GROUP BY")
            (tmp_path / "views.sql").write_text(edited_sql)
            views.commands.run("apply", "--yes")
            assert len(read_records(brokers, topics["totals"])) == record_count + 1
            update_copy("totals")
            repeat_records("totals", first_records["totals"])
            assert_copy_equals_view("totals")

        views.expire([topics["dearest"]])
        (tmp_path / "dearest").unlink()
        with pytest.raises(SystemExit, match="lacks records"):
            update_copy("dearest")
        # With another key, the former rows of a view get no deletions.
        (tmp_path / "views.sql").write_text(
            SQL.replace("key = 'shop'", "key = 'id'").replace("AS FROM orders", "AS FROM orders WHERE id > 1")
        )
        views.commands.run("apply", "--yes", "--rebuild", "dearest")
        update_copy("dearest", "--start-over")
        for name in NAMES:
            assert_copy_equals_view(name)
