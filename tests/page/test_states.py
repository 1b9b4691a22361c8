"""Views without data: empty, unreachable API, missing permission."""

import pytest
from playwright.sync_api import Route, expect

from support.chromium import OpenedPage

pytestmark = pytest.mark.extended

VIEWS = ("views", "fleet", "alerts")
SENSOR = "/?view=views&table=sensor_minute&key=sensor-0007,temperature"
PROBLEM = {
    "type": "about:blank",
    "title": "Cassandra does not answer",
    "status": 503,
    "detail": "no host is up",
    "next": "see fluvial doctor",
}


@pytest.mark.parametrize("view", VIEWS)
def test_empty_view_has_a_message(opened: OpenedPage, view: str) -> None:
    opened.api.empty = True
    opened.go(f"/?view={view}")
    expect(opened.page.locator(".state.empty h2")).to_contain_text("No ")


def test_empty_range_says_so_and_a_preset_leads_to_the_newest_rows(opened: OpenedPage) -> None:
    opened.go(f"{SENSOR}&from=2031-01-01T00:00:00Z&to=2031-01-02T00:00:00Z")
    expect(opened.page.locator(".viewbody > .facts")).to_contain_text("0 rows")
    opened.page.get_by_role("link", name="1 h", exact=True).click()
    opened.page.locator(".readout tbody tr").wait_for()


@pytest.mark.parametrize("view", VIEWS)
def test_problem_is_shown_with_hint_and_retry_button(opened: OpenedPage, view: str) -> None:
    opened.expected.append("503")
    paths = ("/v1/query", "/v1/series", "/v1/status", "/v1/alerts")
    opened.api.failing = dict.fromkeys(paths, (503, PROBLEM))
    opened.go(SENSOR if view == "views" else f"/?view={view}")
    failed = opened.page.locator("#view .viewbody .state.failed")
    expect(failed).to_contain_text("Cassandra does not answer")
    expect(failed).to_contain_text("see fluvial doctor")
    opened.api.failing = {}
    failed.get_by_role("button", name="Try again").click()
    expect(failed).to_have_count(0)


def test_status_retries_automatically(opened: OpenedPage) -> None:
    opened.expected.append("503")
    opened.api.failing = {"/v1/status": (503, PROBLEM)}
    opened.go("/?view=status")
    failed = opened.page.locator(".viewbody .state.failed")
    expect(failed).to_contain_text("see fluvial doctor")
    button = failed.get_by_role("button", name="Try again")
    button.focus()
    for _ in range(2):
        with opened.page.expect_response("**/v1/status"):
            pass
    expect(button).to_be_focused()
    opened.api.failing = {}
    expect(opened.page.locator(".servers")).to_be_visible()
    expect(failed).to_have_count(0)


def test_key_dialog_opens_after_401(opened: OpenedPage) -> None:
    opened.expected.append("401")
    opened.api.key = "right"
    opened.go(SENSOR)
    dialog = opened.page.locator("dialog")
    expect(dialog).to_be_visible()
    dialog.get_by_label("Key").fill("wrong")
    dialog.get_by_role("button", name="Save").click()
    expect(dialog).to_contain_text("The API requires a valid key")
    dialog.get_by_label("Key").fill("right")
    opened.page.keyboard.press("Enter")
    opened.page.locator(".readout tbody tr").wait_for()
    expect(opened.page.locator("#key")).to_have_text("API key set")
    assert "Authorization" in (opened.page.locator("button[data-line^=curl]").get_attribute("data-line") or "")
    with opened.page.expect_download() as download:
        opened.page.get_by_role("button", name="CSV").click()
    assert download.value.suggested_filename == "sensor_minute.csv"


def test_unreachable_api_is_reported(opened: OpenedPage) -> None:
    opened.expected.append("ERR_FAILED")
    opened.page.route("**/v1/query*", lambda route: route.abort())
    opened.go(SENSOR)
    expect(opened.page.locator(".viewbody .state.failed")).to_contain_text("The API does not respond")
    opened.page.unroute("**/v1/query*")
    opened.page.get_by_role("button", name="Try again").click()
    opened.page.locator(".readout tbody tr").wait_for()


@pytest.mark.parametrize("view", ["views", "views&table=network_minute"])
def test_failed_list_of_series_is_not_shown_as_empty(opened: OpenedPage, view: str) -> None:
    opened.expected.append("503")
    opened.api.failing = {"/v1/series": (503, PROBLEM)}
    opened.api.only = "network_minute"
    opened.go(f"/?view={view}")
    failed = opened.page.locator("#view .viewbody .state.failed")
    expect(failed).to_contain_text("Cassandra does not answer")
    opened.api.failing = {}
    failed.get_by_role("button", name="Try again").click()
    opened.page.locator("#view .viewbody table tbody tr").first.wait_for()


def test_unknown_table_offers_the_others(opened: OpenedPage) -> None:
    opened.go("/?view=views&table=<b>gone</b>")
    expect(opened.page.locator(".state.failed")).to_contain_text("There is no view “<b>gone</b>”")
    opened.page.locator("select[name=table]").select_option("network_minute")
    opened.page.locator(".readout tbody tr").first.wait_for()


def test_status_is_shown_while_cassandra_is_down(opened: OpenedPage) -> None:
    opened.expected.append("503")
    opened.api.failing = {"/v1/tables": (503, PROBLEM)}
    opened.go("/").locator("nav a", has_text="Status").click()
    expect(opened.page.locator(".node").first).to_be_visible()


def test_empty_filter_result_shows_the_total_number_of_alerts(opened: OpenedPage) -> None:
    opened.go("/?view=alerts&state=withdrawn")
    expect(opened.page.locator(".state.empty")).to_contain_text("Of 2 alerts")
    expect(opened.page.locator(".state.empty")).to_contain_text("none is withdrawn")


def test_only_a_chosen_range_hides_a_firing_alert(opened: OpenedPage) -> None:
    def add_old_alert(route: Route) -> None:
        answer = route.fetch().json()
        if "from=" not in route.request.url:
            answer["alerts"].append(answer["alerts"][0] | {"rule": "ancient", "window_start": "1999-01-01T00:00:00Z"})
        route.fulfill(json=answer)

    opened.page.route("**/v1/alerts*", add_old_alert)
    expect(opened.go("/?view=alerts").locator(".alerts tbody tr")).to_have_count(3)
    expect(opened.page.locator(".facts")).to_contain_text("and firing alerts of any time")
    expect(opened.go("/?view=alerts&span=30d").locator(".alerts tbody tr")).to_have_count(2)


def test_tables_are_reloaded_for_a_new_key(opened: OpenedPage) -> None:
    def hide_tables(route: Route) -> None:
        response = route.fetch()
        found = response.json()
        if route.request.headers["authorization"] == "Bearer less":
            found["tables"] = [t for t in found["tables"] if t["name"] == "sensor_minute"]
        route.fulfill(response=response, json=found)

    opened.go(SENSOR).locator(".readout tbody tr").wait_for()  # this page requests the tables without a key
    opened.page.evaluate("sessionStorage.setItem('fluvial-api-key', 'less')")
    opened.page.route("**/v1/tables", hide_tables)
    opened.go(SENSOR)
    opened.page.locator(".readout tbody tr").wait_for()
    opened.page.locator("#key").click()
    opened.page.locator("dialog").get_by_label("Key").fill("more")
    opened.page.keyboard.press("Enter")
    opened.page.locator("select[name=table]").select_option("network_minute")
    expect(opened.page.locator(".readout tbody tr")).to_have_count(2)
