"""``tumble`` has the rows, the plan and the table of ``time_bucket``."""

import pytest

from fluvial.stream_apps.plan.views.nodes import Fold
from support.dataflows import plan
from support.view_runs import check_views, plan_catalog

pytestmark = pytest.mark.slow

SIZE = "INTERVAL 30 MINUTE"
TUMBLE = f"tumble(readings, t, {SIZE})"


@pytest.mark.extended
@pytest.mark.parametrize("end", ["", ", window_end"])
@pytest.mark.parametrize("where", ["", "WHERE r.n > 2"])
def test_totals_are_compiled_and_stored_like_those_of_a_time_bucket(end, where):
    totals = "count(*) AS c, sum(power * 2) AS s"
    select = f"SELECT meter, window_start{end}, {totals} FROM {TUMBLE} r {where} GROUP BY ALL HAVING c > 1"
    catalog = plan_catalog({"v": select})
    [tumbling] = catalog.views
    bucketed = plan(f"SELECT meter, time_bucket({SIZE}, t) AS window_start, {totals} FROM readings GROUP BY ALL")
    assert any(isinstance(node, Fold) for node in tumbling.nodes)
    assert (tumbling.key, tumbling.time) == (("meter",), "window_start")
    assert tumbling.layout.partition_key == bucketed.layout.partition_key
    check_views(catalog, seed=1)


def test_hourly_windows_have_the_table_of_hourly_buckets():
    tumbling = plan("SELECT site, window_start, median(n) FROM tumble(readings, t, INTERVAL 1 HOUR) GROUP BY ALL")
    bucketed = plan(
        "SELECT site, time_bucket(INTERVAL 1 HOUR, t) AS window_start, median(n) FROM readings GROUP BY ALL"
    )
    assert tumbling.layout == bucketed.layout


@pytest.mark.extended
def test_rows_equal_sql():
    selects = [
        f"FROM {TUMBLE} WHERE n > 2 AND minute(window_start) = 0",
        f"SELECT w.window_end, median(n) AS n FROM {TUMBLE} w GROUP BY 1",
        f"SELECT DISTINCT * FROM (SELECT window_start, window_end FROM {TUMBLE} GROUP BY CUBE (1, 2))",
        f"SELECT window_start, window_end, count(*) AS c FROM {TUMBLE} GROUP BY ROLLUP (1, 2)",
        f"SELECT window_start, window_end, max(window_end) AS e, grouping(window_end) AS g FROM {TUMBLE} GROUP BY 1, 2",
        "SELECT DISTINCT window_end, window_start FROM tumble(orders, placed, INTERVAL 1 MONTH)",
        "SELECT window_start, window_end, count(*) AS c FROM tumble(readings, t, to_hours(n + 1)) GROUP BY ALL",
        f"SELECT id, window_start FROM {TUMBLE} r FULL JOIN orders USING (meter) WHERE r.n IS NULL",
        f"SELECT a, window_start FROM {TUMBLE} AS r(a) WHERE a > 'a'",
        f"WITH halves AS (SELECT window_start, count(*) AS c FROM {TUMBLE} GROUP BY 1) "
        "SELECT window_start, window_end, sum(c) AS c FROM tumble(halves, window_start, INTERVAL 2 HOUR) GROUP BY ALL",
    ]
    catalog = plan_catalog({f"v{number}": select for number, select in enumerate(selects)})
    for view in catalog.views:
        assert not any(getattr(node, "fallback", None) for node in view.nodes), view.declared.select
    check_views(catalog, seed=2)
