"""Workers delete the old records of a changing table, but only those that are stored and that no group needs."""

import time
from contextlib import closing

import pytest
from confluent_kafka import Consumer, TopicPartition

from fluvial.base.formats.durations import DAY_MS
from fluvial.stream_apps.log.bounds import read_logs
from fluvial.stream_apps.views.scheduling.trimming import trim_topics
from support.settings import configured
from support.view_deployments import deployed_views

pytestmark = [pytest.mark.integration, pytest.mark.extended]

DECLARATIONS = """
CREATE TABLE devices (id INTEGER PRIMARY KEY);
CREATE MATERIALIZED VIEW total AS SELECT count(*) AS devices FROM devices;
"""


def test_only_old_and_stored_records_are_deleted(cluster_settings, tmp_path):
    def trim(days_later, **kafka):
        trim_topics(configured(views.settings, kafka=kafka), [topic], int(1000 * time.time()) + days_later * DAY_MS)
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
