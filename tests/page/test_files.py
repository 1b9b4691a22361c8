"""The page's files: no inline code, no external resources, small modules; and its pure functions, run in the browser."""

import csv
import io
import json
import re
from typing import Any

import duckdb
import pyarrow as pa

from fluvial.base.output.tabular import escape_formulas
from fluvial.serving.page import CONTENT_SECURITY_POLICY, INDEX, STATIC
from support.chromium import OpenedPage

OWN = [p for p in STATIC.rglob("*") if p.suffix in (".js", ".css", ".html") and "vendor" not in p.parts]


def test_policy_forbids_inline_code_and_external_resources() -> None:
    assert "unsafe" not in CONTENT_SECURITY_POLICY
    assert "http" not in CONTENT_SECURITY_POLICY
    assert "require-trusted-types-for 'script'" in CONTENT_SECURITY_POLICY
    text = INDEX.read_text()
    assert not re.search(r"<script(?![^>]*\bsrc=)|<style|\sstyle=|\son\w+=", text)


def test_files_have_no_external_urls() -> None:
    for path in OWN:
        urls = set(re.findall(r"https?://[^\s\"'`)]+", path.read_text())) - {"http://www.w3.org/2000/svg"}
        assert urls == set(), path


def test_strings_are_never_parsed_as_markup() -> None:
    for path in OWN:
        assert not re.search(r"innerHTML|outerHTML|insertAdjacentHTML|document\.write|\beval\(", path.read_text()), path


def test_modules_are_short() -> None:
    assert [p.name for p in OWN if p.suffix == ".js" and len(p.read_text().splitlines()) > 250] == []


def test_each_library_has_its_licence() -> None:
    folders = sorted((STATIC / "vendor").iterdir())
    assert [folder.name for folder in folders] == ["codemirror", "dagre", "uplot"]
    assert all("Permission is hereby granted" in (folder / "LICENSE").read_text() for folder in folders)


def evaluate_in(opened: OpenedPage, module: str, expression: str) -> Any:
    """Evaluate an expression of the module ``m`` in the page."""
    if opened.page.url == "about:blank":
        opened.go("/?view=nothing")
    return opened.page.evaluate(f"import('/static/js/{module}.js').then((m) => {expression})")


def test_keys_with_commas_and_percent_signs_round_trip(opened: OpenedPage) -> None:
    parts = ["a,b", "100%", "%2C", "", "é"]
    assert evaluate_in(opened, "keys", "m.joinKey(['a,b', '100%', '%2C', '', 'é'])") == "a%2Cb,100%25,%252C,,é"
    assert evaluate_in(opened, "keys", "m.splitKey(m.joinKey(['a,b', '100%', '%2C', '', 'é']))") == parts


def test_times_are_utc_and_durations_have_two_units(opened: OpenedPage) -> None:
    assert evaluate_in(opened, "time", "m.parseInstant('2026-03-01 12:00')") == 1_772_366_400_000
    assert evaluate_in(opened, "time", "m.parseInstant('2026-03-01T13:00+01:00')") == 1_772_366_400_000
    assert evaluate_in(opened, "time", "m.parseInstant('yesterday')") is None
    assert evaluate_in(opened, "time", "[5, 61000, 93600000, 864e5 * 268].map(m.duration)") == [
        "5 ms",
        "1 min 1 s",
        "1 d 2 h",
        "268 d",
    ]


def test_number_formats(opened: OpenedPage) -> None:
    assert evaluate_in(opened, "format", "[m.number(-12.3456789), m.number(0.1 + 0.2), m.integer(1234567)]") == [
        "−12.3457",
        "0.3",
        "1,234,567",
    ]
    assert evaluate_in(opened, "format", "m.number(1234567.891)") == "1,234,567.89"
    shown = "[9_999, 123_456, 999_700, -1_234_567, 999_600_000].map(m.short)"
    assert evaluate_in(opened, "format", shown) == ["9,999", "123 k", "1.00 M", "−1.23 M", "1.00 G"]


def test_doubles_are_only_rounded_if_they_have_many_digits(opened: OpenedPage) -> None:
    texts = {
        "52.520008": "52.520008",
        "0.30000000000000004": "0.3",
        "-23.333333333333332": "-23.3333",
        "1e+21": "1e+21",
    }
    texts |= {"1234567.123456789": "1234567.12", "3.333333333333333e-7": "3.33333e-7"}
    expression = f"{list(texts)}.map((text) => m.valueText(text, {{type: 'number'}}))"
    assert evaluate_in(opened, "values", expression) == list(texts.values())


def test_numbers_are_sorted_by_all_of_their_digits(opened: OpenedPage) -> None:
    ordered = [
        "-inf",
        "-9007199254740993",
        "-9007199254740992",
        "2.5",
        "10",
        "9007199254740992",
        "9007199254740993",
        "inf",
        "nan",
    ]
    assert evaluate_in(opened, "values", f"{ordered[::-1]}.sort((a, b) => m.compareValues(a, b, 'number'))") == ordered


def test_refresh_updates_elements_after_a_replaced_one(opened: OpenedPage) -> None:
    before, after = ("m.h('i'), m.h('b', {}, '1')", "m.h('u'), m.h('b', {}, '2')")
    expression = f"((e) => (m.refresh(e, {after}), e.textContent + e.childElementCount))(m.h('p', {{}}, {before}))"
    assert evaluate_in(opened, "dom", expression) == "22"


def test_zones_follow_daylight_saving_time(opened: OpenedPage) -> None:
    texts = ["2026-03-29 01:59", "2026-03-29 02:30", "2026-03-29 03:00", "2026-10-25 02:30", "2026-10-25 03:00"]
    times = f"{texts}.map((text) => m.parseInstant(text, m.fromWall))"
    expression = (
        f"(m.useZone('Europe/Berlin'), {times}.map((ms) => [m.rfc3339(ms).slice(11, 16), m.instant(ms).slice(11)]))"
    )
    assert evaluate_in(opened, "time", expression) == [
        ["00:59", "01:59"],
        ["01:30", "03:30"],
        ["01:00", "03:00"],
        ["00:30", "02:30"],
        ["02:00", "03:00"],
    ]


def test_frame_has_gaps_at_missing_windows_and_splits_early_rows(opened: OpenedPage) -> None:
    columns = "{time: [0, 10, 21, 60], mean: [1, 2, 3, 4], final: [true, true, true, false]}"
    frame = f"m.frameOf([{{key: ['a'], joined: 'a', columns: {columns}}}], ['mean'], 10)"
    parts = "[f.x, f.series[0].values.get('mean'), f.series[0].firstEarly]"
    assert evaluate_in(opened, "chart/frame", f"((f) => {parts})({frame})") == [
        [0, 10, 21, 31, 60],
        [1, 2, 3, None, 4],
        4,
    ]
    series = "{firstEarly: 2, row: [0, 1, 2], columns: {final: [true, true, false]}}"
    assert evaluate_in(opened, "chart/frame", f"m.split([1, 2, 3], {series})") == [[1, 2, None], [None, 2, 3]]


def test_resolutions_without_rows_of_the_range_or_with_too_many_are_skipped(opened: OpenedPage) -> None:
    expression = """(() => {
      const day = 864e5, now = 1e4 * day;
      const tables = [{step_ms: day / 24, retention_ms: 90 * day}, {step_ms: day}, {step_ms: 28 * day}];
      const choose = ([i, from, to]) =>
        m.chooseResolution(tables[i], tables, {from: now - from * day, to: now - to * day}, 2000, now);
      return [[0, 7, 0], [0, 365, 0], [0, 3650, 0], [0, 107, 100], [1, 30, 0], [1, 2, 0]].map((c) => tables.indexOf(choose(c)));
    })()"""
    assert evaluate_in(opened, "resolution", expression) == [0, 1, 2, 1, 1, 0]


def test_graph_fills_the_width_and_nothing_overlaps(opened: OpenedPage) -> None:
    inputs = {"a": "", "b": "", "join": "a b", "hour": "join", "stores": "", "day": "hour stores a"}
    inputs |= {"latest": "a", "other": "", "total": "other", "alone": ""}
    nodes = [{"id": name, "inputs": [{"node": node} for node in text.split()]} for name, text in inputs.items()]
    heights = [[name, 20 * len(name)] for name in inputs]
    expression = f"((g) => [[...g.boxes.values()], g.edges])(m.layOut({nodes}, 1400, () => new Map({heights})))"
    boxes, edges = evaluate_in(opened, "views/graph-layout", expression)

    assert 1390 < max(box["x"] + box["width"] for box in boxes) <= 1400
    crossings = [point for edge in edges for point in edge["points"][1:-1:2]]
    assert len(crossings) == 2
    for box in boxes:
        column = [other for other in [*boxes, *crossings] if other["x"] == box["x"]]
        assert [other for other in column if box["y"] <= other["y"] <= box["y"] + box["height"]] == [box]
    ends = {(point["x"], point["y"]) for edge in edges for point in (edge["points"][0], edge["points"][-1])}
    assert len(ends) == 2 * len(edges) == 16


def test_sparkline_connects_rare_readings_but_not_across_an_outage(opened: OpenedPage) -> None:
    points = [[minute, 1] for minute in (0, 15, 30, 45, 120)]
    drawing = f"m.sparkline({points}, {{from: 0, to: 120, step: 1, width: 120, height: 22}}).innerHTML"
    assert re.findall(r"[ML]|<circle", evaluate_in(opened, "spark", drawing)) == [*"MLLLM", "<circle"]


def test_names_are_quoted_where_duckdb_needs_it(opened: OpenedPage) -> None:
    with duckdb.connect() as database:
        names = [name for (name,) in database.sql("SELECT keyword_name FROM duckdb_keywords()").fetchall()]
        names += ['a "b"', "1st"]
        quoted = evaluate_in(opened, "sql/words", f"{json.dumps(names)}.map(m.quoteName)")
        database.register("words", pa.table({name: [name] for name in names}))
        assert database.sql(f"SELECT {', '.join(quoted)} FROM words").fetchall() == [tuple(names)]


def test_spreadsheets_get_the_same_texts_as_from_the_api(opened: OpenedPage) -> None:
    texts = ["=1+1", " @x", "a;-b", 'x\n"+y', "\tz", "-1.5", "＝1", 'say "a, b"', "a-b", ""]
    written = evaluate_in(opened, "export", f"m.spreadsheetCsv([{json.dumps([*texts, -2, None])}])")
    assert list(csv.reader(io.StringIO(written))) == [[*escape_formulas(pa.array(texts)).to_pylist(), "-2", ""]]
