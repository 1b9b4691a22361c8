"""Tables keep their records, also in topics that were created with a retention."""

import pytest
from confluent_kafka import TopicPartition

from fluvial.base.formats.durations import DAY_MS
from fluvial.base.transport.admin import KafkaAdmin
from fluvial.settings import Clients
from support.view_deployments import deployed_views
from support.waiting import until

pytestmark = pytest.mark.integration

SQL = """
CREATE TABLE buyers (buyer VARCHAR PRIMARY KEY, city VARCHAR);
CREATE TABLE visits (buyer VARCHAR);
CREATE MATERIALIZED VIEW cities AS SELECT buyer, city FROM buyers;
"""


@pytest.mark.parametrize(
    "command", ["init", *(pytest.param(one, marks=pytest.mark.extended) for one in ("apply", "run --until-caught-up"))]
)
def test_existing_topics_get_the_required_retention(cluster_settings, tmp_path, command):
    with deployed_views(cluster_settings, tmp_path, SQL) as views:
        kafka = views.settings.kafka
        admin = KafkaAdmin.connect(kafka)
        table = kafka.topic("buyers")
        segments = kafka.topic(f"{views.settings.worker.group}.checkpoints.segments")
        others = [kafka.topic("visits"), kafka.topic("visits.dead-letter")]
        declared = {topic: admin.topic_config(topic) for topic in (table, segments, *others)}
        assert declared[table]["retention.ms"] == "-1"
        admin.alter_topic_config(table, {"retention.ms": "604800000", "retention.bytes": "1000000"})
        for topic in others:
            admin.alter_topic_config(topic, {"retention.ms": "2592000000"})
        admin.alter_topic_config(segments, {"delete.retention.ms": "60000"})
        until(lambda: admin.topic_config(segments) != declared[segments], 30)

        for report in ("plan", "doctor"):
            output = views.commands.run(report).out
            assert "retention.ms is 604800000, retention.bytes is 1000000" in output
            assert "delete.retention.ms is 60000" in output
        views.commands.run(*command.split())
        until(lambda: {topic: admin.topic_config(topic) for topic in declared} == declared, 30)


@pytest.mark.extended
def test_a_rebuild_reads_rows_that_are_older_than_the_retention_of_events(cluster_settings, tmp_path, monkeypatch):
    with deployed_views(cluster_settings, tmp_path, SQL) as views:
        for city in ("Ulm", "Rom"):
            views.publish("buyers", [{"buyer": buyer, "city": city} for buyer in "abcdef"])
        admin = KafkaAdmin.connect(views.settings.kafka)
        [deletion] = admin.client.delete_records([TopicPartition(views.settings.kafka.topic("buyers"), 0, 1)]).values()
        deletion.result(30)
        read_clock = Clients.now_ms
        monkeypatch.setattr(Clients, "now_ms", lambda clients: read_clock(clients) + 30 * DAY_MS)
        views.commands.run("apply", "--incomplete", "--yes")
        assert views.differences() == {}
