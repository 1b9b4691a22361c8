"""Changes, gaps, backups and losses after a resize, when the task topic lacks the earlier records."""

import time
from collections.abc import Iterator

import pytest

from fluvial.base.transport.admin import admin_client, count_partitions
from fluvial.base.transport.deployment import deployment_topic
from fluvial.base.transport.registry import open_registry
from fluvial.deployment.provision.topics import delete_topics
from fluvial.deployment.snapshots.capture import capture_snapshot
from fluvial.stream_apps.checkpoints.keys import checkpoint_topic
from fluvial.stream_apps.checkpoints.opening import open_checkpoints
from fluvial.stream_apps.plan.loading import load_catalog
from fluvial.stream_apps.plan.views.nodes import ID
from fluvial.stream_apps.views.deployment.table_reader import StoredTableReader
from support.commands import Commands, environment
from support.view_deployments import ViewDeployment, deployed_views
from support.waiting import until

pytestmark = [pytest.mark.integration, pytest.mark.extended]

# Without an identity, a record that is read twice counts twice.
SQL = """
CREATE TABLE sales (buyer VARCHAR NOT NULL, pieces INTEGER NOT NULL) WITH (key = 'buyer');
CREATE MATERIALIZED VIEW counts AS SELECT buyer, count(*) AS n FROM sales GROUP BY ALL;
"""
SALES = [{"buyer": buyer, "pieces": pieces} for buyer in "abcdefg" for pieces in range(5)]


def resize(views: ViewDeployment, tasks: int) -> None:
    variables = environment(views.settings, FLUVIAL_WORKER__PARALLELISM=str(tasks))
    Commands(variables, views.commands.folder).run("apply")


def declare(views: ViewDeployment, sql: str) -> None:
    (views.commands.folder / "views.sql").write_text(sql)


@pytest.fixture
def views(cluster_settings, tmp_path) -> Iterator[ViewDeployment]:
    with deployed_views(cluster_settings, tmp_path, SQL) as views:
        views.publish("sales", SALES)
        views.catch_up()
        resize(views, 3)
        yield views


@pytest.mark.trial
def test_an_archive_fills_a_gap_and_edits_keep_each_event_once(views):
    topic = views.catalog.tables["sales"].topic
    assert "No changes" in views.commands.run("plan").out
    views.expire([topic])
    views.publish("sales", SALES)
    views.commands.run("archive", "sales", "--to", "archive")
    views.expire([topic])
    views.publish("sales", SALES)

    declare(views, SQL.replace("INTEGER NOT NULL", "INTEGER NOT NULL CHECK (pieces < 9)"))
    assert "up to 35 records that Kafka has deleted" in views.commands.run("apply", "--yes", code=1).out
    views.commands.run("apply", "--archive", "archive")
    assert views.differences() == {}
    with StoredTableReader(views.settings, load_catalog(views.settings), "sales") as reader:
        parts = [part for task in reader.read().values() for part in task.table.scan()]
    assert len({event_id for part in parts for event_id in part[ID].to_pylist()}) == 3 * len(SALES)

    # Workers refuse this record. Only the task topic can replace some of the stored rows.
    declare(views, SQL)
    topic = views.catalog.tables["sales"].topic
    with open_registry(views.settings.registry) as registry:
        registry.register(f"{topic}-value", load_catalog(views.settings).schema_of(topic))
    views.publish("sales", [*SALES, {"buyer": "a", "pieces": 10}])
    declare(views, SQL.replace("INTEGER NOT NULL", "INTEGER NOT NULL CHECK (pieces < 9)"))
    views.catch_up()
    declare(views, SQL.replace("key = 'buyer'", "key = 'pieces'"))
    views.commands.run("apply", "--yes")
    views.publish("sales", SALES)
    views.catch_up()
    assert views.differences() == {}

    declare(views, SQL)
    views.catch_up()
    assert views.differences() == {}


@pytest.mark.trial
def test_backups_notice_unrouted_records_and_a_lost_division_is_found(views, tmp_path):
    settings = views.settings
    backup = tmp_path / "backup"
    views.publish("sales", SALES)
    published_ms = 1_000 * time.time()
    summary = capture_snapshot(settings, open_checkpoints(settings), "test").summary
    assert summary.complete_through_ms < published_ms
    assert "The later records are only in Kafka" in views.commands.run("storage", "backup", str(backup)).out

    resize(views, 1)
    views.catch_up()
    assert "The backup is complete" in views.commands.run("storage", "backup", str(backup)).out
    assert {path.parent.parent.name for path in backup.glob("tables/sales/*/_lists/*")} == {"partition=0"}

    views.expire([views.catalog.tables["sales"].topic])
    views.publish("sales", SALES)
    delete_topics(admin_client(settings.kafka), [settings.kafka.topic(deployment_topic(settings.worker.group))])
    views.commands.run("apply")
    assert views.differences() == {}


@pytest.mark.trial
def test_lost_checkpoints_are_replaced_and_a_table_comes_and_goes(views):
    kafka = views.settings.kafka
    views.publish("sales", SALES)
    delete_topics(admin_client(kafka), [kafka.topic(checkpoint_topic(views.settings.worker.group))])
    declare(views, SQL + "CREATE TABLE notes (id INTEGER); CREATE MATERIALIZED VIEW ids AS SELECT id FROM notes;")
    views.commands.run("apply")
    assert views.differences() == {}

    views.commands.run("sql", "INSERT INTO notes VALUES (7)")
    views.catch_up()
    assert views.read("ids").to_pylist() == [{"id": 7}]

    declare(views, SQL)
    assert count_partitions(kafka, kafka.topic("notes.fluvial-tasks.2")) == 3
    views.commands.run("apply", "--drop-removed", "--yes")
    until(lambda: not count_partitions(kafka, kafka.topic("notes.fluvial-tasks.2")), 60)


@pytest.mark.trial
def test_an_archive_that_an_erasure_has_missed_does_not_bring_the_id_back(views):
    run = views.commands.run
    assert "after resize" in run("storage", "snapshots").out
    run("archive", "sales", "--to", "archive")
    views.expire([views.catalog.tables["sales"].topic])
    run("erase", "--key", "buyer=a", "--yes")
    views.publish("sales", [{"buyer": "a", "pieces": 1}])

    assert "beginning with the archive" in run("apply", "--rebuild", "sales", "--archive", "archive", "--yes").out

    assert {row["buyer"]: row["n"] for row in views.read("counts").to_pylist()} == {"a": 1} | dict.fromkeys("bcdefg", 5)
