"""A backup only succeeds if it is intact, and has all that workers have processed."""

import json
import shutil
import zlib
from contextlib import closing
from dataclasses import replace
from datetime import UTC, datetime, timedelta

import pytest
from confluent_kafka import Consumer, TopicPartition

from fluvial.base.transport.admin import KafkaAdmin
from fluvial.base.transport.connection import librdkafka_config
from fluvial.deployment.snapshots.capture import capture_snapshot
from fluvial.operations.backups import table_progress
from fluvial.stream_apps.checkpoints.opening import open_checkpoints
from fluvial.stream_apps.checkpoints.storage import FileStorage
from fluvial.stream_apps.log.bounds import read_logs
from fluvial.stream_apps.views.deployment.marking import route_acknowledged_records
from support.commands import Commands
from support.settings import configured
from support.view_deployments import deployed_views
from support.waiting import until

pytestmark = pytest.mark.integration

SQL = """
CREATE TABLE orders (id BIGINT NOT NULL, t TIMESTAMPTZ NOT NULL, took INTERVAL) WITH (key = 'id', time = 't', identity = 'id');
CREATE TABLE notes (id BIGINT PRIMARY KEY);
"""
NOON = datetime(2024, 3, 30, 12, tzinfo=UTC)
# So many that each partition gets a file.
MANY_ORDERS = 4_000


class Shop:
    """A deployment that the tests share. Each leaves all orders stored."""

    def __init__(self, views):
        self.views = views
        self.order_count = 0

    def order(self, count):
        ids = range(self.order_count, self.order_count + count)
        self.views.publish("orders", [{"id": number, "t": NOON, "took": timedelta(seconds=number)} for number in ids])
        self.order_count += count

    def back_up(self, folder, code=0):
        return self.views.commands.run("storage", "backup", str(folder), code=code)

    def commit_without_storing(self):
        """Do what a worker does while its storage is full."""
        settings = self.views.settings
        for name in self.views.catalog.tables:
            route_acknowledged_records(settings, self.views.catalog, name)
        logs = read_logs(settings, self.views.catalog.plans())
        ends = [TopicPartition(topic, *end) for topic, log in logs.items() for end in enumerate(log.end_offsets)]
        with closing(Consumer(librdkafka_config(settings.kafka) | {"group.id": settings.worker.group})) as consumer:
            consumer.commit(offsets=ends, asynchronous=False)


@pytest.fixture(scope="module")
def shop(cluster_settings, tmp_path_factory):
    folder = tmp_path_factory.mktemp("shop")
    with deployed_views(configured(cluster_settings, storage={"url": str(folder / "storage")}), folder, SQL) as views:
        shop = Shop(views)
        shop.order(MANY_ORDERS)
        views.catch_up()
        yield shop


def count_orders(backup):
    return sum(json.loads(path.read_text())["state"]["rows"] for path in backup.glob("tables/orders/*/_lists/*.json"))


def read_files(folder):
    return {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}


def flip_bit(content):
    return content[:-1] + bytes([content[-1] ^ 1])


def edit_list(backup, edit):
    path = min(backup.glob("tables/orders/*/_lists/*.json"))
    document = json.loads(path.read_text())
    edit(document)
    content = json.dumps(document).encode()
    path.unlink()
    path.with_name(f"{path.name.partition('-')[0]}-{zlib.crc32(content):08x}.json").write_bytes(content)


def test_damaged_files_of_the_same_size_are_replaced(shop, tmp_path):
    assert "The backup is complete" in shop.back_up(tmp_path).out
    files = read_files(tmp_path / "tables")
    for path, content in files.items():
        path.write_bytes(flip_bit(content))
    assert "damaged files in the backup were replaced" in shop.back_up(tmp_path).out
    assert read_files(tmp_path / "tables") == files


@pytest.mark.parametrize("suffix", [".parquet", ".json"])
def test_target_that_damages_files_fails(shop, tmp_path, monkeypatch, suffix):
    put = FileStorage.put

    def put_damaged(storage, path, content):
        put(storage, path, flip_bit(content) if path.endswith(suffix) else content)

    monkeypatch.setattr(FileStorage, "put", put_damaged)
    assert "differs from what was just written" in shop.back_up(tmp_path, code=1).err


@pytest.mark.parametrize(
    ("edit", "message"),
    [
        (lambda document: document.update(format=99), "written by a newer release"),
        (lambda document: document["state"].update(next_offset=10**6), "the backup has later records"),
    ],
    ids=["of a newer release", "from before Kafka was set back"],
)
def test_newer_backup_is_not_overwritten(shop, tmp_path, edit, message):
    shop.back_up(tmp_path)
    edit_list(tmp_path, edit)
    files = read_files(tmp_path)
    assert message in str(shop.back_up(tmp_path, code=1))
    assert read_files(tmp_path) == files


@pytest.mark.extended
def test_outdated_copy_of_the_storage_gives_all_rows_or_fails(shop, tmp_path):
    shutil.copytree(shop.views.settings.storage.url, tmp_path / "former")
    variables = {**shop.views.commands.environment, "FLUVIAL_STORAGE__URL": str(tmp_path / "former")}
    with_former_url = Commands(variables, tmp_path)
    with_former_url.run("storage", "backup", "backup")
    assert count_orders(tmp_path / "backup") == shop.order_count

    shop.order(MANY_ORDERS)
    shop.views.catch_up()
    files = read_files(tmp_path / "backup/tables/orders")
    assert "storage.url is outdated" in with_former_url.run("storage", "backup", "backup", code=1).err
    assert read_files(tmp_path / "backup/tables/orders") == files


def test_state_that_does_not_fit_the_log_is_stale(shop):
    shop.views.expire([shop.views.catalog.tables["orders"].topic])
    store = open_checkpoints(shop.views.settings)
    progress = table_progress.TableProgress(shop.views.settings, store, store.storage)
    partition = table_progress.TablePartitionId("orders", 0)
    table = capture_snapshot(shop.views.settings, store, "test").tables[partition]
    assert progress.find_lag(partition, table) is None
    for state, description in (
        (None, "which Kafka has deleted"),
        (replace(table, component=table.component | {"next_offset": 0}), "which Kafka has deleted"),
        (replace(table, component=table.component | {"next_offset": 10**6}), "its topic has lost records"),
        (replace(table, component=table.component | {"generation": -1}), "being rebuilt"),
        (replace(table, topic_id="former"), "a replaced topic"),
    ):
        lag = progress.find_lag(partition, state)
        assert lag.is_stale
        assert description in lag.description


@pytest.mark.extended
def test_rows_that_are_not_stored_are_reported(shop, tmp_path, monkeypatch):
    shop.order(10)
    shop.views.publish("notes", [{"id": 1}])
    output = shop.back_up(tmp_path).out
    assert "notes[" in output
    assert "The later records are only in Kafka" in output
    with monkeypatch.context() as patch:
        patch.setattr(table_progress, "MAX_UNPROCESSED_SECONDS", 0)
        assert "workers have not processed" in shop.back_up(tmp_path, code=1).out

    shop.commit_without_storing()
    failure = shop.back_up(tmp_path, code=1)
    assert "but workers have reached" in failure.out
    assert "lacks the current rows of notes, orders" in failure.err

    # A running worker commits long before its first checkpoint, for which the backup must wait.
    with shop.views.commands.started("worker") as worker:
        admin = KafkaAdmin.connect(shop.views.settings.kafka)
        until(lambda: admin.describe_group(shop.views.settings.worker.group).members, 180, "the worker has joined")
        assert "The backup is complete" in shop.back_up(tmp_path).out
        assert count_orders(tmp_path) == shop.order_count
        worker.terminate()
        assert worker.wait(90) == 0
