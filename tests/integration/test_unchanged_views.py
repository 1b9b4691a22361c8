"""Unchanged views keep the results of expired events through the commands that an operator runs, without any question."""

import shutil
from datetime import UTC, datetime, timedelta
from pathlib import Path

import duckdb
import pytest

from fluvial.stream_apps.views.deployment.deployed_plans import record_digests
from support.horizons import set_horizon
from support.released_plans import in_version
from support.settings import configured
from support.view_deployments import deployed_views

pytestmark = [pytest.mark.integration, pytest.mark.extended]

NOW = datetime.now(UTC)
SQL = """
CREATE TABLE payments (payer VARCHAR NOT NULL, account VARCHAR NOT NULL, paid TIMESTAMPTZ NOT NULL, amount INT)
WITH (key = 'payer', time = 'paid', identity = 'payer, paid', retention = '7 days');
CREATE TABLE accounts (account VARCHAR PRIMARY KEY, owner VARCHAR);
CREATE MATERIALIZED VIEW balances AS
SELECT account, paid, sum(amount) OVER (PARTITION BY account ORDER BY paid) AS balance FROM payments;
CREATE MATERIALIZED VIEW totals AS SELECT payer, sum(amount) AS amount FROM payments GROUP BY ALL;
CREATE MATERIALIZED VIEW typical WITH (on_expiry = 'keep') AS
SELECT owner, median(amount) AS amount FROM payments JOIN accounts USING (account) GROUP BY ALL;
"""


@pytest.mark.trial
def test_results_survive_rebuilds_columns_duckdb_and_resizes(cluster_settings, tmp_path, monkeypatch):
    cluster = configured(cluster_settings, storage={"url": str(tmp_path / "storage")})
    with deployed_views(cluster, tmp_path, SQL) as views:
        run = views.commands.run

        def pay(age_days, amount):
            rows = [
                {"payer": payer, "account": account, "paid": NOW - timedelta(days=age_days), "amount": amount}
                for payer, account in (("ann", "a"), ("bob", "b"))
            ]
            views.publish("payments", rows)

        def resize(tasks):
            views.commands.environment = {**views.commands.environment, "FLUVIAL_WORKER__PARALLELISM": str(tasks)}
            assert "resize" in run("apply").out

        # As after an upgrade from 0.4.
        record_digests(views.settings, [in_version(view, 5) for view in views.catalog.select_views("balances")])
        views.publish("accounts", [{"account": "a", "owner": "old"}, {"account": "b", "owner": "old"}])
        pay(20, 100)
        pay(2, 1)
        set_horizon(views, "payments")
        views.catch_up()
        views.expire([views.catalog.tables["payments"].topic, *(view.result_topic for view in views.catalog.views)])

        assert "continue its state" in run("apply", "--rebuild", "balances").out
        assert views.differences() == {}

        pay(3, 20)
        monkeypatch.setattr(duckdb, "__version__", "2.0.99")
        (tmp_path / "views.sql").write_text(SQL.replace("amount INT", "amount INT, currency VARCHAR DEFAULT 'EUR'"))
        applied = run("apply").out
        assert "continue its state" in applied
        assert "keep its earlier plan" in applied
        assert views.differences() == {}

        resize(3)
        former_task = Path(run("storage", "path").out.strip()) / "tables" / "payments" / "partition=2"
        shutil.copytree(former_task, tmp_path / "former")
        resize(1)
        # A worker may write its last list after the resize has deleted the others.
        shutil.copytree(tmp_path / "former", former_task, dirs_exist_ok=True)
        pay(1, 3_000)
        views.publish("accounts", [{"account": "a", "owner": "new"}])
        views.catch_up()
        assert views.differences() == {}
        assert max(views.read("balances")["balance"].to_pylist()) == 3_121
        assert "may also remain in former" not in run("erase", "--key", "payer=ann", "--yes").out
        assert not any(path.is_file() for path in former_task.rglob("*"))
