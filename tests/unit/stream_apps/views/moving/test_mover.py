"""Views equal SQL through resizes, also after expiry. Each removal must name a published row by its home and id."""

import random
from dataclasses import replace
from datetime import timedelta

import pytest

from fluvial import Declaration
from fluvial.plan.graph import Catalog
from fluvial.stream_apps.views.declare.definitions import View
from support.dataflows import ORDERS, READINGS, START, random_records, use_tiny_thresholds
from support.expiring import MINUTE_MS, RETENTION_MS, START_MS
from support.moving import Resizable

UP = (1, 4, 2, 3)
DOWN = (3, 1, 2)
EXPIRING = replace(READINGS, retention_ms=RETENTION_MS)
BY_METER = "OVER (PARTITION BY meter ORDER BY t)"
HOURS = "SELECT meter, date_trunc('hour', t) AS h, count(*) AS c, sum(power) AS p FROM readings GROUP BY ALL"
TOTALS = {
    "hours": HOURS,
    "sites": "SELECT site, count(*) AS c, count(DISTINCT meter) AS m FROM readings GROUP BY site",
    "overall": "SELECT count(*) AS c, max(power) AS p FROM readings",
    "busiest": "SELECT max(c) AS c, sum(p) AS p FROM hours",
}
REMAINDERS = {
    "hours": HOURS,
    "sizes": "SELECT c, count(*) AS hours FROM hours GROUP BY c",
    "best": "SELECT meter, h, c FROM hours ORDER BY c DESC, h, meter LIMIT 3",
    "by_hour": "SELECT h, max(p) AS p FROM hours GROUP BY h",
    "spread": "SELECT site, stddev(power) AS s, arg_max(n, t) AS n FROM readings GROUP BY site",
    "leaders": "SELECT site, t FROM readings QUALIFY row_number() OVER (PARTITION BY site ORDER BY n, t) <= 2",
    "hops": "SELECT window_end, max(n) AS n FROM hop(readings, t, INTERVAL 30 MINUTE, INTERVAL 10 MINUTE) GROUP BY 1",
    "active": "SELECT time_bucket(INTERVAL 15 MINUTE, t) AS q, count(DISTINCT meter) AS c FROM readings GROUP BY ALL",
    "joined": "SELECT amount, count(*) AS c FROM readings JOIN orders USING (meter) GROUP BY amount",
    "united": "SELECT meter, count(*) AS c FROM (SELECT meter FROM readings UNION ALL SELECT meter FROM orders) GROUP BY 1",
}
WITHOUT_KEYS = {
    "steps": f"SELECT t, lag(n) {BY_METER} AS a, lead(n) {BY_METER} AS b FROM readings",
    "running": f"SELECT meter, t, sum(n) {BY_METER} AS total FROM readings",
    "medians": "SELECT median(n) AS n FROM readings GROUP BY meter, date_trunc('hour', t)",
    "recent": "SELECT site, count(*) AS c FROM readings WHERE t > now() - INTERVAL 40 MINUTE GROUP BY site",
    "due": "SELECT amount FROM orders WHERE placed < now() - INTERVAL 20 MINUTE",
    "plain": "SELECT t, n FROM readings",
    "constant": "SELECT count(*) AS c FROM orders WHERE amount > 100",
}


def plan_views(selects, readings=READINGS):
    views = tuple(View(name, select) for name, select in selects.items())
    return Catalog([Declaration((), tables=(readings, ORDERS), views=views)])


def run_resizes(catalog, counts, seed):
    """Send four hours of records, some late or repeated. Pre-copy twice before each resize, and erase after it."""
    rng = random.Random(seed)
    records = random_records(rng)
    meters = {row["t"]: rng.choice("abdefg") for row in records["readings"]}
    arrivals = [
        (row | {"meter": meters[row["t"]]}, (row["t"] - START).seconds // 60 + rng.choice([0, 0, 20]))
        for row in records["readings"]
    ]
    cluster = Resizable(catalog, counts[0], seed, {"orders": 2} if counts[0] > 1 else {})
    steps = 3 * len(counts) - 1
    step_minutes = 260 // steps + 1

    def send(step):
        cluster.now_ms = START_MS + (step + 1) * step_minutes * MINUTE_MS
        cluster.send("readings", [row for row, minute in arrivals if minute // step_minutes == step])
        cluster.send("orders", records["orders"][step::steps])

    def expire():
        if catalog.tables["readings"].retention_ms:
            cluster.expire("readings", cluster.now_ms - RETENTION_MS)

    send(0)
    send(1)
    for number, tasks in enumerate(counts[1:], 1):
        expire()
        cluster.settler.drain()
        cluster.begin_resize(tasks)
        cluster.prepare()
        send(3 * number - 1)
        if rng.random() < 0.25:
            expire()
        cluster.settler.drain()
        cluster.prepare()
        send(3 * number)
        time = START + timedelta(milliseconds=cluster.now_ms - START_MS - 5_000)
        cluster.send("readings", [{"meter": "gone", "t": time, "site": "north", "power": 99.0, "n": 0}])
        cluster.finish_resize()
        send(3 * number + 1)
        cluster.erase("readings", "meter", "gone")
        cluster.check()
    return cluster


def test_totals_keep_their_expired_events():
    assert run_resizes(plan_views(TOTALS, EXPIRING), (3, 2), seed=0).rows["busiest"]


@pytest.mark.extended
@pytest.mark.parametrize("counts", [UP, DOWN], ids=["up", "down"])
@pytest.mark.parametrize("selects", [REMAINDERS, WITHOUT_KEYS], ids=["remainders", "without keys"])
def test_views_equal_sql_after_expiry(selects, counts, monkeypatch):
    if counts == DOWN:
        use_tiny_thresholds(monkeypatch)
    assert all(run_resizes(plan_views(selects, EXPIRING), counts, seed=1).rows.values())
