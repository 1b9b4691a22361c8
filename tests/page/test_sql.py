"""The SQL tab: statements, results as tables and charts, errors and downloads."""

import pytest
from playwright.sync_api import Page, expect

from support.chromium import OpenedPage
from support.fake_rows import HOUR, MARKUP, NEWEST, iso
from support.page_layout import low_contrast_texts, overflow_px

pytestmark = pytest.mark.extended


def run(opened: OpenedPage, columns: list[tuple[str, str]], rows: list[list], *, truncated: bool = False) -> Page:
    named = [{"name": name, "type": kind} for name, kind in columns]
    opened.api.result = {"columns": named, "rows": rows, "truncated": truncated, "zone": "UTC"}
    page = opened.go("/?view=sql")
    page.get_by_label("Statement").fill("SELECT '&' -- 100%")
    page.keyboard.press("Control+Enter")
    return page


def test_times_and_numbers_are_lines_per_text(opened: OpenedPage) -> None:
    rows = [[name, iso(NEWEST - i * HOUR), i + 0.5, 2] for i in range(5) for name in ("a", MARKUP)]
    page = run(opened, [("meter", "text"), ("hour", "timestamp"), ("time", "number"), ("time", "integer")], rows)

    expect(page.locator(".panels .title")).to_have_text(["time", "time (4)"])
    expect(page.locator(".readout tbody th")).to_have_text(["a5 rows", f"{MARKUP}5 rows"])
    expect(page.locator(".result tbody tr").nth(1).locator("td")).to_have_text([MARKUP, "2026-03-01 12:59", "0.5", "2"])
    assert opened.api.statements == [{"sql": "SELECT '&' -- 100%", "values": "text"}]
    assert (page.locator("img").count(), low_contrast_texts(page)) == (0, [])
    expect(page.locator(".result tbody tr").last).to_be_in_viewport()
    expect(page.locator("canvas").first).to_be_in_viewport()
    page.set_viewport_size({"width": 390, "height": 844})
    page.reload()
    expect(page.get_by_label("Statement")).to_have_text("SELECT '&' -- 100%")
    expect(page.locator(".result tbody tr")).to_have_count(10)
    expect(page.locator(".result tbody tr").first).to_be_in_viewport()
    assert overflow_px(page) == 0


def test_labels_and_numbers_are_bars(opened: OpenedPage) -> None:
    page = run(opened, [("store", "text"), ("profit", "number")], [["a", 30], ["b", -10], [None, None]], truncated=True)

    expect(page.locator(".bars .name")).to_have_text(["a", "b", "(null)"])
    styles = page.locator(".bars .bar").evaluate_all("(bars) => bars.map((b) => [b.style.marginLeft, b.style.width])")
    assert styles == [["25%", "75%"], ["0%", "25%"], ["25%", "0%"]]
    expect(page.locator(".taken")).to_contain_text("The first 3 rows")
    with page.expect_download():
        page.get_by_role("button", name="CSV").click()
    assert opened.api.statements[-1]["format"] == "spreadsheet"


def test_other_results_have_no_chart(opened: OpenedPage) -> None:
    columns = [("n", "integer"), ("tags", "list"), ("at", "timestamp")]
    page = run(opened, columns, [[1234567, ["a", "b"], "infinity"]])

    expect(page.locator(".result td")).to_have_text(["1234567", "[a, b]", "infinity"])
    expect(page.locator(".panel")).to_have_count(0)


def test_refused_statement_can_be_allowed_to_read_more(opened: OpenedPage) -> None:
    opened.expected.append("400")
    problem = {"title": "Too much", "detail": f"LINE 1: {MARKUP}\n   ^", "next": "add a range", "estimate": 5_000_000}
    opened.api.failing = {"/v1/sql": (400, problem)}
    page = run(opened, [("n", "integer")], [[1]])

    expect(page.locator(".state.failed .lines")).to_contain_text(MARKUP)
    opened.api.failing = {}
    page.get_by_role("button", name="Read up to 5,000,000 rows").click()
    expect(page.locator(".result td")).to_have_text("1")
    assert opened.api.statements[-1]["max_read"] == 5_000_000


def test_a_result_is_shown_in_its_own_zone_until_one_is_chosen(opened: OpenedPage) -> None:
    columns = [{"name": "window_start", "type": "timestamp"}]
    rows = [["2026-03-29T00:00:00+01:00"]]
    opened.api.result = {"columns": columns, "rows": rows, "truncated": False, "zone": "Europe/Berlin"}
    page = opened.go("/?view=sql&sql=FROM+meter_day")

    expect(page.locator(".result td")).to_have_text("2026-03-29 00:00")
    expect(page.locator(".taken")).to_contain_text("times in Europe/Berlin")
    page.get_by_label("Time zone").select_option("UTC")
    expect(page.locator(".result td")).to_have_text("2026-03-28 23:00")
    assert [statement.get("zone") for statement in opened.api.statements] == [None, "UTC"]


def test_editor_highlights_and_completes_without_trapping_the_keyboard(opened: OpenedPage) -> None:
    page = opened.go("/?view=sql")
    expect(page.locator(".schema summary").first).to_have_text("posts")
    editor = page.get_by_label("Statement")
    editor.wait_for()
    page.locator("#theme").press("Tab")
    expect(editor).to_be_focused()
    editor.press_sequentially("FROM netw")
    expect(page.get_by_role("listbox").get_by_role("option")).to_have_text(["network_minutetable"])
    page.get_by_role("option", name="network_minute").click()
    page.keyboard.insert_text(" SELECT dist")
    page.get_by_role("option", name="bigint").filter(has_text="distinct").click()

    expect(editor).to_have_text('FROM network_minute SELECT "distinct"')
    expect(editor.locator(".keyword")).to_have_text(["FROM", "SELECT"])
    page.keyboard.press("Tab")
    expect(page.get_by_role("button", name="Run")).to_be_focused()


def test_an_error_is_underlined_until_the_statement_changes(opened: OpenedPage) -> None:
    opened.expected.append("400")
    page = opened.go("/?view=sql")
    statement = "SELECT '🌊🌊',\n  nope FROM "
    page.get_by_label("Statement").fill(statement)
    for position, word in ((0, "SELECT"), (statement.index("nope"), "nope"), (len(statement), "FROM")):
        opened.api.failing = {"/v1/sql": (400, {"title": "Invalid statement", "detail": MARKUP, "position": position})}
        page.keyboard.press("Control+Enter")
        expect(page.locator(".cm-lintRange-error")).to_have_text(word)
    page.keyboard.press("Control+a")
    page.keyboard.type("x")
    expect(page.get_by_label("Statement")).to_have_text("x")
    expect(page.locator(".cm-lintRange-error")).to_have_count(0)


def test_earlier_statements_are_recalled_and_those_of_a_key_are_forgotten_with_it(opened: OpenedPage) -> None:
    page = run(opened, [("n", "integer")], [[1]])
    history = page.locator(".history li")
    expect(history).to_have_count(1)
    opened.go("/?view=sql&sql=FROM+a")
    expect(history).to_have_text(["FROM a", "SELECT '&' -- 100%"])
    history.last.click()
    expect(page.get_by_label("Statement")).to_have_text("SELECT '&' -- 100%")
    page.get_by_label("Clear the history").click()
    expect(history).to_have_count(0)

    page.evaluate("sessionStorage.setItem('fluvial-api-key', 'first')")
    page.get_by_role("button", name="Run").click()
    expect(history).to_have_count(1)
    page.evaluate("import('/static/js/api.js').then((api) => api.useApiKey('second'))")
    assert "SELECT" not in page.evaluate("JSON.stringify([localStorage, sessionStorage])")


def test_a_stored_table_is_listed_and_its_warnings_are_shown(opened: OpenedPage) -> None:
    opened.api.views = "CREATE TABLE rooms (room VARCHAR PRIMARY KEY);"
    columns = [{"name": "room", "type": "text"}]
    opened.api.result = {"columns": columns, "rows": [["a"]], "truncated": False, "zone": "UTC", "warnings": [MARKUP]}
    page = opened.go("/?view=sql")
    page.locator(".schema summary").get_by_text("rooms").click()
    page.get_by_role("link", name="Show some rows").click()

    expect(page.locator(".verdict")).to_have_text(f"Warning: {MARKUP}")
    assert opened.api.statements == [{"sql": "SELECT *\nFROM rooms\nLIMIT 100", "values": "text"}]
