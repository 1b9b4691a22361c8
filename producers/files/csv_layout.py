"""The layout of a CSV text: the delimiter, the header line and the lines around it.

The layout is inferred from a file's first rows. Titles above the header have fewer cells than the table, or other kinds of
values than its columns. Lines of units below it have no values at all, and a known unit.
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
from fluvial.producers.files.row_names import MISPLACED_HEADING_HINT, ROW_NAMES_NOTE, has_row_names
from fluvial.producers.files.source_files import NOT_UTF8, ImportFileError, comparable_name
from fluvial.producers.files.stacked_names import find_name_rows
from fluvial.producers.files.text_files import encoding_hint

DELIMITERS = ",;\t|"
SAMPLE_ROWS = 1_000
MAX_TITLE_ROWS = 50
MAX_UNIT_ROWS = 3
MAX_DATES_IN_METADATA = 3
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
_YEAR = re.compile(r"(19|20)\d\d")
_TIME_UNIT = re.compile(r"(?i)utc|gmt|yy|hh|date|time|^ts$")
# Lines above the header with as many cells as the table: Campbell loggers describe the station, InfluxDB the columns.
_ANNOTATIONS = ("TOA5", "#group", "#datatype", "#default")


@dataclass(frozen=True, slots=True)
class CsvLayout:
    """``skipped`` rows precede the data, with the header. ``findings`` describe what differs from a plain file.

    ``repeated`` are the names of several columns, which are numbered in ``header``. ``line`` is the text of the header; a
    file that consists of several exports has it several times. In an ``annotated`` file, lines with # precede each one.
    ``units`` are those in the lines below the header, or "", for each column; ``unit_rows`` is the number of these lines.
    ``heading`` is the text of the skipped rows without the header. If names are in several rows, ``name_rows`` has their
    parts row by row, and ``short_names`` what each column is called by the header alone. ``lacks_heading``: most rows
    have one cell more than the header. ``unit_cells`` are the positions of the cells that the lines of units fill.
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
    name_rows: tuple[Sequence[str], ...] = ()
    short_names: tuple[str, ...] = ()
    lacks_heading: bool = False
    unit_cells: frozenset[int] = frozenset()

    def without_units(self) -> "CsvLayout":
        """Return the layout in which all lines below the header are data."""
        findings = tuple(finding for finding in self.findings if not finding.endswith(_AS_UNITS))
        return replace(self, skipped=self.skipped - self.unit_rows, findings=findings, units=(), unit_rows=0)


@dataclass(frozen=True, slots=True)
class _Reading:
    """The first rows as split by one delimiter. ``header`` is a row number, ``share`` that of rows of equal width."""

    delimiter: str
    rows: Sequence[bytes]
    fields: Sequence[int]
    line: Sequence[int]
    width: int
    share: float
    header: int
    has_row_names: bool = False

    def cells(self, row: int) -> list[str]:
        return split_cells(self.rows[row].decode(errors="replace"), self.delimiter)


def infer_layout(
    file: InputFile, sample: bytes, *, final: bool, default: str, delimiter: str | None, header_line: int | None
) -> CsvLayout | None:
    """Return the layout of a file that begins with ``sample``, or None if this has no complete row.

    ``delimiter`` and ``header_line`` (from 1) are the user's, if given. ``default`` is used if no delimiter occurs.

    Raises:
        ImportFileError: two delimiters are equally plausible, or the header is missing or not UTF-8.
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
    header = [re.sub(r"\s*[\r\n]\s*", " ", name) for name in split_cells(text, best.delimiter)]
    if best.width == len(header) + 1 and _rows_end_with_empty_cell(best, best.header + 1):
        header.append("")
    default = default if delimiter is None else delimiter
    if header_line is None and _lacks_names(best):
        places = tuple(f"column {i + 1}" for i in range(len(header)))
        findings = (*_findings(best, default, 0), f"there are no column names, so they are {places[0]} to {places[-1]}")
        return CsvLayout(best.delimiter, places, best.header, findings)
    units = _unit_rows(best, len(header))
    names, repeated, notes = _complete_names(header, best, best.header + 1 + units)
    below_header = [best.cells(best.header + 1 + i) for i in range(units)]
    annotated = best.header > 0 and best.cells(best.header - 1)[0] in _ANNOTATIONS[1:]
    heading_rows = [*best.rows[: best.header], *best.rows[best.header + 1 : best.header + 1 + units]]
    layout = CsvLayout(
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
    if annotated:
        return layout
    layout = _with_stacked_names(layout, best, 0 if header_line is None else best.header, default)
    if layout.skipped == best.header + 1 and not layout.name_rows and _may_be_shifted(best):
        raise ImportFileError(
            f"{path}: the header ends with a delimiter, and it is unclear whether the first or the last column has no name",
            hint=MISPLACED_HEADING_HINT,
        )
    return layout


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


def _with_stacked_names(layout: CsvLayout, reading: _Reading, top: int, expected_delimiter: str) -> CsvLayout:
    """Return the layout with the names of all rows from ``top`` on that have some; see `find_name_rows`."""
    width = len(layout.header)
    end = min(len(reading.rows), reading.header + MAX_UNIT_ROWS + 2)
    rows = [(reading.cells(i) + [""] * width)[:width] for i in range(top, end)]
    header = reading.header - top
    first_data = next((i for i in range(header + 1, len(rows)) if any(map(_DATE.fullmatch, rows[i]))), None)
    if first_data is None or first_data < 2:
        return layout
    data_row = rows[first_data]
    named = [i for i in range(width) if any(row[i] for row in rows[header:first_data])]
    untimed = [i for i in named if not _DATE.fullmatch(data_row[i]) and ":" not in data_row[i]]
    # Ids before the measures have their name in one row only.
    nearby_rows = rows[max(header - 1, 0) : first_data]
    measures = list(dropwhile(lambda i: sum(bool(row[i]) for row in nearby_rows) < 2, untimed))
    name_rows = find_name_rows(rows[:first_data], header, measures) if measures else {}
    # A repeated name outside of all groups shows that these do not begin at their names.
    if not name_rows or any(rows[header][i] in layout.repeated for i in untimed if i not in measures):
        return layout
    names = list(layout.header)
    for column in set(named) - set(measures):
        if not TIME_NAME.search(rows[header][column]):
            parts = [row[column] for row in rows[header:first_data] if row[column]]
            names[column] = next(filter(TIME_NAME.search, parts), names[column])
    for column, *parts in zip(measures, *name_rows.values(), strict=True):
        names[column] = " ".join(" ".join(parts).split())
    unit_rows = [rows[i] for i in range(header + 1, first_data) if i not in name_rows]
    findings = _findings(replace(reading, header=top + min(name_rows)), expected_delimiter, 0)
    return replace(
        layout,
        header=tuple(names),
        skipped=top + first_data,
        findings=(*findings, f"column names continue to line {reading.line[top + first_data - 1]}"),
        units=_units_of_columns(unit_rows),
        unit_rows=first_data - header - 1,
        name_rows=tuple(name_rows.values()),
        short_names=layout.header,
    )


def _units_of_columns(rows: Sequence[Sequence[str]]) -> tuple[str, ...]:
    return tuple(next(filter(None, map(known_unit, column)), "") for column in zip(*rows, strict=False))


def _complete_names(
    header: Sequence[str], found: _Reading, first: int
) -> tuple[list[str], tuple[str, ...], tuple[str, ...]]:
    """Return unique column names, the names that several columns have, and notes for the user.

    Data begin in row ``first``. Lines before it continue the names, if columns have their name there.
    """
    names, notes = list(header), []
    extra = [cells for i in range(found.header + 1, first) if len(cells := found.cells(i)) == len(names)]
    if any(cells[i] for cells in extra for i, name in enumerate(names) if not name):
        names = [" ".join(filter(None, parts)) for parts in zip(names, *extra, strict=True)]
        notes.append(f"column names continue to line {found.line[first - 1]}")
    if "" in names:
        rows = [found.cells(i) for i in range(first, len(found.rows))]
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
    found = _Reading(delimiter, rows, counts, lines, width, seen[width] / (len(rows) - skip), skip)
    if (completed := _with_row_names(found)) and header_line in (None, lines[completed.header]):
        return completed
    if header_line is not None:
        header = lines.index(header_line) if header_line in lines else -1
    else:
        header = next((i for i in range(skip, min(len(rows), MAX_TITLE_ROWS)) if _is_header(found, i, skip)), skip)
        header = _header_below_metadata(replace(found, header=header))
    return replace(found, header=header)


def _with_row_names(reading: _Reading) -> _Reading | None:
    """Return the reading with an empty heading above the row names; None if the table has no such names."""
    first = reading.fields.index(reading.width, reading.header)
    header = first - 1
    if header < reading.header or reading.fields[header] != reading.width - 1:
        return None
    if _rows_end_with_empty_cell(reading, first) or not any(map(_is_value, reading.cells(first))):
        return None
    full_rows = [row for row, fields in zip(reading.rows, reading.fields, strict=True) if fields == reading.width]
    names = reading.cells(header)
    is_quoted_as_in_r = has_row_names(reading.rows[header], full_rows, reading.delimiter)
    if _is_value(names[0]) or not (is_quoted_as_in_r or _has_shifted_times(names, reading.cells(first))):
        return None
    rows, fields = list(reading.rows), list(reading.fields)
    rows[header] = b'""' + reading.delimiter.encode() + rows[header]
    fields[header] += 1
    return replace(reading, rows=rows, fields=fields, header=header, has_row_names=True)


def _has_shifted_times(names: Sequence[str], cells: Sequence[str]) -> bool:
    """Whether a row begins with a number, and the time that the header names first comes after that."""
    is_numbered = cells[0].isdecimal() and not _DATE.fullmatch(cells[0])
    has_time = bool(TIME_NAME.fullmatch(names[0]) and _DATE.fullmatch(cells[1]))
    return len(names) > 1 and is_numbered and has_time


def _header_below_metadata(reading: _Reading) -> int:
    """Return the row of the column names, given that metadata above them can be as wide as the table.

    The table is recognised by its times. The names are in the last row before them that has only names, unless that is
    a row of units.
    """
    rows = [i for i in range(reading.header, min(len(reading.rows), 2 * MAX_TITLE_ROWS)) if _fits(reading, i)]
    cells = {i: reading.cells(i) for i in rows}
    for date in (_DATE, _YEAR):
        dated = Counter(column for i in rows[1:] for column, cell in enumerate(cells[i]) if date.fullmatch(cell))
        if dated:
            break
    else:
        return reading.header
    time_column = max(dated, key=lambda column: (dated[column], -column))

    def time_cell(row: int) -> str:
        return cells[row][time_column] if time_column < len(cells[row]) else ""

    header = reading.header
    if header not in cells or TIME_NAME.fullmatch(time_cell(header)):
        return header
    values_seen, dates_seen = any(map(_is_value, cells[header])), 0
    for row in rows[1:]:
        dates_seen += date.fullmatch(time_cell(row)) is not None
        if dates_seen > MAX_DATES_IN_METADATA:
            break
        if not _are_names(cells[row]):
            values_seen = values_seen or any(map(_is_value, cells[row]))
            continue
        names_time, header_names_time = (bool(TIME_NAME.search(time_cell(i))) for i in (row, header))
        if dates_seen:  # the lines above could be a table of their own
            better = names_time and not header_names_time and len(rows) > 2 * rows.index(row)
        elif values_seen:
            better = names_time or not header_names_time
        else:  # below an empty cell, the names continue
            better = names_time and not header_names_time and time_cell(header) != ""
        if better and 2 * sum(bool(known_unit(cell)) for cell in cells[row]) < len(cells[row]):
            header, values_seen = row, False
    return header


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


def _is_header(found: _Reading, row: int, first: int) -> bool:
    """Whether a row can have the column names. The first row is believed to have them unless it looks like a title."""
    if not _fits(found, row):
        return False
    cells = found.cells(row)
    if 2 * sum(map(bool, cells)) <= len(cells) or cells[0] in _ANNOTATIONS:
        return False
    if cells[0].startswith("# ") and any(not r.startswith(b"#") for r in found.rows[row + 1 : row + 2]):
        # A comment, if the next line has names. Otherwise it is the header itself.
        return not _is_header(found, row + 1, first)
    return row == first or not any(_VALUE.fullmatch(c) for c in cells) or _are_names(cells)


def _lacks_names(found: _Reading) -> bool:
    """Whether the row of the column names has values: only numbers, the same kinds as below, or a date above a date."""
    if found.header + 1 >= len(found.rows) or found.fields[found.header] != found.fields[found.header + 1]:
        return False
    cells, below = found.cells(found.header), found.cells(found.header + 1)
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


def _findings(found: _Reading, expected: str, units: int) -> tuple[str, ...]:
    notes = []
    if found.delimiter != expected:
        notes.append(f"cells are separated by {_NAMES.get(found.delimiter, found.delimiter)}s")
    if found.header:
        notes.append(f"column names are in line {found.line[found.header]}")
    if found.has_row_names:
        notes.append(ROW_NAMES_NOTE)
    if units:
        first, last = found.line[found.header + 1], found.line[found.header + units]
        where = f"line {first} has" if first == last else f"lines {first} to {last} have"
        notes.append(f"{where} no values and {'is' if first == last else 'are'} {_AS_UNITS}")
    return tuple(notes)
