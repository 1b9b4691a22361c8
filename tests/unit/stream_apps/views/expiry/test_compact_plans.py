"""Ordinary views over a table with a retention need no option, equal SQL over all events, and keep no row for each.

Deployments store the digest of a plan, so compact_digests.txt pins the plans that earlier releases gave these views.
"""

from pathlib import Path

import pytest

from fluvial.operations.audit.views.reference import compare_rows
from fluvial.stream_apps.views.runtime.view_operator import ViewOperator
from fluvial.testing.memory import Deployment
from support.compact_views import LAST_HOUR, START, VIEWS, Shops, list_statements, plan_catalog
from support.dataflows import list_node_stores
from support.memory_workers import TimelineWorker
from support.view_runs import split_groups

DIGESTS = Path(__file__).parent / "compact_digests.txt"
HOUR_MS = 3_600_000
START_MS = int(1000 * START.timestamp())
DEFAULT_NAMES = ["every_shop", "load_factor", "buyers_day", "last_sale", "methods", "wide_products", "so_far"]
CI_NAMES = [name for name in VIEWS if name not in DEFAULT_NAMES][::4]
TRIAL_NAMES = [name for name in VIEWS if name not in DEFAULT_NAMES + CI_NAMES]
SALES_PER_STEP = 1_200


class ShopWorker(TimelineWorker):
    def __init__(self, catalog):
        super().__init__(Deployment(catalog), clock_ms=START_MS)

    def send_at(self, hour, records):
        self.wait_until(START_MS + hour * HOUR_MS)
        for table, rows in records.items():
            self.publish_events(table, rows)

    def check_rows(self, shops, names):
        result = self.run()
        assert not result.dead_letters
        for name in names:
            difference = compare_rows(shops.list_rows(name), [tuple(row.values()) for row in result.tables[name]])
            assert not difference, f"{name}: {difference}"

    def count_stored_rows(self, name):
        operators = (one for stage in self._stages.values() for one in stage.operators_of(ViewOperator))
        return sum(store.count_rows() for one in operators if one.name == name for store in list_node_stores(one))


@pytest.mark.parametrize("names", split_groups(DEFAULT_NAMES, CI_NAMES, size=16, trials=TRIAL_NAMES))
def test_views_equal_sql_over_all_events_and_keep_few_rows(names):
    statements = list_statements(names)
    shops = Shops(statements, seed=names[0])
    catalog = plan_catalog(statements)
    worker = ShopWorker(catalog)
    worker.send_at(10, {"sales": shops.draw_sales(20, 0, 10), **shops.draw_changes()})
    # Most sales are late, and the last ones complete a day of which the others have expired.
    for hour in (23, 33):
        worker.send_at(hour, {"sales": shops.draw_sales(SALES_PER_STEP, hour - 11, hour), **shops.draw_changes()})
    worker.send_at(LAST_HOUR, shops.draw_changes())
    worker.check_rows(shops, names)
    stored_rows = {name: worker.count_stored_rows(name) for name in names}
    assert max(stored_rows.values()) < SALES_PER_STEP, stored_rows
    assert set(list_digests(catalog)) <= set(DIGESTS.read_text().splitlines())


def list_digests(catalog):
    released_plans = [(view.name, view.released_plans[0]) for view in catalog.views if view.released_plans]
    return [
        f"{name} {plan.digest}"
        for name, newest in released_plans
        for plan in dict.fromkeys((newest.in_version(6), newest.in_version(7), newest))
    ]
