"""Joins, and a top N over a join, store only what they need."""

from decimal import Decimal

from fluvial.stream_apps.views.dataflow.inbox import TABLE
from fluvial.stream_apps.views.nodes import backlog_sorting
from support.dataflows import Partitions, assert_same_rows, rows_by_sql
from support.released_plans import in_version
from support.view_runs import plan_catalog

TIMELINES = """
SELECT a.id, b.meter FROM orders a JOIN orders b USING (version)
QUALIFY row_number() OVER (PARTITION BY a.id ORDER BY b.id DESC) <= 2
"""


def list_orders(ids):
    return [{"id": number, "version": number % 10, "meter": f"{number:0100}"} for number in ids]


def run_plans(select, orders):
    """Return the stored bytes of a view with the plan of version 7, and with its newest one."""
    [view] = plan_catalog({"v": select}).views
    sizes = []
    for plan in (in_version(view, 7), view):
        partitions = Partitions(plan)
        partitions.send("orders", orders)
        partitions.settle()
        assert_same_rows(list(partitions.rows.values()), rows_by_sql(view, {"orders": orders}))
        stores = (store for flow in partitions.flows.values() for own in flow.list_stores().values() for store in own)
        sizes.append(sum(store.size_bytes for store in stores))
    return sizes


def test_join_stores_no_integer_key_and_narrow_decimals():
    amounts = [Decimal("-9999999999.99"), None, Decimal("9999999999.99"), Decimal("-0.01")]
    orders = [{"id": 2**63 - 1 - number, "version": 1, "amount": amounts[number % 4]} for number in range(4_000)]
    before, after = run_plans("SELECT id, a.amount, b.amount AS copy FROM orders a JOIN orders b USING (id)", orders)
    assert after < 0.75 * before


def test_top_over_join_stores_few_and_narrow_candidates():
    before, after = run_plans(TIMELINES, list_orders(range(400)))
    assert after < 0.25 * before


def test_top_over_join_passes_on_only_the_last_leaders_of_a_backlog(monkeypatch):
    monkeypatch.setattr(backlog_sorting, "MANY_SCOPES", 20)
    [view] = plan_catalog({"v": TIMELINES}).views
    partitions = Partitions(view)
    partitions.open_channels = {TABLE, *view.exchanges}
    for first in range(0, 600, 200):
        partitions.send("orders", list_orders(range(first, first + 200)))
        for _ in range(8):
            partitions.refresh(is_backlog=True)
    assert not partitions.rows
    partitions.open_channels = set()
    partitions.settle()
    assert_same_rows(list(partitions.rows.values()), rows_by_sql(view, {"orders": list_orders(range(600))}))
    stores = (store for flow in partitions.flows.values() for own in flow.list_stores().values() for store in own)
    assert not any(run.removals for store in stores for run in store.runs)
