"""The address has the state of the page, so a link shows the same in a browser with other defaults."""

import re
from collections.abc import Iterator

import pytest
from playwright.sync_api import Browser, Page, expect

from support.chromium import OpenedPage
from support.fake_rows import HOUR, NEWEST, iso

pytestmark = pytest.mark.extended

SENSOR = "/?view=views&table=sensor_minute&key=sensor-0007,temperature"
TIMES = [NEWEST - hours * HOUR for hours in range(9)]
RESULT = {
    "columns": [
        {"name": "at", "type": "timestamp"},
        {"name": "local", "type": "timestamp"},
        {"name": "n", "type": "integer"},
    ],
    "rows": [[iso(time), iso(time).removesuffix("Z"), "1234"] for time in TIMES],
    "truncated": False,
    "zone": "UTC",
}


@pytest.fixture(scope="module")
def colleague(chromium: Browser) -> Iterator[Page]:
    """Yield a page with another language, zone and theme, whose user has chosen yet another zone earlier."""
    page = chromium.new_page(locale="de-DE", timezone_id="America/Los_Angeles", color_scheme="dark")
    page.set_default_timeout(60_000)
    page.add_init_script("try { localStorage.setItem('fluvial-zone', 'Asia/Tokyo') } catch {}")
    yield page
    page.close()


def assert_shared(page: Page, colleague: Page, selector: str) -> None:
    texts = page.locator(selector).all_text_contents()
    assert texts
    colleague.goto(page.url)
    expect(colleague.locator(selector)).to_have_text(texts)
    colleague.goto("about:blank")


def test_links_of_all_tabs_show_the_same_in_another_browser(opened: OpenedPage, colleague: Page) -> None:
    page = opened.go(f"{SENSOR}&span=1h")
    expect(page.locator(".result tbody tr")).to_have_count(60)
    assert_shared(page, colleague, ".result tbody tr")

    page = opened.go(f"{SENSOR}&span=1h&zone=Asia/Kolkata")
    page.get_by_role("option", name="sensor-0001 humidity").locator(".mark").click()
    expect(page.locator(".result tbody tr")).to_have_count(120)
    page.get_by_role("checkbox", name="p95").check()
    page.get_by_label("Zoom in").click()
    expect(page.locator(".result tbody tr")).to_have_count(60)
    expect(page.locator(".readout .when").first).to_have_text("2026-03-01 18:14")
    assert_shared(page, colleague, ".result tbody tr, .readout tr, .legend")

    page.get_by_role("link", name="Alerts").click()
    page.get_by_label("State").select_option("resolved")
    expect(page.locator(".alerts tbody .time").first).to_contain_text("2026-03-01 15:29")
    assert_shared(page, colleague, ".alerts tr")

    page.get_by_role("link", name="Status").click()
    expect(page.locator(".observed")).to_contain_text("18:30:00 Asia/Kolkata")
    assert_shared(page, colleague, ".observed")

    opened.go("/?view=fleet&table=network_minute&zone=Asia/Kolkata").get_by_label("Find devices").fill("BLUE")
    expect(page.locator(".fleet tbody th")).to_have_text(["bluesky"])
    assert_shared(page, colleague, ".fleet tbody tr")


def test_long_statement_and_its_zoom_are_in_the_address(opened: OpenedPage, colleague: Page) -> None:
    opened.api.result = RESULT
    page = opened.go("/?view=sql&sql=FROM+short")
    expect(page.locator(".readout tbody th")).to_have_text("all rows9 rows")
    statement = f"FROM long -- {'ü&#' * 1000}"
    page.get_by_label("Statement").press("Control+a")
    page.keyboard.insert_text(statement)
    with page.expect_response("**/v1/sql"):
        page.keyboard.press("Control+Enter")
    page.locator(".plot").press("+")
    expect(page).to_have_url(re.compile(r"\?view=sql#sql=.*&from=2026-03-01T06:59:00Z&to=2026-03-01T10:59:00Z"))
    expect(page.locator(".plot")).to_be_focused()
    assert len(opened.api.statements) == 2

    assert_shared(page, colleague, ".result tr, .chart > .facts a")
    assert opened.api.statements[-1]["sql"] == statement


def test_typed_text_survives_a_change_of_tab_or_zone(opened: OpenedPage) -> None:
    opened.api.result = RESULT
    page = opened.go(f"{SENSOR}&span=1h")
    tabs = page.get_by_role("navigation")
    page.get_by_role("searchbox").fill("4321 TEMP")
    page.get_by_label("from, UTC").fill("2026-0")
    tabs.get_by_role("link", name="SQL").click()
    page.get_by_label("Statement").fill("SELECT 1 -- unfinished")
    tabs.get_by_role("link", name="Views").click()
    expect(page.locator(".picker .row")).to_have_text(["sensor-4321temperature"])
    expect(page.get_by_label("from, UTC")).to_have_value("2026-0")
    tabs.get_by_role("link", name="SQL").click()
    page.get_by_label("Time zone").select_option("UTC")
    expect(page).to_have_url(re.compile("zone=UTC"))
    expect(page.get_by_label("Statement")).to_have_text("SELECT 1 -- unfinished")
    assert opened.api.statements == []


def test_page_says_what_it_ignores_in_its_address(opened: OpenedPage) -> None:
    page = opened.go(f"{SENSOR}&zone=Mars/Olympus&from=2027-02-31&span=1h&columns=mean,gone&resolution=other")
    notes = page.locator("#notes li")
    expect(notes).to_contain_text(["zone=Mars/Olympus", "columns=mean,gone", "from=2027-02-31", "resolution=other"])
    expect(page.locator(".result tbody tr")).to_have_count(60)
    page.get_by_role("link", name="fluvial: start").click()
    expect(notes).to_have_count(0)


def test_chosen_zone_is_the_default_of_the_start_page(opened: OpenedPage, colleague: Page) -> None:
    colleague.goto(opened.api.url)
    expect(colleague).to_have_url(re.compile("zone=Asia%2FTokyo"))
    colleague.goto("about:blank")
