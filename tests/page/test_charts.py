"""The chart of a view: selection, zoom, URLs, early and live rows, keyboard use, and drawing speed."""

import re
from datetime import timedelta

import pytest
from playwright.sync_api import Page, expect

from fluvial import Count, Declaration, Last, Latest, Max, Mean, Pipeline, Topic, Tumbling
from support.chromium import OpenedPage
from support.fake_rows import MINUTE, NEWEST
from support.page_layout import frame_cpu_ms
from support.waiting import until

pytestmark = pytest.mark.extended

SENSOR = "/?view=views&table=sensor_minute&key=sensor-0007,temperature&span=6h"
FACTS = ".viewbody > .facts"
# CPU time of a frame on a slow machine.
SLOW_FRAME_MS = 100


def ready(opened: OpenedPage, address: str = SENSOR) -> Page:
    opened.go(address).locator(".readout tbody tr").first.wait_for()
    return opened.page


def series_is(page: Page, label: str) -> None:
    expect(page.locator(".readout tbody th")).to_have_text([re.compile(f"^{label}")])


def test_click_selects_a_series_and_mark_adds_one(opened: OpenedPage) -> None:
    page = ready(opened)
    page.get_by_role("option", name="sensor-0001 temperature").click()
    series_is(page, "sensor-0001 · temperature")
    page.get_by_role("option", name="sensor-0001 humidity").locator(".mark").click()
    expect(page.locator(".readout tbody tr")).to_have_count(2)
    expect(page.locator(".panels .title")).to_have_text(["temperature°C", "humidity%", "count"])
    page.get_by_label("Charts").select_option("together")
    expect(page.locator(".panels .title")).to_have_text(["value°C, %", "count"])
    page.get_by_role("option", name="sensor-0001 temperature").locator(".mark").click()
    expect(page.locator(".readout tbody tr")).to_have_count(1)
    page.go_back()
    expect(page.locator(".readout tbody tr")).to_have_count(2)


def test_series_can_be_searched_and_selected_by_keyboard(opened: OpenedPage) -> None:
    page = ready(opened)
    expect(page.locator(".count")).to_have_text("1,000+ keys")
    page.get_by_role("searchbox").focus()
    page.keyboard.type("sensor-42")
    expect(page.locator(".count")).to_have_text("200 keys")
    assert any("prefix=sensor-42" in url for url in opened.api.asked)
    page.keyboard.press("ArrowDown")
    expect(page.get_by_role("listbox")).to_be_focused()
    page.keyboard.press("ArrowDown")
    page.keyboard.press("Enter")
    series_is(page, "sensor-4200 · temperature")
    page.keyboard.press("ArrowDown")
    page.keyboard.press(" ")
    expect(page.locator(".readout tbody tr")).to_have_count(2)
    outline = page.evaluate("getComputedStyle(document.activeElement).outlineStyle")
    assert outline == "solid"


def test_enter_selects_the_typed_prefix_while_results_are_loading(opened: OpenedPage) -> None:
    page = ready(opened)
    page.get_by_role("searchbox").fill("sensor-4321,temp")
    page.keyboard.press("Enter")
    series_is(page, "sensor-4321 · temperature")


def test_controls_keep_focus_while_rows_are_loading(opened: OpenedPage) -> None:
    page = ready(opened, f"{SENSOR}&from=2026-03-01T04:00:00Z&to=2026-03-01T12:00:00Z")
    button = page.get_by_role("button", name="Zoom in")
    button.focus()
    for begin in ("06:00", "07:00", "07:30"):
        page.keyboard.press("Enter")
        expect(page.get_by_label("from, UTC")).to_have_value(f"2026-03-01 {begin}")
        expect(button).to_be_focused()


def test_list_of_ten_thousand_series_draws_only_visible_rows(opened: OpenedPage) -> None:
    page = ready(opened)
    page.get_by_role("listbox").focus()
    page.keyboard.press("End")
    expect(page.locator(".count")).to_have_text("10,000 keys")
    expect(page.locator(".row.active")).to_have_text("sensor-4999temperature")
    expect(page.locator(".row.active")).to_have_attribute("aria-setsize", "10000")
    assert page.locator(".row").count() < 60


@pytest.mark.trial
def test_ten_thousand_series_scroll_smoothly(opened: OpenedPage) -> None:
    page = ready(opened)
    page.get_by_role("listbox").press("End")
    expect(page.locator(".count")).to_have_text("10,000 keys")
    scrolling = frame_cpu_ms(page, "document.querySelector('.virtual').scrollTop = i * 9173")
    print(f"scrolling: {scrolling:.1f} ms a frame")
    assert scrolling < SLOW_FRAME_MS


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
    expect(page.locator(".readout caption")).to_contain_text("2026-03-01 12:59 UTC")
    page.keyboard.press("ArrowLeft")
    expect(page.locator(".readout caption")).to_contain_text("2026-03-01 12:58 UTC")
    expect(page.locator("#said")).to_have_text(
        re.compile(r"12:58 UTC\. sensor-0007 · temperature: +count 6, +mean 23\.\d+")
    )
    page.keyboard.press("+")
    expect(page).to_have_url(re.compile("from=2026-03-01T08:30:00Z&to=2026-03-01T11:30:00Z"))
    expect(page.locator(FACTS)).to_contain_text("180 rows")
    expect(page.locator(".plot").first).to_be_focused()
    page.keyboard.press("Shift+ArrowRight")
    expect(page).to_have_url(re.compile("from=2026-03-01T09:15:00Z&to=2026-03-01T12:15:00Z"))


def test_stacked_charts_are_aligned(opened: OpenedPage) -> None:
    def enlarge(_, response):
        for row in response["rows"]:
            row |= {name: str(1e9 + float(row[name])) for name in ("mean", "min", "max") if name in row}
        return response

    opened.api.edits["/v1/query"] = enlarge
    page = ready(opened, f"{SENSOR}&key=sensor-0007,humidity")
    lefts = "new Set([...document.querySelectorAll('.u-over')].map((plot) => plot.getBoundingClientRect().left)).size"
    expect(page.locator(".u-over")).to_have_count(3)
    until(lambda: page.evaluate(lefts) == 1, 60, "the charts are aligned")


def test_url_restores_range_columns_and_resolution(opened: OpenedPage) -> None:
    page = ready(
        opened,
        f"{SENSOR}&from=2026-02-01T00:00:00Z&to=2026-03-01T00:00:00Z&columns=mean,max&resolution=sensor_hour",
    )
    expect(page.get_by_role("checkbox", name="max")).to_be_checked()
    expect(page.get_by_role("checkbox", name="min")).not_to_be_checked()
    expect(page.get_by_label("Resolution")).to_have_value("sensor_hour")
    expect(page.locator(FACTS)).to_contain_text("672 rows of 1 chosen key from sensor_hour (1 h)")
    page.get_by_role("checkbox", name="min").focus()
    page.keyboard.press(" ")
    expect(page.get_by_role("checkbox", name="min")).to_be_focused()
    expect(page).to_have_url(re.compile("columns=mean,min,max"))


OWN_SQL = """
CREATE TABLE meters (meter VARCHAR NOT NULL, phase VARCHAR, watts DOUBLE, seen TIMESTAMPTZ NOT NULL)
WITH (key = 'meter', time = 'seen');
CREATE MATERIALIZED VIEW fine AS
SELECT meter, phase, window_start, avg(watts) AS power, max(watts) AS peak
FROM tumble(meters, seen, INTERVAL 1 MINUTE) GROUP BY ALL;
CREATE MATERIALIZED VIEW coarse AS
SELECT meter, phase, date_trunc('hour', seen) AS hour, round(avg(m.watts), 1) AS average FROM meters AS m GROUP BY ALL;
CREATE MATERIALIZED VIEW unrelated AS
SELECT meter, phase, date_trunc('day', seen) AS day, avg(watts) AS power FROM meters WHERE watts > 0 GROUP BY ALL;
CREATE MATERIALIZED VIEW newest AS SELECT meter, phase, max(seen) AS seen, arg_max(watts, seen) AS value FROM meters GROUP BY ALL;
"""


def declare_pipelines() -> Declaration:
    fields = {"meter": "string", "phase": "string", "value": "double"}
    time = {"name": "event_time", "type": {"type": "long", "logicalType": "timestamp-millis"}}
    schema = {"type": "record", "name": "Meter", "fields": [*({"name": n, "type": t} for n, t in fields.items()), time]}
    topic, key = Topic("meters", "Meter", key="meter"), ("meter", "phase")
    aggregates = {"power": Mean("value"), "peak": Max("value"), "n": Count()}
    fine = Pipeline(topic, key=key, window=Tumbling(timedelta(minutes=1)), aggregates=aggregates, table="fine")
    coarse = Pipeline(
        fine, key=key, window=Tumbling(timedelta(hours=1)), aggregates={"power": Mean("power")}, table="coarse"
    )
    newest = Pipeline(topic, key=key, window=Latest(), aggregates={"value": Last("value")}, table="newest")
    return Declaration((fine, coarse, newest), schemas=schema)


@pytest.mark.parametrize("views", [OWN_SQL, declare_pipelines], ids=["sql", "pipelines"])
def test_range_chooses_the_resolution_unless_the_user_does(opened: OpenedPage, views) -> None:
    opened.api.views = views
    page = ready(opened, "/?view=views&table=fine&key=sensor-0007,temperature&span=6h")
    options = page.get_by_label("Resolution").locator("option")
    expect(options).to_have_text(["Auto: fine (1 min)", "fine (1 min)", "coarse (1 h)"])
    page.get_by_role("link", name="30 d", exact=True).click()
    expect(options.first).to_have_text("Auto: coarse (1 h)")
    expect(page.locator(FACTS)).to_contain_text("720 rows of 1 chosen key from coarse (1 h)")
    expect(page.locator(".readout tbody th")).to_contain_text("720 rows")
    expect(page.get_by_role("link", name="CSV")).to_have_attribute("href", re.compile("table=coarse"))
    page.get_by_label("Resolution").select_option("fine")
    expect(page.locator(FACTS)).to_contain_text("The newest 2,000 rows of 1 chosen key from fine (1 min)")

    ready(opened, "/?view=views&table=coarse&key=sensor-0007,temperature&span=1h")
    expect(page.locator(FACTS)).to_have_text("60 rows of 1 chosen key from fine (1 min)")
    # No other view has this column.
    ready(opened, "/?view=views&table=fine&key=sensor-0007,temperature&span=30d&columns=peak")
    expect(page.locator(FACTS)).to_contain_text("The newest 2,000 rows")
    expect(options).to_have_count(0)


@pytest.mark.parametrize("views", [OWN_SQL, declare_pipelines], ids=["sql", "pipelines"])
def test_fleet_has_the_latest_rows_of_any_view_and_leads_to_their_history(opened: OpenedPage, views) -> None:
    opened.api.views = views
    page = opened.go("/?view=fleet&only=silent")
    expect(page.locator("select[name=table] option")).to_have_text(["newest"])
    expect(page.locator(".fleet tbody .tag")).to_have_text(["stopped 1 d earlier"] * 10)
    expect(page.locator(".fleet thead th").last).to_contain_text("power")
    page.locator(".fleet tbody a").first.click()
    expect(page.locator("h1")).to_have_text("fine")
    series_is(page, "sensor-0007 · humidity")


def test_times_are_shown_and_entered_in_the_chosen_zone(opened: OpenedPage) -> None:
    page = ready(opened, f"{SENSOR}&from=2026-03-01T10:00:00Z&to=2026-03-01T11:00:00Z&zone=Asia/Kolkata")
    expect(page.get_by_label("to, Asia/Kolkata")).to_have_value("2026-03-01 16:30")
    page.get_by_label("from, Asia/Kolkata").fill("2026-03-01 16:00")
    page.get_by_role("button", name="Show").click()
    expect(page).to_have_url(re.compile("from=2026-03-01T10:30:00Z&to=2026-03-01T11:00:00Z"))
    page.get_by_label("Time zone").select_option("UTC")
    expect(page.locator(".readout .when")).to_have_text("2026-03-01 10:59")


def test_early_rows_are_marked(opened: OpenedPage) -> None:
    page = ready(opened)
    expect(page.locator(".legend").first).to_contain_text("early: may still change")
    expect(page.locator(".readout .tag")).to_have_text("early")
    page.locator(".plot").first.focus()
    page.keyboard.press("Home")
    expect(page.locator(".readout .tag")).to_have_count(0)


def test_a_change_moves_the_range_and_keeps_the_controls(opened: OpenedPage, monkeypatch: pytest.MonkeyPatch) -> None:
    page = ready(opened)
    controls = "document.querySelectorAll('.taken a, .taken button, .toolbar select')"
    page.evaluate(f"{controls}.forEach((control) => {{ control.same = true; }})")
    page.get_by_label("from, UTC").fill("2026-03-01 1")
    monkeypatch.setattr("support.fake_rows.NEWEST", NEWEST + MINUTE)
    expect(page.locator(".readout .when")).to_have_text("2026-03-01 13:00")
    expect(page.locator(FACTS)).to_contain_text("360 rows")
    expect(page.get_by_label("to, UTC")).to_have_value("2026-03-01 13:01")
    expect(page.get_by_label("from, UTC")).to_have_value("2026-03-01 1")
    assert set(page.evaluate(f"[...{controls}].map((control) => control.same)")) == {True}


def test_many_keys_share_a_few_thousand_rows(opened: OpenedPage) -> None:
    keys = "".join(f"&key=sensor-000{number},humidity" for number in range(3))
    page = ready(opened, f"{SENSOR}{keys}".replace("6h", "24h"))
    expect(page.locator(FACTS)).to_have_text("96 rows of 4 chosen keys from sensor_hour (1 h)")


def test_exact_range_is_validated(opened: OpenedPage) -> None:
    page = ready(opened)
    begin, end = page.get_by_label("from, UTC"), page.get_by_label("to, UTC")
    begin.fill("2026-03-01 10:00")
    end.fill("2026-03-01 09:00")
    page.get_by_role("button", name="Show").click()
    assert "from=" not in page.url
    end.fill("2026-03-01 11:00")
    begin.fill("2026-02-31")
    page.get_by_role("button", name="Show").click()
    expect(page.locator(".instant:invalid")).to_have_attribute("name", "from")
    begin.fill("2026-03-01 10:00")
    page.get_by_role("button", name="Show").click()
    expect(page.locator(FACTS)).to_contain_text("60 rows of 1 chosen key from sensor_minute")


def test_rows_can_be_downloaded_and_queried_by_commands(opened: OpenedPage) -> None:
    page = ready(opened, f"{SENSOR}&from=2026-03-01T10:00:00Z&to=2026-03-01T11:00:00Z")
    href = page.get_by_role("link", name="CSV").get_attribute("href")
    query = "table=sensor_minute&key=sensor-0007,temperature&from=2026-03-01T10:00:00Z&to=2026-03-01T11:00:00Z&zone=UTC"
    assert href == f"/v1/query?{query}&format=spreadsheet"
    lines = [b.get_attribute("data-line") for b in page.locator(".taken button").all()]
    assert lines[0] == f"curl '{opened.api.url}/v1/query?{query}&format=csv'"
    expected = (
        "fluvial query sensor_minute sensor-0007 temperature --from 2026-03-01T10:00:00Z --to 2026-03-01T11:00:00Z "
        "--zone UTC"
    )
    assert lines[1] == expected
    assert lines[2] == f"{expected} --format parquet --output sensor_minute.parquet"
