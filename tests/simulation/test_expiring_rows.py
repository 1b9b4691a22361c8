"""Views over a changing table with a retention equal SQL over all its records after each operation."""

import pytest

from support.retained_views import BUCKETS, CHANGING_TABLES, EVENT_SOURCES, DrawnView
from support.simulated.retained_views import RetainedViews

pytestmark = pytest.mark.extended

TOTALS = "count(*) AS n, max(power) AS x"
SELECTS = {
    "buckets": f"SELECT k, {BUCKETS[1]} AS t, count(*) AS n, sum(x) AS x FROM ({EVENT_SOURCES[0]}) GROUP BY ALL",
    "sessions": f"SELECT meter AS k, window_start AS t, {TOTALS} FROM session(readings, meter, t, INTERVAL 30 HOUR) GROUP BY ALL",
    "totals": f"SELECT meter AS k, max(t) AS t, {TOTALS} FROM readings GROUP BY meter",
    "latest": "SELECT DISTINCT ON (meter) meter AS k, t, n::BIGINT AS n, power AS x FROM readings ORDER BY t DESC",
}


class FixedViews(RetainedViews):
    def _draw_views(self):
        return [DrawnView(*item) for item in SELECTS.items()]


@pytest.mark.parametrize(
    "operations", [["rebuild", "add column", "add aggregate"], ["resize", "restore", "rename"]], ids=" and ".join
)
def test_views_keep_their_expired_rows(operations):
    # With this seed, the storage is lost, and the table's time is among the renamed columns.
    check(FixedViews(11, operations, CHANGING_TABLES), operations)


@pytest.mark.slow
def test_random_views_keep_their_expired_rows():
    operations = ["rebuild", "resize"]
    check(RetainedViews(2, operations, CHANGING_TABLES), operations)


def check(deployment, operations):
    deployment.run()
    print(*deployment.trace.lines, sep="\n")

    assert deployment.find_violations() == []
    assert deployment.finished == operations
