"""Comparisons with the clock in FILTER, CASE and columns equal DuckDB as time passes, through expiry and resizes."""

import random
from datetime import UTC, datetime, timedelta
from decimal import Decimal

import pytest

from fluvial import Declaration
from fluvial.errors import PipelineError
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.views.nodes.sweeping import Sweeper
from support.dataflows import use_tiny_thresholds
from support.moving import Resizable

TABLES = """
CREATE TABLE sales (shop VARCHAR NOT NULL, t TIMESTAMPTZ NOT NULL, item VARCHAR, euros DECIMAL(12, 2), kg DOUBLE, litres REAL)
WITH (key = 'shop', time = 't', retention = '2 days');
CREATE TABLE shops (shop VARCHAR PRIMARY KEY, region VARCHAR, due TIMESTAMPTZ, note VARCHAR);
"""
TODAY = "t >= date_trunc('day', now())"
THIS_MONTH = "t >= date_trunc('month', now())"
LAST_HOURS = "t > now() - INTERVAL 5 HOUR"
ZONE = "AT TIME ZONE 'Europe/Berlin'"
SALES = f"SELECT shop, sum(euros) FILTER ({TODAY}) AS today, sum(euros) FILTER ({THIS_MONTH}) AS month FROM sales GROUP BY 1"
CALENDAR = {
    "cases": f"""SELECT item, sum(CASE WHEN t::DATE = current_date THEN kg ELSE 0 END) AS a, max(if({THIS_MONTH}, kg, NULL)) AS b,
        count_if(t > current_date - 1) AS c, count(DISTINCT shop) FILTER (current_date > t) AS d FROM sales GROUP BY ALL""",
    "local_days": f"""SELECT count(*) FILTER ((t {ZONE})::DATE = (now() {ZONE})::DATE) AS a,
        avg(kg) FILTER (t >= date_trunc('month', now() {ZONE}) {ZONE}) AS b FROM sales""",
    "regions": f"""SELECT region, sum(euros) FILTER ({TODAY}) AS a, count(*) FILTER (month(t) = month(now())) AS b
        FROM shops LEFT JOIN sales USING (shop) GROUP BY 1""",
    "filtered": f"SELECT item, count(*) FILTER ({TODAY}) AS a, count(*) AS b FROM sales WHERE {THIS_MONTH} GROUP BY 1",
    "weeks": "SELECT sum(if(t::DATE IN (current_date, current_date - 4), litres, 0)) AS a FROM sales",
    "days": "SELECT shop, t::DATE AS day, sum(euros) AS euros FROM sales GROUP BY ALL",
    "of_days": "SELECT shop, sum(euros) FILTER (current_date - day < 4) AS a FROM days GROUP BY 1",
}
SLIDING = {
    "mixed": f"SELECT item, sum(kg) FILTER ({THIS_MONTH}) AS a, max(kg) FILTER ({LAST_HOURS}) AS b FROM sales GROUP BY 1",
    "joined": f"SELECT region, count(*) FILTER ({LAST_HOURS}) AS a FROM shops LEFT JOIN sales USING (shop) GROUP BY 1",
    "ages": """SELECT CASE WHEN now() - t < INTERVAL 5 HOUR THEN 'new'
        WHEN t BETWEEN ago('1 day') AND now() THEN 'recent' END AS age,
        sum(kg) AS kg FROM sales GROUP BY age""",
    "flagged": f"SELECT shop, t, {LAST_HOURS} AS is_new FROM sales",
    "of_flagged": "SELECT shop, count_if(is_new) AS a FROM flagged GROUP BY 1",
}
COLUMNS = {
    "online": "SELECT shop, if(max(t) > now() - INTERVAL 5 HOUR, 'on', 'off') AS state FROM sales GROUP BY 1",
    "overdue": "SELECT shop, due < now() AS a, count(*) FILTER (due < now()) OVER (PARTITION BY region) AS b FROM shops",
    "guarded": "SELECT shop, CASE WHEN note <> 'none' THEN note::DATE < current_date END AS a FROM shops",
    "either": "SELECT shop FROM shops WHERE due > now() OR try_cast(note AS DATE) = current_date",
    "both_levels": "SELECT due < now() AS a, count_if(due < now()) AS b FROM shops GROUP BY due",
    "correlated": f"SELECT shop, (SELECT count(*) FILTER ({TODAY}) FROM sales WHERE shop = s.shop) AS a FROM shops s",
    "latest": f"""FROM (SELECT shop, {LAST_HOURS} AS a, row_number() OVER (PARTITION BY shop ORDER BY t DESC) AS n FROM sales)
        WHERE n = 1""",
}
START = datetime(2026, 3, 26, tzinfo=UTC)
# They cross the start of summer time, and that of April in Berlin and in UTC.
HOURS = (1, 24, 94.25, 141, 142.5, 144, 250)


def plan_views(selects):
    views = "".join(f"CREATE MATERIALIZED VIEW {name} AS {select};" for name, select in selects.items())
    return Catalog([Declaration.from_sql(TABLES + views)])


def set_time(cluster, time):
    cluster.now_ms = int(1000 * time.timestamp())


def draw_sales(rng, now):
    midnight = now.replace(hour=0, minute=0)
    edges = [midnight + timedelta(hours=hours, milliseconds=ms) for hours in (0, -2) for ms in (-1, 0, 1)]
    times = [*edges, *(now - timedelta(minutes=rng.randrange(-2, 1800)) for _ in range(20))]
    return [
        {
            "shop": rng.choice("abcd"),
            "t": time,
            "item": rng.choice(["tea", "rice", None]),
            "euros": Decimal(rng.randrange(1, 100)),
            "litres": rng.randrange(40) / 4,
            "kg": rng.choice([None, rng.random(), rng.random()]),
        }
        for time in times
    ]


def draw_shops(rng, now):
    return [
        {
            "shop": shop,
            "region": rng.choice(["east", "west"]),
            "due": now + timedelta(hours=rng.randrange(-9, 40)) if shop != "b" else None,
            "note": rng.choice(["none", "2026-03-31"]),
        }
        for shop in rng.sample("abcef", 3)
    ]


def run_ten_days(selects):
    rng = random.Random(0)
    cluster = Resizable(plan_views(selects), 1)
    for step, hours in enumerate(HOURS):
        now = START + timedelta(hours=hours)
        set_time(cluster, now)
        cluster.send("shops", draw_shops(rng, now))
        cluster.send("sales", draw_sales(rng, now))
        cluster.expire("sales", cluster.now_ms - cluster.catalog.tables["sales"].retention_ms)
        cluster.check()
        if step in (2, 4):
            cluster.resize(3 if step == 2 else 2)
    return cluster


def test_sales_of_today_and_this_month_outlive_their_events():
    assert len(run_ten_days({"v": SALES}).rows["v"]) == 4


@pytest.mark.extended
@pytest.mark.parametrize("selects", [CALENDAR, SLIDING, COLUMNS], ids=["calendar", "sliding", "columns"])
def test_views_equal_sql_as_time_passes(selects, monkeypatch):
    if selects is SLIDING:
        use_tiny_thresholds(monkeypatch)
    run_ten_days(selects)


def test_epoch_compares_only_the_totals_that_are_due(monkeypatch):
    def count_compared_rows(time):
        compared.clear()
        set_time(cluster, time)
        cluster.send("sales", [{"shop": "a", "t": START - timedelta(days=100), "euros": Decimal(1)}])
        cluster.check()
        return sum(compared)

    def find_changes(sweeper, rows, *bounds):
        compared.append(len(rows))
        return original(sweeper, rows, *bounds)

    compared = []
    original = Sweeper._find_changes
    monkeypatch.setattr(Sweeper, "_find_changes", find_changes)
    cluster = Resizable(plan_views({"v": SALES}), 1)
    set_time(cluster, START)
    times = [START + timedelta(hours=hours) for hours in range(-500, 1)]
    cluster.send("sales", [{"shop": "a", "t": time, "euros": Decimal(1)} for time in times])
    cluster.check()
    assert count_compared_rows(START + timedelta(hours=23)) == 0
    assert count_compared_rows(START + timedelta(hours=25)) == 1


def test_flag_does_not_keep_single_events_beyond_their_retention():
    with pytest.raises(PipelineError, match=r"needs events beyond the retention .* current time"):
        plan_views({"v": "SELECT count(*) FILTER (t > now() - INTERVAL 3 DAY) AS a FROM sales"})
