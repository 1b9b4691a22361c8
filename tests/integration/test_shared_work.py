"""A reader that is added after Kafka has deleted the events continues the states of the views that it reads."""

from collections import defaultdict
from datetime import UTC, datetime
from unittest import mock

import pyarrow as pa
import pytest

from fluvial.base.transport.deployment import read_deployment
from fluvial.deployment.changes.deployed import delete_checkpoints
from fluvial.deployment.changes.views.deployed_tables import DeployedCheckpoints
from fluvial.stream_apps.views.deployment.deployed_plans import read_deployed_catalog, record_digests
from fluvial.stream_apps.views.runtime import first_rows
from fluvial.stream_apps.views.runtime.view_operator import split_runners
from fluvial.stream_apps.views.storage.cache import ViewResourceError
from support.released_plans import in_version
from support.view_deployments import ViewDeployment, deployed_views
from support.waiting import until

pytestmark = [pytest.mark.integration, pytest.mark.extended]

NOON = datetime(2024, 3, 30, 12, tzinfo=UTC)
TABLE = (
    "CREATE TABLE sales (shop BIGINT NOT NULL, item BIGINT, t TIMESTAMPTZ NOT NULL) WITH (key = 'shop', time = 't');"
)
BY_SHOP = "CREATE MATERIALIZED VIEW counts AS SELECT shop, count(*) AS n FROM sales GROUP BY shop;"
# It has a repartition, a clock, null keys and an empty table.
BY_ITEM = """
CREATE TABLE items (item BIGINT PRIMARY KEY, name VARCHAR);
CREATE MATERIALIZED VIEW counts AS SELECT item, name, n
FROM (SELECT item, count(*) AS n FROM sales WHERE t < now() GROUP BY item) LEFT JOIN items USING (item);
"""
SIZES = "CREATE MATERIALIZED VIEW sizes AS SELECT n, count(*) AS size FROM counts GROUP BY n;"
SALES = [{"shop": number * number % 11, "item": number % 7 or None, "t": NOON} for number in range(40)]
SHARES = "begin with the rows of view counts"


def declare_reader(before, sales):
    path = before.commands.folder / "views.sql"
    path.write_text(path.read_text() + SIZES)
    views = ViewDeployment(before.settings, before.commands, before.session)
    views.reference.add_records("sales", pa.Table.from_pylist(sales))
    return views


def count_copies(views):
    """Return how many different states of one plan the checkpoint of a partition has at most."""
    checkpoints = DeployedCheckpoints(views.settings, read_deployment(views.settings))
    positions = defaultdict(set)
    for view in read_deployed_catalog(views.settings, views.catalog).views:
        for topic in view.topics.values():
            for partition, snapshot in checkpoints.load_component(topic, view.name).items():
                for name, state in split_runners(view, topic, 0, snapshot["components"][view.name]["arrays"]).items():
                    positions[topic, partition, name].add(state["part"].tobytes())
    return max(map(len, positions.values()))


@pytest.mark.trial
def test_reader_shares_a_repartitioned_view_of_running_workers(cluster_settings, tmp_path):
    with deployed_views(cluster_settings, tmp_path, TABLE + BY_ITEM) as before:
        run = before.commands.run
        before.publish("sales", SALES[:20])
        before.catch_up()
        before.expire(list(before.catalog.plans()))
        with before.commands.started("run"):
            before.publish("sales", SALES[20:30])
            until(lambda: not before.differences(), 120)
            views = declare_reader(before, SALES[:30])
            assert SHARES in run("apply").out
            assert views.differences() == {}
        views.publish("sales", SALES[30:])
        views.catch_up()
        assert (views.differences(), count_copies(views)) == ({}, 1)
        run("audit")

        delete_checkpoints(views.settings, [views.catalog.views[0].shuffle_topic])
        run("apply", "--yes")
        assert (views.differences(), count_copies(views)) == ({}, 1)


@pytest.mark.trial
def test_reader_follows_the_plan_and_the_rebuild_of_a_view(cluster_settings, tmp_path):
    with deployed_views(cluster_settings, tmp_path, TABLE + BY_SHOP) as before:
        run = before.commands.run
        record_digests(before.settings, [in_version(view, 5) for view in before.catalog.views])
        before.publish("sales", SALES[1:2])  # the other partition gets no checkpoint
        before.catch_up()
        views = declare_reader(before, SALES[1:2])
        output = run("apply").out
        assert SHARES in output
        assert "get an earlier plan" in output
        views.publish("sales", SALES[2:])
        views.catch_up()
        assert (views.differences(), count_copies(views)) == ({}, 1)

        assert "let view sizes compute it again" in run("apply", "--rebuild", "counts", "--no-wait", code=None).out
        run("apply", "--rebuild", "counts")
        digests = {name: rebuild.digest for name, rebuild in read_deployment(views.settings).rebuilds.items()}
        assert digests == {view.name: view.digest for view in views.catalog.views}
        assert (views.differences(), count_copies(views)) == ({}, 1)


@pytest.mark.trial
def test_reader_falls_back_to_its_own_copy_and_continues_a_slow_view(cluster_settings, tmp_path):
    with deployed_views(cluster_settings, tmp_path, TABLE + BY_SHOP) as before:
        run = before.commands.run
        before.publish("sales", SALES[:20])
        before.catch_up()
        views = declare_reader(before, SALES[:20])
        with mock.patch.object(first_rows, "read_published", side_effect=ViewResourceError("full", hint="add room")):
            run("apply")
        assert (views.differences(), count_copies(views)) == ({}, 2)

        views.publish("sales", SALES[20:])
        views.catch_up("--only", "sales")
        assert "compute view counts again, because it is paused or left out" in run("plan", "--rebuild", "sizes").out
        # Without that flag, its checkpoint is that of a slow view.
        with mock.patch("fluvial.operations.apply.loading.states.IS_LEFT_OUT", "unused"):
            assert SHARES in run("apply", "--rebuild", "sizes").out
        assert (views.differences(), count_copies(views)) == ({}, 1)
