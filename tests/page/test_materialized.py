"""The tab "Views", and views and tables in the graph."""

import re
from urllib.parse import parse_qs, urlsplit

import pytest
from playwright.sync_api import Page, Route, expect

from support.chromium import OpenedPage
from support.fake_rows import MARKUP, alert_rows, deployment_status, report_view
from support.page_layout import low_contrast_texts, overflow_px
from support.waiting import until

pytestmark = pytest.mark.extended

DECLARATIONS = """
CREATE TABLE sales (shop VARCHAR NOT NULL, sold TIMESTAMPTZ NOT NULL, price DECIMAL(8, 2)) WITH (key = 'shop', time = 'sold');
CREATE TABLE bans (shop VARCHAR PRIMARY KEY);
CREATE MATERIALIZED VIEW hours AS SELECT shop, date_trunc('hour', sold) AS hour, sum(price) AS total FROM sales GROUP BY ALL;
CREATE MATERIALIZED VIEW best AS FROM hours WHERE shop NOT IN (FROM bans) ORDER BY total DESC, shop, hour LIMIT 3;
"""
COLUMNS = {"shop": "text", "hour": "timestamp", "total": "decimal"}


def open_view(opened: OpenedPage, name: str, key: list[str], order: dict[str, bool], rows: list[tuple]) -> Page:
    """Show a view without buckets. ``order`` says for each of its columns whether it descends."""
    table = {
        "name": name,
        "key": [{"name": column, "type": "text"} for column in key],
        "columns": [{"name": column, "type": kind} for column, kind in COLUMNS.items()],
        "order": [{"column": column, "is_descending": is_descending} for column, is_descending in order.items()],
        "bucket": None,
        "time": "hour",
        "needs_key": False,
    }
    objects = [
        {"shop": shop, "hour": f"2026-03-01T{hour}:00:00Z", "total": total and f"{total:.2f}"}
        for shop, hour, total in rows
    ]
    opened.api.views = DECLARATIONS
    opened.page.route("**/v1/tables", lambda route: route.fulfill(json={"tables": [table]}))
    opened.page.route("**/v1/series*", lambda route: route.fulfill(json={"series": [], "next": None}))

    def answer_query(route: Route) -> None:
        opened.api.asked.append(route.request.url)
        route.fulfill(json={"rows": objects, "next": None})

    opened.page.route("**/v1/query*", answer_query)
    opened.go(f"/?view=views&table={name}").locator(".result, .state.empty").wait_for()
    return opened.page


def find_requested_order(opened: OpenedPage) -> list[str]:
    *_, url = [url for url in opened.api.asked if "/v1/query" in url]
    return parse_qs(urlsplit(url).query).get("order", [])


@pytest.mark.parametrize("key", [["shop"], ["shop", "hour"], []])
def test_time_series_is_drawn_as_lines_whatever_its_key(opened: OpenedPage, key: list[str]) -> None:
    page = open_view(opened, "hours", key, {}, [("b", 13, 3), ("a", 13, 4), ("a", 12, 2), ("b", 12, 1)])
    expect(page.locator("canvas")).to_have_count(1)
    expect(page.locator(".readout tbody th")).to_have_text(["a2 rows", "b2 rows"])
    expect(page.locator(".bars")).to_have_count(0)
    assert find_requested_order(opened) == ["newest"]


@pytest.mark.parametrize(("second_total", "charts", "series"), [(5, 1, 2), (500, 2, 1)])
def test_columns_with_one_scale_share_a_chart(opened, monkeypatch, second_total: int, charts: int, series: int) -> None:
    monkeypatch.setitem(COLUMNS, "shop", "double")
    monkeypatch.setitem(COLUMNS, "total", "double")
    page = open_view(opened, "hours", [], {}, [(3, 13, second_total), (4, 12, None)])
    expect(page.locator("canvas")).to_have_count(charts)
    expect(page.locator(".readout tbody tr")).to_have_count(series)


def test_newest_rows_of_an_ascending_view_are_listed_in_its_order(opened: OpenedPage) -> None:
    page = open_view(opened, "hours", ["shop"], {"shop": False, "hour": False}, [("a", 13, 4), ("a", 12, 2)])
    expect(page.locator(".result tbody .n")).to_have_text(["2.00", "4.00"])
    assert find_requested_order(opened) == ["newest"]


def test_ranking_keeps_its_order_and_names_its_inputs_and_its_cql(opened: OpenedPage) -> None:
    page = open_view(opened, "best", [], {"total": True}, [("z", 12, 9), (MARKUP, 14, 5), ("z", 13, 1)])
    expect(page.locator(".result tbody .n")).to_have_text(["9.00", "5.00", "1.00"])
    expect(page.locator(".bars .name")).to_contain_text(["z", MARKUP, "z"])
    assert find_requested_order(opened) == []
    expect(page.locator(".lineage")).to_have_text("Reads hours, bans")
    expect(page.locator(".lineage a")).to_have_attribute("href", "/?view=views&table=hours")
    page.get_by_text("Read it from Cassandra (CQL)").click()
    expect(page.get_by_label("CQL that reads the view")).to_contain_text("SELECT shop, hour, total FROM fluvial.best")
    assert low_contrast_texts(page) == []
    page.set_viewport_size({"width": 390, "height": 844})
    until(lambda: overflow_px(page) == 0, 60, "the view fits")


def test_keys_and_rows_of_one_time_are_in_natural_order(opened: OpenedPage) -> None:
    shops = ["-7", "-1", "2", "10", "shop2", "shop10"]
    page = open_view(opened, "hours", ["shop"], {}, [(shop, 12, 1) for shop in sorted(shops)])
    expect(page.locator(".result tbody .text")).to_have_text(shops)
    series = [{"key": [shop]} for shop in sorted(shops)]
    page.route("**/v1/series*", lambda route: route.fulfill(json={"series": series, "next": None}))
    page.reload()
    expect(page.locator(".picker .name")).to_have_text(shops)
    expect(page.locator(".side .field")).to_have_text("Viewhours")


def test_first_rows_of_a_view_bring_their_keys_into_the_list(opened: OpenedPage) -> None:
    page = open_view(opened, "hours", ["shop"], {}, [])
    expect(page.locator(".picker .count")).to_have_text("No keys yet")
    row = {"shop": "north", "hour": "2026-03-01T12:00:00Z", "total": 1}
    page.route("**/v1/series*", lambda route: route.fulfill(json={"series": [{"key": ["north"]}], "next": None}))
    page.route("**/v1/query*", lambda route: route.fulfill(json={"rows": [row], "next": None}))
    expect(page.locator(".picker .name")).to_have_text(["north"])
    expect(page.locator(".result tbody td")).to_have_text(["north", "2026-03-01 12:00", "1"])


def test_search_finds_any_part_of_a_name(opened: OpenedPage) -> None:
    names = ["100% Solar", "Hall A, North", "Hall B, North", "Town hall"]
    page = open_view(opened, "hours", ["shop"], {}, [(name, 12, 1) for name in names])
    page.route(
        "**/v1/series*", lambda route: route.fulfill(json={"series": [{"key": [n]} for n in names], "next": None})
    )
    for text, matches in {"hall": names[1:], "100% s": names[:1], "Hall A, North": names[1:2]}.items():
        page.get_by_role("searchbox").fill(text)
        expect(page.locator(".picker .name")).to_have_text(matches)
    page.keyboard.press("Enter")
    expect(page).to_have_url(re.compile(r"key=Hall\+A%252C\+North"))


def test_chart_with_too_many_rows_has_the_largest_and_says_so(opened: OpenedPage) -> None:
    page = open_view(opened, "hours", ["shop"], {}, [(f"s{i}", 12, i) for i in range(50)])
    expect(page.locator(".bars .name").first).to_contain_text("s49")
    expect(page.locator("figcaption")).to_contain_text("the 40 largest of 50 rows")


def test_chart_with_too_many_series_has_the_largest_and_says_so(opened: OpenedPage) -> None:
    page = open_view(opened, "hours", ["shop"], {}, [(f"s{i}", hour, i) for i in range(10) for hour in (12, 13)])
    expect(page.locator(".readout tbody th")).to_contain_text([f"s{i}" for i in range(2, 10)])
    expect(page.locator(".viewbody > .facts")).to_contain_text("8 of 10 series, those with the largest values")


def test_an_alert_of_a_view_leads_to_the_rows_of_its_key(opened: OpenedPage) -> None:
    page = open_view(opened, "hours", ["shop"], {}, [("a", 12, 1)])
    expect(page.locator(".result tbody tr")).to_have_count(1)
    alert = alert_rows()[0] | {
        "pipeline": "hours",
        "key": "a",
        "measure": "rows",
        "value": 1,
        "bound": None,
        "peak": None,
    }
    page.route("**/v1/alerts*", lambda route: route.fulfill(json={"alerts": [alert]}))
    expect(opened.go("/?view=alerts").locator(".why > span")).to_have_text(["hour 2026-03-01 12:00", "total 1.00"])
    page.locator(".alerts a").click()
    expect(page.locator(".viewbody > .facts")).to_have_text("1 row of 1 chosen key")


def test_graph_has_the_rows_of_tables_and_the_views_that_views_read(opened: OpenedPage) -> None:
    opened.api.views = DECLARATIONS
    status = deployment_status()
    status["topics"].append(status["topics"][0] | {"name": "bans", "records": 6, "per_second": 0})
    status["stored_tables"] = [{"name": "sales", "rows": 1_200}, {"name": "bans", "rows": 1}]
    total = {"cpu_seconds": 12.5, "recent_cores": 0.25, "changed_rows": 3_000, "state_bytes": 3 << 19}
    status["view_costs"] = [{"view": "hours", "total": total}]
    report_view(status, "hours", "ok")
    opened.page.route("**/v1/status", lambda route: route.fulfill(json=status))
    page = opened.go("/?view=status")
    expect(page.locator("[data-name=bans] .figures")).to_have_text("1 row")
    expect(page.locator("[data-name=best] .inputs")).to_have_text("reads hours and bans")
    expect(page.locator(".costs tbody :is(th, .n)")).to_have_text(["hours", "25.0", "12.50", "3,000", "1.50"])
    expect(page.locator(".stored tbody tr").last.locator("> *")).to_have_text(
        ["sales", "1,200", "events by shop, sold", "hours"]
    )
