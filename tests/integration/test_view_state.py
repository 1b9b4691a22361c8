"""Without storage.url, the rows of views are in Kafka, so neither the worker's disk nor the events are needed."""

from datetime import UTC, datetime, timedelta

import pytest
from confluent_kafka.admin import AdminClient

from fluvial.base.transport.connection import librdkafka_config
from fluvial.deployment.provision.topics import delete_topics
from fluvial.stream_apps.checkpoints.keys import checkpoint_topic
from fluvial.stream_apps.checkpoints.reading import read_topic
from fluvial.stream_apps.checkpoints.segments import segment_topic
from support.settings import configured
from support.view_deployments import deployed_views

pytestmark = [pytest.mark.integration, pytest.mark.extended]

NOON = datetime(2024, 3, 30, 12, tzinfo=UTC)
PARTITIONS = range(2)
SQL = """
CREATE TABLE sales (shop VARCHAR NOT NULL, event_time TIMESTAMPTZ NOT NULL, pieces BIGINT)
WITH (key = 'shop', time = 'event_time', identity = 'shop, event_time');
CREATE MATERIALIZED VIEW total AS SELECT shop, sum(pieces) AS pieces, median(pieces) AS typical FROM sales GROUP BY ALL;
"""


def list_sales(first: int, end: int) -> list[dict]:
    return [
        {"shop": "abcdefg"[n % 7], "event_time": NOON + timedelta(seconds=n), "pieces": n} for n in range(first, end)
    ]


def test_total_survives_a_lost_disk_after_retention(cluster_settings, tmp_path):
    with deployed_views(configured(cluster_settings, storage={"url": None}), tmp_path, SQL) as views:
        kafka = views.settings.kafka
        segments = segment_topic(kafka.topic(checkpoint_topic(views.settings.worker.group)))

        def list_pieces():
            return sorted(read_topic(kafka, segments, dict.fromkeys(PARTITIONS, (0, None))))

        views.publish("sales", list_sales(0, 8_000))
        views.catch_up()
        uploaded = list_pieces()
        assert uploaded
        admin = AdminClient(librdkafka_config(kafka))
        views.expire([views.catalog.tables["sales"].topic])

        # No worker uses the files of another. Half of these events are repetitions.
        views.publish("sales", list_sales(7_990, 8_010))
        views.catch_up()
        assert views.differences() == {}
        assert list_pieces() == uploaded

        delete_topics(admin, [segments])
        views.commands.run("init")
        report = views.commands.run("storage", "verify", code=1).out
        assert f"{uploaded[0].key.decode().partition('|')[0]} in {segments}[0] is missing" in report
        assert views.differences() == {}
