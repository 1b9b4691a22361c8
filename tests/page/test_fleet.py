"""The overview of a fleet of 10,000 series."""

import csv
import re

import pytest
from playwright.sync_api import Page, expect

from support.chromium import OpenedPage
from support.fake_rows import MARKUP, NEWEST

pytestmark = pytest.mark.extended


def open_fleet(opened: OpenedPage, parameters: str = "") -> Page:
    opened.go(f"/?view=fleet{parameters}").locator(".fleet tbody tr").first.wait_for()
    return opened.page


def test_devices_are_sorted_searched_and_linked_without_reading_them_again(opened: OpenedPage) -> None:
    page = open_fleet(opened)
    first, values = page.locator(".fleet tbody tr").first, page.locator(".fleet tbody td.n")
    expect(page.locator("h1")).to_have_text("Fleet10,000 series")
    expect(first.locator(".spark path")).to_have_attribute("d", re.compile("L"))
    page.get_by_role("link", name="value", exact=True).click()
    expect(values.first).to_have_text("975.5")
    page.keyboard.press("Enter")
    expect(values.first).to_have_text("-0.5")
    page.get_by_role("link", name="Next").click()
    expect(page.locator(".facts")).to_contain_text("51–100 of 10,000")
    page.get_by_label("Find devices").fill("ONERROR")
    expect(first).to_contain_text(MARKUP)
    assert page.locator("img").count() == 0
    assert len([url for url in opened.api.asked if "query?table=sensor_latest" in url]) == 10_000 // 200
    first.get_by_role("link").click()
    expect(page.locator("h1")).to_have_text("sensor_minute")
    expect(page.locator(".readout tbody th")).to_contain_text(["sensor-0001 · humidity"])


def test_silent_devices_are_those_behind_the_newest_one(opened: OpenedPage) -> None:
    page = open_fleet(opened)
    expect(page.locator(".titleline .tag")).to_have_text("all silent, 10 stopped earlier")
    expect(page.locator(".verdict")).to_contain_text("Nothing has arrived from any device")
    page.get_by_label("Only stopped earlier").check()
    expect(page.locator(".fleet tbody .tag")).to_have_text(["stopped 1 d earlier"] * 10)
    page.evaluate(f"void (Date.now = () => {NEWEST})")
    page.get_by_label("Silent after").select_option("1h")
    expect(page.locator(".titleline .tag")).to_have_text("10 silent")
    expect(page.locator(".fleet tbody .tag")).to_have_text(["silent for 1 d"] * 10)
    page.get_by_label("Silent after").select_option("7d")
    expect(page.locator(".state.empty")).to_contain_text("No silent devices")


def test_download_has_all_listed_devices_and_no_formulas(opened: OpenedPage) -> None:
    page = open_fleet(opened, "&find=sensor-00&sort=-value")
    with page.expect_download() as download:
        page.get_by_role("button", name="CSV").click()
    rows = list(csv.DictReader(download.value.path().read_text(encoding="utf-8").splitlines()))

    assert len(rows) == 200
    assert [(row["sensor_id"], row["value"]) for row in (rows[0], rows[-1])] == [
        ("sensor-0099", "98.5"),
        ("sensor-0003", ""),
    ]
    assert {row["site"] for row in rows if row["sensor_id"] == "sensor-0002"} == {"'=HYPERLINK(\"x\");'+1"}
    assert {row["sensor_id"] for row in rows if row["silent"] == "true"} == {"sensor-0007"}


def test_too_large_fleet_says_so_and_reads_other_keys_by_their_beginning(opened: OpenedPage) -> None:
    def keep_few(parameters, answer):
        # Series without times need no further requests.
        for entry in [] if "prefix" in parameters else answer["series"][2:]:
            entry["last_seen"] = None
        return answer

    opened.api.edits["/v1/series"] = keep_few
    page = open_fleet(opened, "&table=sensor_minute")
    expect(page.locator(".verdict").first).to_contain_text("Only the first 2 series were read")
    page.get_by_label("Find devices").fill("sensor-4999")
    expect(page.locator(".fleet tbody th")).to_have_text(["sensor-4999"] * 2)
    expect(page.locator(".fleet tbody .time").first).to_have_text("2026-03-01 13:00")
