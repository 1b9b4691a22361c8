"""Undo, erasure, backups and recovery with snapshots, as docs/recovery.md describes them."""

import asyncio
import os
import re
import shutil
import time
from datetime import UTC, datetime, timedelta
from pathlib import Path
from types import SimpleNamespace

import pytest

from fluvial.base.transport.admin import admin_client, existing_topics
from fluvial.base.transport.messages import write_records
from fluvial.deployment.provision.topics import delete_topics
from fluvial.deployment.snapshots import capture, keeper
from fluvial.errors import StorageError
from fluvial.operations.cluster import ClusterSpec
from fluvial.services.snapshot_tasks import SnapshotTasks
from fluvial.settings import Clients
from fluvial.stream_apps.checkpoints.opening import remove_unused_files
from support.commands import Commands, environment
from support.deployment import separate_deployment
from support.fake_registry import fake_registry
from support.minio import minio_server
from support.servers import disposable_cluster
from support.settings import configured
from support.view_deployments import deployed_views

pytestmark = [pytest.mark.integration, pytest.mark.extended]

NOW = datetime.now(UTC)
ORDERS = """
CREATE TABLE orders (id BIGINT NOT NULL, customer VARCHAR NOT NULL, t TIMESTAMPTZ NOT NULL, cents BIGINT)
WITH (key = 'customer', time = 't', identity = 'id');
CREATE MATERIALIZED VIEW spent AS SELECT customer, count(*) AS n, sum(cents)::BIGINT AS cents FROM orders GROUP BY ALL;
"""
NOTES = """
CREATE TABLE notes (id BIGINT PRIMARY KEY, author VARCHAR);
CREATE MATERIALIZED VIEW notes_copy AS SELECT id, author FROM notes;
"""
# So many that each partition gets a file.
MANY_ORDERS = 4_000


def order(views, first, end):
    rows = [
        {"id": number, "customer": "abcdefg"[number % 7], "t": NOW - timedelta(days=3), "cents": 2**30 + number}
        for number in range(first, end)
    ]
    views.publish("orders", rows)


def store_and_expire(views):
    views.catch_up()
    views.expire([table.topic for table in views.catalog.tables.values()])


@pytest.fixture
def views(cluster_settings, tmp_path):
    cluster = configured(cluster_settings, storage={"url": str(tmp_path / "storage")})
    with deployed_views(cluster, tmp_path, ORDERS + NOTES) as views:
        order(views, 0, MANY_ORDERS)
        views.publish("notes", [{"id": 1, "author": "ada"}])
        store_and_expire(views)
        yield views


def apply(views, sql, *options):
    """Return the arguments of the printed undo."""
    (views.commands.folder / "views.sql").write_text(sql)
    output = views.commands.run("apply", "--yes", "--drop-removed", *options).out
    return re.search(r"fluvial (storage restore --snapshot \S+)", output)[1].split()


def list_ids(views, *source):
    return re.findall(r"\d{8}-\d{6}-\d{6}", views.commands.run("storage", "snapshots", *source).out)


def test_rounding_type_and_dropped_table_are_undone(views, tmp_path):
    run = views.commands.run
    mistake = ORDERS.replace("cents BIGINT", "cents FLOAT") + NOTES
    order(views, -10, 0)
    undo = apply(views, mistake)
    assert views.differences().keys() == {"spent"}
    asyncio.run(remove_unused_files(views.settings))

    assert "--yes" in run(*undo, code=1).err
    assert (tmp_path / "views.sql").read_text() == mistake
    assert "Unchanged: notes_copy" in run(*undo, "--yes").out
    assert views.differences() == {}
    assert "No changes" in run("plan").out
    assert (tmp_path / "views.sql.before-undo-1").read_text() == mistake

    undo = apply(views, NOTES)
    (tmp_path / "views.sql").write_text(ORDERS + NOTES)  # a producer still has the former file
    order(views, -20, -10)
    run(*undo, "--yes")
    assert views.differences() == {}

    views.expire([views.catalog.tables["orders"].topic])
    assert re.search(r"up to \d+ records that Kafka has deleted since", run(*undo, "--yes", code=1).out)
    (tmp_path / "views.sql").write_text(ORDERS.replace("cents BIGINT", "cents BIGINT, note VARCHAR") + NOTES)
    run("apply")


def test_loss_without_a_snapshot_needs_more_than_yes(views, tmp_path):
    run = views.commands.run
    (Path(run("storage", "path").out.strip()) / "snapshots").touch()  # so that no snapshot can be written
    mistake = ORDERS.replace("cents BIGINT", "cents BIGINT CHECK (cents < 0)")
    (tmp_path / "views.sql").write_text(mistake + NOTES)
    for command in (["apply"], ["apply", "--yes"], ["apply", "--yes", "--drop-removed"]):
        assert "--accept-data-loss" in run(*command, code=1).err
    (tmp_path / "views.sql").write_text(ORDERS + NOTES)
    for statement in ("DELETE FROM orders", "DELETE FROM notes"):
        assert "--accept-data-loss" in run("sql", "--yes", statement, code=1).err
    assert views.differences() == {}

    run("sql", "--accept-data-loss", "DELETE FROM notes")
    (tmp_path / "views.sql").write_text(mistake + NOTES)
    run("apply", "--accept-data-loss")
    assert "n=0" in run("sql", "SELECT 'n=' || count(*) FROM (FROM orders UNION ALL BY NAME FROM notes)").out


def test_erasure_reaches_a_dropped_table_in_snapshots_and_backups(views, tmp_path):
    run = views.commands.run
    run("storage", "backup", "backup")
    undo = apply(views, NOTES)
    run("storage", "backup", "backup")
    first_id, _ = list_ids(views, "backup")
    assert list(tmp_path.glob("backup/tables/orders/*/*.parquet"))

    file = next(tmp_path.glob("storage/**/tables/orders/*/*.parquet"))
    file.write_bytes(file.read_bytes()[::-1])
    verification = run("storage", "verify")
    assert "is incomplete" in verification.err
    assert "All files" not in verification.out
    file.write_bytes(file.read_bytes()[::-1])

    assert "dropped table orders" in run("erase", "--key", "customer=a", "--yes").out
    [new_id] = list_ids(views)
    assert new_id > undo[-1]
    (tmp_path / "views.sql").write_text(ORDERS + NOTES)
    assert "has no snapshot" in run(*undo, "--yes", code=1).err
    assert "older than an erasure" in run("storage", "restore", "backup", "--snapshot", first_id, code=1).err
    assert "no erasure has followed" in run("storage", "restore", "backup", "--yes", code=3).out
    assert "before an erasure were removed: 2" in run("storage", "backup", "backup").out
    assert not [path for path in tmp_path.glob("**/tables/orders/**/*") if path.is_file()]


@pytest.mark.trial
def test_erasure_reaches_a_replaced_table_and_a_snapshot_that_is_being_taken(views, monkeypatch):
    def capture_before_erasure(*arguments):
        monkeypatch.undo()
        snapshot = capture.capture_snapshot(*arguments)
        assert "replaced table orders" in views.commands.run("erase", "--key", "customer=a", "--yes").out
        return snapshot

    apply(views, NOTES)
    without_customer = "CREATE TABLE orders (id BIGINT NOT NULL, t TIMESTAMPTZ NOT NULL) WITH (time = 't');"
    apply(views, NOTES + without_customer, "--incomplete")
    own_keeper = keeper.open_keeper(views.settings)
    monkeypatch.setattr(keeper, "capture_snapshot", capture_before_erasure)
    with pytest.raises(StorageError, match="an erasure has run"):
        own_keeper.take("daily")
    assert [summary.reason for summary in own_keeper.folder.list_summaries()] == ["after erase"]


@pytest.mark.trial
def test_table_is_dropped_without_a_snapshot_and_returns_from_the_lists_of_a_backup(views, tmp_path):
    run = views.commands.run
    run("storage", "backup", "backup")
    shutil.rmtree(tmp_path / "backup" / "snapshots")  # as in a backup of 0.4
    order(views, -10, 0)
    obstacle = Path(run("storage", "path").out.strip()) / "snapshots"
    obstacle.touch()
    (tmp_path / "views.sql").write_text(NOTES)
    assert "No snapshot can undo this: cannot" in run("apply", "--yes", "--drop-removed").out
    obstacle.unlink()
    asyncio.run(remove_unused_files(views.settings))

    (tmp_path / "views.sql").write_text(ORDERS + NOTES)
    run("storage", "restore", "backup", "--yes")
    assert views.differences() == {}


@pytest.mark.trial
def test_backup_of_another_deployment_does_not_silently_replace_stored_rows(views, tmp_path):
    views.commands.run("storage", "backup", "backup")
    with deployed_views(views.settings, tmp_path, ORDERS + NOTES) as other:
        order(other, -10, 0)
        store_and_expire(other)
        assert "that Kafka has deleted" in other.commands.run("storage", "restore", "backup", "--yes", code=1).out
        assert other.differences() == {}


def test_workers_keep_a_week_of_snapshots_and_report_the_backup(views, monkeypatch):
    views.commands.run("storage", "backup", "backup")
    assert "0.0 hours old" in views.commands.run("doctor", code=None).out
    start = now = time.time()
    settings = views.settings.with_clients(Clients(wall_clock=lambda: now))
    plans = views.catalog.plans()
    context = SimpleNamespace(
        clients=settings.clients,
        tasks=SimpleNamespace(repeat=lambda *_: None),
        factory=SimpleNamespace(plans=plans),
        stages={topic: SimpleNamespace(plan=plan, partition=0) for topic, plan in plans.items()},
        list_unpaused_states=list,
    )
    tasks = SnapshotTasks(SimpleNamespace(context=context), settings)
    for days, count in ((0, 1), (0.5, 1), (1.1, 2), (7.1, 2), (15, 1)):
        now = start + days * 86_400
        asyncio.run(tasks._poll())
        assert len(list_ids(views)) == count
    [metric] = tasks.collect_metrics()
    assert NOW.timestamp() < metric.samples[()] < start


def test_lost_kafka_is_restored_from_the_newer_storage_and_only_once(views):
    run = views.commands.run
    run("storage", "backup", "backup")
    order(views, -10, 0)
    views.catch_up()
    kafka = views.settings.kafka
    delete_topics(admin_client(kafka), [name for name in existing_topics(kafka) if name.startswith(kafka.topic_prefix)])
    assert "the folder of the lost deployment" in run("storage", "restore", code=1).err

    run("storage", "restore", "backup", "--yes")
    order(views, -20, 10)
    store_and_expire(views)
    assert "are intact" in run("storage", "restore", "backup", "--yes").out
    assert views.differences() == {}


@pytest.mark.trial
@pytest.mark.skipif(os.environ.get("FLUVIAL_TEST_SERVERS", "local") != "local", reason="starts local servers")
def test_backup_in_s3_is_restored_onto_new_servers(views, tmp_path):
    def restore(commands, orders, expected_text):
        assert expected_text in commands.run("storage", "restore", minio.url, "--yes").out
        assert f"n={orders}" in commands.run("sql", "SELECT 'n=' || sum(n) FROM spent").out
        assert "ada" in commands.run("sql", "FROM notes_copy").out

    spec = ClusterSpec(ports="any", broker_heap_mb=512, node_heap_mb=768)
    with minio_server(tmp_path / "minio") as minio, disposable_cluster(tmp_path / "cluster", spec) as cluster:
        Commands({**views.commands.environment, **minio.environment}, tmp_path).run("storage", "backup", minio.url)
        shutil.rmtree(tmp_path / "storage")
        servers = cluster.settings
        settings = configured(
            views.settings,
            kafka={"brokers": servers.kafka.brokers},
            registry={"url": servers.registry.url},
            cassandra={"contact_points": servers.cassandra.contact_points, "port": servers.cassandra.port},
            storage={"url": f"{minio.url}-new"},
        )
        assert views.catalog.tables["orders"].topic not in existing_topics(settings.kafka)
        restore(Commands(environment(settings, **minio.environment), tmp_path), MANY_ORDERS, "continue its state")

        # Like Compose and the chart, this one creates other tasks, and starts its workers before the restore.
        with separate_deployment(configured(settings, worker={"parallelism": 3}), "early") as early_settings:
            early = Commands(environment(early_settings, **minio.environment), tmp_path)
            early.run("init")
            early.run("sql", "INSERT INTO orders VALUES (-1, 'a', now(), 1)")
            early.run("run", "--until-caught-up")
            restore(early, MANY_ORDERS + 1, "move its rows to the tasks")


def test_script_accepts_the_losses_of_a_restore_in_the_next_apply(views, tmp_path):
    run = views.commands.run
    run("storage", "backup", "backup")
    order(views, -MANY_ORDERS, 0)
    store_and_expire(views)
    shutil.rmtree(tmp_path / "storage")

    assert "`fluvial apply --incomplete`" in run("storage", "restore", "backup", "--yes", code=3).err
    assert "NEEDS" in run("apply", "--yes", code=1).out
    run("apply", "--yes", "--incomplete")
    assert f"n={MANY_ORDERS}" in run("sql", "SELECT 'n=' || sum(n) FROM spent").out
    shutil.rmtree(tmp_path / "backup")
    assert "No changes" in run("plan").out


def test_lost_registry_gets_its_ids_back_or_is_refused(cluster_settings, tmp_path):
    def empty_registry():
        registry.schemas.clear()
        registry.subjects.clear()
        registry.wastes_ids = True

    with fake_registry() as registry:
        registry.add(1, '"string"')  # of another application
        cluster = configured(
            cluster_settings, storage={"url": str(tmp_path / "storage")}, registry={"url": registry.url}
        )
        with deployed_views(cluster, tmp_path, ORDERS) as views:
            run = views.commands.run
            run("init")
            order(views, 0, 10)
            views.catch_up()
            order(views, 10, 20)
            unrecorded_id = len(registry.schemas) + 2
            value = b"\0" + unrecorded_id.to_bytes(4) + b"\2"
            write_records(views.settings.kafka, views.catalog.tables["orders"].topic, {"a": value})
            subjects = dict(registry.subjects)

            empty_registry()
            registry.add(2, '"long"')
            registry.subjects["other"] = [2]
            assert "no longer free" in run("storage", "restore", "--yes", code=1).err

            empty_registry()
            for command in ("init", "apply"):
                assert "fluvial storage restore" in run(command, code=1).err
            assert "the schemas of 1 record of" in run("storage", "restore", "--yes").out
            assert registry.subjects.items() > subjects.items()
            assert unrecorded_id in registry.schemas
            views.catch_up()
            assert views.differences() == {}
