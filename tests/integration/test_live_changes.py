"""`fluvial apply` under traffic: no service restarts, other views go on, and a changed view stays live."""

import asyncio
import itertools
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pyarrow as pa
import pytest

from fluvial import Fluvial
from fluvial.base.diagnostics import failpoints
from fluvial.deployment.changes.deployed import read_deployed
from support.commands import Commands, environment
from support.view_deployments import ViewDeployment, deployed_views
from support.waiting import until

pytestmark = [pytest.mark.integration, pytest.mark.extended]

TABLE = "CREATE TABLE sales (id BIGINT PRIMARY KEY, shop VARCHAR, pieces INTEGER);"
WIDER_TABLES = TABLE.replace("INTEGER", "INTEGER, note VARCHAR") + "CREATE TABLE notes (id BIGINT PRIMARY KEY);"
BEFORE = {
    "total": "SELECT count(*) AS n FROM sales",
    "groups": "SELECT shop, count(*) AS n FROM sales GROUP BY ALL",
    "chosen": "SELECT id, 1 AS n FROM sales WHERE pieces > 0",
}
AFTER = {
    "total": BEFORE["total"],
    "groups": "SELECT pieces, count(*) AS n FROM sales GROUP BY ALL",
    "chosen": "SELECT id, shop, 1 AS n FROM sales WHERE pieces < 2",
    "added": "SELECT count(*) AS n FROM chosen",
}
PATIENCE_SECONDS = 120


def write_sql(tables, selects):
    sql = "".join(f"CREATE MATERIALIZED VIEW {name} AS {select};" for name, select in selects.items())
    return tables + sql.replace("VIEW groups", "VIEW groups WITH (alert = true)")


@contextmanager
def selling(settings):
    """Provide the list of acknowledged sales."""
    sales = []
    is_over = threading.Event()

    async def sell():
        async with Fluvial(settings=settings) as app:
            for number in itertools.takewhile(lambda _: not is_over.is_set(), itertools.count()):
                sale = {"id": number, "shop": "ab"[number % 2], "pieces": number % 3}
                await app.publish("sales", [sale])
                sales.append(sale)
                await asyncio.sleep(0.5)

    with ThreadPoolExecutor(1) as pool:
        publishing = pool.submit(asyncio.run, sell())
        try:
            yield sales
        finally:
            is_over.set()
        publishing.result()


def wait_until_advancing(views, names):
    def read_sum(name):
        return sum(views.read(name)["n"].to_pylist())

    before = {name: read_sum(name) for name in names}
    until(lambda: all(read_sum(name) > before[name] + 2 for name in names), PATIENCE_SECONDS, f"{names} advance")


def read_alerts(views):
    return sorted(map(tuple, views.session.execute("SELECT key, state FROM alerts")))


def read_logs(views):
    return "".join(path.read_text() for path in views.commands.folder.glob("fluvial-*.log"))


def count_starts(views):
    return read_logs(views).count(f"starting {views.settings.worker.group}")


@pytest.mark.trial
def test_views_change_under_traffic(cluster_settings, tmp_path):
    with deployed_views(cluster_settings, tmp_path, write_sql(TABLE, BEFORE)) as views, views.commands.started("run"):
        with selling(views.settings) as sales:
            wait_until_advancing(views, list(BEFORE))
            until(lambda: read_deployed(views.settings, ()).current("total"), PATIENCE_SECONDS)

            (tmp_path / "views.sql").write_text(write_sql(WIDER_TABLES, AFTER))
            interrupted = environment(views.settings, **{failpoints.VARIABLE: "apply.after-start=raise"})
            Commands(interrupted, tmp_path).run("apply", "--yes", code=1)
            wait_until_advancing(views, ["added"])
            assert [state for _, state in read_alerts(views)] == ["firing"] * 2
            wait_until_advancing(views, list(AFTER))
            assert views.read("groups").column_names == ["shop", "n"]
            assert all(number % 3 for number in views.read("chosen")["id"].to_pylist())

            assert "finish groups" in views.commands.run("apply", "--yes").out
            wait_until_advancing(views, list(AFTER))

        changed = ViewDeployment(views.settings, views.commands, views.session)
        changed.reference.add_records("sales", pa.Table.from_pylist([sale | {"note": None} for sale in sales]))
        until(lambda: not changed.differences(), PATIENCE_SECONDS)
        assert [state for _, state in read_alerts(views)] == ["firing"] * 3 + ["resolved"] * 2
        assert count_starts(views) == 1
        assert "dead-letter" not in read_logs(views)
