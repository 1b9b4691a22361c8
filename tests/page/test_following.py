"""Every tab follows its data: from an empty state, through failures, and after changes of the declarations."""

import re

import pytest
from playwright.sync_api import Page, expect

from support.chromium import OpenedPage
from support.fake_rows import VIEWS, deployment_status, report_view

pytestmark = pytest.mark.extended

# By tab: its address, and what it shows once it has data.
TABS = {
    "rows": ("/?view=views&table=network_minute&span=15m", ".readout tbody tr"),
    "fleet": ("/?view=fleet&table=network_minute", ".fleet tbody tr"),
    "sql": ("/?view=sql&sql=FROM+network_minute&live=true", ".result tbody tr"),
    "status": ("/?view=status", ".alerted a"),
    "alerts": ("/?view=alerts", ".alerts tbody tr"),
}
PATHS = ("/v1/query", "/v1/series", "/v1/sql", "/v1/status", "/v1/alerts")
PROBLEM = {"title": "Service unavailable", "detail": "Cassandra does not respond", "next": "see fluvial doctor"}
# Longer times are limits, which must not be reached any sooner.
SHORTEN_PAUSES = (
    "{ const wait = setTimeout; window.setTimeout = (call, ms) => wait(call, ms >= 1000 && ms <= 10000 ? 250 : ms) }"
)


@pytest.fixture(scope="module", autouse=True)
def _short_pauses(tab: Page) -> None:
    tab.add_init_script(SHORTEN_PAUSES)


@pytest.mark.parametrize("name", TABS)
def test_tab_follows_its_data_through_failures(opened: OpenedPage, name: str) -> None:
    address, content = TABS[name]
    api = opened.api
    opened.expected.append("503")
    api.result = {"columns": [{"name": "n", "type": "integer"}], "rows": [], "truncated": False, "zone": "UTC"}
    api.empty = True
    api.failing = dict.fromkeys(PATHS, (503, PROBLEM))
    page = opened.go(address)
    mark = page.locator(".titleline .live")
    expect(page.locator(".viewbody .failed")).to_contain_text("see fluvial doctor")

    api.failing = {}
    expect(mark).to_have_text("Live")
    expect(page.locator(f".viewbody .failed, {content}")).to_have_count(0)

    api.empty = False
    api.result = api.result | {"rows": [["1"]]}
    expect(page.locator(content).first).to_be_visible()

    api.failing = dict.fromkeys(PATHS, (503, PROBLEM))
    expect(page.get_by_role("alert")).to_contain_text(
        re.compile(r"Not current since 20.* UTC\. .*Cassandra does not respond")
    )
    expect(page.locator(".viewbody")).to_have_css("filter", "grayscale(1)")
    expect(page.locator(".viewbody table").first).to_be_attached()
    expect(page.get_by_text("No problems")).to_be_hidden()

    api.failing = {}
    expect(mark).to_have_text("Live")
    expect(page.get_by_role("alert")).to_have_count(0)
    expect(page.locator(".viewbody")).to_have_css("filter", "none")
    assert page.url == api.url + address


def test_request_without_a_response_makes_the_page_stale(opened: OpenedPage) -> None:
    page = opened.go("/?view=status")
    expect(page.locator(".verdict.ok")).to_be_visible()
    page.evaluate(
        "const hurried = setTimeout; window.setTimeout = (call, ms) => hurried(call, Math.min(ms, 1000)); null"
    )
    page.route("**/v1/status", lambda route: None)
    expect(page.get_by_role("alert")).to_contain_text("The API is slow to respond")


def test_keys_come_and_go(opened: OpenedPage) -> None:
    names = ["a"]
    hours = {"first_seen": "2026-03-01T00:00:00Z", "last_seen": "2026-03-01T12:00:00Z"}
    opened.api.edits["/v1/series"] = lambda *_: {"series": [{"key": [name], **hours} for name in names], "next": None}
    # The catalogue keeps a key whose rows are deleted.
    opened.api.edits["/v1/query"] = lambda asked, answer: answer | {"rows": []} if asked["key"] == ["gone"] else answer
    page = opened.go(TABS["rows"][0])
    expect(page.locator(".readout tbody th")).to_have_text(["a15 rows"])
    names += ["b", "gone"]
    expect(page.locator(".readout tbody th")).to_have_text(["a15 rows", "b15 rows"])
    expect(page.locator(".picker .name")).to_have_text(["a", "b"])


def test_added_view_appears_everywhere(opened: OpenedPage) -> None:
    status = deployment_status()
    opened.api.edits["/v1/status"] = lambda *_: status
    page = opened.go("/?view=status")
    expect(page.locator(".node.view")).to_have_count(5)
    opened.api.views = f"""{VIEWS}
        CREATE MATERIALIZED VIEW added AS SELECT network, date_trunc('hour', event_time) AS hour, count(*) AS count
        FROM posts GROUP BY ALL;"""
    report_view(status, "added", "ok")
    expect(page.locator(".node.view")).to_have_count(6)
    page.locator(".costs").get_by_role("link", name="added").click()
    expect(page.locator("h1")).to_have_text("added")
    expect(page.locator(".readout tbody tr")).to_have_count(2)
    opened.api.edits["/v1/tables"] = lambda _, answer: {"tables": [t for t in answer["tables"] if t["name"] != "added"]}
    expect(page.locator(".viewbody")).to_contain_text("There is no view “added”")
