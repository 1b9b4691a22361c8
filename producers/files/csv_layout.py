"""Finds the delimiter and the header of a CSV text in its first rows, for the import of CSV files and spreadsheets.

The delimiter is the one that gives most rows the same number of cells. The header is the first row of that width which has
names in most cells. Rows above it are titles, and rows of units directly below it are skipped too. If the header is unclear,
the import stops and names the option that decides. docs/decisions.md says why no library does this.
"""

import csv
import re
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, replace
from itertools import dropwhile, takewhile
from pathlib import Path

import numpy as np

from fluvial.producers.convert.units import known_unit
from fluvial.producers.convert.values import DEFAULT_NULLS
from fluvial.producers.files.column_names import TIME_NAME
from fluvial.producers.files.csv_rows import split_rows
from fluvial.producers.files.derived_columns import times_of_day
from fluvial.producers.files.input_files import InputFile
from fluvial.producers.files.source_files import NOT_UTF8, ImportFileError, comparable_name
from fluvial.producers.files.text_files import encoding_hint

DELIMITERS = ",;\t|"
SAMPLE_ROWS = 1_000
MAX_TITLE_ROWS = 50
MAX_UNIT_ROWS = 3
ROW_NAMES_HINT = "if each line begins with a row name, as from R, add a name for it at the start of the header"
_AS_UNITS = "skipped, as units"
_NAMES = {",": "comma", ";": "semicolon", "\t": "tab", "|": "vertical bar"}

# Excel reads the delimiter from a first line such as "sep=;".
_SEPARATOR_LINE = re.compile(rb'"?sep=(.)"?\1*\s*', re.IGNORECASE)
# Also dates with words are values: "Fri, 3 May 2024", "3 May 09:05".
_YEAR_OR_CLOCK = re.compile(r"\b(19|20)\d\d\b|\d:\d\d")
# A number, date or time: what no column name and no unit looks like.
_VALUE = re.compile(r"[-+−]?[.,]?\d[\d.,:/+TZ −-]*([AaPp][Mm])?")
# A date in any order, also with the name of its month, or an epoch number.
_DATE = re.compile(
    r"(\d{4}[-./年]\d{1,2}[-./月]\d{1,2}日?|\d{1,2}[./-]\d{1,2}[./-]\d{2,4})([ T_].*)?|1\d{9}(\d{3}){0,3}(\.\d+)?|(19|20)\d{6,12}"
    r"|(\w+,? )?(\d{1,2}[-. ]+[^\W\d]{3,}|[^\W\d]{3,} \d{1,2})[-., ]+(19|20)\d\d\b.*"
)
_TIME_UNIT = re.compile(r"(?i)utc|gmt|yy|hh|date|time|^ts$")
# Lines above the header with as many cells as the table: Campbell loggers describe the station, InfluxDB the columns.
_ANNOTATIONS = ("TOA5", "#group", "#datatype", "#default")


@dataclass(frozen=True, slots=True)
class CsvLayout:
    """How the rows of a CSV text are read.

    Attributes:
        header: the unique name of each column, or "" for a column that is left out.
        skipped: the number of rows before the data, including the header.
        findings: notes for the user on what differs from a plain file.
        repeated: the names that several columns have. They are numbered in ``header``.
        line: the text of the header, which recurs in a file that consists of several exports.
        annotated: whether lines that begin with # describe the columns, as in the exports of InfluxDB.
        units: the unit of each column in the rows below the header, or "".
        unit_rows: the number of rows with units.
        unit_cells: the positions of the cells that the rows with units fill.
        heading: the text of the skipped rows, without the header.
        lacks_heading: whether a column lacks its name: most rows have one cell more than the header.
    """

    delimiter: str
    header: tuple[str, ...]
    skipped: int
    findings: tuple[str, ...] = ()
    repeated: tuple[str, ...] = ()
    line: bytes = b""
    annotated: bool = False
    units: tuple[str, ...] = ()
    unit_rows: int = 0
    heading: str = ""
    lacks_heading: bool = False
    unit_cells: frozenset[int] = frozenset()

    def without_units(self) -> "CsvLayout":
        """Return the layout in which all lines below the header are data."""
        findings = tuple(finding for finding in self.findings if not finding.endswith(_AS_UNITS))
        return replace(self, skipped=self.skipped - self.unit_rows, findings=findings, units=(), unit_rows=0)


@dataclass(frozen=True, slots=True)
class _Reading:
    """One interpretation of a file: its first rows, split by one candidate delimiter.

    ``width`` is the most frequent number of cells, and ``share`` is the share of the rows that have it. ``header`` is the index
    of the row with the column names. For each row, ``fields`` has its number of cells, and ``line`` its line number.
    """

    delimiter: str
    rows: Sequence[bytes]
    fields: Sequence[int]
    line: Sequence[int]
    width: int
    share: float
    header: int

    def cells(self, row: int) -> list[str]:
        return split_cells(self.rows[row].decode(errors="replace"), self.delimiter)


def infer_layout(
    file: InputFile, sample: bytes, *, final: bool, default: str, delimiter: str | None, header_line: int | None
) -> CsvLayout | None:
    """Return the layout of a file that begins with ``sample``, or None if the sample has no complete row.

    ``final`` says that the sample is the whole file. ``delimiter`` and ``header_line`` (from 1) are the user's, if given.
    ``default`` is used if no delimiter occurs.

    Raises:
        ImportFileError: two delimiters are equally plausible, or the header is missing, unclear or not UTF-8.
    """
    path = file.path
    declared = _SEPARATOR_LINE.fullmatch(re.split(rb"[\r\n]", sample.lstrip(b"\r\n"), maxsplit=1)[0])
    if declared and delimiter is None:
        delimiter = declared[1].decode(errors="replace")
    candidates = [delimiter] if delimiter else list(dict.fromkeys([default, *DELIMITERS]))
    readings = [_read(sample, d, final, header_line, skip=1 if declared else 0) for d in candidates]
    if not any(len(r.rows) > bool(declared) for r in readings):
        return None
    best = _best(readings, path)
    if best.header < 0:
        raise ImportFileError(f"{path} has no line {header_line}", hint="correct --header-line")
    try:
        text = best.rows[best.header].decode()
    except UnicodeDecodeError:
        raise ImportFileError(f"{path}: the header is {NOT_UTF8}", hint=encoding_hint(file)) from None
    if delimiter is None and best.width == 1:
        _refuse_aligned_columns(best, path)
    header = [re.sub(r"\s*[\r\n]\s*", " ", name) for name in split_cells(text, best.delimiter)]
    if best.width == len(header) + 1 and _rows_end_with_empty_cell(best, best.header + 1):
        header.append("")
    default = default if delimiter is None else delimiter
    if header_line is None and _lacks_names(best):
        places = tuple(f"column {i + 1}" for i in range(len(header)))
        findings = (*_findings(best, default, 0), f"there are no column names, so they are {places[0]} to {places[-1]}")
        return CsvLayout(best.delimiter, places, best.header, findings)
    units = _unit_rows(best, len(header))
    if header_line is None:
        _require_one_header(best, header, units, path)
    if not units and _may_be_shifted(best):
        raise ImportFileError(
            f"{path}: the header ends with a delimiter, and it is unclear whether the first or the last column has no name",
            hint="if each line begins with a row name, as from R, move that delimiter to the start of the header; "
            "otherwise add a name after it",
        )
    names, repeated, notes = _complete_names(header, best, best.header + 1 + units)
    below_header = [best.cells(best.header + 1 + i) for i in range(units)]
    annotated = best.header > 0 and best.cells(best.header - 1)[0] in _ANNOTATIONS[1:]
    heading_rows = [*best.rows[: best.header], *best.rows[best.header + 1 : best.header + 1 + units]]
    return CsvLayout(
        best.delimiter,
        tuple(names),
        best.header + 1 + units,
        (*_findings(best, default, units), *notes),
        repeated,
        best.rows[best.header],
        annotated,
        _units_of_columns(below_header),
        units,
        b"\n".join(heading_rows).decode(errors="replace"),
        lacks_heading=best.width == len(names) + 1,
        unit_cells=frozenset(i for row in below_header for i, cell in enumerate(row) if cell not in DEFAULT_NULLS),
    )


def _refuse_aligned_columns(reading: _Reading, path: Path) -> None:
    """Refuse a file without delimiters if spaces separate its columns, because each line would become a single text."""
    header, *rows = (split_cells(row.decode(errors="replace").strip(), " ") for row in reading.rows[reading.header :])

    def has_columns(cells: Sequence[str]) -> bool:
        # A date and its time of day are one value, whose name may have two words as well.
        is_one_time = bool(_DATE.fullmatch(" ".join(cells))) and ":" in cells[-1]
        return len(cells) >= len(header) > 1 and any(map(_is_value, cells)) and not is_one_time

    if 2 * sum(map(has_columns, rows)) > len(rows):
        raise ImportFileError(
            f"{path}: the columns seem to be separated by spaces",
            hint="add --delimiter ' '; if the file has only one column, add --delimiter ','",
        )


def _require_one_header(reading: _Reading, header: Sequence[str], units: int, path: Path) -> None:
    """Refuse a file whose column names may also be in another row, because its columns could get wrong names."""
    end = min(len(reading.rows), reading.header + MAX_TITLE_ROWS)
    below = {row: reading.cells(row) for row in range(reading.header + 1, end)}
    dated_columns = {column for cells in below.values() for column, cell in enumerate(cells) if _DATE.fullmatch(cell)}

    def names_dates(cells: Sequence[str]) -> bool:
        above_dates = (cell for column, cell in enumerate(cells) if column in dated_columns)
        return any(TIME_NAME.search(cell) and not cell.startswith("UTC") for cell in above_dates)

    # Metadata can be as wide as the table, but it does not name the table's column of times.
    other = next((row for row, cells in below.items() if names_dates(cells) and not any(map(_is_value, cells))), None)
    if other is not None and not names_dates(header):
        raise ImportFileError(
            f"{path}: the column names could be in line {reading.line[reading.header]} or in line {reading.line[other]}",
            hint=f"choose one, e.g. with --header-line {reading.line[other]}, or join the names into one line",
        )
    # Merged cells and pivot tables leave empty or equal names, which a neighbouring row completes.
    names = list(dropwhile(str.isspace, [name or " " for name in reversed(header)]))
    is_incomplete = " " in names[:-1] or len(set(names)) < len(names)
    for row in sorted({reading.header - 1, reading.header + 1, reading.header + 1 + units}):
        cells = list(filter(None, reading.cells(row))) if 0 <= row < len(reading.rows) else []
        has_units = reading.header < row <= reading.header + units and any(map(known_unit, cells))
        if (
            is_incomplete
            and dated_columns
            and not has_units
            and len(cells) > 1
            and cells[0] not in _ANNOTATIONS
            and not any(map(_is_value, cells))
        ):
            lines = sorted((reading.line[reading.header], reading.line[row]))
            raise ImportFileError(
                f"{path}: the column names seem to be spread over lines {lines[0]} and {lines[1]}",
                hint=f"join them into one line, or use only one of them, e.g. with --header-line {lines[1]}",
            )


def _may_be_shifted(reading: _Reading) -> bool:
    """Whether rows may begin with names of their own, although a delimiter at the end makes the header as wide as they are."""
    names = reading.cells(reading.header)
    count = names.index("") if "" in names else 0
    if not count or any(names[count:]):
        return False
    rows = [cells for cells in map(reading.cells, range(reading.header + 1, len(reading.rows))) if len(cells) > count]
    has_one_more_column = any(row[count] for row in rows) and not any(any(row[count + 1 :]) for row in rows)
    has_unique_names = len({row[0] for row in rows} - {""}) == len(rows)
    if not has_one_more_column or not has_unique_names:
        return False
    # Only the first time can tell: after a shift, a later one may stand below the name of another.
    time_cell = next((cell for name, cell in zip(names, rows[0], strict=False) if TIME_NAME.search(name)), "")
    return not (_DATE.fullmatch(time_cell) or _YEAR_OR_CLOCK.search(time_cell))


def _units_of_columns(rows: Sequence[Sequence[str]]) -> tuple[str, ...]:
    return tuple(next(filter(None, map(known_unit, column)), "") for column in zip(*rows, strict=False))


def _complete_names(
    header: Sequence[str], reading: _Reading, first: int
) -> tuple[list[str], tuple[str, ...], tuple[str, ...]]:
    """Return unique column names, the names that several columns have, and notes for the user.

    The data begin in row ``first``.
    """
    names, notes = list(header), []
    if "" in names:
        rows = [reading.cells(i) for i in range(first, len(reading.rows))]
        names = _name_unnamed(names, rows)
        for i, name in enumerate(names):
            if not name and any(len(row) > i and row[i] for row in rows):
                notes.append(f"column {i + 1} has no name, and is left out as row numbers; to keep it, name it")
    repeated = tuple(name for name, count in Counter(names).items() if name and count > 1)
    for name in repeated:
        places = [i for i, other in enumerate(names) if other == name]
        for number, i in enumerate(places, 1):
            names[i] = f"{name}.{number}"
        notes.append(f"{len(places)} columns are called {name}: use {name}.1 to {name}.{len(places)}")
    return names, repeated, tuple(notes)


def split_cells(line: str, delimiter: str) -> list[str]:
    """Return the cells of one row without the spaces around them."""
    cells = next(csv.reader([line], delimiter=delimiter, skipinitialspace=True), [])
    return [c.strip() if delimiter != "\t" else c.strip(" \u00a0") for c in cells]


def _read(sample: bytes, delimiter: str, final: bool, header_line: int | None, skip: int) -> _Reading:
    """Split a sample by one delimiter, and find its header after the first ``skip`` rows."""
    data = np.frombuffer(sample, np.uint8)
    start, end, fields, line, *_ = split_rows(data, ord(delimiter), final, 1 << 20)
    start, end = start[:SAMPLE_ROWS], end[:SAMPLE_ROWS]
    rows = [sample[a:b] for a, b in zip(start.tolist(), end.tolist(), strict=True)]
    counts, lines = fields[:SAMPLE_ROWS].tolist(), (line[:SAMPLE_ROWS] + 1).tolist()
    if len(rows) <= skip:
        return _Reading(delimiter, rows, counts, lines, 1, 0.0, 0)
    seen = Counter(counts[skip:])
    most = max(seen.values())
    width = max(n for n, times in seen.items() if times == most)
    reading = _Reading(delimiter, rows, counts, lines, width, seen[width] / (len(rows) - skip), skip)
    if header_line is not None:
        header = lines.index(header_line) if header_line in lines else -1
    else:
        header = next((i for i in range(skip, min(len(rows), MAX_TITLE_ROWS)) if _is_header(reading, i, skip)), skip)
    return replace(reading, header=header)


def _fits(reading: _Reading, row: int) -> bool:
    """Whether a row is as wide as the table, whose other rows may end with a delimiter."""
    if reading.fields[row] == reading.width:
        return True
    return reading.fields[row] == reading.width - 1 > 1 and _rows_end_with_empty_cell(reading, row + 1)


def _rows_end_with_empty_cell(reading: _Reading, first: int) -> bool:
    endings = (reading.delimiter.encode(), f'{reading.delimiter}""'.encode())
    rows = zip(reading.rows[first:], reading.fields[first:], strict=True)
    wide = [row for row, fields in rows if fields == reading.width]
    return bool(wide) and all(row.rstrip(b" ").endswith(endings) for row in wide)


def _is_value(cell: str) -> bool:
    return bool(_VALUE.fullmatch(cell) or _DATE.fullmatch(cell))


def _are_names(cells: Sequence[str]) -> bool:
    """Whether a row has different texts in most cells, and no values but the times of day of a whole day."""
    filled = [cell for cell in cells if cell]
    values = [cell for cell in filled if _is_value(cell)]
    distinct = 2 * len(set(filled)) > len(cells)
    return distinct and (not values or (len(filled) > len(values) > 3 and times_of_day(values) is not None))


def other_names(line: str, layout: CsvLayout) -> list[str]:
    """Return the cells of a line if it looks like the header of another table: it names a time, or some of the columns."""
    try:
        cells = split_cells(line.removeprefix("\ufeff"), layout.delimiter)
    except csv.Error:
        return []
    names, header = ([comparable_name(name) for name in row if name] for row in (cells, layout.header))
    if len(names) < 2 or names == header or line.startswith("#") or not _are_names(cells):
        return []
    shared = set(names) & set(header)
    return [cell for cell in cells if cell] if shared or any(map(TIME_NAME.search, names)) else []


def _is_header(reading: _Reading, row: int, first: int) -> bool:
    """Whether a row can have the column names. The first row is believed to have them unless it looks like a title."""
    if not _fits(reading, row):
        return False
    cells = reading.cells(row)
    if 2 * sum(map(bool, cells)) <= len(cells) or cells[0] in _ANNOTATIONS:
        return False
    if cells[0].startswith("# ") and any(not r.startswith(b"#") for r in reading.rows[row + 1 : row + 2]):
        # A comment, if the next line has names. Otherwise it is the header itself.
        return not _is_header(reading, row + 1, first)
    return row == first or not any(_VALUE.fullmatch(c) for c in cells) or _are_names(cells)


def _lacks_names(reading: _Reading) -> bool:
    """Whether the row of the column names has values: only numbers, the same kinds as below, or a date above a date."""
    if reading.header + 1 >= len(reading.rows) or reading.fields[reading.header] != reading.fields[reading.header + 1]:
        return False
    cells, below = reading.cells(reading.header), reading.cells(reading.header + 1)
    has_same_kinds = list(map(_is_value, cells)) == list(map(_is_value, below))
    # Names can be numbers, such as years or depths, but not that of the first column.
    if has_same_kinds and cells and _is_value(cells[0]):
        return True
    return all(map(_VALUE.fullmatch, cells)) or any(
        _DATE.fullmatch(cell) and _DATE.fullmatch(other) for cell, other in zip(cells, below, strict=False)
    )


def _name_unnamed(header: list[str], rows: Sequence[list[str]]) -> list[str]:
    """Name columns without a name by their position. Row numbers and empty columns stay without one."""

    def has_values(i: int) -> bool:
        return any(len(row) > i and row[i] and not row[i].isdecimal() for row in rows)

    return [name or (f"column {i + 1}" if has_values(i) else "") for i, name in enumerate(header)]


def _best(readings: Sequence[_Reading], path: Path) -> _Reading:
    """Return the reading in which most rows have the same number of cells, and the header has names."""
    tables = [r for r in readings if r.width > 1 and r.header >= 0 and _fits(r, r.header)]
    if not tables:
        split = [r for r in readings if r.fields and max(r.fields) > 1]
        return max(split, key=lambda r: r.fields[0] > 1, default=readings[0])
    if tables[0].delimiter == "\t":  # a TSV file
        return tables[0]
    # With a wrong delimiter, the real header looks like a title.
    most = max((r.share, -r.header) for r in tables)
    best = [r for r in tables if (r.share, -r.header) == most]
    if len(best) > 1:
        names = " or ".join(_NAMES.get(r.delimiter, r.delimiter) for r in best)
        raise ImportFileError(
            f"{path}: the cells could be separated by {names}",
            hint=f"set the separator, e.g. --delimiter '{best[0].delimiter}'",
        )
    return best[0]


def _unit_rows(reading: _Reading, width: int) -> int:
    """Return the number of rows of units below the header. Any other row is data, even if it has no number."""
    rows: list[list[str]] = []
    for row in range(reading.header + 1, min(reading.header + MAX_UNIT_ROWS + 2, len(reading.rows))):
        if reading.fields[row] != width:
            break
        cells = reading.cells(row)
        if any(_VALUE.fullmatch(cell) or _YEAR_OR_CLOCK.search(cell) for cell in cells):
            count = max((i + 1 for i, above in enumerate(rows) if _are_units(above, cells)), default=0)
            # Loggers add a row such as ",,Min,Avg".
            return count and count + len(list(takewhile(lambda above: not above[0], rows[count:])))
        rows.append(cells)
    return 0


def _are_units(cells: Sequence[str], data_cells: Sequence[str]) -> bool:
    """Whether a row has units above the values of a row of data, or describes its columns. Beside a name, L is a size."""
    pairs = [(cell, below) for cell, below in zip(cells, data_cells, strict=False) if cell not in DEFAULT_NULLS]
    above_times = [cell for cell, below in pairs if _DATE.fullmatch(below)]
    has_name = any(below and not _is_value(below) and cell[0] not in "([" for cell, below in pairs)
    has_unit = any(known_unit(cell) or cell[0] in "([" for cell, below in pairs if _is_value(below))
    describes_columns = not cells[0] and bool(_DATE.fullmatch(data_cells[0])) and len(pairs) == len(set(cells)) - 1 > 1
    return (
        describes_columns
        or any(map(_TIME_UNIT.search, above_times))
        or (has_unit and (bool(above_times) or not has_name))
    )


def _findings(reading: _Reading, expected: str, units: int) -> tuple[str, ...]:
    notes = []
    if reading.delimiter != expected:
        notes.append(f"cells are separated by {_NAMES.get(reading.delimiter, reading.delimiter)}s")
    if reading.header:
        notes.append(f"column names are in line {reading.line[reading.header]}")
    if units:
        first, last = reading.line[reading.header + 1], reading.line[reading.header + units]
        where = f"line {first} has" if first == last else f"lines {first} to {last} have"
        notes.append(f"{where} no values and {'is' if first == last else 'are'} {_AS_UNITS}")
    return tuple(notes)
