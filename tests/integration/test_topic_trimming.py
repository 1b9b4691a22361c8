"""Workers delete the old records of a table once they are stored, and old dead letters once they are handled."""

import time
from contextlib import closing

import pytest
from confluent_kafka import Consumer, Producer, TopicPartition

from fluvial.base.formats.durations import DAY_MS
from fluvial.base.transport.admin import KafkaAdmin
from fluvial.deployment.trimming import trim_topics
from fluvial.stream_apps.log.bounds import read_logs
from fluvial.stream_apps.views.deployment.deployed_plans import read_deployed_catalog
from support.settings import configured
from support.view_deployments import DEFAULT_PARTITIONS, deployed_views
from support.waiting import until

pytestmark = [pytest.mark.integration, pytest.mark.extended]

DECLARATIONS = """
CREATE TABLE devices (id INTEGER PRIMARY KEY);
CREATE MATERIALIZED VIEW total AS SELECT count(*) AS devices FROM devices;
"""


def trim_later(views, days, **kafka):
    plans = read_deployed_catalog(views.settings, views.load_current_catalog()).plans().values()
    trim_topics(configured(views.settings, kafka=kafka), plans, int(1000 * time.time()) + days * DAY_MS)


def count_records(views, topic):
    log = read_logs(views.settings, [topic])[topic]
    return sum(log.end_offsets) - sum(log.first_offsets)


def test_events_stay_until_they_are_stored_and_dead_letters_until_they_are_handled(cluster_settings, tmp_path):
    sql = "CREATE TABLE coins (meter VARCHAR NOT NULL) WITH (key = 'meter');"
    with deployed_views(cluster_settings, tmp_path, sql + DECLARATIONS, partitions=DEFAULT_PARTITIONS) as views:
        topic = views.catalog.tables["coins"].topic
        letters = f"{topic}.dead-letter"
        admin = KafkaAdmin.connect(views.settings.kafka)
        assert [admin.topic_config(one)["retention.ms"] for one in (topic, letters)] == ["-1", "-1"]
        views.publish("coins", [{"meter": f"m{number}"} for number in range(200)])
        producer = Producer({"bootstrap.servers": views.settings.kafka.brokers})
        for _ in range(2):
            producer.produce(topic, b"no Avro", b"m0")
        assert producer.flush(60) == 0
        trim_later(views, 400)
        assert count_records(views, topic) == 202

        views.catch_up()
        views.publish("coins", [{"meter": "last"}])
        views.commands.environment = {**views.commands.environment, "FLUVIAL_KAFKA__RETENTION_HOURS": "0"}
        views.catch_up()
        assert read_logs(views.settings, [topic])[topic].first_offsets[0] >= 202
        assert "201" in views.commands.run("sql", "SELECT count(*) FROM coins").out

        for days, discarded, expected in ((400, "0:200", 2), (29, None, 2), (31, "0:201", 1), (31, None, 0)):
            trim_later(views, days)
            assert count_records(views, letters) == expected
            if discarded:
                views.commands.run("dead-letters", "discard", "coins", "--at", discarded, "--reason", "a test", "--yes")

        (tmp_path / "views.sql").write_text(DECLARATIONS)
        views.commands.environment = {**views.commands.environment, "FLUVIAL_KAFKA__RETENTION_HOURS": "168"}
        views.commands.run("apply", "--drop-removed", "--yes")
        retentions = [str(7 * DAY_MS), str(30 * DAY_MS)]
        until(lambda: [admin.topic_config(one)["retention.ms"] for one in (topic, letters)] == retentions, 30)


def test_only_old_and_stored_records_are_deleted(cluster_settings, tmp_path):
    def trim(days_later, **kafka):
        trim_later(views, days_later, **kafka)
        return read_logs(views.settings, [topic])[topic].first_offsets

    def publish(first):
        views.publish("devices", [{"id": number} for number in range(first, first + 20)])

    def commit(offset):
        config = {"bootstrap.servers": views.settings.kafka.brokers, "group.id": f"{topic}-reader"}
        with closing(Consumer(config)) as consumer:
            consumer.commit(offsets=[TopicPartition(topic, 0, offset)], asynchronous=False)

    with deployed_views(cluster_settings, tmp_path, DECLARATIONS) as views:
        topic = views.catalog.tables["devices"].topic
        publish(0)
        assert trim(days_later=8) == (0, 0)
        views.catch_up()
        publish(20)
        views.catch_up()
        stored_ends = read_logs(views.settings, [topic])[topic].end_offsets
        publish(40)
        assert trim(days_later=6) == (0, 0)
        assert trim(days_later=8, retention_hours=-1) == (0, 0)

        commit(2)
        held_back, trimmed = trim(days_later=8)
        assert held_back == 2
        assert 2 < trimmed <= stored_ends[1]
        commit(1)
        assert trim(days_later=8) == (held_back, trimmed)

        views.commands.run("apply", "--rebuild", "total", "--yes")
        assert views.read("total").to_pylist() == [{"devices": 60}]
