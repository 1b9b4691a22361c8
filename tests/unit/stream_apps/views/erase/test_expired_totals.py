"""An erasure reaches the totals of expired events that later steps hold, so that the id does not come back."""

from datetime import UTC, datetime, timedelta

import pytest

from fluvial import Declaration
from fluvial.plan.graph import Catalog
from fluvial.stream_apps.checkpoints.snapshots import arrays_of
from fluvial.stream_apps.views.dataflow.expiry import NodeExpiry
from fluvial.stream_apps.views.erase.frozen import list_frozen_remains
from fluvial.stream_apps.views.runtime.view_operator import ViewOperator
from support.dataflows import list_node_stores
from support.moving import Resizable

SALES = """
CREATE TABLE sales (shop VARCHAR NOT NULL, t TIMESTAMPTZ NOT NULL, item VARCHAR, cents INTEGER)
WITH (key = 'shop', time = 't', retention = '2 days');
"""
DAYS = "SELECT shop, t::DATE AS day, sum(cents) AS cents FROM sales GROUP BY ALL"
THIS_MONTH = "sum(cents) FILTER (t >= date_trunc('month', now()))"
SELECTS = {
    "flags": f"SELECT shop, count(*) FILTER (t::DATE = current_date) AS a, {THIS_MONTH} AS b FROM sales GROUP BY 1",
    "filtered": "SELECT shop, sum(cents) AS a FROM sales WHERE t::DATE > current_date - 30 GROUP BY 1",
    "best_day": f"SELECT shop, max(cents) AS a FROM ({DAYS}) GROUP BY 1",
    "usual_day": f"SELECT shop, median(cents) AS a FROM ({DAYS}) GROUP BY 1",
    "ranks": f"SELECT shop, day, rank() OVER (PARTITION BY shop ORDER BY cents) AS a FROM ({DAYS})",
    "top": f"FROM ({DAYS}) QUALIFY row_number() OVER (PARTITION BY shop ORDER BY cents DESC) = 1",
}
START = datetime(2026, 3, 28, 12, tzinfo=UTC)


def plan_views(selects):
    views = "".join(f"CREATE MATERIALIZED VIEW {name} AS {select};" for name, select in selects.items())
    return Catalog([Declaration.from_sql(SALES + views)])


def sell(cluster, day, shops):
    now = START + timedelta(days=day)
    cluster.now_ms = max(cluster.now_ms, int(1000 * now.timestamp()))
    cluster.send("sales", [{"shop": shop, "t": now, "cents": 100 - day} for shop in shops])
    cluster.expire("sales", cluster.now_ms - cluster.catalog.tables["sales"].retention_ms)
    cluster.settler.drain()


def sell_in_two_months(selects, partitions=1):
    cluster = Resizable(plan_views(selects), partitions)
    cluster.now_ms = 0
    for day in (0, 5, 9):
        sell(cluster, day, ["erased", "returning", "other"])
    return cluster


def assert_not_stored(cluster, shop):
    for operator in cluster.list_operators(ViewOperator):
        for store in list_node_stores(operator):
            for segment in store.segments:
                assert shop not in str(segment.open().to_pydict()), operator.name


@pytest.mark.parametrize("is_resized", [False, pytest.param(True, marks=pytest.mark.extended)])
def test_erased_key_does_not_come_back(is_resized):
    cluster = sell_in_two_months(SELECTS, 2 if is_resized else 1)
    if is_resized:
        cluster.resize(3)
    for shop in ("erased", "erased", "returning"):
        cluster.erase("sales", "shop", shop)
    sell(cluster, 9, ["returning"])
    cluster.check()
    assert_not_stored(cluster, "erased")
    sell(cluster, 34, ["other"])
    cluster.check()


def test_reader_of_daily_totals_forgets_the_key():
    recent = "SELECT shop, sum(cents) FILTER (day > current_date - 7) AS a FROM days GROUP BY 1"
    cluster = sell_in_two_months({"days": DAYS, "recent": recent})
    cluster.erase("sales", "shop", "erased")
    cluster.settler.drain()
    assert_not_stored(cluster, "erased")
    sell(cluster, 13, ["other"])
    assert sorted(cluster.rows["recent"].values()) == [("other", 178), ("returning", 91)]


def test_checkpoint_has_the_pending_erasure(monkeypatch):
    def erase_and_restore(expiry, *arguments):
        erase_orphans(expiry, *arguments)
        arrays = arrays_of(expiry.state())
        for remover in expiry._removers.values():
            remover.pending.clear()
        expiry.restore(arrays)

    erase_orphans = NodeExpiry.erase_orphans
    monkeypatch.setattr(NodeExpiry, "erase_orphans", erase_and_restore)
    cluster = sell_in_two_months({"v": SELECTS["filtered"]})
    cluster.erase("sales", "shop", "erased")
    cluster.check()


@pytest.mark.parametrize(("field", "needs_rebuild"), [("shop", False), ("item", True)])
def test_rebuild_is_advised_for_totals_after_a_shuffle(field, needs_rebuild):
    [view] = plan_views({"v": f"SELECT {field}, {THIS_MONTH} AS a FROM sales GROUP BY 1"}).views
    remains = list(list_frozen_remains(view, field, {"sales": int(1000 * START.timestamp())}))
    assert ("--rebuild v` with --incomplete" in str(remains)) == needs_rebuild
