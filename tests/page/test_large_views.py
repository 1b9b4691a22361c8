"""A large view: its overview, and the search for its keys. DuckDB runs the page's statements."""

import json
from dataclasses import dataclass, field
from urllib.parse import parse_qs, urlsplit

import duckdb
import pytest
from playwright.sync_api import Page, Route, expect

from support.chromium import OpenedPage
from support.fake_rows import MARKUP
from support.page_layout import low_contrast_texts, overflow_px
from support.waiting import until

pytestmark = pytest.mark.extended

DECLARATIONS = """
CREATE TABLE sales (shop VARCHAR NOT NULL, sold TIMESTAMPTZ NOT NULL, price DOUBLE) WITH (key = 'shop', time = 'sold');
CREATE MATERIALIZED VIEW shops AS SELECT shop, count(*) AS owner_id, sum(price) AS total FROM sales GROUP BY ALL;
CREATE MATERIALIZED VIEW hours AS SELECT shop, date_trunc('hour', sold) AS hour, sum(price) AS total FROM sales GROUP BY ALL;
"""
ROWS = """
SET TimeZone = 'UTC';
CREATE TABLE shops AS SELECT 's' || i AS shop, -i AS owner_id, i::DOUBLE AS total FROM range(3000) t(i);
INSERT INTO shops VALUES ('undefined', 0, 'NaN');
CREATE TABLE hours AS SELECT 's' || i AS shop, TIMESTAMPTZ '2026-03-01' + to_days(day::INT) AS hour, (i + day)::DOUBLE AS total
FROM range(20) t(i), range(10) u(day);
"""
TYPES = {"shop": "text", "owner_id": "bigint", "hour": "timestamp", "total": "double"}


@dataclass
class Views:
    """Answers the page's requests from a database. With ``holds_sql``, statements get no response."""

    opened: OpenedPage
    database: duckdb.DuckDBPyConnection
    holds_sql: bool = False
    statements: list[Route] = field(default_factory=list)
    prefixes: list[str] = field(default_factory=list)

    def open(self, name: str) -> Page:
        return self.opened.go(f"/?view=views&table={name}")

    def select(self, sql: str, *parameters: object) -> list[dict[str, object]]:
        rows = self.database.sql(sql, params=parameters).to_arrow_table().to_pylist()
        text = json.dumps(rows, default=lambda time: time.isoformat())
        return json.loads(text, parse_constant=lambda _: None)

    def describe(self, name: str) -> dict[str, object]:
        has_time = name == "hours"
        columns = [{"name": column, "type": TYPES[column]} for column in self.database.table(name).columns]
        return {
            "name": name,
            "key": columns[:1],
            "columns": columns,
            "time": "hour" if has_time else None,
            "needs_key": has_time,
        }

    def answer_series(self, route: Route) -> None:
        asked = parse_qs(urlsplit(route.request.url).query)
        [name], [prefix] = asked["table"], asked.get("prefix", [""])
        self.prefixes += filter(None, [prefix])
        hours = ", min(hour) AS first_seen, max(hour) AS last_seen" if name == "hours" else ""
        sql = f"SELECT [shop] AS key {hours} FROM {name} WHERE starts_with(shop, ?) AND contains(shop, ?)"
        series = self.select(
            f"{sql} GROUP BY shop ORDER BY min(rowid) LIMIT 1001", prefix, *asked.get("contains", [""])
        )
        route.fulfill(json={"series": series[:1000], "next": "more" if series[1000:] else None})

    def answer_query(self, route: Route) -> None:
        asked = parse_qs(urlsplit(route.request.url).query)
        sql = f"FROM {asked['table'][0]} WHERE shop IN ?"
        if "from" in asked:
            sql += f" AND hour >= '{asked['from'][0]}' AND hour < '{asked['to'][0]}'"
        rows = self.select(sql + (" ORDER BY hour DESC" if asked.get("order") == ["newest"] else ""), asked["key"])
        route.fulfill(json={"rows": rows[: int(asked["limit"][0])], "next": None})

    def answer_sql(self, route: Route) -> None:
        self.statements.append(route)
        if not self.holds_sql:
            rows = self.select(route.request.post_data_json["sql"])
            columns = [{"name": name} for name in rows[0]]
            route.fulfill(json={"columns": columns, "rows": [list(row.values()) for row in rows]})


@pytest.fixture
def views(opened: OpenedPage) -> Views:
    database = opened.resources.enter_context(duckdb.connect())
    database.execute(ROWS)
    views = Views(opened, database)
    opened.api.views = DECLARATIONS
    tables = [views.describe(name) for name in ("shops", "hours")]
    opened.page.route("**/v1/tables", lambda route: route.fulfill(json={"tables": tables}))
    opened.page.route("**/v1/series*", lambda route: views.answer_series(route))
    opened.page.route("**/v1/query*", lambda route: views.answer_query(route))
    opened.page.route("**/v1/sql", lambda route: views.answer_sql(route))
    return views


def test_large_view_opens_with_its_size_and_its_largest_values(views: Views) -> None:
    views.database.execute("INSERT INTO shops VALUES (?, 0, 5000)", [MARKUP])
    page = views.open("shops")
    expect(page.locator(".size")).to_contain_text("3,002 rows")
    expect(page.locator(".viewbody > .facts")).to_contain_text("The 100 rows with the largest values of total")
    expect(page.locator(".bars .name")).to_contain_text([MARKUP, "s2999", "s2998"])
    expect(page.locator(".result tbody a").first).to_have_text(MARKUP)
    expect(page.locator("figcaption")).to_contain_text("the 40 largest of 3,002 keys")
    assert low_contrast_texts(page) == []
    page.locator(".result thead").get_by_text("total").click()
    expect(page.locator(".result tbody a").first).to_have_text("s0")
    expect(page.locator(".result thead").get_by_text("total")).to_be_focused()
    page.set_viewport_size({"width": 390, "height": 844})
    until(lambda: overflow_px(page) == 0, 60, "the view fits")


def test_only_a_click_reads_a_very_large_view_again(views: Views) -> None:
    views.database.execute("INSERT INTO shops SELECT 'closed' || i, 0, 0 FROM range(50_000) t(i)")
    page = views.open("shops")
    page.locator(".result").get_by_role("link", name="s2999").click()
    expect(page.locator(".viewbody > .facts")).to_have_text("1 row of 1 chosen key")
    views.database.execute("DELETE FROM shops WHERE total > 1999")
    page.get_by_role("link", name="Show all keys").click()
    expect(page.locator(".size")).to_contain_text("53,001 rows")
    expect(page.locator(".size .live")).to_contain_text("As of 20")
    assert len(views.statements) == 1
    page.get_by_role("button", name="Read again").click()
    expect(page.locator(".size")).to_contain_text("52,000 rows")


def test_view_by_time_draws_the_leading_keys_of_its_newest_week(views: Views) -> None:
    page = views.open("hours")
    expect(page.locator(".size")).to_contain_text("In this range:140 rows20 keyshour from 2026-03-04 00:00")
    expect(page.locator(".result tbody tr").first.locator("td")).to_have_text(["s19", "2026-03-10 00:00", "28"])
    expect(page.locator(".readout tbody th")).to_contain_text(["s19", "s18", "s17", "s16", "s15"])
    page.get_by_role("link", name="All", exact=True).click()
    expect(page.locator(".size")).to_contain_text("200 rows")
    page.get_by_role("button", name="Show", exact=True).click()
    expect(page.locator(".size")).to_contain_text("In this range:200 rows")
    page.locator(".plot").press("+")
    expect(page.locator(".size")).to_contain_text("In this range:80 rows")
    expect(page.locator(".chart .state")).to_have_count(0)
    expect(page.locator(".plot")).to_be_focused()
    views.database.execute("DELETE FROM hours WHERE shop = 's19'")
    expect(page.locator(".size")).to_contain_text("In this range:76 rows")


def test_span_stays_when_a_key_is_chosen_and_goes_into_the_statement(views: Views) -> None:
    page = views.opened.go("/?view=views&table=hours&span=24h")
    page.locator(".result").get_by_role("link", name="s19").click()
    expect(page.locator(".viewbody > .facts")).to_have_text("1 row of 1 chosen key")
    page.get_by_role("link", name="Filter and sort with SQL").click()
    expect(page.get_by_label("Statement")).to_contain_text("shop = 's19'")
    expect(page.locator(".result tbody tr")).to_have_count(1)


def test_view_by_time_with_few_keys_shows_all_without_a_scan(views: Views) -> None:
    views.database.execute("DELETE FROM hours WHERE shop NOT IN ('s1', 's2')")
    expect(views.open("hours").locator(".readout tbody th")).to_contain_text(["s1", "s2"])
    assert views.statements == []


def test_sample_is_shown_during_the_scan_which_ends_when_a_key_is_chosen(views: Views) -> None:
    views.holds_sql = True
    page = views.open("shops")
    expect(page.locator(".viewbody > .facts")).to_contain_text("A sample of 20 rows")
    expect(page.locator(".chart")).to_contain_text("Reading all rows")
    with page.expect_event("requestfailed", lambda request: request.url.endswith("/v1/sql")):
        page.locator(".picker .name").first.click()


def test_sample_stays_if_the_scan_is_refused(views: Views) -> None:
    views.holds_sql = True
    views.opened.expected.append("422")
    page = views.open("shops")
    expect(page.locator(".viewbody > .facts")).to_contain_text("A sample")
    until(lambda: page.evaluate("true") and views.statements, 60, "the statement has arrived")
    problem = {"title": "Too much", "detail": "it would read too many rows", "estimate": 20_000_000}
    views.statements[0].fulfill(status=422, json=problem)
    expect(page.locator(".chart")).to_contain_text("It would read too many rows.")
    expect(page.locator(".result tbody tr")).to_have_count(20)
    views.holds_sql = False
    page.get_by_role("button", name="Read up to 20,000,000 rows").click()
    expect(page.locator(".size")).to_contain_text("3,001 rows")
    assert views.statements[1].request.post_data_json["max_read"] == 20_000_000


def test_slow_scan_is_stopped_until_the_user_asks_for_it(views: Views) -> None:
    page = views.open("shops")
    page.locator(".size strong").wait_for()
    views.holds_sql = True
    page.evaluate("const wait = setTimeout; window.setTimeout = (call, ms) => wait(call, ms < 30000 ? ms : 0); null")
    page.locator(".result thead").get_by_text("owner_id").click()
    expect(page.locator(".chart")).to_contain_text("Reading all rows takes over 30 s")
    views.holds_sql = False
    page.get_by_role("button", name="Read all rows").click()
    expect(page.locator(".viewbody > .facts")).to_contain_text("the largest values of owner_id")


def test_typing_searches_all_keys_only_on_request(views: Views) -> None:
    page = views.open("shops")
    expect(page.locator(".count")).to_have_text("1,000+ keys")
    search = page.get_by_role("searchbox")
    search.press_sequentially("s299")
    expect(page.locator(".count")).to_contain_text("1 of 1,000 loaded keys")
    page.get_by_role("button", name="Search all").click()
    expect(page.locator(".count")).to_have_text("11 keys")
    search.fill("s2995")
    expect(page.locator(".picker .name")).to_have_text(["s2995"])
    search.fill("s2500")
    search.press("Enter")
    expect(page.locator(".result tbody .text")).to_have_text(["s2500"])
    assert views.prefixes == ["s299"]


def test_search_of_all_keys_ignores_case_and_position(views: Views) -> None:
    page = views.open("shops")
    page.get_by_role("searchbox").fill("DEFINED")
    page.keyboard.press("Enter")
    expect(page.locator(".result tbody .text")).to_have_text(["undefined"])
