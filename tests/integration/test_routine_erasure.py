"""A file of ids is erased while snapshots and backups stay usable, as docs/recovery.md describes it."""

import re
import shutil
import time
from datetime import UTC, datetime, timedelta

import pyarrow.parquet as pq
import pytest

from fluvial.base.transport.admin import admin_client, existing_topics
from fluvial.deployment.provision.topics import delete_topics
from fluvial.deployment.snapshots.keeper import open_keeper
from fluvial.settings import Clients
from support.settings import configured
from support.view_deployments import deployed_views

pytestmark = [pytest.mark.integration, pytest.mark.extended]

SQL = """
CREATE TABLE orders (id BIGINT NOT NULL, customer VARCHAR NOT NULL, t TIMESTAMPTZ NOT NULL, cents BIGINT)
WITH (key = 'customer', time = 't', identity = 'id');
CREATE MATERIALIZED VIEW spent AS SELECT customer, count(*) AS n FROM orders GROUP BY ALL;
"""
RENAMED = SQL.replace("customer", "client").replace("'id'", "'id', renamed_from = {'client': 'customer'}")
ERASED = [f"secret-{number}" for number in range(50)]
TIME = datetime.now(UTC) - timedelta(days=3)


@pytest.fixture
def views(cluster_settings, tmp_path):
    cluster = configured(cluster_settings, storage={"url": str(tmp_path / "storage")})
    (tmp_path / "ids.csv").write_text("\r\n".join(["\ufeffid", "", *ERASED]))
    with deployed_views(cluster, tmp_path, SQL) as views:
        order(views, 0, [*ERASED, "ada", "bob"])
        views.catch_up()
        views.commands.run("storage", "backup", "backup")
        yield views


def order(views, first_id, customers, column="customer"):
    rows = [{"id": number, column: name, "t": TIME, "cents": 1} for number, name in enumerate(customers, first_id)]
    views.reference.add_records = lambda *_: None  # it knows neither renamed columns nor erasures
    views.publish("orders", rows)


def read_counts(views):
    return {row["customer"]: row["n"] for row in views.read("spent").to_pylist()}


def list_snapshots(views, *source):
    return re.findall(r"\d{8}-\d{6}-\d{6}", views.commands.run("storage", "snapshots", *source).out)


def list_files_with_ids(folder):
    paths = folder.rglob("*.parquet")
    return [path for path in paths if "secret-" in str(pq.read_table(path, partitioning=None).to_pydict())]


def test_undo_repeats_the_erasure_under_the_former_name_of_the_column(views, tmp_path):
    run = views.commands.run
    (tmp_path / "views.sql").write_text(RENAMED)
    undo = re.search(r"fluvial (storage restore --snapshot \S+)", run("apply", "--yes").out)[1].split()

    erasure = run("erase", "--key", "client", "--ids", "ids.csv", "--keep-snapshots", "--yes")
    assert "ids.csv has 50 ids. Line 1 is its header." in erasure.out
    assert re.search(r"files of snapshots +\d{4}-\d\d-\d\dT", erasure.out)
    assert "secret" not in erasure.out + erasure.err
    assert "keep erased ids until" in run("storage", "backup", "backup").out
    assert len(list_snapshots(views, "backup")) == 2
    open_keeper(views.settings).tend()

    assert "stay erased" in run(*undo, "--yes").out
    assert read_counts(views) == {"ada": 1, "bob": 1}
    assert "n=2" in run("sql", "SELECT 'n=' || count(*) FROM orders").out

    # Without the option, the promise is that of any erasure.
    run("erase", "--key", "customer", "--ids", "ids.csv", "--yes")
    assert "has no snapshot" in run(*undo, "--yes", code=1).err
    old_id, _ = list_snapshots(views, "backup")
    assert "had no --keep-snapshots" in run("storage", "restore", "backup", "--snapshot", old_id, code=1).err
    assert "before an erasure were removed: 2" in run("storage", "backup", "backup").out
    assert not list(tmp_path.glob("**/kept-erasures/*"))
    assert not list_files_with_ids(tmp_path)


@pytest.mark.trial
def test_backup_has_the_record_when_kafka_and_the_storage_are_lost(views, tmp_path):
    run = views.commands.run
    [old_id] = list_snapshots(views, "backup")
    run("erase", "--key", "customer", "--ids", "ids.csv", "--keep-snapshots", "--yes")
    run("storage", "backup", "backup")
    kafka = views.settings.kafka
    delete_topics(admin_client(kafka), [name for name in existing_topics(kafka) if name.startswith(kafka.topic_prefix)])
    shutil.rmtree(tmp_path / "storage")
    (tmp_path / "storage").mkdir()

    run("storage", "restore", "backup", "--snapshot", old_id, "--yes", "--incomplete")
    assert read_counts(views) == {"ada": 1, "bob": 1}
    assert "n=2" in run("sql", "SELECT 'n=' || count(*) FROM orders").out


@pytest.mark.trial
def test_record_expires_with_the_last_snapshot_that_needs_it(views):
    open_keeper(views.settings).take("daily")
    views.commands.run("erase", "--key", "customer", "--ids", "ids.csv", "--keep-snapshots", "--yes")
    for days, snapshot_count, link_count in ((6, 2, 2), (8, 0, 0)):
        now = time.time() + days * 86_400
        keeper = open_keeper(views.settings.with_clients(Clients(wall_clock=lambda now=now: now)))
        keeper.tend()
        assert (len(keeper.folder.list_ids()), len(keeper.read_erasure_chain().links)) == (snapshot_count, link_count)
