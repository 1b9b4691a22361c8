"""`fluvial explain` names all that the cost of a change grows with."""

import pytest

from fluvial import Declaration
from fluvial.cli.explain_views import describe_view
from fluvial.settings import WorkerSettings
from fluvial.stream_apps.plan.graph import Catalog

TABLES = """CREATE TABLE r (meter TEXT NOT NULL, t TIMESTAMPTZ NOT NULL, power DOUBLE) WITH (key = 'meter', time = 't');
CREATE TABLE m (meter TEXT PRIMARY KEY, site TEXT, floor INT, area DOUBLE);
CREATE TABLE items (sale INT, line INT, product TEXT, PRIMARY KEY (sale, line));"""
HISTORY = "the rows with the same meter, however old"
REMOVALS = "the rows with the same site (after some removals), however old"


def plan(select):
    return Catalog([Declaration.from_sql(f"{TABLES}\nCREATE MATERIALIZED VIEW v AS {select}")])


@pytest.mark.parametrize(
    ("select", "expected"),
    [
        ("SELECT meter, max(power), sum(power) FROM r GROUP BY ALL", []),
        ("SELECT site, sum(floor) FROM m GROUP BY ALL", []),
        ("SELECT site, max(floor) FROM m GROUP BY ALL", [REMOVALS]),
        ("SELECT site, sum(area) FROM m GROUP BY ALL", [REMOVALS]),
        ("SELECT meter, median(power) FROM r GROUP BY ALL", [HISTORY]),
        ("SELECT t::DATE AS day, median(power) FROM r GROUP BY ALL", ["the rows with the same day"]),
        ("SELECT lag(power) OVER (PARTITION BY meter ORDER BY t) FROM r", []),
        ("SELECT sum(power) OVER (PARTITION BY meter ORDER BY t) FROM r", ["the following rows with the same meter"]),
        ("FROM session(r, meter, t, INTERVAL 1 HOUR)", ["the length of a session"]),
        ("FROM r JOIN m USING (meter)", ["the rows of step 2 with the same meter, however old"]),
        (
            "FROM m QUALIFY rank() OVER (PARTITION BY site ORDER BY area) < 3",
            ["the ties in area (after many removals)"],
        ),
        ("SELECT count(DISTINCT power) FROM r", []),
        ("FROM r a JOIN r b USING (meter)", [f"the rows of step {n} with the same meter, however old" for n in (2, 1)]),
        (
            "FROM r a LEFT JOIN r b USING (meter)",
            [f"the rows of {side} with the same meter, however old" for side in ("step 2", "step 1")],
        ),
        (
            "FROM r a JOIN r b ON a.meter = b.meter AND b.t BETWEEN a.t AND a.t + INTERVAL 1 HOUR",
            ["the rows with the same meter within 1 h"],
        ),
    ],
)
def test_growth(select, expected):
    described = describe_view(plan(select).views[0], WorkerSettings())
    assert [line.partition(": ")[2] for line in described["grows_with"]] == expected


def test_undivided_query_has_a_notice():
    catalog = plan("WITH RECURSIVE n(i) AS (SELECT floor FROM m UNION SELECT i // 2 FROM n) FROM n")
    [notice] = catalog.notices
    assert notice.startswith("<sql>:4:31: view v recomputes a whole query, because of WITH RECURSIVE")
    assert describe_view(catalog.views[0], WorkerSettings())["grows_with"] == ["step 3: all rows, however old"]


@pytest.mark.parametrize(
    ("select", "is_warned"),
    [
        ("SELECT meter, median(power) FROM r GROUP BY ALL", True),
        ("SELECT power / sum(power) OVER (PARTITION BY meter) FROM r", True),
        ("SELECT row_number() OVER (PARTITION BY meter ORDER BY t DESC) FROM r", True),
        ("FROM r WHERE power - (SELECT avg(power) FROM r) > 1", True),
        ("FROM r WHERE power > (SELECT avg(power) FROM r)", False),
        ("SELECT meter, t::DATE, median(power) FROM r GROUP BY ALL", False),
        ("SELECT median(area) FROM m", False),
        ("SELECT median(peak) FROM (SELECT max(power) AS peak FROM r GROUP BY meter)", False),
        ("FROM r LEFT JOIN m USING (meter)", False),
        ("SELECT power - mean FROM r JOIN (SELECT meter, avg(power) AS mean FROM r GROUP BY ALL) USING (meter)", True),
        ("FROM r a WHERE power = (SELECT max(power) FROM r WHERE meter = a.meter)", False),
        ("FROM r a WHERE power > (SELECT avg(power) FROM r WHERE meter = a.meter)", False),
        ("FROM r a ANTI JOIN r b ON a.meter = b.meter AND b.power > a.power", False),
        ("FROM m, LATERAL (FROM r WHERE meter = m.meter ORDER BY t DESC LIMIT 1)", False),
        ("FROM m, LATERAL (FROM r WHERE meter = m.meter ORDER BY abs(power - area) LIMIT 1)", True),
        ("FROM r a ASOF JOIN r b ON a.meter = b.meter AND a.t > b.t", False),
    ],
)
def test_reading_the_history_for_each_event_has_a_notice(select, is_warned):
    assert ["can become slower as events accumulate" in notice for notice in plan(select).notices] == [True] * is_warned


@pytest.mark.parametrize(
    ("select", "is_warned"),
    [
        ("FROM m a JOIN m b ON a.meter::UUID = b.site", True),
        ("FROM m a JOIN m b ON (a.site, a.floor) = (b.site, b.floor)", True),
        ("SELECT site, median(area) FROM m GROUP BY ROLLUP (site)", True),
        ("SELECT site, count(*) FROM m GROUP BY ROLLUP (site)", False),
        ("FROM m, (SELECT max(area) FROM m)", False),
    ],
)
def test_step_that_only_seems_to_have_a_key_has_a_notice(select, is_warned):
    assert ["in one partition" in notice for notice in plan(select).notices] == [True] * is_warned


@pytest.mark.parametrize(
    ("condition", "keeps_old_rows"),
    [
        ("t > now() - INTERVAL 2 HOUR", False),
        ("now() - t < INTERVAL 2 HOUR", False),
        ("t BETWEEN now() - INTERVAL 2 HOUR AND now()", False),
        ("t::DATE = current_date", False),
        ("NOT (t < now() - INTERVAL 2 HOUR OR power > 1)", False),
        ("t < now() - INTERVAL 2 HOUR", True),
        ("t > now() - INTERVAL 2 HOUR OR power > 1", True),
    ],
)
def test_view_with_a_time_limit_is_not_told_to_add_one(condition, keeps_old_rows):
    catalog = plan(f"SELECT meter, median(power) FROM r WHERE {condition} GROUP BY ALL")
    assert ("time limit" in str(catalog.notices)) == keeps_old_rows
    assert ("however old" in str(describe_view(catalog.views[0], WorkerSettings()))) == keeps_old_rows


@pytest.mark.parametrize(
    ("select", "is_warned"),
    [
        ("SELECT meter, (SELECT count(*) FROM totals b WHERE b.n > a.n) FROM totals a", True),
        ("SELECT a.meter, count(*) FROM totals a JOIN totals b ON b.n >= a.n GROUP BY ALL", True),
        ("SELECT a.meter, count(*) FROM m a JOIN m b ON a.site = b.site AND b.area >= a.area GROUP BY ALL", False),
        ("SELECT meter, rank() OVER (ORDER BY n DESC) FROM totals", False),
        ("FROM items a WHERE EXISTS (FROM items b WHERE b.sale = a.sale AND b.product <> a.product)", False),
        ("FROM items a WHERE EXISTS (FROM items b WHERE b.product = a.product AND b.sale <> a.sale)", True),
        ("FROM totals WHERE n > (SELECT avg(n) FROM totals)", False),
    ],
)
def test_comparing_all_pairs_for_each_change_has_a_notice(select, is_warned):
    notices = plan(f"WITH totals AS (SELECT meter, count(*) AS n FROM r GROUP BY ALL) {select}").notices
    assert ["compares all pairs" in notice for notice in notices] == [True] * is_warned


@pytest.mark.parametrize(
    ("select", "is_warned"),
    [
        ("FROM m a JOIN m b USING (site) QUALIFY row_number() OVER (PARTITION BY a.meter ORDER BY b.area) <= 3", True),
        ("SELECT a.meter, median(b.area) FROM m a JOIN m b USING (site) GROUP BY ALL", True),
        ("SELECT a.meter, count(*) FROM m a JOIN m b USING (site) GROUP BY ALL", False),
        ("SELECT site, median(line) FROM items JOIN m ON product = meter GROUP BY ALL", False),
        ("SELECT a.product, median(b.line) FROM items a JOIN items b USING (sale) GROUP BY ALL", False),
    ],
)
def test_storing_the_pairs_of_a_join_has_a_notice(select, is_warned):
    assert ["far more rows than its tables" in notice for notice in plan(select).notices] == [True] * is_warned


@pytest.mark.parametrize(("limit", "is_warned"), [("ORDER BY t DESC LIMIT 1", False), ("", True)])
def test_lateral_query_only_fills_a_partition_without_a_limit(limit, is_warned):
    select = f"SELECT site, power FROM m, LATERAL (SELECT power FROM r WHERE r.meter = m.meter {limit})"
    catalog = Catalog([Declaration.from_sql(f"{TABLES} CREATE MATERIALIZED VIEW v WITH (key = 'site') AS {select}")])
    assert ("without a bound" in str(catalog.notices)) == is_warned
