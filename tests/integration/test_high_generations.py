"""Commands refuse a generation that ScyllaDB would reject, before any row has it. Cassandra takes the place of ScyllaDB."""

import pytest

from fluvial.base.cassandra import future_timestamps
from support.commands import Commands
from support.view_deployments import deployed_views

pytestmark = pytest.mark.integration

NOTES = """
CREATE TABLE notes (id BIGINT PRIMARY KEY);
CREATE MATERIALIZED VIEW total AS SELECT count(*) AS n FROM notes;
"""


def test_high_generation_is_only_refused_by_a_server_with_that_limit(cluster_settings, tmp_path, monkeypatch):
    with deployed_views(cluster_settings, tmp_path, NOTES, partitions=1) as views:
        run = Commands({**views.commands.environment, "FLUVIAL_WORKER__GENERATION": "2027"}, tmp_path).run
        run("plan")

        # It returns the text 'true'.
        monkeypatch.setattr(future_timestamps, "_QUERY", "SELECT blobAsText(0x74727565) AS value FROM system.local")
        for command in ("init", "plan", "apply", "worker"):
            assert "restrict_future_timestamp: false" in run(command, code=1).err
        assert "needs generation 2027" in run("doctor", code=1).out

        monkeypatch.setattr(future_timestamps, "generation_of", lambda version: 1)  # so only generation 0 is allowed
        views.publish("notes", [{"id": 1}])
        views.catch_up()
        views.commands.run("plan")
        assert "total needs generation 1" in views.commands.run("apply", "--rebuild", "total", "--yes", code=1).err
