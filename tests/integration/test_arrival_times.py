"""The arrival time of an event is the same on every path."""

from datetime import UTC, datetime

import pytest

from fluvial.base.transport.admin import KafkaAdmin
from support.view_deployments import deployed_views

pytestmark = [pytest.mark.integration, pytest.mark.trial]

TABLE = "CREATE TABLE charges (id BIGINT NOT NULL, cents INTEGER{}) WITH (identity = 'id'{});\n"
WITH_COLUMN = TABLE.format(", arrived TIMESTAMPTZ", "")
WITH_OPTION = TABLE.format(", arrived TIMESTAMPTZ", ", arrival_time = 'arrived'")
VIEW = "CREATE MATERIALIZED VIEW arrivals AS SELECT id, epoch_ms(arrived) AS ms FROM charges;"


def read_arrivals(views):
    return {row["id"]: row["ms"] for row in views.read("arrivals").to_pylist()}


def test_added_column_has_the_same_times_after_routing_rebuilds_and_archives(cluster_settings, tmp_path):
    with deployed_views(cluster_settings, tmp_path, TABLE.format("", ""), parallelism=2) as views:
        run = views.commands.run
        topic = views.catalog.tables["charges"].topic
        started_ms = 1_000 * datetime.now(UTC).timestamp()
        run("sql", "INSERT INTO charges VALUES (1, 10), (2, 20)")
        inserted_ms = 1_000 * datetime.now(UTC).timestamp()
        views.catch_up()
        KafkaAdmin.connect(views.settings.kafka).alter_topic_config(topic, {"message.timestamp.type": "CreateTime"})

        (tmp_path / "views.sql").write_text(WITH_OPTION + VIEW)
        assert "set message.timestamp.type=LogAppendTime" in run("apply", "--yes").out
        run("sql", "INSERT INTO charges VALUES (2, 20, NULL), (3, 30, '2020-01-01')")
        views.catch_up()

        arrivals = read_arrivals(views)
        assert started_ms <= arrivals[1] <= inserted_ms
        assert started_ms <= arrivals[2] <= inserted_ms < arrivals[3]
        lines = run("sql", "SELECT id, epoch_ms(arrived) FROM charges", "--format", "csv").out.splitlines()
        assert sorted(lines[1:]) == [f"{number},{ms}" for number, ms in sorted(arrivals.items())]
        run("audit", "arrivals", "--recompute")
        run("archive", "charges", "--to", "archive")
        views.expire([topic])
        run("apply", "--rebuild", "charges", "--archive", "archive", "--yes")
        assert read_arrivals(views) == arrivals

        (tmp_path / "views.sql").write_text(WITH_COLUMN + VIEW)
        assert "only together with its column" in run("apply", "--yes", code=1).err
