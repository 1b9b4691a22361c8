"""All views of the page in a real browser: content, contrast, links."""

import pytest
from playwright.sync_api import Route, ViewportSize, expect

from support.chromium import OpenedPage
from support.fake_rows import MARKUP, pipeline_view
from support.page_layout import low_contrast_texts, overflow_px
from support.waiting import until

VIEWS = {
    "sensors": ("/?view=sensors&key=sensor-0007,temperature", ".readout tbody tr"),
    "sites": ("/?view=sites", ".tile .spark"),
    "hashtags": ("/?view=hashtags", ".trendgrid td a"),
    "sessions": ("/?view=sessions", ".sessions tbody tr"),
    "pipeline": ("/?view=pipeline", ".ledger tbody tr"),
    "alerts": ("/?view=alerts", ".alerts tbody tr"),
}
PHONE: ViewportSize = {"width": 390, "height": 844}


def show(opened: OpenedPage, view: str) -> None:
    address, shown = VIEWS[view]
    opened.go(address).locator(shown).first.wait_for()


@pytest.mark.parametrize("view", VIEWS)
def test_view_has_sufficient_contrast_and_fits_a_phone(opened: OpenedPage, view: str) -> None:
    show(opened, view)
    expect(opened.page.locator(f"nav a[href='/?view={view}']")).to_have_attribute("aria-current", "page")
    assert low_contrast_texts(opened.page) == []
    opened.page.emulate_media(color_scheme="dark")
    assert low_contrast_texts(opened.page) == []
    opened.page.set_viewport_size(PHONE)
    opened.page.wait_for_function("document.documentElement.scrollWidth <= document.documentElement.clientWidth")
    show(opened, view)
    assert overflow_px(opened.page) == 0


def test_navigation_and_history(opened: OpenedPage) -> None:
    show(opened, "sensors")
    for view, (_, shown) in VIEWS.items():
        opened.page.locator(f"nav a[href='/?view={view}']").click()
        opened.page.locator(shown).first.wait_for()
    opened.page.go_back()
    opened.page.locator(VIEWS["pipeline"][1]).first.wait_for()
    opened.page.go_forward()
    opened.page.locator(VIEWS["alerts"][1]).first.wait_for()


def test_site_links_to_its_sensors(opened: OpenedPage) -> None:
    show(opened, "sites")
    opened.page.locator(".tile", has_text="sensor-0004").first.click()
    expect(opened.page.locator("h1")).to_have_text("sensor-0004 · humidity")
    assert "key=sensor-0004,humidity" in opened.page.url


def test_sensors_of_a_site_are_requested_in_batches(opened: OpenedPage) -> None:
    def queries() -> list[str]:
        return [url for url in opened.api.asked if "table=sensor_minute" in url and url.startswith("/v1/query")]

    show(opened, "sites")
    until(lambda: any(url.count("key=") == 24 for url in queries()), 60, "a full batch is requested")
    assert len(queries()) < 12
    assert opened.page.locator(".tile").count() == 120


def test_offline_device_does_not_determine_the_range_of_its_site(opened: OpenedPage) -> None:
    def set_offline(route: Route) -> None:
        response = route.fetch()
        found = response.json()
        for one in found["series"]:
            if one["key"][0] in ("sensor-0000", "sensor-0002", "sensor-0004"):
                one["last_seen"] = "2026-03-01T03:00:00Z"
        route.fulfill(response=response, json=found)

    opened.page.route("**/v1/series?table=sensor_minute*", set_offline)
    show(opened, "sites")
    expect(opened.page.locator(".facts")).to_contain_text("to 2026-03-01 13:00 UTC")


def test_hashtag_with_markup_is_escaped(opened: OpenedPage) -> None:
    show(opened, "hashtags")
    opened.page.locator(".trendgrid a", has_text="<img").first.click()
    expect(opened.page.locator("h1")).to_have_text(f"#{MARKUP}")
    expect(opened.page.locator("figcaption").first).to_contain_text(MARKUP)
    assert opened.page.locator("img").count() == 0
    opened.page.reload()
    expect(opened.page.locator("h1")).to_have_text(f"#{MARKUP}")


def test_unknown_view_is_reported(opened: OpenedPage) -> None:
    opened.go("/?view=<script>alert(1)</script>")
    expect(opened.page.locator(".state")).to_contain_text("Unknown view")
    opened.go("/?view=constructor")
    expect(opened.page.locator(".state")).to_contain_text("Unknown view")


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


def test_session_has_a_bar_and_a_row(opened: OpenedPage) -> None:
    show(opened, "sessions")
    rows = opened.page.locator(".sessions tbody tr").count()
    assert rows > 5
    assert opened.page.locator(".dayrows rect").count() >= rows
    expect(opened.page.locator(".sessions tbody tr").first).to_contain_text("early")


def test_click_on_an_author_mark_selects_the_author(opened: OpenedPage) -> None:
    show(opened, "sessions")
    opened.page.get_by_role("option", name="author-003").locator(".mark").click()
    expect(opened.page.locator("h1")).to_have_text("author-003")


def test_opened_details_stay_open_after_an_update(opened: OpenedPage) -> None:
    show(opened, "pipeline")
    opened.page.locator("summary", has_text="8 partitions").click()
    # The third request starts after the second response is drawn.
    for _ in range(2):
        with opened.page.expect_response("**/v1/pipeline"):
            pass
    expect(opened.page.locator("details td", has_text="social.posts").first).to_be_visible()
    expect(opened.page.locator("summary", has_text="8 partitions")).to_be_focused()


def test_pipeline_shows_all_stages_and_the_ledger(opened: OpenedPage) -> None:
    show(opened, "pipeline")
    for stage in ("Event topics", "Worker", "Result topics", "Sink", "Cassandra"):
        expect(opened.page.get_by_role("region", name=stage)).to_be_visible()
    expect(opened.page.locator(".ledger tbody tr").first).to_contain_text("588,655")
    expect(opened.page.locator(".verdict")).to_contain_text("the ledger adds up")


def test_pipeline_problems_have_one_line_each(opened: OpenedPage) -> None:
    view = pipeline_view()
    for group in view["groups"]:
        group |= {"members": 0} if group["role"] == "sink" else {"lag": 9, "lag_seconds": 900.0}
    view["ledger"][0]["adds_up"] = False
    opened.page.route("**/v1/pipeline", lambda route: route.fulfill(json=view))
    show(opened, "pipeline")
    lines = opened.page.locator(".verdict li").all_text_contents()
    assert lines == [
        "The ledger of sensor_minute does not add up: run fluvial audit",
        "No sink is running: start fluvial run or fluvial sink",
        "The worker is 15 min behind in iot.readings and 2 more topics",
    ]


def test_unknown_lag_is_shown_as_unknown(opened: OpenedPage) -> None:
    view = pipeline_view() | {"ledger": []}
    view["servers"][0] |= {"ok": False, "told": "no answer"}
    for group in view["groups"]:
        group |= {"lag": 9, "lag_seconds": None}
    opened.page.route("**/v1/pipeline", lambda route: route.fulfill(json=view))
    opened.go("/?view=pipeline")
    worker = opened.page.get_by_role("region", name="Worker")
    expect(worker.locator("li", has_text="lag in time")).to_have_text("lag in time?")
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
