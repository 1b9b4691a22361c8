"""Rows follow the clock without any event, but not while a copier is behind."""

import json
from datetime import UTC, datetime, timedelta

import pytest
from confluent_kafka import Producer
from confluent_kafka.admin import NewTopic

from fluvial.base.transport.admin import admin_client
from support.view_deployments import DEFAULT_PARTITIONS, deployed_views
from support.waiting import until

pytestmark = [pytest.mark.integration, pytest.mark.extended]

DECLARATIONS = """
CREATE TABLE beats (device VARCHAR NOT NULL, t TIMESTAMPTZ NOT NULL) WITH (key = 'device', time = 't');
CREATE TABLE copied (device VARCHAR NOT NULL, t TIMESTAMPTZ NOT NULL)
WITH (key = 'device', time = 't', external = '{source}', format = 'json');
CREATE MATERIALIZED VIEW offline AS SELECT device FROM beats GROUP BY device HAVING max(t) < now() - INTERVAL 3 SECOND;
CREATE MATERIALIZED VIEW missed AS
SELECT device FROM (FROM beats UNION ALL FROM copied) GROUP BY device HAVING max(t) < now() - INTERVAL 3 SECOND;
"""


@pytest.fixture
def source(cluster_settings):
    topic = cluster_settings.kafka.topic("heartbeats")
    admin = admin_client(cluster_settings.kafka)
    admin.create_topics([NewTopic(topic, 1)])[topic].result()
    yield topic
    admin.delete_topics([topic])[topic].result()


@pytest.mark.trial
def test_devices_go_offline_once_all_their_events_are_copied(cluster_settings, tmp_path, source):
    def list_devices(view):
        return sorted(views.read(view)["device"].to_pylist())

    producer = Producer({"bootstrap.servers": cluster_settings.kafka.brokers})
    soon = datetime.now(UTC) + timedelta(minutes=4)
    producer.produce(source, json.dumps({"device": "a", "t": soon.isoformat()}))
    assert producer.flush(60) == 0
    with (
        deployed_views(
            cluster_settings, tmp_path, DECLARATIONS.format(source=source), partitions=DEFAULT_PARTITIONS
        ) as views,
        views.commands.started("worker"),
        views.commands.started("sink"),
    ):
        views.publish("beats", [{"device": "a", "t": datetime.now(UTC)}])
        until(lambda: list_devices("offline") == ["a"], 120)
        views.publish("beats", [{"device": "b", "t": datetime.now(UTC)}])
        until(lambda: list_devices("offline") == ["a", "b"], 120)
        assert list_devices("missed") == []

        with views.commands.started("copier"):
            until(lambda: list_devices("missed") == ["b"], 120)
        until(lambda: "has no checkpoint" not in views.commands.run("audit", code=None).err, 120)
        audit = views.commands.run("audit", "--recompute")
        assert "3 rows of views are equal" in audit.out
