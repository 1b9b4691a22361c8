"""The view of a table: selection, zoom, URLs, early and live rows, keyboard use, and drawing speed."""

import json
import re

import pytest
from playwright.sync_api import Page, Route, expect

from support.chromium import OpenedPage
from support.fake_rows import MINUTE, NEWEST, iso
from support.page_layout import frame_cpu_ms
from support.waiting import until

pytestmark = pytest.mark.extended

SENSOR = "/?view=tables&table=sensor_minute&key=sensor-0007,temperature"
LONG_CHART = (
    f"{SENSOR}&resolution=sensor_minute&from={iso(NEWEST - 70 * 1440 * MINUTE)}&to={iso(NEWEST + MINUTE)}"
    "&columns=count,mean,min,max,p95"
)
# CPU time of a frame on a slow machine.
SLOW_FRAME_MS = 100


def ready(opened: OpenedPage, address: str = SENSOR) -> Page:
    opened.go(address).locator(".readout tbody tr").first.wait_for()
    return opened.page


def heading(page: Page, text: str) -> None:
    expect(page.locator("h1")).to_have_text(text)


def test_first_series_is_the_default(opened: OpenedPage) -> None:
    page = ready(opened, "/")
    heading(page, "sensor-0000 · humidity")
    assert "key=sensor-0000,humidity" in page.url


def test_short_series_gets_a_shorter_default_range(opened: OpenedPage) -> None:
    def shorten(route: Route) -> None:
        response = route.fetch()
        found = response.json()
        for one in found["series"]:
            one["first_seen"] = one["last_seen"]
        route.fulfill(response=response, json=found)

    opened.page.route("**/v1/series*", shorten)
    page = ready(opened, "/")
    expect(page.locator(".choice[aria-current=true]")).to_have_text("All")
    expect(page.locator(".facts").last).to_contain_text("60 rows")


def test_click_selects_a_series_and_mark_adds_one(opened: OpenedPage) -> None:
    page = ready(opened)
    page.get_by_role("option", name="sensor-0001 temperature").click()
    heading(page, "sensor-0001 · temperature")
    page.get_by_role("option", name="sensor-0001 humidity").locator(".mark").click()
    expect(page.locator(".readout tbody tr")).to_have_count(2)
    expect(page.locator(".panels .title")).to_have_text(["temperature°C", "humidity%", "count"])
    page.get_by_label("Charts").select_option("together")
    expect(page.locator(".panels .title")).to_have_text(["value°C, %", "count"])
    page.get_by_label("Remove sensor-0001 · temperature").click()
    expect(page.locator(".readout tbody tr")).to_have_count(1)
    page.go_back()
    expect(page.locator(".readout tbody tr")).to_have_count(2)


def test_series_can_be_searched_and_selected_by_keyboard(opened: OpenedPage) -> None:
    page = ready(opened)
    page.get_by_role("searchbox").focus()
    page.keyboard.type("sensor-42")
    expect(page.locator(".count")).to_have_text("200 series")
    assert any("prefix=sensor-42" in url for url in opened.api.asked)
    page.keyboard.press("ArrowDown")
    expect(page.get_by_role("listbox")).to_be_focused()
    page.keyboard.press("ArrowDown")
    page.keyboard.press("Enter")
    heading(page, "sensor-4200 · temperature")
    page.keyboard.press("ArrowDown")
    page.keyboard.press(" ")
    expect(page.locator(".readout tbody tr")).to_have_count(2)
    outline = page.evaluate("getComputedStyle(document.activeElement).outlineStyle")
    assert outline == "solid"


def test_enter_selects_the_typed_prefix_while_results_are_loading(opened: OpenedPage) -> None:
    page = ready(opened)
    page.get_by_role("searchbox").fill("sensor-4321,temp")
    page.keyboard.press("Enter")
    heading(page, "sensor-4321 · temperature")


def test_controls_keep_focus_while_rows_are_loading(opened: OpenedPage) -> None:
    page = ready(opened, f"{SENSOR}&from=2026-03-01T04:00:00Z&to=2026-03-01T12:00:00Z")
    button = page.get_by_role("button", name="Zoom in")
    button.focus()
    for begin in ("06:00", "07:00", "07:30"):
        page.keyboard.press("Enter")
        expect(page.locator(".facts").last).to_contain_text(f"2026-03-01 {begin} – ")
        expect(button).to_be_focused()


def test_list_of_ten_thousand_series_draws_only_visible_rows(opened: OpenedPage) -> None:
    page = ready(opened)
    page.get_by_role("listbox").focus()
    page.keyboard.press("End")
    expect(page.locator(".count")).to_have_text("10,000 series")
    expect(page.locator(".row.active")).to_have_text("sensor-4999temperature")
    expect(page.locator(".row.active")).to_have_attribute("aria-setsize", "10000")
    assert page.locator(".row").count() < 60


@pytest.mark.trial
def test_ten_thousand_series_scroll_smoothly(opened: OpenedPage) -> None:
    page = ready(opened)
    page.get_by_role("listbox").press("End")
    expect(page.locator(".count")).to_have_text("10,000 series")
    scrolling = frame_cpu_ms(page, "document.querySelector('.virtual').scrollTop = i * 9173")
    print(f"scrolling: {scrolling:.1f} ms a frame")
    assert scrolling < SLOW_FRAME_MS


def test_chart_loads_100000_points(opened: OpenedPage) -> None:
    expect(ready(opened, LONG_CHART).locator(".facts").last).to_contain_text("100,801 rows")


@pytest.mark.trial
def test_chart_of_100000_points_is_responsive(opened: OpenedPage) -> None:
    page = ready(opened, LONG_CHART)
    expect(page.locator(".facts").last).to_contain_text("100,801 rows")
    box = page.locator(".u-over").first.bounding_box()
    assert box
    point = (
        "document.querySelector('.u-over').dispatchEvent(new MouseEvent('mousemove', "
        f"{{clientX: {box['x']} + 20 + i * 25, clientY: {box['y'] + 60}, bubbles: true}}))"
    )
    pointing = frame_cpu_ms(page, point)
    drawing = frame_cpu_ms(page, "document.querySelector('#theme').click()", 6)
    print(f"pointing: {pointing:.1f} ms a frame; redrawing in the other theme: {drawing:.1f} ms")
    assert pointing < SLOW_FRAME_MS
    assert drawing < 10 * SLOW_FRAME_MS


def test_dragging_zooms_and_back_button_restores_the_range(opened: OpenedPage) -> None:
    page = ready(opened)
    box = page.locator(".u-over").first.bounding_box()
    assert box
    page.mouse.move(box["x"] + 200, box["y"] + 100)
    page.mouse.down()
    page.mouse.move(box["x"] + 400, box["y"] + 100, steps=4)
    page.mouse.up()
    expect(page).to_have_url(re.compile(r"from=2026-03-01T.*&to=2026-03-01T"))
    page.locator(".readout tbody tr").wait_for()
    page.go_back()
    expect(page.locator(".choice[aria-current=true]")).to_have_text("6 h")


def test_chart_can_be_used_by_keyboard(opened: OpenedPage) -> None:
    page = ready(opened)
    page.locator(".plot").first.focus()
    page.keyboard.press("End")
    expect(page.locator(".readout caption")).to_contain_text("2026-03-01 12:59 – 13:00 UTC")
    page.keyboard.press("ArrowLeft")
    expect(page.locator(".readout caption")).to_contain_text("2026-03-01 12:58 – 12:59 UTC")
    expect(page.locator("#said")).to_have_text(
        re.compile(r"12:58 – 12:59 UTC\. sensor-0007 · temperature: count 6, mean 23\.\d+")
    )
    page.keyboard.press("+")
    expect(page).to_have_url(re.compile("from=2026-03-01T08:30:00Z&to=2026-03-01T11:30:00Z"))
    page.locator(".plot").first.focus()
    page.keyboard.press("Shift+ArrowRight")
    expect(page).to_have_url(re.compile("from=2026-03-01T09:15:00Z&to=2026-03-01T12:15:00Z"))


def test_stacked_charts_are_aligned(opened: OpenedPage) -> None:
    def large(route: Route) -> None:
        response = route.fetch()
        found = response.json()
        if "series" in found:
            values = found["series"][0]["columns"]
            values |= {name: [1e9 + v for v in values[name]] for name in ("mean", "min", "max") if name in values}
        route.fulfill(response=response, json=found)

    opened.page.route("**/v1/query*", large)
    page = ready(opened, f"{SENSOR}&key=sensor-0007,humidity")
    lefts = "new Set([...document.querySelectorAll('.u-over')].map((plot) => plot.getBoundingClientRect().left)).size"
    expect(page.locator(".u-over")).to_have_count(3)
    until(lambda: page.evaluate(lefts) == 1, 60, "the charts are aligned")


def test_url_restores_range_columns_and_resolution(opened: OpenedPage) -> None:
    page = ready(
        opened,
        f"{SENSOR}&from=2026-02-01T00:00:00Z&to=2026-03-01T00:00:00Z&columns=mean,p50,p99&resolution=sensor_hour",
    )
    expect(page.get_by_role("checkbox", name="p50")).to_be_checked()
    expect(page.get_by_role("checkbox", name="p95")).not_to_be_checked()
    expect(page.get_by_label("Resolution")).to_have_value("sensor_hour")
    expect(page.locator(".facts").last).to_contain_text("672 rows of sensor_hour (1 h)")
    page.get_by_role("checkbox", name="p95").focus()
    page.keyboard.press(" ")
    expect(page.get_by_role("checkbox", name="p95")).to_be_focused()
    expect(page).to_have_url(re.compile("columns=mean,p50,p95,p99"))


def test_range_chooses_the_rollup(opened: OpenedPage) -> None:
    page = ready(opened)
    automatic = page.get_by_label("Resolution").locator("option").first
    expect(automatic).to_have_text("Auto: 1 min")
    page.get_by_role("link", name="1 y", exact=True).click()
    expect(automatic).to_have_text("Auto: 1 h")
    expect(page.locator(".facts").last).to_contain_text("8,760 rows of sensor_hour")
    ready(opened, "/?view=tables&table=sensor_hour&key=sensor-0007,temperature&span=1h")
    expect(automatic).to_have_text("Auto: 1 min")


def test_times_are_shown_and_entered_in_the_chosen_zone(opened: OpenedPage) -> None:
    page = ready(opened, f"{SENSOR}&from=2026-03-01T10:00:00Z&to=2026-03-01T11:00:00Z")
    page.evaluate("localStorage.setItem('fluvial-zone', 'Asia/Kolkata')")
    page.reload()
    expect(page.locator(".facts").last).to_contain_text("2026-03-01 15:30 – 2026-03-01 16:30 Asia/Kolkata")
    page.get_by_label("from, Asia/Kolkata").fill("2026-03-01 16:00")
    page.get_by_role("button", name="Show").click()
    expect(page).to_have_url(re.compile("from=2026-03-01T10:30:00Z&to=2026-03-01T11:00:00Z"))
    page.get_by_label("Time zone").select_option("UTC")
    expect(page.locator(".readout .when")).to_have_text("2026-03-01 10:59")


def test_rows_are_listed_on_request(opened: OpenedPage) -> None:
    page = ready(opened, f"{SENSOR}&span=15m&columns=count")
    page.get_by_text("Rows", exact=True).click()
    expect(page.locator(".rowlist tbody tr")).to_have_count(15)
    expect(page.locator(".rowlist tbody tr").first.locator("td")).to_have_text(
        ["2026-03-01 12:59", "2026-03-01 13:00", "6", "early"]
    )


def test_early_rows_and_duplicates_are_marked(opened: OpenedPage) -> None:
    page = ready(opened)
    expect(page.locator(".legend").first).to_contain_text("early: may still change")
    expect(page.locator(".legend").last).to_contain_text("duplicates, not counted")
    expect(page.locator(".readout .tag")).to_have_text("early")
    page.locator(".plot").first.focus()
    page.keyboard.press("Home")
    expect(page.locator(".readout .tag")).to_have_text("final")
    expect(page.locator(".latenote")).to_contain_text("5,605 late, 3 dead letters")


def test_live_rows_are_drawn(opened: OpenedPage) -> None:
    page = ready(opened)
    row = {"sensor_id": "sensor-0007", "metric": "temperature", "window_start": iso(NEWEST + MINUTE), "count": 5}
    row |= {"window_end": iso(NEWEST + 2 * MINUTE)}
    row |= {"mean": 33.25, "min": 33, "max": 34, "p50": 33, "p95": 34, "p99": 34, "duplicates": 2, "final": False}
    other = row | {"sensor_id": "sensor-0008", "mean": 99.5}
    ping = f'event: ping\ndata: {{"watermark": "{iso(NEWEST)}"}}\n\n'
    opened.api.live += [f"id: 0:{i}\nevent: row\ndata: {json.dumps(r)}\n\n" for i, r in enumerate((row, other))] + [
        ping
    ]
    expect(page.locator(".readout td").nth(1)).to_have_text("33.25")
    expect(page.locator(".readout .when")).to_have_text("2026-03-01 13:00")
    expect(page.locator(".facts").last).to_contain_text("360 rows")
    expect(page.get_by_label("to, UTC")).to_have_value("2026-03-01 13:01")
    expect(page.locator(".live")).to_have_text("Live")


def test_rows_written_while_the_chart_was_loading_are_drawn(opened: OpenedPage) -> None:
    removed = []

    def remove_rows(route: Route) -> None:
        response = route.fetch()
        found = response.json()
        if "series" in found:
            for values in found["series"][0]["columns"].values():
                removed.append(values[-5:-2])
                del values[-5:-2]
        route.fulfill(response=response, json=found)

    opened.page.route("**/v1/query*", remove_rows)
    page = ready(opened)
    expect(page.locator(".facts").last).to_contain_text("360 rows")
    assert removed


def test_live_rows_of_the_same_minute_do_not_replace_controls(opened: OpenedPage) -> None:
    page = ready(opened, f"{SENSOR}&key=sensor-0007,humidity")
    controls = "document.querySelectorAll('.taken a, .taken button, .remove')"
    page.evaluate(f"{controls}.forEach((control) => {{ control.same = true; }})")
    row = {"sensor_id": "sensor-0007", "metric": "temperature", "window_start": iso(NEWEST), "mean": 33.25, "min": 33}
    row |= {"window_end": iso(NEWEST + MINUTE)}
    opened.api.live.append(f"id: 0:1\nevent: row\ndata: {json.dumps(row)}\n\n")
    expect(page.locator(".readout td").nth(1)).to_have_text("33.25")
    assert page.evaluate(f"[...{controls}].map((control) => control.same)") == [True] * 8


def test_revoked_key_ends_live_rows_and_opens_the_key_dialog(opened: OpenedPage) -> None:
    page = ready(opened)
    opened.api.live.append('event: revoked\ndata: {"reason": "the API key screen was revoked"}\n\n')
    expect(page.locator("dialog")).to_be_visible()
    expect(page.locator(".live")).to_have_text("Not live")
    expect(page.locator(".live")).to_have_attribute("title", "the API key screen was revoked")
    assert len([url for url in opened.api.asked if url.startswith("/v1/live")]) == 1


def test_exact_range_is_validated(opened: OpenedPage) -> None:
    page = ready(opened)
    begin, end = page.get_by_label("from, UTC"), page.get_by_label("to, UTC")
    begin.fill("2026-03-01 10:00")
    end.fill("2026-03-01 09:00")
    # This happens whenever a live row arrives.
    page.evaluate("""async () => {
        const { renewBounds } = await import(new URL("range.js", document.querySelector("script[type=module]").src));
        renewBounds(document, { from: 0, to: 1 });
    }""")
    expect(begin).to_have_value("2026-03-01 10:00")
    page.get_by_role("button", name="Show").click()
    assert "from=" not in page.url
    end.fill("2026-03-01 11:00")
    page.get_by_role("button", name="Show").click()
    expect(page.locator(".facts").last).to_contain_text("60 rows of sensor_minute")


def test_rows_can_be_downloaded_and_queried_by_commands(opened: OpenedPage) -> None:
    page = ready(opened, f"{SENSOR}&from=2026-03-01T10:00:00Z&to=2026-03-01T11:00:00Z")
    href = page.get_by_role("link", name="CSV").get_attribute("href")
    query = "table=sensor_minute&key=sensor-0007,temperature&from=2026-03-01T10:00:00Z&to=2026-03-01T11:00:00Z"
    assert href == f"/v1/query?{query}&format=spreadsheet"
    lines = [b.get_attribute("data-line") for b in page.locator(".taken button").all()]
    assert lines[0] == f"curl '{opened.api.url}/v1/query?{query}&format=csv'"
    expected = (
        "fluvial query sensor_minute sensor-0007 temperature --from 2026-03-01T10:00:00Z --to 2026-03-01T11:00:00Z"
    )
    assert lines[1] == expected
    assert lines[2] == f"{expected} --format parquet --output sensor_minute.parquet"


def test_raw_readings_are_points_in_time(opened: OpenedPage) -> None:
    page = ready(opened, "/?view=tables&table=sensor_readings&key=sensor-0007,temperature&span=15m")
    expect(page.locator(".facts").last).to_contain_text("rows of sensor_readings (raw readings)")
    expect(page.locator(".panel .title")).to_have_text("temperature°C")
    expect(page.locator(".readout .when")).to_have_text("2026-03-01 12:59:50")
    expect(page.locator(".live")).to_have_text("")
