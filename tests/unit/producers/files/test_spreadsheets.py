"""Spreadsheets give the same readings as their CSV export."""

from collections.abc import Mapping, Sequence
from datetime import UTC, datetime
from pathlib import Path
from xml.sax.saxutils import escape
from zipfile import ZipFile
from zoneinfo import ZoneInfo

import pytest

from fluvial.producers.convert.time_formats import AUTO
from fluvial.producers.convert.times import TimeRules
from fluvial.producers.files.events import build_events
from fluvial.producers.files.import_plan import ImportRequest
from fluvial.producers.files.source_files import ImportFileError, SourceFile
from fluvial.producers.inference.files.tables import infer_table
from fluvial.stream_apps.declare.sql.definitions import SqlColumn
from support.importing import READING, events, open_source, plan, rejected
from support.table_imports import Imported, import_table, infer_and_import
from support.table_rows import table_of

# Bytes are the XML of a cell after its position.
Cell = str | bytes | float | datetime | None
MAIN = "http://schemas.openxmlformats.org/spreadsheetml/2006/main"
RELATED = "http://schemas.openxmlformats.org/officeDocument/2006/relationships"
PACKAGE = "http://schemas.openxmlformats.org/package/2006/relationships"


def xlsx(path: Path, sheets: Mapping[str, Sequence[Sequence[Cell]]]) -> Path:
    """Write a workbook. A date is a day number with a format, as in every spreadsheet."""
    names = list(enumerate(sheets, 1))
    listed = "".join(f'<sheet name="{name}" sheetId="{i}" r:id="r{i}"/>' for i, name in names)
    parts = {
        "_rels/.rels": _links({1: ("officeDocument", "xl/workbook.xml")}),
        "xl/_rels/workbook.xml.rels": _links({i: ("worksheet", f"worksheets/{i}.xml") for i, _ in names}),
        "xl/styles.xml": f'<styleSheet xmlns="{MAIN}"><cellXfs><xf numFmtId="0"/><xf numFmtId="22"/></cellXfs></styleSheet>',
        "xl/workbook.xml": f'<workbook xmlns="{MAIN}" xmlns:r="{RELATED}"><sheets>{listed}</sheets></workbook>',
    }
    for i, name in names:
        rows = "".join(f'<row r="{r}">{_row(cells, r)}</row>' for r, cells in enumerate(sheets[name], 1))
        parts[f"xl/worksheets/{i}.xml"] = f'<worksheet xmlns="{MAIN}"><sheetData>{rows}</sheetData></worksheet>'
    with ZipFile(path, "w") as file:
        for name, text in parts.items():
            file.writestr(name, text)
    return path


def _links(targets: Mapping[int, tuple[str, str]]) -> str:
    links = (f'<Relationship Id="r{i}" Type="{RELATED}/{kind}" Target="{to}"/>' for i, (kind, to) in targets.items())
    return f'<Relationships xmlns="{PACKAGE}">{"".join(links)}</Relationships>'


def _row(cells: Sequence[Cell], row: int) -> str:
    out = ""
    for column, cell in zip("ABCDEFGH", cells, strict=False):
        if isinstance(cell, str):
            out += f'<c r="{column}{row}" t="inlineStr"><is><t>{escape(cell)}</t></is></c>'
        elif isinstance(cell, bytes):
            out += f'<c r="{column}{row}" {cell.decode()}</c>'
        elif isinstance(cell, datetime):
            days = (cell - datetime(1899, 12, 30)).total_seconds() / 86_400
            out += f'<c r="{column}{row}" s="1"><v>{days!r}</v></c>'
        elif cell is not None:
            out += f'<c r="{column}{row}"><v>{cell!r}</v></c>'
    return out


def readings(source: SourceFile, request: ImportRequest) -> list[tuple[object, ...]]:
    import_plan = plan(request, READING, [source])
    chunks = [build_events(c, import_plan) for c in source.chunks(import_plan.source_columns, import_plan.melt)]
    assert not rejected(chunks)
    return [(e["sensor_id"], e["metric"], e["event_time"], e["value"]) for e in events(chunks)]


def test_sheet_with_title_units_dates_and_numbers_is_read_like_csv(tmp_path: Path) -> None:
    start, midnight = datetime(2024, 10, 16, 12, 15), datetime(2024, 10, 17)
    path = xlsx(tmp_path / "f.xlsx", {
        "Empty": [],
        "Notes": [["Exported in May"], ["Ada"]],
        "Data": [
            ["Greenhouse"], [], ["Device", "Time", "Temp", "Hum"], [None, None, "°C", "%"],
            [41.0, start, 27.125, "1.234,5"], [], ["0042", midnight, -0.5, None],
        ],
        "Old": [["x"]],
    })  # fmt: skip
    source = open_source(path, decimal=",")
    assert source.findings()[0] == "sheet Data is read, not Empty, Notes, Old; choose with --sheet"
    zone = ZoneInfo("Europe/Berlin")
    request = ImportRequest(
        columns={"sensor_id": "device", "event_time": "time"}, melt=("Temp", "Hum"),
        times=TimeRules(zone, time_format=AUTO), decimal=",",
    )  # fmt: skip
    first, second = (int(t.replace(tzinfo=zone).timestamp()) * 1000 for t in (start, midnight))
    # A number is not read as 27,125, although texts have decimal commas.
    assert readings(source, request) == [
        ("41", "Temp", first, 27.125), ("41", "Hum", first, 1234.5), ("0042", "Temp", second, -0.5),
    ]  # fmt: skip


def test_column_with_dates_and_day_first_texts_is_read(tmp_path: Path) -> None:
    """Spreadsheets with English settings turn 01/02/2024 into a date, but not 13/02/2024."""
    rows: list[list[Cell]] = [["sensor_id", "metric", "event_time", "value"]]
    rows += [["a", "t", datetime(2024, 2, 12), 1.0], ["a", "t", "13/02/2024", 2.0]]
    request = ImportRequest(times=TimeRules(UTC, time_format="day-first"))
    days = [datetime(2024, 2, day, tzinfo=UTC).timestamp() * 1000 for day in (12, 13)]
    found = readings(open_source(xlsx(tmp_path / "f.xlsx", {"a": rows})), request)
    assert found == [("a", "t", days[0], 1.0), ("a", "t", days[1], 2.0)]


def test_unreadable_and_missing_sheets_are_explained(tmp_path: Path) -> None:
    path = xlsx(tmp_path / "f.xlsx", {"a": [], "b": [["id"]]})
    with pytest.raises(ImportFileError, match=r"has no sheet c.*sheets are a, b"):
        open_source(path, sheet="c")
    with pytest.raises(ImportFileError, match="sheet is empty"):
        open_source(path, sheet="a")
    path.write_bytes(b"\xd0\xcf\x11\xe0")
    with pytest.raises(ImportFileError, match=r"cannot be read as a spreadsheet.*save the sheet as CSV"):
        open_source(path)


def test_inferred_table_keeps_the_cells_of_a_sheet(tmp_path: Path) -> None:
    sold_at = datetime(2026, 3, 14, 10, 15)
    rows: list[list[Cell]] = [["Item", "Sold at", "Price (€)"], [41001, sold_at, 2.5], ["41002B", sold_at, None]]
    _, imported = infer_and_import(xlsx(tmp_path / "sales.xlsx", {"sales": rows}))
    assert imported.values("Item") == ["41001", "41002B"]
    assert imported.values("Sold_at") == [sold_at.replace(tzinfo=UTC)] * 2
    assert imported.values("Price") == [2.5, None]


ERRORS = {
    b't="e"><f>A9</f><v>#REF!</v>': "#REF!",
    b't="e"><v>#DIV/0!</v>': "#DIV/0!",
    b"><f>1+1</f>": "#NOT_CALCULATED!",
    b"><f>1+1</f><v></v>": "#NOT_CALCULATED!",
    b't="n"><f t="shared" si="0"/><v />': "#NOT_CALCULATED!",
}


def import_column(path: Path, sql_type: str, options: str = "") -> Imported:
    return import_table(
        table_of(SqlColumn("id", "BIGINT"), SqlColumn("v", sql_type), primary_key=("id",)), path, options
    )


@pytest.mark.parametrize("sql_type", ["DOUBLE", "DECIMAL(6,2)", "VARCHAR", "JSON"])
@pytest.mark.parametrize("cell", ERRORS)
def test_cell_with_an_error_rejects_its_line_unless_it_is_unread_or_named_as_null(
    cell: bytes, sql_type: str, tmp_path: Path
) -> None:
    results: list[Cell] = [b"><f>1+1</f><v>2</v>", b't="str"><f>""</f><v></v>', b't="e"><v>#N/A</v>']
    rows: list[list[Cell]] = [[number, result, cell] for number, result in enumerate([*results, cell])]
    path = xlsx(tmp_path / "f.xlsx", {"a": [["id", "v", "unread"], *rows]})
    imported = import_column(path, sql_type)
    assert [value and float(value) for value in imported.values("v")] == [2, None, None]
    [reason] = imported.reasons
    assert reason.startswith(f"v: the cell has the error {ERRORS[cell]}")
    assert import_column(path, sql_type, f"--null '{ERRORS[cell]}' --null '#N/A'").values("v")[1:] == [None] * 3


def test_errors_of_opendocument_reject_their_lines(tmp_path: Path) -> None:
    error = 'table:formula="of:=1/0" office:value-type="string" office:string-value="" calcext:value-type="error"'
    cells = [
        '<table:table-cell table:formula="of:=1+1" office:value-type="float" office:value="2"/>',
        '<table:table-cell table:formula="of:=1+1"/>',
        *(f"<table:table-cell {error}><text:p>{text}</text:p></table:table-cell>" for text in ("#DIV/0!", "Err:502")),
    ]
    text = '<table:table-cell office:value-type="string" office:string-value="{}"/>'.format
    rows = [text("id") + text("v"), *(text(number) + cell for number, cell in enumerate(cells))]
    table = "".join(f"<table:table-row>{row}</table:table-row>" for row in rows)
    with ZipFile(tmp_path / "f.ods", "w") as file:
        file.writestr("mimetype", "application/vnd.oasis.opendocument.spreadsheet")
        file.writestr("META-INF/manifest.xml", "<manifest:manifest/>")
        file.writestr(
            "content.xml", f'<office:spreadsheet><table:table table:name="a">{table}</table:table></office:spreadsheet>'
        )
    imported = import_column(tmp_path / "f.ods", "DOUBLE")
    assert (imported.values("v"), len(imported.reasons)) == ([2], 3)


def test_errors_do_not_change_an_inferred_type(tmp_path: Path) -> None:
    path = xlsx(tmp_path / "f.xlsx", {"a": [["name", "size"], ["a", 1.5], ["b", b't="e"><v>#REF!</v>']]})
    assert infer_table("t", [open_source(path)], ImportRequest()).table.columns[1].type == "DOUBLE"


def test_one_of_several_tables_with_the_same_columns_is_not_taken_for_all(tmp_path: Path) -> None:
    months: dict[str, list[list[Cell]]] = {
        "May": [["id", "v"], [1, 2]],
        "June": [["Sales"], ["id", "v", "note"], [3, 4]],
    }
    path = xlsx(tmp_path / "f.xlsx", months)
    with pytest.raises(ImportFileError, match=r"May, June have the same columns.*--sheet"):
        open_source(path)
    assert open_source(path, sheet="May").available() == ["id", "v"]
    path.write_text("<html>" + "<table><tr><td>id<td>v<tr><td>1<td>2</table>" * 2)
    with pytest.raises(ImportFileError, match="several tables with the same columns"):
        open_source(path)
