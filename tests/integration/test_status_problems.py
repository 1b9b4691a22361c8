"""`fluvial status` only says "No problems" while there are none, and `fluvial doctor` agrees with it."""

import json

from confluent_kafka import Producer

from fluvial.base.formats.avro.schema import DatumWriter
from fluvial.base.transport.admin import admin_client
from fluvial.base.transport.connection import librdkafka_config
from fluvial.base.transport.registry import Registry
from fluvial.producers.external.vanished_fields import LONG_ABSENCE_EVENTS
from support.commands import stop
from support.settings import configured
from support.transport import fresh_topic
from support.view_deployments import DEFAULT_PARTITIONS, deployed_views
from support.waiting import until

SQL = """
CREATE TABLE sales (shop VARCHAR NOT NULL, cents BIGINT) WITH (key = 'shop');
CREATE TABLE visits (shop VARCHAR NOT NULL, guests INTEGER) WITH (key = 'shop', external = '{source}', format = 'json');
CREATE MATERIALIZED VIEW totals AS SELECT shop, sum(cents) AS cents FROM sales GROUP BY shop;
"""
RENAMED = {
    "type": "record",
    "name": "sales",
    "fields": [{"name": "shop", "type": "string"}, {"name": "price", "type": "long"}],
}


def produce(views, topic, *values):
    producer = Producer(librdkafka_config(views.settings.kafka))
    for value in values:
        producer.produce(topic, value)
    assert producer.flush(60) == 0


def list_problems(views):
    return [
        one["text"] for one in json.loads(views.commands.run("status", "--format", "json", code=None).out)["problems"]
    ]


def wait_for_problems(views, *parts):
    problems = []

    def has_them():
        problems[:] = list_problems(views)
        print(problems)
        return all(any(part in problem for problem in problems) for part in parts) if parts else not problems

    until(has_them, 120)


def test_each_fault_is_a_problem(cluster_settings, tmp_path):
    storage = tmp_path / "storage"
    cluster = configured(cluster_settings, storage={"url": str(storage)}, worker={"checkpoint_seconds": 2})
    with (
        fresh_topic(cluster.kafka) as source,
        deployed_views(cluster, tmp_path, SQL.format(source=source), partitions=DEFAULT_PARTITIONS) as views,
    ):
        run = views.commands.run
        sales = views.catalog.tables["sales"].topic
        with views.commands.started("run") as service:
            views.publish("sales", [{"shop": "north", "cents": 5}])
            produce(views, source, b'{"shop": "north", "guests": 2, "note": "a"}')
            wait_for_problems(views)

            produce(views, sales, b"<html>", b"<html>")
            produce(views, source, b'{"shop": "north", "visitors": 2}')
            produce(views, source, *[b'{"shop": "north", "note": "a"}'] * LONG_ABSENCE_EVENTS)
            with Registry(views.settings.registry) as registry:
                registry.set_compatibility(f"{sales}-value", "NONE")
                schema_id = registry.register(f"{sales}-value", RENAMED)
            produce(views, sales, DatumWriter(RENAMED, schema_id).write({"shop": "north", "price": 3}))
            wait_for_problems(
                views, "3 open dead letters of sales and visits", "lack the field guests", "writes price, but not cents"
            )
            run("dead-letters", "discard", "--all", "--reason", "a test", "--yes")
            assert not any("dead letter" in problem for problem in list_problems(views))

            storage.rename(tmp_path / "unmounted")
            storage.mkdir()
            views.publish("sales", [{"shop": f"shop {number}", "cents": number} for number in range(5_000)])
            wait_for_problems(views, "cannot write a checkpoint")
            storage.rmdir()
            (tmp_path / "unmounted").rename(storage)
            until(lambda: not any("checkpoint" in problem for problem in list_problems(views)), 120)
            stop(service)

        views.session.execute("TRUNCATE totals")
        wait_for_problems(views, "no worker is running", "no sink is", "no copier is", "totals lacks rows")
        views.session.execute("DROP TABLE totals")
        admin = admin_client(views.settings.kafka)
        [deletion] = admin.delete_topics([f"{sales}.dead-letter"]).values()
        deletion.result(60)
        wait_for_problems(views, "lacks the table totals", ".dead-letter does not exist")

        with Registry(views.settings.registry) as registry:
            registry._client.delete_subject(f"{views.catalog.results['totals'].result_topic}-value")
        wait_for_problems(views, "fluvial storage restore")
        advice = run("doctor", code=1).out
        assert "fluvial storage restore" in advice
        assert "lacks the table totals" in advice
        assert "fluvial init" not in advice
