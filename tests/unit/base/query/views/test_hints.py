"""The order, the time and the step of a view follow from its query, and reach readers through the comment of its table."""

import re

import numpy as np
import pytest

from fluvial import Declaration
from fluvial.base.query import QueryError
from fluvial.base.query.time_steps import StepWindows, parse_step
from fluvial.base.query.views.hints import ReadingHints
from fluvial.base.results.layout import ViewLayout
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.views.database import open_database

TABLES = """
CREATE TABLE e (shop TEXT NOT NULL, t TIMESTAMPTZ NOT NULL, paid TIMESTAMPTZ, x INT) WITH (key = 'shop', time = 't');
CREATE TABLE s (shop TEXT PRIMARY KEY, x INT);
"""
RANK = "row_number() OVER (PARTITION BY shop ORDER BY x DESC)"


def read_hints(select, options=""):
    catalog = Catalog([Declaration.from_sql(f"{TABLES} CREATE MATERIALIZED VIEW v {options} AS {select}")])
    comment = catalog.results["v"].spec.own_comment
    layout = ViewLayout.from_comment(comment)
    assert layout == catalog.views[0].layout
    return ReadingHints.from_comment(comment, layout)


def describe_order(hints):
    return ", ".join(key.sql for key in hints.order).replace('"', "").replace(" NULLS LAST", "").replace(" ASC", "")


@pytest.mark.parametrize(
    ("select", "order"),
    [
        ("FROM s ORDER BY X DESC LIMIT 4", "x DESC"),
        ("FROM s ORDER BY 2 NULLS FIRST, #1 LIMIT 4", "x NULLS FIRST, shop"),
        ("FROM s ORDER BY ALL DESC", "shop DESC, x DESC"),
        ("SELECT shop, sum(x) AS total FROM e GROUP BY ALL ORDER BY sum(x) DESC LIMIT 4", "total DESC"),
        ("SELECT shop, count(*) FROM e GROUP BY ALL ORDER BY count(*) DESC, shop LIMIT 4", "count_star() DESC, shop"),
        ("SELECT e.x AS y, s.x FROM e JOIN s USING (shop) ORDER BY e.x LIMIT 4", "y"),
        ("SELECT s.x FROM e JOIN s USING (shop) ORDER BY e.x LIMIT 4", ""),
        ("SELECT x AS y FROM s ORDER BY s.x LIMIT 4", "y"),
        ("SELECT -x AS x FROM s ORDER BY s.x LIMIT 4", ""),
        ("SELECT shop FROM s ORDER BY x, shop LIMIT 4", ""),
        ("SELECT x FROM (SELECT shop, x FROM s ORDER BY 2 DESC, 1 LIMIT 4) WHERE x > 0", "x DESC"),
        ("SELECT -x AS x FROM (FROM s ORDER BY x LIMIT 4)", ""),
        ("SELECT x FROM s UNION ALL SELECT x FROM e ORDER BY x", "x"),
        (f"FROM (SELECT *, {RANK} AS place FROM e) WHERE place < 3", "shop, place"),
        (f"FROM e QUALIFY {RANK} < 3", "shop, x DESC"),
        (f"FROM e QUALIFY {RANK} = 1", ""),
    ],
)
def test_order_is_that_of_the_query(select, order):
    assert describe_order(read_hints(select)) == order


@pytest.mark.parametrize(
    ("select", "positions"),
    [
        ("SELECT shop FROM e GROUP BY shop ORDER BY count(*) DESC LIMIT 4", ["1"]),
        ("FROM s ORDER BY x, upper(shop) LIMIT 4", ["2"]),
        ("SELECT *, upper(shop) FROM s ORDER BY x, 3 LIMIT 4", []),
        ("FROM s ORDER BY ALL LIMIT 4", []),
        ("SELECT DISTINCT ON (shop) shop, x FROM e ORDER BY shop, t DESC", []),
    ],
)
def test_an_order_that_the_table_lacks_gets_a_warning(select, positions):
    notices = Catalog([Declaration.from_sql(f"{TABLES} CREATE MATERIALIZED VIEW v AS {select}")]).notices
    assert re.findall(r"view v does not select expression (\d+) of its ORDER BY", "\n".join(notices)) == positions


def test_only_the_option_gives_a_view_a_zone():
    select = "SELECT shop, time_bucket(INTERVAL 1 DAY, t, 'Asia/Tokyo') AS day, count(*) FROM e GROUP BY ALL"
    assert read_hints(select).zone is None
    assert read_hints(select, "WITH (zone = 'Europe/Berlin')").zone == "Europe/Berlin"


def test_hints_without_a_zone_have_the_comment_of_earlier_releases():
    comment = 'For its readers: {"time": "t", "order": [], "is_ranking": false, "step": null}'
    assert ReadingHints.from_comment(comment, None) == ReadingHints("t")
    assert ReadingHints("t").comment == comment


def test_the_option_order_counts_before_the_query():
    assert describe_order(read_hints("FROM s ORDER BY x LIMIT 4", "WITH (order = 'x DESC')")) == "x DESC"


@pytest.mark.parametrize(
    ("select", "time"),
    [
        ("SELECT shop, max(t) AS seen FROM e GROUP BY ALL", "seen"),
        ("SELECT shop, min(t) AS first, max(t) AS last FROM e GROUP BY ALL", None),
        ("SELECT shop, min(t) AS first, max(t) AS last FROM e GROUP BY ALL ORDER BY last DESC LIMIT 3", "last"),
        ("SELECT DISTINCT ON (shop) shop, paid, t FROM e ORDER BY shop, x", "t"),
        ("FROM s", None),
    ],
)
def test_time_is_found_unless_it_is_ambiguous(select, time):
    assert read_hints(select).time == time


@pytest.mark.extended
@pytest.mark.parametrize(
    "select",
    [
        *(
            f"SELECT shop, {bucket} AS b, count(*) FROM e GROUP BY ALL"
            for bucket in (
                "time_bucket('1 hour', t)",
                "time_bucket(INTERVAL 7 HOUR, t)",
                "time_bucket(INTERVAL 6 HOUR, t, INTERVAL 20 MINUTE)",
                "time_bucket(INTERVAL 5 DAY, t, TIMESTAMPTZ '2024-01-02 03:00')",
                "time_bucket(INTERVAL 2 MONTH, t)",
                "time_bucket(INTERVAL 1 DAY, t, 'Europe/Berlin')",
                "time_bucket(INTERVAL 6 HOUR, t, 'Asia/Kolkata')",
                "time_bucket(INTERVAL 1 MONTH, t, 'America/New_York')",
                "date_trunc('hour', t) + INTERVAL 1 HOUR",
                "date_trunc('week', t)",
                "date_trunc('quarter', t)::DATE",
                "date_trunc('year', t)",
                "date_trunc('day', t AT TIME ZONE 'Asia/Tokyo')",
                "date_trunc('day', t AT TIME ZONE 'Europe/Berlin') AT TIME ZONE 'Europe/Berlin'",
                "t::DATE",
                "date_trunc('hour', t)::DATE",
                "(t AT TIME ZONE 'Europe/Berlin')::DATE",
            )
        ),
        "SELECT shop, window_end AS b, count(*) FROM hop(e, t, INTERVAL 5 HOUR, INTERVAL 2 HOUR) GROUP BY ALL",
        "SELECT shop, window_start AS b, count(*) FROM tumble(e, t, INTERVAL 3 HOUR) GROUP BY ALL",
        "PIVOT (SELECT shop, t::DATE AS b, x FROM e) ON shop IN ('a') USING sum(x) GROUP BY b",
    ],
)
def test_step_gives_exactly_the_times_of_a_view_without_gaps(select):
    hints = read_hints(select)
    with open_database(1 << 28) as database:
        database.execute(
            "CREATE TABLE e AS SELECT 'a' AS shop, t, 1 AS x FROM range(TIMESTAMPTZ '2023-01-01', '2025-02-01', '1 hour') r(t)"
        )
        expected = database.sql(f"SELECT epoch_ms(b) AS ms FROM ({select}) ORDER BY 1").fetchnumpy()["ms"]
    windows = StepWindows(hints.step)
    starts = np.unique(windows.next_start(np.arange(expected[0], expected[-1] + windows.step_ms, windows.step_ms)))
    assert starts[starts <= expected[-1]].tolist() == expected.tolist()


@pytest.mark.parametrize("function", ["tumble(e, t, INTERVAL 1 HOUR)", "hop(e, t, INTERVAL 1 HOUR, INTERVAL 5 MINUTE)"])
def test_step_knows_the_end_of_a_window(function):
    hints = read_hints(f"SELECT shop, window_start, window_end, count(*) FROM {function} GROUP BY ALL")
    assert hints.step.window_ms == 3_600_000


@pytest.mark.parametrize(
    "select",
    [
        "SELECT shop, t FROM e",
        "SELECT shop, max(t) FROM e GROUP BY ALL",
        "SELECT shop, last_day(t::DATE), count(*) FROM e GROUP BY ALL",
        "SELECT time_bucket(to_hours(x), t) FROM e",
        "SELECT date_trunc('hour', t) AS b FROM e UNION ALL SELECT date_trunc('day', t) FROM e",
        "SELECT date_trunc('hour', t) AS b FROM e UNION ALL SELECT t FROM e",
    ],
)
def test_irregular_times_have_no_step(select):
    assert read_hints(select).step is None


@pytest.mark.parametrize("text", ["", "0s", "hourly", "-1h", "0 months", "9" * 30 + "d"])
def test_invalid_steps_are_refused(text):
    with pytest.raises(QueryError, match="is not a valid step"):
        parse_step(text, None)
