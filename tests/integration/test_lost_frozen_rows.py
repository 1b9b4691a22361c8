"""Cassandra is lost or set back on real servers, after events have expired."""

from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from unittest import mock

import pyarrow.parquet as pq
import pytest

from fluvial.errors import FluvialError
from fluvial.operations.doctor import list_problems
from fluvial.operations.doctor.state import check_saved_rows
from fluvial.stream_apps.views.saved import saving
from fluvial.stream_apps.views.scheduling import expiry_pacing as pacing
from support.settings import configured
from support.view_deployments import deployed_views

pytestmark = pytest.mark.extended

SQL = """
CREATE TABLE readings (device VARCHAR NOT NULL, t TIMESTAMPTZ NOT NULL, power DOUBLE)
WITH (key = 'device', time = 't', retention = '30 days');
CREATE MATERIALIZED VIEW days AS SELECT device, t::DATE AS day, median(power) AS power FROM readings GROUP BY ALL;
"""
# The keys that Cassandra returns must equal those of the records.
TYPED = """
CREATE MATERIALIZED VIEW typed WITH (key = 'id, tiny, huge, bytes', order = 'ratio, price, t') AS
SELECT md5(device)::UUID AS id, (power / 1e9)::DECIMAL(10, 10) AS tiny, power::HUGEINT << 80 AS huge, encode(device) AS bytes,
    (nullif(power, 40) / 7)::FLOAT AS ratio, nullif(power, 90)::DECIMAL(9, 2) AS price, t,
    [power, NULL] AS powers, [device] AS names
FROM readings;
"""


@pytest.fixture(autouse=True)
def _expire_at_once(monkeypatch):
    monkeypatch.setattr(pacing, "IMPORT_PAUSE_MS", -60_000)


def publish_days(views, *ages):
    times = {age: datetime.now(UTC) - timedelta(days=age) for age in ages}
    devices = ("kitchen", "garage")
    views.publish("readings", [{"device": one, "t": times[age], "power": 1.0 * age} for one in devices for age in ages])
    views.catch_up()


@contextmanager
def deployed_with_frozen_rows(settings, folder, sql=SQL):
    with deployed_views(settings, folder, sql) as views:
        publish_days(views, 90, 40, 1)
        views.catch_up()
        assert "oldest=1.0" in views.commands.run("sql", "SELECT 'oldest=' || max(power) FROM readings").out
        yield views


def expire_results(views):
    views.expire([view.result_topic for view in views.catalog.views])


def empty_tables(views, *names):
    for name in names:
        views.session.execute(f"TRUNCATE {name}", timeout=60)


def back_up_table(views):
    return list(views.session.execute("SELECT JSON * FROM days"))


def restore_table(views, backup):
    empty_tables(views, "days")
    for (row,) in backup:
        views.session.execute("INSERT INTO days JSON %s USING TIMESTAMP 1", [row])


def list_advice(views):
    findings = [*check_saved_rows(views.settings, views.catalog), *list_problems(views.settings, views.catalog)]
    return "\n".join(advice.what for advice in findings if advice.area in ("stores", "views"))


@pytest.mark.trial
def test_without_storage_rows_come_from_the_topic_or_the_loss_is_named(cluster_settings, tmp_path):
    with deployed_with_frozen_rows(configured(cluster_settings, storage={"url": None}), tmp_path) as views:
        run = views.commands.run
        assert list_advice(views) == "the frozen rows of days are not saved: storage.url is not set"
        views.session.execute("DROP TABLE days", timeout=60)
        assert "restore days" in run("apply").out
        assert views.differences() == {}
        assert "No changes" in run("plan").out

        backup = back_up_table(views)
        # The check for lost rows samples one partition, so both devices are replaced.
        restore_table(views, [(row.replace("garage", "cellar").replace("kitchen", "attic"),) for (row,) in backup])
        assert "the rows that only its Cassandra table has (6)" in run("plan").out.partition("LOSES")[2]

        expire_results(views)
        empty_tables(views, "days", "store_marks")
        publish_days(views, 2)  # the services start too early
        assert "lacks rows that were written" in list_advice(views)
        assert "lacks rows that were written" in run("audit", "--recompute", code=None).out
        assert "its frozen rows from a backup" in run("apply", "--yes", code=1).err
        assert "days is computed, but incomplete" in run("apply", "--yes", "--incomplete").out
        assert sorted(views.read("days")["power"].to_pylist()) == [1, 1, 2, 2]
        assert "view days is incomplete" in list_advice(views)
        assert "No changes" in run("plan").out


def test_saved_rows_outlive_the_topic_cassandra_and_the_deployment(cluster_settings, tmp_path):
    storage = tmp_path / "storage"
    backup = str(tmp_path / "backup")
    storage.mkdir()
    settings = configured(cluster_settings, storage={"url": str(storage)})
    with deployed_with_frozen_rows(settings, tmp_path) as views:
        run = views.commands.run
        expire_results(views)
        for file in storage.glob("*/*/views/days/*"):  # as after an upgrade
            file.unlink()
        assert "the frozen rows of days are not saved" in list_advice(views)
        assert "lacks the current rows of days" in run("storage", "backup", backup, code=1).err
        run("apply")
        assert list_advice(views) == ""

        publish_days(views, 2)
        expire_results(views)
        empty_tables(views, "days")
        (tmp_path / "views.sql").write_text(SQL.replace("AS power", "AS power, count(*) AS n"))
        assert "with the declaration that they have" in run("apply", "--yes", code=1).err
        (tmp_path / "views.sql").write_text(SQL)
        assert "restore days" in run("apply").out
        assert views.differences() == {}

        run("storage", "backup", backup)
        empty_tables(views, "days")
        run("erase", "--key", "device=garage", "--yes")
        run("apply")
        assert views.read("days")["device"].to_pylist() == ["kitchen"] * 4
        run("storage", "backup", backup)
        files = list(tmp_path.glob("**/views/days/*.parquet"))
        assert {device for file in files for device in pq.read_table(file)["device"].to_pylist()} == {"kitchen", None}

        next(storage.glob("*/*/views/days/*.parquet")).write_bytes(b"damaged")
        assert "days: the file" in run("storage", "verify", code=1).out
        run("storage", "restore", backup)
        run("storage", "verify")

    with deployed_views(settings, tmp_path, SQL) as views:
        run = views.commands.run
        assert "days is up to date" in run("storage", "restore", backup, "--yes").out
        assert sorted(views.read("days")["power"].to_pylist()) == [1, 2, 40, 90]
        assert list_advice(views) == ""


@pytest.mark.trial
def test_an_interrupted_refill_is_repeated_and_keeps_keys_of_any_type(cluster_settings, tmp_path, monkeypatch):
    def interrupt(*_):
        raise FluvialError("interrupted")

    with deployed_with_frozen_rows(cluster_settings, tmp_path, SQL + TYPED) as views:
        expire_results(views)
        empty_tables(views, "typed")
        with monkeypatch.context() as killed:
            killed.setattr("fluvial.operations.apply.steps.starting.confirm_refills", interrupt)
            views.commands.run("apply", code=1)
        assert "restore typed" in views.commands.run("apply").out
        assert views.differences() == {}


@pytest.mark.trial
def test_rows_that_a_view_deletes_while_saving_fails_are_no_loss(cluster_settings, tmp_path, monkeypatch):
    rare = "CREATE MATERIALIZED VIEW rare AS SELECT device, count(*) AS n FROM readings GROUP BY ALL HAVING n < 4;"
    storage = tmp_path / "storage"
    with deployed_with_frozen_rows(
        configured(cluster_settings, storage={"url": str(storage)}), tmp_path, SQL + rare
    ) as views:
        run = views.commands.run
        backup = back_up_table(views)
        with monkeypatch.context() as denied:
            denied.setattr(saving, "save_rows", mock.Mock(side_effect=FluvialError("access denied")))
            publish_days(views, 2)
        expire_results(views)
        assert "No changes" in run("plan").out

        empty_tables(views, "days")
        assert "days lacks rows that were written" in list_advice(views)
        unmounted = storage.rename(tmp_path / "unmounted")
        views.session.execute("DROP TABLE days", timeout=60)
        assert "storage.url lacks" in run("plan", code=1).err
        unmounted.rename(storage)

        for file in storage.glob("*/*/views/days/*.parquet"):
            file.unlink()
        run("apply", "--yes", "--incomplete")
        restore_table(views, backup)  # it has turned up after all
        run("apply", "--yes")
        assert views.differences() == {}
