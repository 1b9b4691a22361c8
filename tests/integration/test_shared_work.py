"""A reader that is added after Kafka has deleted the events continues the state of the view that it reads."""

from datetime import UTC, datetime

import pyarrow as pa
import pytest

from fluvial.stream_apps.views.rebuild.former_tables import FormerCheckpoints
from fluvial.transport.deployment import read_deployment
from support.view_deployments import ViewDeployment, deployed_views

pytestmark = [pytest.mark.integration, pytest.mark.extended]

NOON = datetime(2024, 3, 30, 12, tzinfo=UTC)
SHOPS = """
CREATE TABLE sales (shop BIGINT NOT NULL, t TIMESTAMPTZ NOT NULL) WITH (key = 'shop', time = 't');
CREATE MATERIALIZED VIEW shops AS SELECT shop, count(*) AS sales FROM sales GROUP BY shop;
"""
SIZES = "CREATE MATERIALIZED VIEW sizes AS SELECT sales, count(*) AS shops FROM shops GROUP BY sales;"
SALES = [{"shop": number * number % 11, "t": NOON} for number in range(40)]


def test_added_reader_shares_the_running_view(cluster_settings, tmp_path):
    with deployed_views(cluster_settings, tmp_path, SHOPS) as before:
        topic = before.catalog.tables["sales"].topic
        before.publish("sales", SALES[:25])
        before.catch_up()
        before.expire([topic])
        (tmp_path / "views.sql").write_text(SHOPS + SIZES)
        before.commands.run("apply", "--yes")
        views = ViewDeployment(before.settings, before.commands, before.session)
        views.reference.add_records("sales", pa.Table.from_pylist(SALES[:25]))
        views.publish("sales", SALES[25:])
        views.catch_up()

        assert views.differences() == {}
        checkpoints = FormerCheckpoints(views.settings, read_deployment(views.settings))
        snapshots = checkpoints.load(list(checkpoints.list_manifests(topic)))
        assert len(snapshots) == 2
        for states in (snapshot["components"] for snapshot in snapshots.values()):
            assert states["sizes"]["arrays"]["scanned0.part"].tolist() == states["shops"]["arrays"]["part"].tolist()
