"""All views of the page in a real browser: content, contrast, links."""

import pytest
from playwright.sync_api import ViewportSize, expect

from support.chromium import OpenedPage
from support.fake_rows import MARKUP, deployment_status, report_view
from support.page_layout import low_contrast_texts, overflow_px
from support.waiting import until

pytestmark = pytest.mark.extended

VIEWS = {
    "sensors": ("/?view=views&table=sensor_minute&key=sensor-0007,temperature", ".readout tbody tr"),
    "networks": ("/?view=views&table=network_minute", ".readout tbody tr"),
    "fleet": ("/?view=fleet&table=sensor_latest", ".fleet .spark"),
    "sql": ("/?view=sql", ".state.empty"),
    "status": ("/?view=status", ".node"),
    "alerts": ("/?view=alerts", ".alerts tbody tr"),
}
PHONE: ViewportSize = {"width": 390, "height": 844}


def show(opened: OpenedPage, view: str) -> None:
    address, shown = VIEWS[view]
    opened.go(address).locator(shown).first.wait_for()


@pytest.mark.parametrize("view", VIEWS)
def test_view_has_sufficient_contrast_and_fits_a_phone(opened: OpenedPage, view: str) -> None:
    show(opened, view)
    expect(opened.page.locator("nav a[aria-current=page]")).to_have_count(1)
    assert low_contrast_texts(opened.page) == []
    opened.page.emulate_media(color_scheme="dark")
    assert low_contrast_texts(opened.page) == []
    opened.page.set_viewport_size(PHONE)
    until(lambda: overflow_px(opened.page) == 0, 60, "the view fits")
    show(opened, view)
    assert overflow_px(opened.page) == 0


def test_navigation_and_history(opened: OpenedPage) -> None:
    show(opened, "sensors")
    for view in ("fleet", "sql", "status", "alerts"):
        opened.page.locator(f"nav a[href='/?view={view}']").click()
        opened.page.locator(VIEWS[view][1]).first.wait_for()
    opened.page.go_back()
    opened.page.locator(VIEWS["status"][1]).first.wait_for()
    opened.page.go_forward()
    opened.page.locator(VIEWS["alerts"][1]).first.wait_for()


def test_only_what_runs_is_offered(opened: OpenedPage) -> None:
    expect(opened.go(VIEWS["sensors"][0]).locator("nav a")).to_have_text(["Views", "Fleet", "SQL", "Status", "Alerts"])
    opened.api.only = "sensor_hour"
    page = opened.go("/?view=views&table=sensor_hour&key=sensor-0007,temperature")
    expect(page.locator("nav a")).to_have_text(["Views", "Fleet", "SQL", "Status"])
    expect(page.locator("select[name=table] option")).to_have_text(["sensor_hour"])


def test_view_that_does_not_run_can_be_read_by_its_link(opened: OpenedPage) -> None:
    opened.api.only = "network_minute"
    show(opened, "sensors")
    expect(opened.page.locator(".viewbody > .facts")).to_contain_text("The newest 2,000 rows of 1 chosen key")


def test_key_with_markup_is_escaped(opened: OpenedPage) -> None:
    show(opened, "networks")
    opened.page.locator(".picker .name", has_text="<img").click()
    expect(opened.page.locator(".readout tbody th")).to_have_text([f"{MARKUP}2,000 rows"])
    assert opened.page.locator("img").count() == 0
    opened.page.reload()
    expect(opened.page.locator(".readout tbody th")).to_contain_text([MARKUP])


def test_unknown_view_is_reported(opened: OpenedPage) -> None:
    opened.go("/?view=<script>alert(1)</script>")
    expect(opened.page.locator(".state")).to_contain_text("Unknown page")
    opened.go("/?view=constructor")
    expect(opened.page.locator(".state")).to_contain_text("Unknown page")


def test_alert_links_to_the_chart_of_its_time(opened: OpenedPage) -> None:
    show(opened, "alerts")
    opened.page.locator(".alerts a", has_text="sensor-0007").click()
    opened.page.locator(".readout tbody tr").wait_for()
    assert "table=sensor_minute" in opened.page.url
    assert "from=2026-03-01T11:58:00Z" in opened.page.url


def test_alerts_are_filtered_by_state(opened: OpenedPage) -> None:
    show(opened, "alerts")
    opened.page.get_by_label("State").select_option("firing")
    expect(opened.page.locator(".alerts tbody tr")).to_have_count(1)


def test_opened_details_stay_open_after_an_update(opened: OpenedPage) -> None:
    show(opened, "status")
    opened.page.locator("summary", has_text="Counts for each view").click()
    # The third request starts after the second response is drawn.
    for _ in range(2):
        with opened.page.expect_response("**/v1/status"):
            pass
    expect(opened.page.locator("details td", has_text="posts").first).to_be_visible()
    expect(opened.page.locator("summary", has_text="Counts for each view")).to_be_focused()


def test_status_shows_the_graph_and_the_ledger(opened: OpenedPage) -> None:
    show(opened, "status")
    node = opened.page.locator(".node")
    expect(node).to_have_count(2 + 5 + 1)
    expect(opened.page.locator("[data-name=sensor_hour]")).to_contain_text("reads sensor_minute")
    expect(opened.page.locator("[data-name=readings] .tag")).to_have_text(["3 dead letters", "worker 412 behind"])
    expect(opened.page.locator(".ledger tbody tr").first).to_contain_text("588,655")
    expect(opened.page.locator(".verdict")).to_have_text(["No problems", "1 alert is firing"])


def test_problems_have_one_line_each(opened: OpenedPage) -> None:
    view = deployment_status()
    for group in view["groups"]:
        group |= {"members": 0} if group["role"] == "sink" else {"lag": 9, "lag_seconds": 900.0}
    view["servers"][0]["is_slow"] = True
    view["problems"] = [{"text": "kafka is slow", "level": "warning"}, {"text": MARKUP, "level": "error"}]
    report_view(view, "totals", "waiting", None)
    opened.page.route("**/v1/status", lambda route: route.fulfill(json=view))
    show(opened, "status")
    expect(opened.page.locator(".verdict.bad li")).to_have_text(["Kafka is slow", MARKUP])
    expect(opened.page.locator(".costs tbody td")).to_contain_text(["waiting", "unknown", "the sink"])
    expect(opened.page.locator(".servers .tag").first).to_have_text("slow")
    expect(opened.page.locator(".servers > span").last).to_have_text("downsinknot running")
    expect(opened.page.locator("[data-name=posts] .tag")).to_have_text("worker 15 min behind")


def test_a_view_in_the_graph_shows_its_sql_strategy_and_lag(opened: OpenedPage) -> None:
    select = f"SELECT shop, median(price) * 2 AS twice FROM sales WHERE shop <> '{MARKUP}' GROUP BY ALL"
    opened.api.views = f"""
        CREATE TABLE sales (shop VARCHAR NOT NULL, sold TIMESTAMPTZ NOT NULL, price DOUBLE) WITH (key = 'shop', time = 'sold');
        CREATE MATERIALIZED VIEW prices AS {select};"""
    status = deployment_status()
    report_view(status, "prices", "paused")
    page = opened.page
    page.route("**/v1/status", lambda route: route.fulfill(json=status))
    show(opened, "status")
    expect(page.locator(".node.view .details")).to_have_text(["by shop"])
    page.get_by_label("Show the SQL of prices").press("Enter")

    expect(page.locator(".definition span").first).to_have_text("SELECT")
    expect(page.locator(".definition")).to_have_text(select)
    expect(page.locator(".plan")).to_contain_text("a change reads all rows with the same shop")
    expect(page.locator(".plan .strategy")).to_have_text("computes affected rows again")
    expect(page.locator(".sheet .tags")).to_have_text("paused")
    for scheme in ("light", "dark"):
        page.emulate_media(color_scheme=scheme)
        assert low_contrast_texts(page) == []
    report_view(status, "prices", "ok")
    expect(page.locator(".sheet .tags")).to_have_text("up to date")
    page.keyboard.press("Escape")
    expect(page.get_by_label("Show the SQL of prices")).to_be_focused()


def test_unknown_lag_is_shown_as_unknown(opened: OpenedPage) -> None:
    view = deployment_status() | {"ledger": []}
    view["servers"][0] |= {"ok": False, "told": "no answer"}
    for group in view["groups"]:
        group |= {"lag": 9, "lag_seconds": None}
    opened.page.route("**/v1/status", lambda route: route.fulfill(json=view))
    opened.go("/?view=status")
    expect(opened.page.locator(".servers")).to_contain_text("worker2 processes, 18 records behind")
    opened.page.get_by_text("Counts for each view").click()
    expect(opened.page.locator(".facts", has_text="Unknown while Kafka is unavailable")).to_be_visible()


def test_theme_is_stored(opened: OpenedPage) -> None:
    show(opened, "sensors")
    opened.page.locator("#theme").click()
    opened.page.locator("#theme").click()
    expect(opened.page.locator("#theme")).to_have_text("Dark theme")
    opened.page.reload()
    opened.page.locator(".readout tbody tr").first.wait_for()
    background = opened.page.evaluate("getComputedStyle(document.documentElement).backgroundColor")
    assert background == "rgb(18, 23, 26)"
    assert low_contrast_texts(opened.page) == []
