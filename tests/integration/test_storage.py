"""storage.url on real servers: other tools, outages, lost files, backup and restore."""

import json
import re
import shutil
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from confluent_kafka import OFFSET_END, TopicPartition

from fluvial.base.transport.admin import admin_client
from fluvial.stream_apps.checkpoints.opening import open_checkpoints
from fluvial.stream_apps.checkpoints.table_lists import read_list
from support.commands import Commands
from support.many_files import use_small_groups
from support.minio import minio_server
from support.settings import configured
from support.storage_recipes import query_files, read_recipe
from support.view_deployments import deployed_views
from support.waiting import until

pytestmark = [pytest.mark.integration, pytest.mark.extended]

NOON = datetime(2024, 3, 30, 12, tzinfo=UTC)
SALES = """
CREATE TABLE sales (shop VARCHAR NOT NULL, event_time TIMESTAMPTZ NOT NULL, pieces BIGINT)
WITH (key = 'shop', time = 'event_time', identity = 'shop, event_time');
CREATE MATERIALIZED VIEW total AS SELECT shop, sum(pieces) AS pieces FROM sales GROUP BY ALL;
CREATE MATERIALIZED VIEW typical AS SELECT shop, median(pieces) AS pieces FROM sales GROUP BY ALL;
"""
SHOPS = "CREATE TABLE shops (shop VARCHAR PRIMARY KEY, city VARCHAR);"


def sell(views, first, end):
    numbers = range(first, end)
    rows = [{"shop": "abcdefg"[n % 7], "event_time": NOON + timedelta(seconds=n), "pieces": n} for n in numbers]
    views.publish("sales", rows)


def expire(views):
    ends = [TopicPartition(views.catalog.tables["sales"].topic, partition, OFFSET_END) for partition in range(2)]
    admin = admin_client(views.settings.kafka)
    for deletion in admin.delete_records(ends).values():
        deletion.result(60)


def restore(views, backup):
    views.commands.run("storage", "restore", backup, "--yes")


def test_tables_are_read_by_other_tools_and_restored_after_each_kind_of_loss(cluster_settings, tmp_path):
    cluster = configured(cluster_settings, storage={"url": str(tmp_path / "storage")})
    with deployed_views(cluster, tmp_path, SALES + SHOPS) as views:
        run = views.commands.run
        sell(views, 0, 8_000)
        views.publish("shops", [{"shop": str(number), "city": "Ulm"} for number in range(5_000)])
        views.catch_up()
        sell(views, 7_990, 8_010)
        views.publish("shops", [{"shop": "7", "city": "Graz"}])
        views.catch_up()
        expire(views)

        tables = Path(run("storage", "path").out.strip()) / "tables"
        assert query_files(tables / "sales", "SELECT pieces FROM stored ORDER BY 1") == [(n,) for n in range(8_010)]
        shops = query_files(tables / "shops", read_recipe("changing-table.sql", ""))
        assert (len(shops), dict(shops)["7"]) == (5_000, "Graz")
        variables = {}
        exec(read_recipe("read_table.py", tables / "sales"), variables)
        assert len(variables["stored"]) == 8_010

        run("storage", "backup", "backup")
        assert run("storage", "backup", "backup").out.count("and 0 of") == 4
        damaged = tables / next((tmp_path / "backup").glob("tables/sales/*/*.parquet")).relative_to(
            tmp_path / "backup" / "tables"
        )
        damaged.write_bytes(b"damaged")
        assert damaged.name in run("doctor", code=1).out
        assert f"{damaged} is damaged" in run("storage", "verify", code=1).out
        run("storage", "restore", "backup")
        run("storage", "verify")
        lists = [max(partition.glob("_lists/*.json")) for partition in (tables / "sales").iterdir()]
        recent_file = lists[0].parents[1] / json.loads(lists[0].read_text())["files"][-1]
        assert "recent" in recent_file.name
        recent_file.write_bytes(b"damaged")
        lists[1].write_bytes(b"damaged")
        assert "is damaged" in run("doctor", code=1).out
        assert run("storage", "verify", code=1).out.count("is damaged") == 2
        run("storage", "restore", "backup")
        run("storage", "verify")
        assert query_files(tables / "sales", "SELECT count(*) FROM stored") == [(8_010,)]

        sell(views, 8_010, 16_000)
        views.catch_up()
        shutil.rmtree(tmp_path / "storage")
        assert "lacks the files of this deployment" in run("worker", code=1).err
        assert "--yes" in run("storage", "restore", "backup", code=1).err
        restore(views, "backup")
        sell(views, -10, 10)
        views.catch_up()
        assert views.differences() == {}
        run("storage", "backup", "backup")

    with deployed_views(cluster, tmp_path, SALES + SHOPS) as successor:
        successor.reference = views.reference
        sell(successor, 15_990, 16_010)
        assert "lacks the folder" in successor.commands.run("storage", "backup", "backup", code=1).err
        successor.catch_up()
        assert "not a backup of this deployment" in successor.commands.run("storage", "backup", "backup", code=1).err
        restore(successor, "backup")
        assert successor.differences() == {}
        assert successor.commands.run("sql", "SELECT city FROM shops WHERE shop = '7'").out.count("Graz") == 1
        successor.commands.run("storage", "backup", "backup")


def test_files_move_from_kafka_to_s3_and_an_outage_loses_nothing(cluster_settings, tmp_path, monkeypatch):
    with minio_server(tmp_path / "minio") as minio:
        for name, value in minio.environment.items():
            monkeypatch.setenv(name, value)
        with deployed_views(configured(cluster_settings, storage={"url": minio.url}), tmp_path, SALES) as views:
            storage = open_checkpoints(views.settings).storage

            def count_listed_rows():
                tables = [read_list(storage, folder) for folder in storage.list_table_folders()]
                return sum(table.component["rows"] for table in tables if table)

            without_storage = Commands({**views.commands.environment, "FLUVIAL_STORAGE__URL": ""}, tmp_path)
            sell(views, 0, 8_000)
            without_storage.run("run", "--until-caught-up")
            expire(views)
            with views.commands.started("worker", FLUVIAL_WORKER__CHECKPOINT_SECONDS="1") as worker:
                [log] = tmp_path.glob("fluvial-worker-*.log")
                until(lambda: count_listed_rows() == 8_000, 180, "the files have moved")
                minio.kill()
                sell(views, 8_000, 16_000)
                until(lambda: re.search("cannot write a checkpoint|: retrying", log.read_text()), 120, "it notices")
                sell(views, 0, 10)
                assert worker.poll() is None
                minio.start()
                until(lambda: count_listed_rows() == 16_000, 180, "the lists have all rows")
                worker.terminate()
                assert worker.wait(90) == 0
            expire(views)
            assert "storage.url is not set" in without_storage.run("worker", code=1).err
            sell(views, -10, 10)
            views.catch_up()
            assert views.differences() == {}
            views.commands.run("storage", "backup", f"{minio.url}-backup")


@pytest.mark.trial
def test_grouped_files_are_queried_backed_up_and_restored(cluster_settings, tmp_path, monkeypatch):
    use_small_groups(monkeypatch, 1)
    storage = tmp_path / "storage"
    backup = tmp_path / "backup"
    with deployed_views(configured(cluster_settings, storage={"url": str(storage)}), tmp_path, SALES) as views:
        run = views.commands.run
        sell(views, 0, 777)
        views.catch_up()
        assert "777" in run("sql", "SELECT count(pieces) FROM sales").out
        for _ in range(2):
            run("storage", "backup", str(backup))
        assert query_files(backup / "tables" / "sales", "SELECT count(*) FROM stored") == [(777,)]

        [document] = storage.rglob(min(backup.glob("tables/sales/*/_groups/*.json")).name)
        row_file = document.parents[1] / json.loads(document.read_text())["files"][0]
        for path in (document, row_file):
            path.write_bytes(path.read_bytes()[::-1])
        problems = run("storage", "verify", code=1).out
        assert document.name in problems
        assert row_file.name in problems
        run("storage", "restore", str(backup))
        run("storage", "verify")

        expire(views)
        shutil.rmtree(storage)
        restore(views, str(backup))
        sell(views, 770, 800)
        views.catch_up()
        assert views.differences() == {}
        run("storage", "verify")
