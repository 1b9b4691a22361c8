"""Views without data: empty, unreachable API, missing permission."""

import pytest
from playwright.sync_api import expect

from support.chromium import OpenedPage

pytestmark = pytest.mark.extended

SENSOR = "/?view=views&table=sensor_minute&key=sensor-0007,temperature"
PROBLEM = {
    "type": "about:blank",
    "title": "Cassandra does not answer",
    "status": 503,
    "detail": "no host is up",
    "next": "see fluvial doctor",
}


def test_empty_range_says_so_and_a_preset_leads_to_the_newest_rows(opened: OpenedPage) -> None:
    opened.go(f"{SENSOR}&from=2031-01-01T00:00:00Z&to=2031-01-02T00:00:00Z")
    expect(opened.page.locator(".viewbody > .facts")).to_contain_text("0 rows")
    opened.page.get_by_role("link", name="1 h", exact=True).click()
    opened.page.locator(".readout tbody tr").wait_for()


def test_retry_button_keeps_the_focus_while_the_page_retries(opened: OpenedPage) -> None:
    opened.expected.append("503")
    opened.api.failing = {"/v1/status": (503, PROBLEM)}
    button = opened.go("/?view=status").get_by_role("button", name="Try again")
    for _ in range(2):
        with opened.page.expect_response("**/v1/status"):
            button.press("Enter")
    expect(button).to_be_focused()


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
    def add_old_alert(parameters, answer):
        if "from" not in parameters:
            answer["alerts"].append(answer["alerts"][0] | {"rule": "ancient", "window_start": "1999-01-01T00:00:00Z"})
        return answer

    opened.api.edits["/v1/alerts"] = add_old_alert
    expect(opened.go("/?view=alerts").locator(".alerts tbody tr")).to_have_count(3)
    expect(opened.page.locator(".facts")).to_contain_text("and firing alerts of any time")
    expect(opened.go("/?view=alerts&span=30d").locator(".alerts tbody tr")).to_have_count(2)


def test_tables_are_reloaded_for_a_new_key(opened: OpenedPage) -> None:
    opened.expected.append("401")
    opened.api.edits["/v1/tables"] = lambda _, answer: {"tables": answer["tables"][: 5 if opened.api.key else 1]}
    page = opened.go(SENSOR)
    expect(page.locator("select[name=table] option")).to_have_count(1)
    # The page notices that by itself, as it does if a key is revoked.
    opened.api.key = "more"
    page.locator("dialog").get_by_label("Key").fill("more")
    expect(page.locator(".readout")).to_have_count(0)
    page.keyboard.press("Enter")
    page.locator("select[name=table]").select_option("network_minute")
    expect(page.locator(".readout tbody tr")).to_have_count(2)
