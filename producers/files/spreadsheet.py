"""Reads a sheet of a spreadsheet, or a table of an HTML page, for an import.

The rows are written as CSV text and passed to the CSV reader, so that header, units, dates and numbers follow the same rules.
"""

import csv
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from datetime import datetime, timedelta
from html.parser import HTMLParser
from io import BytesIO, TextIOWrapper
from itertools import islice
from typing import Any

from python_calamine import CalamineError, CalamineWorkbook, CellError, SheetVisibleEnum

from fluvial.producers.convert.values import DecimalSeparator
from fluvial.producers.files.csv_file import CsvFile
from fluvial.producers.files.csv_layout import MAX_TITLE_ROWS
from fluvial.producers.files.formulas import NO_RESULT, mark_uncalculated_formulas
from fluvial.producers.files.input_files import DAMAGE_ERRORS, InputFile
from fluvial.producers.files.source_files import ImportFileError
from fluvial.producers.files.text_files import TextBlockReader, encoding_hint

# Spreadsheets store 15 digits. Longer numbers stay in scientific notation, so that none is invented.
_EXACT = 10**15


def open_spreadsheet(
    file: InputFile,
    sheet: str | None = None,
    *,
    header_line: int | None = None,
    decimal: DecimalSeparator | None = None,
) -> CsvFile:
    """Open one sheet; without a name, the first visible one with several rows and columns.

    Line numbers are row numbers, as long as no cell has several lines. ``decimal`` is the decimal separator of
    numbers in text cells. Numeric cells are written with it too, so that the import reads both correctly.

    Raises:
        ImportFileError: the file cannot be read, or has no such sheet; or several sheets have the same columns.
    """
    path = file.path
    try:
        with file.open_seekable() as stream:
            book = CalamineWorkbook.from_filelike(mark_uncalculated_formulas(stream))
        names = [s.name for s in book.sheets_metadata if s.visible == SheetVisibleEnum.Visible] or book.sheet_names
        if sheet is not None and sheet not in book.sheet_names:
            raise ImportFileError(f"{path} has no sheet {sheet}", hint=f"sheets are {', '.join(book.sheet_names)}")
        sheets = [book.get_sheet_by_name(name, load_merged_cells=False) for name in ([sheet] if sheet else names)]
    except (CalamineError, *DAMAGE_ERRORS) as e:
        raise ImportFileError(
            f"{path} cannot be read as a spreadsheet: {e}",
            hint="if it has a password, remove it; or save the sheet as CSV",
        ) from None
    if not (sheets := [one for one in sheets if one.height]):
        raise ImportFileError(f"{path}: the sheet is empty", hint=f"sheets are {', '.join(book.sheet_names)}")
    chosen = max(sheets, key=lambda one: one.height > 1 and one.width > 1)
    errors = {NO_RESULT}

    def read_rows() -> Iterator[Sequence[Any]]:
        for row in chosen.iter_rows(preserve_errors=True):
            if CellError in map(type, row):
                errors.update(cell.value for cell in row if isinstance(cell, CellError))
            yield row

    others = [name for name in names if name != chosen.name]
    note = f"sheet {chosen.name} is read, not {', '.join(others)}; choose with --sheet"
    text = _write_csv(file, ([_format_cell(cell, decimal or ".") for cell in row] for row in read_rows()))
    notes = (note,) if others and sheet is None else ()
    source = CsvFile(file, ",", header_line=header_line, text=text, notes=notes, error_texts=errors)
    if further := [one.name for one in sheets if one is not chosen and _continues(source, one.iter_rows())]:
        raise ImportFileError(
            f"{path}: the sheets {', '.join([chosen.name, *further])} have the same columns",
            hint="import one after the other, with --sheet",
        )
    return source


def _continues(source: CsvFile, rows: Iterable[Sequence[Any]]) -> bool:
    """Whether another table of a file has most columns of the one that is read, so that its rows would be missed."""
    names = set(source.available())
    return any(
        2 * len(names & {str(cell).strip() for cell in row}) > len(names) for row in islice(rows, MAX_TITLE_ROWS)
    )


def open_html_table(file: InputFile, encoding: str | None, header_line: int | None) -> CsvFile:
    """Open the largest table of an HTML page or of Excel's XML format of 2003. Web portals export both as ".xls".

    Raises:
        ImportFileError: the file has no table or several with the same columns, or is not in its encoding.
    """
    blocks, parser = TextBlockReader(file, 1 << 20, encoding), _TableParser()
    try:
        parser.feed(b"".join(blocks).decode())
    except UnicodeDecodeError:
        raise ImportFileError(f"{file.path} is not UTF-8", hint=encoding_hint(file)) from None
    if blocks.damage:
        raise ImportFileError(f"{file.path}: {blocks.damage}", hint="check the file")
    rows = max(parser.tables, key=len, default=[])
    if not rows:
        raise ImportFileError(f"{file.path} is XML or HTML without a table", hint="convert it to CSV or JSON")
    width = max(map(len, rows))
    cells = [[" ".join(cell.split()) for cell in row] + [""] * (width - len(row)) for row in rows]
    note = "an HTML table" if len(parser.tables) == 1 else f"the longest of {len(parser.tables)} HTML tables is read"
    source = CsvFile(file, ",", header_line=header_line, text=_write_csv(file, cells), notes=(note,))
    if any(table is not rows and _continues(source, table) for table in parser.tables):
        raise ImportFileError(
            f"{file.path} has several tables with the same columns", hint="save each one as a file of its own"
        )
    return source


class _TableParser(HTMLParser):
    """Collects the texts of all tables, row by row. A cell that spans several rows has its text in each of them."""

    def __init__(self) -> None:
        super().__init__()
        self.tables: list[list[list[str]]] = []
        self._column: int | None = None
        # By column: the row of a cell that spans several rows, and the first row below that cell.
        self._spanning: dict[int, tuple[int, int]] = {}

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        if tag == "table":
            self.tables.append([])
            self._column, self._spanning = None, {}
        elif self.tables and tag in ("tr", "row"):
            self.tables[-1].append([])
            self._column = None
        elif self.tables and self.tables[-1] and tag in ("td", "th", "cell"):
            self._start_cell({name: min(int(text), 1_000) for name, text in attrs if text and text.isdecimal()})
        elif tag == "br":
            self.handle_data(" ")

    def handle_endtag(self, tag: str) -> None:
        if tag in ("td", "th", "cell", "table"):
            self._column = None

    def handle_data(self, data: str) -> None:
        if self._column is not None:
            self.tables[-1][-1][self._column] += data

    def _start_cell(self, numbers: dict[str, int]) -> None:
        rows = self.tables[-1]
        row = rows[-1]
        while (span := self._spanning.get(len(row))) and len(rows) <= span[1]:
            row.append(rows[span[0]][len(row)])
        row += [""] * (numbers.get("ss:index", 0) - 1 - len(row))
        self._column = len(row)
        row += [""] * max(numbers.get("colspan", 1), numbers.get("ss:mergeacross", 0) + 1)
        for column in range(self._column, len(row)):
            self._spanning[column] = (len(rows) - 1, len(rows) - 1 + numbers.get("rowspan", 1))


def _write_csv(file: InputFile, rows: Iterable[Sequence[str]]) -> InputFile:
    """Return the rows of a file as CSV in memory, where they take less space than the cells that they come from."""
    with TextIOWrapper(stored := BytesIO(), "utf-8", newline="") as text:
        csv.writer(text, lineterminator="\n").writerows(rows)
        text.flush()
        content = stored.getvalue()
    return replace(file, size=len(content), open_stored=lambda: BytesIO(content))


def _format_cell(cell: Any, decimal: str) -> str:
    if isinstance(cell, bool):
        return str(cell).lower()
    if isinstance(cell, float):
        return str(int(cell)) if cell.is_integer() and abs(cell) < _EXACT else repr(cell).replace(".", decimal)
    if isinstance(cell, datetime):  # the file has a fraction of a day
        return (cell + timedelta(microseconds=500)).isoformat(timespec="milliseconds")
    return cell.value if isinstance(cell, CellError) else str(cell)
