"""Totals keep their expired events through what can happen to a deployment, after Kafka has deleted these too."""

import asyncio
import shutil
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pyarrow.parquet as pq
import pytest

from fluvial.base.formats.durations import DAY_MS
from fluvial.base.transport.publisher import Publisher
from fluvial.deployment.changes.deployed import delete_checkpoints
from fluvial.deployment.snapshots.keeper import open_keeper
from fluvial.stream_apps.checkpoints.opening import remove_unused_files
from fluvial.stream_apps.plan.upgrade.released_plans import as_first_plan
from fluvial.stream_apps.plan.views.expiry.first_stateful_nodes import list_first_stateful_nodes
from fluvial.stream_apps.views.deployment.deployed_plans import read_deployed_catalog, record_digests
from fluvial.stream_apps.views.deployment.marking import route_acknowledged_records
from fluvial.stream_apps.views.messages.expiry_marks import RETENTION_HEADER
from fluvial.stream_apps.views.messages.marks import mark_record
from support.settings import configured
from support.view_deployments import deployed_views

pytestmark = [pytest.mark.integration, pytest.mark.extended]

NOW = datetime.now(UTC)
TABLE = """
CREATE TABLE readings (device VARCHAR NOT NULL, t TIMESTAMPTZ NOT NULL, power DOUBLE)
WITH (key = 'device', time = 't', identity = 'device, t', retention = '1000 days');
"""
TOTALS = (
    "CREATE MATERIALIZED VIEW totals AS SELECT device, arg_max(t, power) AS t, count(*) AS n FROM readings GROUP BY 1;"
)
OTHERS = """
CREATE MATERIALIZED VIEW levels AS SELECT count(DISTINCT power) AS levels FROM readings;
CREATE MATERIALIZED VIEW ledger AS SELECT account, sum(units) AS units
FROM (SELECT device AS account, -1 AS units FROM readings UNION ALL SELECT 'grid', 1 FROM readings) GROUP BY account;
CREATE MATERIALIZED VIEW best AS SELECT DISTINCT ON (device) * FROM readings ORDER BY device, power DESC;
CREATE MATERIALIZED VIEW steps AS
SELECT t, power - lag(power) OVER (PARTITION BY device ORDER BY t) AS step FROM readings WHERE power % 1 = 0;
"""


def publish(views, ages, per_device=1):
    rows = [
        {"device": device, "t": NOW - timedelta(days=age, seconds=second), "power": age * ord(device) + second / 4096}
        for age in ages
        for device in "abcdefg"
        for second in range(per_device)
    ]
    views.publish("readings", rows)


def move_horizons(views, *days_by_partition):
    route_acknowledged_records(views.settings, views.catalog, "readings")  # the marks must follow these
    plan = views.catalog.plans()[views.catalog.tables["readings"].task_topic]
    marks = [
        mark_record(plan, partition, RETENTION_HEADER, b"%d" % (days * DAY_MS))
        for partition, days in enumerate(days_by_partition)
    ]

    async def write():
        async with Publisher(views.settings.kafka) as publisher:
            await (await publisher.publish_records(plan.topic, marks))

    asyncio.run(write())


@pytest.mark.trial
def test_totals_survive_more_partitions_and_lost_stores(cluster_settings, tmp_path):
    cluster = configured(cluster_settings, storage={"url": str(tmp_path / "storage")})
    with deployed_views(cluster, tmp_path, TABLE + TOTALS + OTHERS, is_upgraded=True) as views:
        run = views.commands.run
        topics = [views.catalog.tables["readings"].topic]
        publish(views, [90], per_device=1_000)
        publish(views, [70, 50, 30, 10])
        views.catch_up()
        folder = Path(run("storage", "path").out.strip()) / "tables"
        old_files = list(folder.glob("*/*/*.parquet"))
        assert sum(pq.read_metadata(file).num_rows for file in old_files) >= 7_000
        move_horizons(views, 80, 80)
        views.catch_up()
        views.expire(topics)

        move_horizons(views, 60, 40)  # no worker reads these
        views.add_partition(topics)
        publish(views, [20, 90])
        run("apply", "--yes")
        assert views.differences() == {}
        assert "rows=21" in run("sql", "SELECT 'rows=' || count(*) FROM readings").out
        open_keeper(configured(views.settings, storage={"snapshot_days": 0})).remove_expired()
        asyncio.run(remove_unused_files(views.settings))
        assert not any(file.exists() for file in old_files)

        run("storage", "backup", "backup")
        assert list(tmp_path.glob("backup/tables/*/*/*.parquet")), "no frozen state is large enough for a file"
        views.expire(topics)
        delete_checkpoints(views.settings, list(read_deployed_catalog(views.settings, views.catalog).plans()))
        shutil.rmtree(tmp_path / "storage")
        publish(views, [35])
        run("storage", "restore", "backup", "--yes")
        assert views.differences() == {}


@pytest.mark.trial
def test_totals_survive_a_newer_planner_and_a_missed_horizon(cluster_settings, tmp_path, monkeypatch):
    # As in 0.4, the frozen states do not say what they hold. So only the same plan can continue them.
    monkeypatch.setattr("fluvial.stream_apps.views.dataflow.frozen.describe_contents", lambda step: None)
    cluster = configured(cluster_settings, storage={"url": str(tmp_path / "storage")})
    with deployed_views(cluster, tmp_path, TABLE + TOTALS) as views:
        run = views.commands.run
        declare = (tmp_path / "views.sql").write_text
        [view] = views.catalog.views
        assert list_first_stateful_nodes(view)[0].digest != list_first_stateful_nodes(as_first_plan(view))[0].digest
        record_digests(views.settings, [as_first_plan(view)])
        publish(views, [90, 70, 10])
        move_horizons(views, 80, 80)
        views.catch_up()
        views.expire([views.catalog.tables["readings"].topic])

        declare(TABLE)
        assert "what only it keeps of expired events" in run("plan", code=None).out
        publish(views, [75])
        move_horizons(views, 60, 60)
        views.catch_up("--only", "readings")
        assert "lacks the frozen totals of totals" in run("storage", "backup", "backup", code=1).err

        declare(TABLE + TOTALS + TOTALS.replace("totals", "younger"))
        assert "keep its earlier plan" in run("apply", "--yes", "--rebuild", "totals").out
        assert views.differences() == {}
        # The younger view has a frozen state for the newest plan, but without the oldest events.
        planned = run("plan", "--rebuild", "totals,younger", code=None).out
        assert "keep its earlier plan" in planned
        assert "the share of the expired events" not in planned
        assert "the share of the expired events" in run("plan", "--rebuild", "totals", "--incomplete", code=None).out
