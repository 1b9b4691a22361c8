"""Frozen totals stay for as long as rows that punctual events change include them."""

import pytest

from fluvial.base.formats.durations import DAY_MS
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.views.expiry.lifetimes import list_lasting_totals
from support.expiring import declare_expiring

HOURS = "SELECT meter, date_trunc('hour', t) AS h, sum(n) AS n FROM readings GROUP BY ALL"
MONTHS = "SELECT meter, time_bucket(INTERVAL 1 MONTH, h, '{}') AS month, sum(n) AS n FROM hours GROUP BY ALL"
HOPS = "SELECT meter, window_start, sum(n) AS n FROM hop(readings, t, INTERVAL {} DAY, INTERVAL 1 DAY) GROUP BY ALL"


@pytest.mark.parametrize(
    ("select", "is_lasting"),
    [
        (MONTHS.format("Europe/Berlin"), True),
        (MONTHS.format("America/Los_Angeles"), True),
        (HOPS.format(30), True),
        (HOPS.format(2), False),
    ],
)
def test_totals_last_if_open_rows_reach_beyond_the_retention(select, is_lasting):
    declaration = declare_expiring(select, {"hours": HOURS} if "hours" in select else {}, 7 * DAY_MS)
    assert bool(list_lasting_totals(Catalog([declaration]).select_views("v"))) == is_lasting
