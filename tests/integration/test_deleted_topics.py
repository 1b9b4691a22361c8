"""A service whose topics are deleted still stops when it is told to."""

from datetime import UTC, datetime

import pytest

from fluvial.base.transport.admin import admin_client, existing_topics
from fluvial.deployment.provision.topics import delete_topics
from support.view_deployments import deployed_views
from support.waiting import until

pytestmark = [pytest.mark.extended, pytest.mark.integration]

SQL = """
CREATE TABLE readings (meter VARCHAR NOT NULL, event_time TIMESTAMPTZ NOT NULL) WITH (key = 'meter', time = 'event_time');
CREATE MATERIALIZED VIEW total AS SELECT count(*) AS n FROM readings;
"""


def test_worker_and_sink_stop_without_their_topics(cluster_settings, tmp_path):
    with deployed_views(cluster_settings, tmp_path, SQL, parallelism=3) as views, views.commands.started("run") as run:
        kafka = views.settings.kafka
        views.publish("readings", [{"meter": f"m{number}", "event_time": datetime.now(UTC)} for number in range(20)])
        until(lambda: not views.differences(), 180)

        # Their last commits are still to come.
        delete_topics(
            admin_client(kafka), [name for name in existing_topics(kafka) if name.startswith(kafka.topic_prefix)]
        )
        run.terminate()

        # It fails if a record that it has begun to publish has no topic.
        assert run.wait(120) in (0, 1)
